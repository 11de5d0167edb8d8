//! Decides whether a transaction must go through the Raft log (semantics 4.9), and executes the
//! requests that do not.

use std::sync::Arc;

use mainstay_mvcc::{MvccError, View};
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request as TxnOp;

use crate::deferred::DeferredReads;
use crate::txn::{self, ResponseReads};

/// Executes a range request on a view. The response lacks all its key-value pairs.
///
/// # Errors
/// Fails if the requested revision is compacted or in the future.
pub fn execute_range(
    view: Arc<View>,
    request: &pb::RangeRequest,
) -> Result<(pb::RangeResponse, DeferredReads), MvccError> {
    let mut reads = ResponseReads::new(true);
    let response = reads.defer(&*view, request)?;
    Ok((response, DeferredReads::new(reads.deferred, view)))
}

/// Executes a read-only transaction ([`is_read_only`]) on a view, bypassing the Raft log and the
/// state machine. For a linearizable transaction the caller must first wait for the read index.
///
/// # Errors
/// Fails if a requested revision is compacted or in the future, or if a disk read fails.
///
/// # Panics
/// Panics if the transaction is not read-only.
pub fn execute_read_only_txn(
    view: Arc<View>,
    request: &pb::TxnRequest,
) -> Result<(pb::TxnResponse, DeferredReads), MvccError> {
    assert!(is_read_only(request), "a transaction that writes goes through the log");
    let mut reads = ResponseReads::new(true);
    let response = txn::execute_read_only_txn(&*view, request, &mut reads)?;
    Ok((response, DeferredReads::new(reads.deferred, view)))
}

/// Returns whether a transaction is read-only and needs no log entry. Every operation of both
/// branches must be a range. A nested transaction counts as a write, regardless of its contents
/// (`IsTxnReadonly` in etcd).
pub fn is_read_only(txn: &pb::TxnRequest) -> bool {
    all_ops_are_ranges_matching(txn, |_| true)
}

/// Returns whether a transaction may be executed on local state without the leader's read index.
/// All operations must be serializable ranges. An empty transaction is serializable, too (etcd,
/// `IsTxnSerializable`).
pub fn is_serializable(txn: &pb::TxnRequest) -> bool {
    all_ops_are_ranges_matching(txn, |range| range.serializable)
}

fn all_ops_are_ranges_matching(
    txn: &pb::TxnRequest,
    predicate: impl Fn(&pb::RangeRequest) -> bool,
) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(TxnOp::RequestRange(range)) => predicate(range),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range_op(serializable: bool) -> pb::RequestOp {
        let range = pb::RangeRequest { serializable, ..Default::default() };
        pb::RequestOp { request: Some(TxnOp::RequestRange(range)) }
    }

    #[test]
    fn read_only_txn_must_consist_of_range_requests() {
        let mut txn = pb::TxnRequest::default();
        assert!(is_read_only(&txn) && is_serializable(&txn));

        txn.success.push(range_op(true));
        assert!(is_read_only(&txn) && is_serializable(&txn));

        txn.failure.push(range_op(false));
        assert!(is_read_only(&txn) && !is_serializable(&txn));

        let nested_txn = TxnOp::RequestTxn(pb::TxnRequest::default());
        txn.failure.push(pb::RequestOp { request: Some(nested_txn) });
        assert!(!is_read_only(&txn));
    }
}
