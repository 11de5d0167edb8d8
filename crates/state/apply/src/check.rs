//! Validation of client requests before they are proposed or served as reads.
//!
//! etcd performs these checks in its API layer (`v3rpc/key.go`), on the member that received the
//! request. They must not run when an entry is applied, because upstream members apply the entry
//! without them. The first failing check determines the error that a client receives.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::TXN_DEPTH_MAX;
use pb::request_op::Request as TxnOp;

/// The reason a request is rejected before it is proposed. The messages match etcd's, and the
/// gRPC code is always `InvalidArgument`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequestError {
    /// The key of an operation or a comparison is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// The type of an operation in a transaction is missing or unknown.
    #[error("etcdserver: key not found")]
    EmptyOperation,
    /// A put has `ignore_value` and a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put has `ignore_lease` and a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// The sort order or the sort target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The transaction has more operations than `--max-txn-ops`, including nested ones.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// The transaction would change a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
}

/// Validates a range request like etcd's `checkRangeRequest`.
///
/// # Errors
/// Fails if the key is empty or a sort option is unknown.
pub fn validate_range(request: &pb::RangeRequest) -> Result<(), InvalidRequestError> {
    if request.key.is_empty() {
        return Err(InvalidRequestError::EmptyKey);
    }

    let has_valid_sort_options = pb::range_request::SortOrder::try_from(request.sort_order).is_ok()
        && pb::range_request::SortTarget::try_from(request.sort_target).is_ok();
    if has_valid_sort_options { Ok(()) } else { Err(InvalidRequestError::InvalidSortOption) }
}

/// Validates a put request like etcd's `checkPutRequest`.
///
/// # Errors
/// Fails if the key is empty, or if the request both sets and ignores the value or the lease.
pub fn validate_put(request: &pb::PutRequest) -> Result<(), InvalidRequestError> {
    if request.key.is_empty() {
        return Err(InvalidRequestError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(InvalidRequestError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(InvalidRequestError::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request like etcd's `checkDeleteRequest`.
///
/// # Errors
/// Fails if the key is empty.
pub fn validate_delete_range(request: &pb::DeleteRangeRequest) -> Result<(), InvalidRequestError> {
    if request.key.is_empty() { Err(InvalidRequestError::EmptyKey) } else { Ok(()) }
}

/// Validates a transaction (semantics 4.1 to 4.4). `ops_max` is the value of `--max-txn-ops`.
///
/// # Errors
/// Fails if the transaction is too large or has an invalid operation in either branch. Otherwise,
/// returns [`InvalidRequestError::DuplicateKey`] if a branch would change a key twice.
pub fn validate_txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), InvalidRequestError> {
    validate_txn_ops(request, ops_max, TXN_DEPTH_MAX)?;
    collect_write_set(&request.success)?;
    collect_write_set(&request.failure)?;
    if put_depends_on_deleted_key(request, &mut None) {
        return Err(InvalidRequestError::DuplicateKey);
    }
    Ok(())
}

/// Returns whether a put with `ignore_value` or `ignore_lease` targets a key that the transaction
/// may already have deleted.
///
/// The checks for duplicate keys miss this case if the delete has no upper bound. Applying such a
/// transaction makes every upstream member panic, and panic again at each startup. Mainstay must
/// therefore never propose one.
///
/// `first_deleted_key` is the lowest start key of the unbounded deletes that may run before `txn`.
/// It is updated to include the deletes in both branches of `txn`.
fn put_depends_on_deleted_key<'a>(
    txn: &'a pb::TxnRequest,
    first_deleted_key: &mut Option<&'a [u8]>,
) -> bool {
    let initial_deleted_key = *first_deleted_key;

    for ops in [&txn.success, &txn.failure] {
        // Only one branch runs, so neither is affected by the deletes of the other.
        let mut branch_deleted_key = initial_deleted_key;
        for op in ops {
            match &op.request {
                Some(TxnOp::RequestDeleteRange(delete)) if *delete.range_end == *b"\0" => {
                    branch_deleted_key = min_key(branch_deleted_key, Some(&delete.key));
                }
                Some(TxnOp::RequestPut(put)) => {
                    let needs_prev_kv = put.ignore_value || put.ignore_lease;
                    if needs_prev_kv && branch_deleted_key.is_some_and(|start| put.key >= start) {
                        return true;
                    }
                }
                Some(TxnOp::RequestTxn(nested_txn)) => {
                    if put_depends_on_deleted_key(nested_txn, &mut branch_deleted_key) {
                        return true;
                    }
                }
                Some(TxnOp::RequestDeleteRange(_) | TxnOp::RequestRange(_)) | None => {}
            }
        }
        *first_deleted_key = min_key(*first_deleted_key, branch_deleted_key);
    }
    false
}

/// Returns the lower of two optional keys, ignoring `None`.
fn min_key<'a>(first_key: Option<&'a [u8]>, second_key: Option<&'a [u8]>) -> Option<&'a [u8]> {
    first_key.into_iter().chain(second_key).min()
}

/// Validates the size of a transaction and each of its operations.
///
/// Each nesting level reduces `remaining_ops` by the length of its longest list of comparisons or
/// operations, so the default limit of 128 operations also bounds the nesting depth. If a higher
/// limit is configured, `remaining_depth` bounds the depth instead.
fn validate_txn_ops(
    request: &pb::TxnRequest,
    remaining_ops: usize,
    remaining_depth: usize,
) -> Result<(), InvalidRequestError> {
    let success_ops = &request.success;
    let failure_ops = &request.failure;
    let longest_list_len = request.compare.len().max(success_ops.len()).max(failure_ops.len());
    if longest_list_len > remaining_ops || remaining_depth == 0 {
        return Err(InvalidRequestError::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(InvalidRequestError::EmptyKey);
    }

    for op in success_ops.iter().chain(failure_ops) {
        match &op.request {
            Some(TxnOp::RequestRange(request)) => validate_range(request)?,
            Some(TxnOp::RequestPut(request)) => validate_put(request)?,
            Some(TxnOp::RequestDeleteRange(request)) => validate_delete_range(request)?,
            Some(TxnOp::RequestTxn(request)) => {
                validate_txn_ops(request, remaining_ops - longest_list_len, remaining_depth - 1)?;
            }
            None => return Err(InvalidRequestError::EmptyOperation),
        }
    }
    Ok(())
}

/// The keys that a branch may put and the ranges that it may delete, including those of nested
/// transactions.
#[derive(Default)]
struct TxnWriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: IntervalSet<'a>,
}

/// Collects the writes of one branch, and fails with [`InvalidRequestError::DuplicateKey`] if they
/// overlap.
///
/// The order matches etcd's `checkIntervals`: first the branch's own deletes, then each nested
/// transaction, then the branch's own puts. A delete in a nested transaction therefore conflicts
/// with the branch's own puts and with puts in later nested transactions, but not in earlier ones.
fn collect_write_set(ops: &[pb::RequestOp]) -> Result<TxnWriteSet<'_>, InvalidRequestError> {
    let mut write_set = TxnWriteSet::default();
    for op in ops {
        if let Some(TxnOp::RequestDeleteRange(delete)) = &op.request {
            write_set.deletes.add(&delete.key, &delete.range_end);
        }
    }

    for op in ops {
        let Some(TxnOp::RequestTxn(nested_txn)) = &op.request else { continue };
        let success_writes = collect_write_set(&nested_txn.success)?;
        let failure_writes = collect_write_set(&nested_txn.failure)?;
        for key in &success_writes.puts {
            write_set.add_put(key, None)?;
        }
        for key in &failure_writes.puts {
            // Only one of the two branches runs, so both may put the same key.
            write_set.add_put(key, Some(&success_writes.puts))?;
        }
        write_set.deletes.merge(success_writes.deletes);
        write_set.deletes.merge(failure_writes.deletes);
    }

    for op in ops {
        if let Some(TxnOp::RequestPut(put)) = &op.request {
            write_set.add_put(&put.key, None)?;
        }
    }
    Ok(write_set)
}

impl<'a> TxnWriteSet<'a> {
    /// Records a put of `key`. Fails if the key is also deleted or was already put. An earlier put
    /// is allowed if it is in `other_branch_puts`, because only one of the two branches runs.
    fn add_put(
        &mut self,
        key: &'a [u8],
        other_branch_puts: Option<&BTreeSet<&[u8]>>,
    ) -> Result<(), InvalidRequestError> {
        let is_in_other_branch = other_branch_puts.is_some_and(|keys| keys.contains(key));
        let is_duplicate = !self.puts.insert(key);
        if (is_duplicate && !is_in_other_branch) || self.deletes.contains(key) {
            return Err(InvalidRequestError::DuplicateKey);
        }
        Ok(())
    }
}

/// A set of disjoint key ranges.
///
/// In these checks etcd treats a `range_end` of one zero byte as a literal key, not as "no upper
/// bound". An unbounded delete therefore never conflicts with a put. This set does the same, so
/// that Mainstay accepts the same requests.
#[derive(Default)]
struct IntervalSet<'a> {
    ends_by_start: BTreeMap<&'a [u8], IntervalEnd<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IntervalEnd<'a> {
    /// The range contains only its start key.
    SingleKey,
    /// The range extends up to, but does not include, this key.
    Exclusive(&'a [u8]),
}

impl<'a> IntervalSet<'a> {
    fn add(&mut self, start: &'a [u8], range_end: &'a [u8]) {
        if range_end.is_empty() {
            if !self.contains(start) {
                self.ends_by_start.insert(start, IntervalEnd::SingleKey);
            }
        } else if range_end > start {
            self.add_interval(start, range_end);
        }
    }

    /// Inserts a range and merges it with all overlapping or adjacent ones, so that
    /// [`IntervalSet::contains`] needs only one lookup.
    fn add_interval(&mut self, start: &'a [u8], end: &'a [u8]) {
        let mut merged_start = start;
        let mut merged_end = end;
        if let Some((previous_start, IntervalEnd::Exclusive(previous_end))) =
            self.ends_by_start.range(..=start).next_back()
            && *previous_end >= start
        {
            merged_start = *previous_start;
            merged_end = merged_end.max(previous_end);
        }

        while let Some((next_start, next_end)) =
            self.ends_by_start.range(merged_start..=merged_end).next()
        {
            let next_start = *next_start;
            match *next_end {
                IntervalEnd::Exclusive(end_key) => merged_end = merged_end.max(end_key),
                // The merged range excludes its end key, so a single key there stays a separate
                // entry.
                IntervalEnd::SingleKey if next_start == merged_end => break,
                IntervalEnd::SingleKey => {}
            }
            self.ends_by_start.remove(next_start);
        }

        self.ends_by_start.insert(merged_start, IntervalEnd::Exclusive(merged_end));
    }

    fn merge(&mut self, other: IntervalSet<'a>) {
        for (start, end) in other.ends_by_start {
            match end {
                IntervalEnd::SingleKey => self.add(start, b""),
                IntervalEnd::Exclusive(end) => self.add_interval(start, end),
            }
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        match self.ends_by_start.range(..=key).next_back() {
            Some((start, IntervalEnd::SingleKey)) => *start == key,
            Some((_, IntervalEnd::Exclusive(end))) => key < *end,
            None => false,
        }
    }
}

#[cfg(test)]
mod tests;
