//! Checks of a request before it is proposed or read.
//!
//! etcd performs these checks in its API layer (`v3rpc/key.go`), on the member that received the
//! request. The checks must not change the effect of an entry in the log. The first failing check
//! determines the error that a client receives.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::TXN_DEPTH_MAX;
use pb::request_op::Request as Op;

/// The reason for refusing a request before its proposal. The messages are etcd's. The gRPC code is
/// always `InvalidArgument`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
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

/// Checks a range request (etcd, `checkRangeRequest`).
pub fn range(request: &pb::RangeRequest) -> Result<(), CheckError> {
    if request.key.is_empty() {
        return Err(CheckError::EmptyKey);
    }
    let known = pb::range_request::SortOrder::try_from(request.sort_order).is_ok()
        && pb::range_request::SortTarget::try_from(request.sort_target).is_ok();
    if known { Ok(()) } else { Err(CheckError::InvalidSortOption) }
}

/// Checks a put request (etcd, `checkPutRequest`).
pub fn put(request: &pb::PutRequest) -> Result<(), CheckError> {
    if request.key.is_empty() {
        return Err(CheckError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(CheckError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(CheckError::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete request (etcd, `checkDeleteRequest`).
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), CheckError> {
    if request.key.is_empty() { Err(CheckError::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction (semantics 4.1 to 4.4). The first check covers the size and every operation
/// of both branches. The second check ensures that no branch changes a key twice. `ops_max` is
/// `--max-txn-ops`.
pub fn txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), CheckError> {
    txn_ops(request, ops_max, TXN_DEPTH_MAX)?;
    branch_overlaps(&request.success)?;
    branch_overlaps(&request.failure)?;
    if needs_deleted_key(request, &mut None) {
        return Err(CheckError::DuplicateKey);
    }
    Ok(())
}

/// Returns whether a put needs the old value or lease of a key that the transaction may already
/// have deleted. Such a put has `ignore_value` or `ignore_lease`. The overlap checks do not detect
/// deletes without an upper bound. etcd panics when it applies such a transaction, on every member
/// and at every start, so the transaction must not enter a log. `gone` is the first deleted key.
fn needs_deleted_key<'a>(txn: &'a pb::TxnRequest, gone: &mut Option<&'a [u8]>) -> bool {
    let before = *gone;
    [&txn.success, &txn.failure].into_iter().any(|ops| {
        let mut here = before;
        let found = ops.iter().any(|op| match &op.request {
            Some(Op::RequestDeleteRange(delete)) if *delete.range_end == *b"\0" => {
                here = Some(here.map_or(&*delete.key, |from| from.min(&delete.key)));
                false
            }
            Some(Op::RequestPut(put)) => {
                (put.ignore_value || put.ignore_lease) && here.is_some_and(|from| put.key >= from)
            }
            Some(Op::RequestTxn(nested)) => needs_deleted_key(nested, &mut here),
            Some(Op::RequestDeleteRange(_) | Op::RequestRange(_)) | None => false,
        });
        *gone = match (*gone, here) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        found
    })
}

/// Checks the size and the operations of a transaction. Each nesting level reduces `ops_left` by
/// the length of its longest list. The default of 128 operations therefore also limits the nesting.
/// `depth_left` limits the nesting for larger settings.
fn txn_ops(request: &pb::TxnRequest, ops_left: usize, depth_left: usize) -> Result<(), CheckError> {
    let success = &request.success;
    let failure = &request.failure;
    let longest = request.compare.len().max(success.len()).max(failure.len());
    if longest > ops_left || depth_left == 0 {
        return Err(CheckError::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(CheckError::EmptyKey);
    }
    for op in success.iter().chain(failure) {
        match &op.request {
            Some(Op::RequestRange(request)) => range(request)?,
            Some(Op::RequestPut(request)) => put(request)?,
            Some(Op::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Op::RequestTxn(request)) => {
                txn_ops(request, ops_left - longest, depth_left - 1)?;
            }
            None => return Err(CheckError::EmptyOperation),
        }
    }
    Ok(())
}

/// The keys that a branch may put and the ranges that it may delete, including those of nested
/// transactions.
#[derive(Default)]
struct Changes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Intervals<'a>,
}

/// Returns the changes of one branch, or [`CheckError::DuplicateKey`] (etcd, `checkIntervals`). The
/// order is that of etcd: first the branch's own deletes, then each nested transaction, then the
/// branch's own puts. Therefore a delete in a nested transaction conflicts with puts in later
/// nested transactions and with the branch's own puts. Earlier nested transactions do not conflict
/// with the delete.
fn branch_overlaps(ops: &[pb::RequestOp]) -> Result<Changes<'_>, CheckError> {
    let mut changes = Changes::default();
    for op in ops {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            changes.deletes.add(&delete.key, &delete.range_end);
        }
    }
    for op in ops {
        let Some(Op::RequestTxn(nested)) = &op.request else { continue };
        let then = branch_overlaps(&nested.success)?;
        let otherwise = branch_overlaps(&nested.failure)?;
        for key in &then.puts {
            changes.add_put(key, None)?;
        }
        for key in &otherwise.puts {
            // Only one of the two branches runs, so both may put the same key.
            changes.add_put(key, Some(&then.puts))?;
        }
        changes.deletes.merge(then.deletes);
        changes.deletes.merge(otherwise.deletes);
    }
    for op in ops {
        if let Some(Op::RequestPut(put)) = &op.request {
            changes.add_put(&put.key, None)?;
        }
    }
    Ok(changes)
}

impl<'a> Changes<'a> {
    fn add_put(
        &mut self,
        key: &'a [u8],
        exclusive: Option<&BTreeSet<&[u8]>>,
    ) -> Result<(), CheckError> {
        let shared = exclusive.is_some_and(|others| others.contains(key));
        if (!self.puts.insert(key) && !shared) || self.deletes.contains(key) {
            return Err(CheckError::DuplicateKey);
        }
        Ok(())
    }
}

/// Disjoint ranges of keys, indexed by their start. The end is exclusive.
///
/// For these checks etcd's interval tree treats a `range_end` of one zero byte as that key, not as
/// "no upper bound". A delete without an upper bound therefore conflicts with no put. We accept the
/// same requests as etcd.
#[derive(Default)]
struct Intervals<'a> {
    ends: BTreeMap<&'a [u8], End<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End<'a> {
    /// The range contains only its start.
    Point,
    Before(&'a [u8]),
}

impl<'a> Intervals<'a> {
    fn add(&mut self, start: &'a [u8], range_end: &'a [u8]) {
        if range_end.is_empty() {
            if !self.contains(start) {
                self.ends.insert(start, End::Point);
            }
        } else if range_end > start {
            self.add_interval(start, range_end);
        }
    }

    /// Merges the new range with all ranges that it touches. [`Intervals::contains`] then needs
    /// only one lookup.
    fn add_interval(&mut self, start: &'a [u8], end: &'a [u8]) {
        let mut from = start;
        let mut to = end;
        if let Some((left, End::Before(left_end))) = self.ends.range(..=start).next_back()
            && *left_end >= start
        {
            from = *left;
            to = to.max(left_end);
        }
        while let Some((at, inside)) = self.ends.range(from..=to).next() {
            let at = *at;
            match *inside {
                End::Before(inside_end) => to = to.max(inside_end),
                // The exclusive end does not cover a single key at exactly this position.
                End::Point if at == to => break,
                End::Point => {}
            }
            self.ends.remove(at);
        }
        self.ends.insert(from, End::Before(to));
    }

    fn merge(&mut self, other: Intervals<'a>) {
        for (start, end) in other.ends {
            match end {
                End::Point => self.add(start, b""),
                End::Before(end) => self.add_interval(start, end),
            }
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        match self.ends.range(..=key).next_back() {
            Some((start, End::Point)) => *start == key,
            Some((_, End::Before(end))) => key < *end,
            None => false,
        }
    }
}

#[cfg(test)]
mod tests;
