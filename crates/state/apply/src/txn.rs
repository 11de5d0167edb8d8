//! Transactions (semantics 4), in three steps.
//!
//! - All comparisons are evaluated on the state before the transaction, including those of nested
//!   transactions.
//! - All operations on the chosen path are checked, so that the execution cannot fail halfway.
//! - The operations are executed. Reads see the earlier writes of the transaction.
//!
//! Once a response is longer than [`RESPONSE_BYTES_MAX`], further pairs are not read. The caller
//! must not send such a response.

use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::RESPONSE_BYTES_MAX;
use mainstay_types::{KeyRange, LeaseId};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use pb::response_op::Response;

use crate::ApplyError;

/// The source of a transaction's reads: an immutable view, or a write transaction, which sees its
/// own changes.
pub(crate) trait Reads {
    /// Returns the revision that reads see. In a write transaction the first change increments the
    /// revision.
    fn revision(&self) -> i64;
    /// Returns the compacted revision, or -1 without a compaction.
    fn compact_revision(&self) -> i64;
    /// Executes a range request.
    fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, ApplyError>;
    /// Returns whether a lease exists. Only puts need this check.
    fn has_lease(&self, lease: LeaseId) -> bool;
    /// Returns the current value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, ApplyError>;
    /// Returns the current revisions and version of a key. The value and the lease may be missing.
    fn get_revisions(&self, key: &[u8]) -> Result<Option<KeyValue>, ApplyError>;
    /// Returns whether `holds` is true for every current key in the range, or `None` when there is
    /// no key.
    fn all(
        &self,
        range: &KeyRange,
        holds: &mut dyn FnMut(&KeyValue) -> bool,
    ) -> Result<Option<bool>, ApplyError>;
}

/// The destination of a transaction's writes. The implementation also updates the keys of the
/// leases: a put attaches its key to the given lease or detaches it, and a delete detaches it.
pub(crate) trait Writes: Reads {
    /// Writes a key.
    fn put(
        &mut self,
        key: bytes::Bytes,
        value: bytes::Bytes,
        lease: LeaseId,
    ) -> Result<(), ApplyError>;
    /// Deletes a range and returns the number of deleted keys. With `prev` the deleted pairs are
    /// returned, too.
    fn delete_range(
        &mut self,
        range: &KeyRange,
        prev: bool,
    ) -> Result<(i64, Vec<KeyValue>), ApplyError>;
    /// Marks the end of the comparisons and checks. The call only affects the counts of reads.
    fn end_comparisons(&mut self) {}
}

/// Checks and executes a put.
pub(crate) fn put(
    writes: &mut impl Writes,
    request: pb::PutRequest,
    local: bool,
) -> Result<pb::PutResponse, ApplyError> {
    check_lease(writes, &request)?;
    let prev = previous(writes, &request, local)?;
    if prev.is_none() && (request.ignore_value || request.ignore_lease) {
        return Err(ApplyError::KeyNotFound);
    }
    execute_put(writes, request, prev)
}

/// Executes a delete.
pub(crate) fn delete_range(
    writes: &mut impl Writes,
    request: pb::DeleteRangeRequest,
    local: bool,
) -> Result<pb::DeleteRangeResponse, ApplyError> {
    let range = KeyRange::from_wire(request.key, request.range_end);
    let (deleted, prev_kvs) = writes.delete_range(&range, request.prev_kv && local)?;
    Ok(pb::DeleteRangeResponse { header: header(writes.revision()), deleted, prev_kvs })
}

/// Executes a transaction. Only the proposer (`local`) needs the results of range requests, and
/// other members skip these requests.
pub(crate) fn txn(
    writes: &mut impl Writes,
    request: pb::TxnRequest,
    local: bool,
) -> Result<pb::TxnResponse, ApplyError> {
    let mut path = Vec::new();
    evaluate_comparisons(writes, &request, &mut path)?;
    check(writes, &request, &mut path.iter())?;
    writes.end_comparisons();
    let mut room = local.then_some(RESPONSE_BYTES_MAX);
    let mut response = execute(writes, request, &mut path.iter(), &mut room)?;
    response.header = header(writes.revision());
    Ok(response)
}

/// Executes a read-only transaction ([`crate::classify::is_read_only`]) on a view.
pub(crate) fn read_only_txn(
    reads: &impl Reads,
    request: &pb::TxnRequest,
) -> Result<pb::TxnResponse, ApplyError> {
    let mut path = Vec::new();
    evaluate_comparisons(reads, request, &mut path)?;
    check(reads, request, &mut path.iter())?;
    let succeeded = path[0];
    let ops = if succeeded { &request.success } else { &request.failure };
    let mut responses = Vec::with_capacity(ops.len());
    let mut bytes = 0;
    for op in ops {
        let Some(Op::RequestRange(range)) = &op.request else {
            unreachable!("the caller has made sure that it only reads");
        };
        let response = reads.range(range)?;
        bytes += response.encoded_len();
        responses.push(respond(Response::ResponseRange(response)));
        if bytes > RESPONSE_BYTES_MAX {
            break;
        }
    }
    Ok(pb::TxnResponse { header: header(reads.revision()), succeeded, responses })
}

/// Returns a header with only the revision. The server sets the other fields.
pub(crate) fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

fn respond(response: Response) -> pb::ResponseOp {
    pb::ResponseOp { response: Some(response) }
}

fn branch(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Evaluates the comparisons of `txn`, then those of the nested transactions on the chosen branch.
/// The outcomes are appended to `path` in the order of execution.
fn evaluate_comparisons(
    reads: &impl Reads,
    txn: &pb::TxnRequest,
    path: &mut Vec<bool>,
) -> Result<(), ApplyError> {
    let mut succeeded = true;
    for compare in &txn.compare {
        if !compare_holds(reads, compare)? {
            succeeded = false;
            break;
        }
    }
    path.push(succeeded);
    for op in branch(txn, succeeded) {
        if let Some(Op::RequestTxn(nested)) = &op.request {
            evaluate_comparisons(reads, nested, path)?;
        }
    }
    Ok(())
}

fn compare_holds(reads: &impl Reads, compare: &pb::Compare) -> Result<bool, ApplyError> {
    if compare.range_end.is_empty() {
        let of_the_index = [CompareTarget::Create, CompareTarget::Mod, CompareTarget::Version];
        let found = match CompareTarget::try_from(compare.target) {
            Ok(target) if of_the_index.contains(&target) => reads.get_revisions(&compare.key)?,
            _ => reads.get(&compare.key)?,
        };
        return Ok(match found {
            Some(kv) => kv_matches(compare, &kv),
            None => missing_matches(compare),
        });
    }
    let range = KeyRange::from_wire(compare.key.clone(), compare.range_end.clone());
    let all = reads.all(&range, &mut |kv| kv_matches(compare, kv))?;
    Ok(all.unwrap_or_else(|| missing_matches(compare)))
}

/// Returns the result of a comparison with a missing key. A comparison of its value always fails,
/// and all other fields count as 0.
fn missing_matches(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32 && kv_matches(compare, &KeyValue::default())
}

fn kv_matches(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let union = compare.target_union.as_ref();
    // If the union does not match the target, the operand is zero or empty.
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => match union {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.as_ref().cmp(b""),
        },
        Ok(CompareTarget::Create) => match union {
            Some(TargetUnion::CreateRevision(revision)) => kv.create_revision.cmp(revision),
            _ => kv.create_revision.cmp(&0),
        },
        Ok(CompareTarget::Mod) => match union {
            Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(revision),
            _ => kv.mod_revision.cmp(&0),
        },
        Ok(CompareTarget::Version) => match union {
            Some(TargetUnion::Version(version)) => kv.version.cmp(version),
            _ => kv.version.cmp(&0),
        },
        Ok(CompareTarget::Lease) => match union {
            Some(TargetUnion::Lease(lease)) => kv.lease.cmp(lease),
            _ => kv.lease.cmp(&0),
        },
        // etcd compares nothing for an unknown target.
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

/// Checks all operations on the path.
fn check<'p>(
    reads: &impl Reads,
    txn: &pb::TxnRequest,
    path: &mut impl Iterator<Item = &'p bool>,
) -> Result<(), ApplyError> {
    let succeeded = *path.next().expect("the path has one step per transaction on it");
    for op in branch(txn, succeeded) {
        match &op.request {
            Some(Op::RequestRange(range)) => check_revision(reads, range.revision)?,
            Some(Op::RequestPut(put)) => {
                check_lease(reads, put)?;
                if (put.ignore_value || put.ignore_lease) && reads.get(&put.key)?.is_none() {
                    return Err(ApplyError::KeyNotFound);
                }
            }
            Some(Op::RequestTxn(nested)) => check(reads, nested, path)?,
            Some(Op::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Checks a requested revision like etcd's `checkRange`. A negative revision counts as compacted
/// here, although a range request outside of a transaction treats it as the current revision.
fn check_revision(reads: &impl Reads, revision: i64) -> Result<(), ApplyError> {
    if revision == 0 {
        return Ok(());
    }
    if revision > reads.revision() {
        return Err(ApplyError::FutureRevision);
    }
    if revision < reads.compact_revision() {
        return Err(ApplyError::Compacted);
    }
    Ok(())
}

fn check_lease(reads: &impl Reads, put: &pb::PutRequest) -> Result<(), ApplyError> {
    if put.lease != 0 && !reads.has_lease(LeaseId(put.lease)) {
        return Err(ApplyError::LeaseNotFound);
    }
    Ok(())
}

/// Executes the operations on the path. `room` is the number of bytes that the response may still
/// take, or `None` if nobody gets its pairs.
fn execute<'p>(
    writes: &mut impl Writes,
    txn: pb::TxnRequest,
    path: &mut impl Iterator<Item = &'p bool>,
    room: &mut Option<usize>,
) -> Result<pb::TxnResponse, ApplyError> {
    let succeeded = *path.next().expect("the path has one step per transaction on it");
    let ops = if succeeded { txn.success } else { txn.failure };
    let mut responses = Vec::with_capacity(ops.len());
    for op in ops {
        let local = room.is_some();
        let response = match op.request {
            Some(Op::RequestRange(range)) if local => {
                Response::ResponseRange(writes.range(&range)?)
            }
            Some(Op::RequestRange(_)) => Response::ResponseRange(pb::RangeResponse {
                header: header(writes.revision()),
                ..Default::default()
            }),
            Some(Op::RequestPut(put)) => {
                let prev = previous(writes, &put, local)?;
                Response::ResponsePut(execute_put(writes, put, prev)?)
            }
            Some(Op::RequestDeleteRange(delete)) => {
                Response::ResponseDeleteRange(delete_range(writes, delete, local)?)
            }
            Some(Op::RequestTxn(nested)) => {
                Response::ResponseTxn(execute(writes, nested, path, room)?)
            }
            None => {
                responses.push(pb::ResponseOp { response: None });
                continue;
            }
        };
        if !matches!(response, Response::ResponseTxn(_)) {
            *room = room.and_then(|room| room.checked_sub(response.encoded_len()));
        }
        responses.push(respond(response));
    }
    // The header of a nested transaction stays empty. The caller sets the outermost header at the
    // end.
    Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
}

/// Returns the previous key-value pair if the put or its client needs it.
fn previous(
    reads: &impl Reads,
    put: &pb::PutRequest,
    local: bool,
) -> Result<Option<KeyValue>, ApplyError> {
    if put.ignore_value || put.ignore_lease || (put.prev_kv && local) {
        return reads.get(&put.key);
    }
    Ok(None)
}

fn execute_put(
    writes: &mut impl Writes,
    request: pb::PutRequest,
    prev: Option<KeyValue>,
) -> Result<pb::PutResponse, ApplyError> {
    // A pair that existed at the check can be missing now, if the same transaction deleted it with
    // a delete without an upper bound. The overlap checks do not detect such a delete. etcd panics
    // in this case, and we treat the pair as empty.
    let before = prev.as_ref();
    let value = match before {
        _ if !request.ignore_value => request.value,
        Some(prev) => prev.value.clone(),
        None => bytes::Bytes::new(),
    };
    let lease = match before {
        _ if !request.ignore_lease => request.lease,
        Some(prev) => prev.lease,
        None => 0,
    };
    writes.put(request.key, value, LeaseId(lease))?;
    let prev_kv = if request.prev_kv { prev } else { None };
    Ok(pb::PutResponse { header: header(writes.revision()), prev_kv })
}

#[cfg(test)]
mod tests;
