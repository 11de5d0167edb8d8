//! Executes puts, deletes and transactions (semantics 4). A transaction has three steps:
//!
//! - All comparisons are evaluated on the state before the transaction, including those of nested
//!   transactions.
//! - All operations on the chosen path are checked, so that the execution cannot fail halfway.
//! - The operations are executed. Reads see the earlier writes of the transaction.
//!
//! Large reads for the response are [deferred](crate::deferred).

use bytes::Bytes;
use mainstay_backend::KeyValueRef;
use mainstay_mvcc::{KeyCondition, KeySizes, MvccError, RangeQuery};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::limits::SMALL_MESSAGE_BYTES_MAX;
use mainstay_types::{KeyRange, LeaseId, Revision};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;
use pb::response_op::Response;

use crate::ApplyError;
use crate::deferred::DeferredRead;

/// Typical size of the numeric fields and tags of a `KeyValue` in a response.
const PAIR_OVERHEAD_BYTES: u64 = 24;

/// The source of a transaction's reads: an immutable view, or a write transaction, which sees its
/// own changes.
pub(crate) trait KeySpaceReader {
    /// Returns the revision that reads see. In a write transaction the first change increments the
    /// revision.
    fn revision(&self) -> i64;

    /// Returns the compacted revision, or -1 if the store has never been compacted.
    fn compact_revision(&self) -> i64;

    /// Returns the revision that the next change will receive.
    fn next_revision(&self) -> Revision;

    /// Returns the count and total size of the keys in a range.
    fn sizes(&self, range: &KeyRange) -> KeySizes;

    /// Executes a range request.
    fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, MvccError>;

    /// Returns whether a lease exists. Only puts need this check.
    fn has_lease(&self, lease: LeaseId) -> bool;

    /// Returns the current value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, MvccError>;

    /// Returns whether every key in the range meets `condition`, or `None` if it has no keys.
    fn all_keys_match(
        &self,
        range: &KeyRange,
        condition: KeyCondition<'_>,
    ) -> Result<Option<bool>, MvccError>;
}

/// The result of [`KeySpaceWriter::delete_range`].
pub(crate) struct DeletedRange {
    pub(crate) key_count: i64,
    /// The last key-value pairs of the deleted keys, if they were requested.
    pub(crate) prev_kvs: Vec<KeyValue>,
}
/// The destination of a transaction's writes. Implementations also maintain lease attachments: a
/// put moves its key to the given lease, if any, and a delete detaches the key.
pub(crate) trait KeySpaceWriter: KeySpaceReader {
    /// Writes a key and attaches it to `lease`.
    fn put(&mut self, key: Bytes, value: Bytes, lease: LeaseId) -> Result<(), ApplyError>;

    /// Deletes a range. Returns the number of deleted keys and, if `needs_prev_kvs` is set, their
    /// last key-value pairs.
    fn delete_range(
        &mut self,
        range: &KeyRange,
        needs_prev_kvs: bool,
    ) -> Result<DeletedRange, ApplyError>;

    /// Marks the end of the comparisons and checks. This affects only the read metrics.
    fn end_comparisons(&mut self) {}
}

/// Decides whether the key-value pairs of a response are read immediately, later or never. This
/// has no effect on the state.
pub(crate) struct ResponseReads {
    /// Whether a client of this member is waiting for the response.
    is_local: bool,
    /// How many more bytes may be read immediately.
    remaining_bytes: u64,
    /// The [`DeferredRead::op_number`] of the current operation.
    op_number: usize,
    pub(crate) deferred: Vec<DeferredRead>,
}

impl ResponseReads {
    pub(crate) fn new(is_local: bool) -> ResponseReads {
        let remaining_bytes = SMALL_MESSAGE_BYTES_MAX as u64;
        ResponseReads { is_local, remaining_bytes, op_number: 0, deferred: Vec::new() }
    }

    /// Returns the response to a range request without its pairs, and records their read.
    pub(crate) fn defer(
        &mut self,
        key_space: &impl KeySpaceReader,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, MvccError> {
        let response =
            key_space.range(&pb::RangeRequest { count_only: true, ..request.clone() })?;
        if response.count > 0 && !request.count_only {
            self.deferred.push(DeferredRead {
                op_number: self.op_number,
                query: RangeQuery::new(request, key_space.next_revision()),
                key_count: response.count as usize,
            });
        }
        Ok(response)
    }

    /// Executes a range request of a transaction.
    fn range(
        &mut self,
        key_space: &impl KeySpaceReader,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, MvccError> {
        if !self.is_local {
            let header = response_header(key_space.revision());
            Ok(pb::RangeResponse { header, ..Default::default() })
        } else if self.admit_immediate_read(key_space, request) {
            key_space.range(request)
        } else {
            self.defer(key_space, request)
        }
    }

    /// Handles the `prev_kv` option of a write. Returns whether the write must read the pairs.
    fn request_prev_kvs(
        &mut self,
        key_space: &impl KeySpaceReader,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<bool, MvccError> {
        if !self.is_local {
            return Ok(false);
        }

        let request = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..Default::default()
        };
        let is_immediate = self.admit_immediate_read(key_space, &request);
        if !is_immediate {
            self.defer(key_space, &request)?;
        }
        Ok(is_immediate)
    }

    /// Returns whether the whole range fits into the remaining bytes, and subtracts it if so.
    fn admit_immediate_read(
        &mut self,
        key_space: &impl KeySpaceReader,
        request: &pb::RangeRequest,
    ) -> bool {
        let sizes =
            key_space.sizes(&KeyRange::from_wire(request.key.clone(), request.range_end.clone()));
        let kv_bytes = if request.revision > 0 { sizes.stored_bytes } else { sizes.live_bytes };
        let range_bytes = kv_bytes + sizes.keys * PAIR_OVERHEAD_BYTES;

        let fits = range_bytes <= self.remaining_bytes;
        if fits {
            self.remaining_bytes -= range_bytes;
        }
        fits
    }
}

/// Checks and executes a put.
pub(crate) fn execute_put(
    key_space: &mut impl KeySpaceWriter,
    mut request: pb::PutRequest,
    reads: &mut ResponseReads,
) -> Result<pb::PutResponse, ApplyError> {
    check_lease_exists(key_space, &request)?;
    let prev_kv = read_prev_kv_if_needed(key_space, &mut request, reads)?;
    if prev_kv.is_none() && (request.ignore_value || request.ignore_lease) {
        return Err(ApplyError::KeyNotFound);
    }
    write_put(key_space, request, prev_kv)
}

/// Executes a delete.
pub(crate) fn execute_delete_range(
    key_space: &mut impl KeySpaceWriter,
    request: pb::DeleteRangeRequest,
    reads: &mut ResponseReads,
) -> Result<pb::DeleteRangeResponse, ApplyError> {
    let pb::DeleteRangeRequest { key, range_end, prev_kv } = request;
    let needs_prev_kvs = prev_kv && reads.request_prev_kvs(key_space, &key, &range_end)?;
    let range = KeyRange::from_wire(key, range_end);
    let DeletedRange { key_count, prev_kvs } = key_space.delete_range(&range, needs_prev_kvs)?;
    Ok(pb::DeleteRangeResponse {
        header: response_header(key_space.revision()),
        deleted: key_count,
        prev_kvs,
    })
}

/// Executes a transaction.
pub(crate) fn execute_txn(
    key_space: &mut impl KeySpaceWriter,
    request: pb::TxnRequest,
    reads: &mut ResponseReads,
) -> Result<pb::TxnResponse, ApplyError> {
    let mut comparison_results = Vec::new();
    evaluate_comparisons(key_space, &request, &mut comparison_results)?;
    validate_ops(key_space, &request, &mut comparison_results.iter())?;
    key_space.end_comparisons();

    let mut response = execute_ops(key_space, request, &mut comparison_results.iter(), reads)?;
    response.header = response_header(key_space.revision());
    Ok(response)
}

/// Executes a read-only transaction ([`crate::classify::is_read_only`]) on a view.
pub(crate) fn execute_read_only_txn(
    key_space: &impl KeySpaceReader,
    request: &pb::TxnRequest,
    reads: &mut ResponseReads,
) -> Result<pb::TxnResponse, MvccError> {
    let mut comparison_results = Vec::new();
    evaluate_comparisons(key_space, request, &mut comparison_results)?;
    let succeeded = comparison_results[0];

    let ranges = selected_branch(request, succeeded).iter().map(|op| match &op.request {
        Some(TxnOp::RequestRange(range)) => range,
        _ => unreachable!("the caller checked that the transaction is read-only"),
    });
    for range in ranges.clone() {
        check_read_revision(key_space, range.revision)?;
    }

    let mut responses = Vec::with_capacity(ranges.len());
    for range in ranges {
        reads.op_number += 1;
        responses.push(to_response_op(Response::ResponseRange(reads.range(key_space, range)?)));
    }

    Ok(pb::TxnResponse { header: response_header(key_space.revision()), succeeded, responses })
}

/// Returns a header with only the revision. The server sets the other fields.
pub(crate) fn response_header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

fn to_response_op(response: Response) -> pb::ResponseOp {
    pb::ResponseOp { response: Some(response) }
}

fn selected_branch(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Evaluates the comparisons of `txn`, then those of the nested transactions on the chosen branch.
/// One result per transaction is appended to `comparison_results`, in the order of execution.
fn evaluate_comparisons(
    key_space: &impl KeySpaceReader,
    txn: &pb::TxnRequest,
    comparison_results: &mut Vec<bool>,
) -> Result<(), MvccError> {
    let pb::TxnRequest { compare: comparisons, success: _, failure: _ } = txn;
    let mut succeeded = true;
    for compare in comparisons {
        if !evaluate_compare(key_space, compare)? {
            succeeded = false;
            break;
        }
    }
    comparison_results.push(succeeded);

    for op in selected_branch(txn, succeeded) {
        if let Some(TxnOp::RequestTxn(nested_txn)) = &op.request {
            evaluate_comparisons(key_space, nested_txn, comparison_results)?;
        }
    }
    Ok(())
}

fn evaluate_compare(
    key_space: &impl KeySpaceReader,
    compare: &pb::Compare,
) -> Result<bool, MvccError> {
    // `kv_satisfies_compare` reads the operator and the operand.
    let pb::Compare { key, range_end, target, result: _, target_union: _ } = compare;
    let condition = KeyCondition {
        needs_value: *target == CompareTarget::Value as i32,
        holds: &|kv| kv_satisfies_compare(compare, kv),
    };
    let range = KeyRange::from_wire(key.clone(), range_end.clone());
    let range_result = key_space.all_keys_match(&range, condition)?;
    Ok(range_result.unwrap_or_else(|| missing_key_satisfies_compare(compare)))
}

/// Returns the result of a comparison with a missing key. A comparison of its value always fails,
/// and all other fields count as 0.
fn missing_key_satisfies_compare(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32
        && kv_satisfies_compare(compare, KeyValueRef::default())
}

fn kv_satisfies_compare(compare: &pb::Compare, kv: KeyValueRef<'_>) -> bool {
    let operand = compare.target_union.as_ref();
    // An operand of the wrong type for the target counts as zero or empty.
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => match operand {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.cmp(b""),
        },
        Ok(CompareTarget::Create) => match operand {
            Some(TargetUnion::CreateRevision(revision)) => kv.create_revision.cmp(revision),
            _ => kv.create_revision.cmp(&0),
        },
        Ok(CompareTarget::Mod) => match operand {
            Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(revision),
            _ => kv.mod_revision.cmp(&0),
        },
        Ok(CompareTarget::Version) => match operand {
            Some(TargetUnion::Version(version)) => kv.version.cmp(version),
            _ => kv.version.cmp(&0),
        },
        Ok(CompareTarget::Lease) => match operand {
            Some(TargetUnion::Lease(lease)) => kv.lease.cmp(lease),
            _ => kv.lease.cmp(&0),
        },
        // etcd treats both sides as equal if the target is unknown.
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

/// Checks every operation that will run, so that execution cannot be rejected halfway.
fn validate_ops<'p>(
    key_space: &impl KeySpaceReader,
    txn: &pb::TxnRequest,
    comparison_results: &mut impl Iterator<Item = &'p bool>,
) -> Result<(), ApplyError> {
    let succeeded =
        *comparison_results.next().expect("each executed transaction has a comparison result");
    for op in selected_branch(txn, succeeded) {
        match &op.request {
            Some(TxnOp::RequestRange(range)) => check_read_revision(key_space, range.revision)?,
            Some(TxnOp::RequestPut(put)) => {
                check_lease_exists(key_space, put)?;
                if (put.ignore_value || put.ignore_lease) && !has_key(key_space, &put.key)? {
                    return Err(ApplyError::KeyNotFound);
                }
            }
            Some(TxnOp::RequestTxn(nested_txn)) => {
                validate_ops(key_space, nested_txn, comparison_results)?
            }
            Some(TxnOp::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Returns whether a key exists, without reading its row.
fn has_key(key_space: &impl KeySpaceReader, key: &Bytes) -> Result<bool, MvccError> {
    let range = KeyRange::from_wire(key.clone(), Bytes::new());
    let condition = KeyCondition { needs_value: false, holds: &|_| true };
    Ok(key_space.all_keys_match(&range, condition)?.is_some())
}

/// Checks a requested revision like etcd's `checkRange`. A negative revision counts as compacted
/// here, although a range request outside of a transaction treats it as the current revision.
fn check_read_revision(key_space: &impl KeySpaceReader, revision: i64) -> Result<(), MvccError> {
    if revision == 0 {
        return Ok(());
    }
    if revision > key_space.revision() {
        return Err(MvccError::FutureRevision);
    }
    if revision < key_space.compact_revision() {
        return Err(MvccError::Compacted);
    }
    Ok(())
}

fn check_lease_exists(
    key_space: &impl KeySpaceReader,
    put: &pb::PutRequest,
) -> Result<(), ApplyError> {
    if put.lease != 0 && !key_space.has_lease(LeaseId(put.lease)) {
        return Err(ApplyError::LeaseNotFound);
    }
    Ok(())
}

/// Executes the operations of the selected branches.
fn execute_ops<'p>(
    key_space: &mut impl KeySpaceWriter,
    txn: pb::TxnRequest,
    comparison_results: &mut impl Iterator<Item = &'p bool>,
    reads: &mut ResponseReads,
) -> Result<pb::TxnResponse, ApplyError> {
    let succeeded =
        *comparison_results.next().expect("each executed transaction has a comparison result");
    let ops = if succeeded { txn.success } else { txn.failure };
    let mut responses = Vec::with_capacity(ops.len());

    for pb::RequestOp { request } in ops {
        reads.op_number += 1;
        let response = match request {
            Some(TxnOp::RequestRange(range)) => {
                Response::ResponseRange(reads.range(key_space, &range)?)
            }
            Some(TxnOp::RequestPut(mut put)) => {
                let prev_kv = read_prev_kv_if_needed(key_space, &mut put, reads)?;
                Response::ResponsePut(write_put(key_space, put, prev_kv)?)
            }
            Some(TxnOp::RequestDeleteRange(delete)) => {
                Response::ResponseDeleteRange(execute_delete_range(key_space, delete, reads)?)
            }
            Some(TxnOp::RequestTxn(nested_txn)) => Response::ResponseTxn(execute_ops(
                key_space,
                nested_txn,
                comparison_results,
                reads,
            )?),
            None => {
                responses.push(pb::ResponseOp { response: None });
                continue;
            }
        };
        responses.push(to_response_op(response));
    }

    // Nested transactions keep an empty header. The caller fills in the outermost one.
    Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
}

/// Returns the previous key-value pair if the put or its response needs it now. Clears the put's
/// `prev_kv` option if the response does not.
fn read_prev_kv_if_needed(
    key_space: &impl KeySpaceReader,
    put: &mut pb::PutRequest,
    reads: &mut ResponseReads,
) -> Result<Option<KeyValue>, ApplyError> {
    put.prev_kv = put.prev_kv && reads.request_prev_kvs(key_space, &put.key, &Bytes::new())?;
    if put.ignore_value || put.ignore_lease || put.prev_kv {
        return Ok(key_space.get(&put.key)?);
    }
    Ok(None)
}

fn write_put(
    key_space: &mut impl KeySpaceWriter,
    request: pb::PutRequest,
    prev_kv: Option<KeyValue>,
) -> Result<pb::PutResponse, ApplyError> {
    let pb::PutRequest { key, value, lease, prev_kv: needs_prev_kv, ignore_value, ignore_lease } =
        request;

    // A key that existed during validation can be missing now if the same transaction removed it
    // with an unbounded delete, which the overlap checks miss. etcd panics in this case. Mainstay
    // uses an empty value and no lease instead.
    let value = if ignore_value {
        prev_kv.as_ref().map(|kv| kv.value.clone()).unwrap_or_default()
    } else {
        value
    };
    let lease = if ignore_lease { prev_kv.as_ref().map_or(0, |kv| kv.lease) } else { lease };
    key_space.put(key, value, LeaseId(lease))?;

    let prev_kv = if needs_prev_kv { prev_kv } else { None };
    Ok(pb::PutResponse { header: response_header(key_space.revision()), prev_kv })
}

#[cfg(test)]
mod tests;
