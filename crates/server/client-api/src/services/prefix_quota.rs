//! `--prefix-quota`, which refuses new keys below a prefix that is full.
//!
//! The member checks before it proposes, and never when it applies, so members cannot diverge. Writes
//! in flight may exceed the quota. Updates pass, because Kubernetes updates an object to delete it.

use mainstay_grpc::{Code, Status};
use mainstay_insight::live_bytes;
use mainstay_proto::etcdserverpb::{self as pb, request_op::Request as Op};

use super::Services;
use crate::authz::Authorized;
use crate::member::MemberApi;

type KeyTest<'a> = &'a dyn Fn(&[u8]) -> bool;

impl<M: MemberApi> Services<M> {
    /// Refuses a write that may create a key below a full prefix. `puts_any` returns whether the
    /// write may put a key that passes a test.
    pub(super) async fn check_prefix_quotas<T>(
        &self,
        permitted: &Authorized<T>,
        puts_any: impl Fn(KeyTest<'_>) -> bool,
    ) -> Result<(), Status> {
        let exceeded = || {
            let quotas = self.0.insight.settings.prefix_quotas();
            let mut touched =
                quotas.iter().filter(|it| puts_any(&|key| key.starts_with(it.prefix.as_bytes())));
            let full = touched.find(|quota| {
                let index = self.member().key_index(permitted);
                let prefix = quota.prefix.as_bytes();
                puts_any(&|key| key.starts_with(prefix) && index.get(key).is_none())
                    && live_bytes(&index, prefix) >= quota.bytes
            });
            full.map(|quota| (quota.prefix.escape_debug().to_string(), quota.bytes))
        };
        if exceeded().is_none() {
            return Ok(());
        }
        // A member that lags may lack the key, or the deletions that have made room.
        Box::pin(self.member().linearizable()).await?;
        let Some((prefix, bytes)) = exceeded() else { return Ok(()) };
        // One line at the first refusal, and ever fewer after it.
        if (self.registry().prefix_refusals.inc() + 1).is_power_of_two() {
            tracing::warn!(
                prefix,
                "quota-bytes" = bytes,
                "rejected a new key: its prefix is at its quota"
            );
        }
        let advice = "delete keys, or raise --prefix-quota";
        Err(Status::new(
            Code::ResourceExhausted,
            format!("mainstay: {prefix} is at its quota of {bytes} bytes: {advice}"),
        ))
    }
}

/// Returns whether some branch of a transaction puts a key that passes the test.
pub(super) fn puts_any(txn: &pb::TxnRequest, test: KeyTest<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(put)) => test(&put.key),
        Some(Op::RequestTxn(nested)) => puts_any(nested, test),
        _ => false,
    })
}
