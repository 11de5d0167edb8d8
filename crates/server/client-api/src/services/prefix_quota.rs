//! Enforces `--prefix-quota` by rejecting new keys under a prefix that has reached its quota.
//!
//! The quota is checked before proposing and never on apply, so members cannot diverge. In-flight
//! writes may therefore exceed it. Updates are always allowed, because Kubernetes updates an object
//! in order to delete it.

use mainstay_grpc::{Code, Status};
use mainstay_insight::live_bytes;
use mainstay_proto::etcdserverpb::{self as pb, request_op::Request as Op};

use super::Services;
use crate::authz::Authorized;

type KeyPredicate<'a> = &'a dyn Fn(&[u8]) -> bool;

impl Services {
    /// Rejects a write that may create a key under a prefix that has reached its quota.
    /// `puts_matching_key` returns whether the write may put a key that matches a predicate.
    pub(super) async fn check_prefix_quotas<T>(
        &self,
        authorized: &Authorized<T>,
        puts_matching_key: impl Fn(KeyPredicate<'_>) -> bool,
    ) -> Result<(), Status> {
        let find_exceeded_quota = || -> Result<_, Status> {
            let quotas = self.0.insight.settings.prefix_quotas();
            let affected_quotas = quotas
                .iter()
                .filter(|quota| puts_matching_key(&|key| key.starts_with(quota.prefix.as_bytes())));
            for quota in affected_quotas {
                let key_index = self.member().key_index(authorized)?;
                let prefix = quota.prefix.as_bytes();
                if puts_matching_key(&|key| key.starts_with(prefix) && key_index.get(key).is_none())
                    && live_bytes(&key_index, prefix) >= quota.bytes
                {
                    return Ok(Some((quota.prefix.escape_debug().to_string(), quota.bytes)));
                }
            }
            Ok(None)
        };
        if matches!(find_exceeded_quota(), Ok(None)) {
            return Ok(());
        }

        // Catch up before rejecting the write. A lagging member may not have the key yet, or may
        // not have applied the deletions that freed up space.
        Box::pin(self.member().read_barrier_before_proposal(authorized.patience)).await?;
        let Some((prefix, quota_bytes)) = find_exceeded_quota()? else { return Ok(()) };

        // Log with exponential backoff: on the 1st, 2nd, 4th, 8th rejection, and so on.
        let rejection_count = self.registry().prefix_quota_refusals.inc() + 1;
        if rejection_count.is_power_of_two() {
            tracing::warn!(
                prefix,
                "quota-bytes" = quota_bytes,
                "rejected a new key: its prefix is at its quota"
            );
        }

        let advice = "delete keys, or raise --prefix-quota";
        Err(Status::new(
            Code::ResourceExhausted,
            format!("mainstay: {prefix} is at its quota of {quota_bytes} bytes: {advice}"),
        ))
    }
}

/// Returns whether any branch of a transaction puts a key that matches `predicate`.
pub(super) fn puts_matching_key(txn: &pb::TxnRequest, predicate: KeyPredicate<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(put)) => predicate(&put.key),
        Some(Op::RequestTxn(nested_txn)) => puts_matching_key(nested_txn, predicate),
        _ => false,
    })
}
