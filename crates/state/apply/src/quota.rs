//! The backend quota, and estimates of the space that requests need (semantics 9).

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::QUOTA_BYTES_DEFAULT;
use pb::request_op::Request as TxnOp;

/// The estimated overhead of a key-value pair in bytes (`kvOverhead` in etcd).
const KV_OVERHEAD_BYTES: u64 = 256;
/// The estimated size of a lease in bytes (`leaseOverhead` in etcd).
const LEASE_OVERHEAD_BYTES: u64 = 64;

/// Returns the estimated size of a put in bytes.
pub fn put_cost_bytes(request: &pb::PutRequest) -> u64 {
    KV_OVERHEAD_BYTES + request.key.len() as u64 + request.value.len() as u64
}

/// Returns the estimated size in bytes of the larger branch of a transaction. Reads and deletes
/// need no space.
pub fn txn_cost_bytes(request: &pb::TxnRequest) -> u64 {
    let branch_cost = |ops: &[pb::RequestOp]| ops.iter().map(op_cost_bytes).sum::<u64>();
    branch_cost(&request.success).max(branch_cost(&request.failure))
}

/// Returns the estimated size of a new lease in bytes.
pub fn lease_cost_bytes() -> u64 {
    LEASE_OVERHEAD_BYTES
}

fn op_cost_bytes(op: &pb::RequestOp) -> u64 {
    match &op.request {
        Some(TxnOp::RequestPut(request)) => put_cost_bytes(request),
        Some(TxnOp::RequestTxn(request)) => txn_cost_bytes(request),
        Some(TxnOp::RequestRange(_) | TxnOp::RequestDeleteRange(_)) | None => 0,
    }
}

/// The maximum size of the store, from `--quota-backend-bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    limit: Option<u64>,
}

impl Quota {
    /// Interprets `--quota-backend-bytes`: 0 selects etcd's default, and a negative value disables
    /// the quota.
    pub fn from_flag(bytes: i64) -> Quota {
        let bytes = if bytes == 0 { QUOTA_BYTES_DEFAULT } else { bytes };
        Quota { limit: u64::try_from(bytes).ok() }
    }

    /// Returns whether the database stays below the quota after growing by `cost_bytes`.
    ///
    /// A request that costs nothing is always allowed. `db_size_bytes` includes free pages.
    pub fn allows(&self, db_size_bytes: u64, cost_bytes: u64) -> bool {
        cost_bytes == 0
            || self.limit.is_none_or(|limit| db_size_bytes.saturating_add(cost_bytes) < limit)
    }

    /// Returns the limit in bytes, or `None` for no limit.
    pub fn limit(&self) -> Option<u64> {
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_op(key: &'static [u8], value: &'static [u8]) -> pb::RequestOp {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
    }

    #[test]
    fn txn_quota_cost_is_size_of_larger_branch() {
        let nested_txn =
            pb::TxnRequest { success: vec![put_op(b"k", b"vv")], ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let txn = pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(TxnOp::RequestDeleteRange(delete)) }],
            failure: vec![
                put_op(b"a", b""),
                pb::RequestOp { request: Some(TxnOp::RequestTxn(nested_txn)) },
            ],
            ..Default::default()
        };

        assert_eq!(txn_cost_bytes(&txn), 257 + 259);
    }

    #[test]
    fn quota_flag_zero_is_default_and_negative_is_unlimited() {
        assert_eq!(Quota::from_flag(0).limit(), Some(2 << 30));
        assert_eq!(Quota::from_flag(-1).limit(), None);
    }

    #[test]
    fn quota_allows_requests_that_fit_or_need_no_space() {
        let quota = Quota::from_flag(1000);
        assert!(quota.allows(900, 99));
        assert!(!quota.allows(900, 100));
        assert!(quota.allows(2000, 0));
        assert!(Quota::from_flag(-1).allows(u64::MAX, 10));
    }
}
