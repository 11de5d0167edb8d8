//! The operations that the differential test sends to both members.
//!
//! Revisions are expressed relative to the member's current revision. An operation that reads
//! "three revisions ago" therefore still does so after shrinking has removed earlier operations.

use std::fmt;

use mainstay_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::request_op::Request;

/// A relative revision is encoded as this base plus its offset from the current revision.
const RELATIVE_BASE: i64 = 1 << 40;
/// Numbers further than this from [`RELATIVE_BASE`] are absolute revisions.
const RELATIVE_OFFSET_MAX: i64 = 1 << 20;

/// Number of watch streams in an episode.
pub(crate) const STREAM_COUNT: usize = 3;

/// Index of the watch stream whose watchers all start at a future revision.
pub(crate) const FUTURE_STREAM: usize = 2;

/// Encodes a revision that is `offset` away from the current one when the request is sent.
pub(crate) fn relative_revision(offset: i64) -> i64 {
    RELATIVE_BASE + offset
}

fn resolve_revision(revision: &mut i64, current_revision: i64) {
    let offset = revision.saturating_sub(RELATIVE_BASE);
    if (-RELATIVE_OFFSET_MAX..RELATIVE_OFFSET_MAX).contains(&offset) {
        *revision = current_revision.saturating_add(offset);
    }
}

/// One step of an episode, which consists of one or more requests.
#[derive(Clone, Debug, PartialEq)]
pub enum DifferentialOp {
    /// `KV/Range`.
    Range(pb::RangeRequest),
    /// `KV/RangeStream`.
    RangeStream(pb::RangeRequest),
    /// `KV/Put`.
    Put(pb::PutRequest),
    /// `KV/DeleteRange`.
    Delete(pb::DeleteRangeRequest),
    /// `KV/Txn`.
    Txn(pb::TxnRequest),
    /// `KV/Compact`, after every watcher is up to date.
    Compact(pb::CompactionRequest),
    /// `Lease/LeaseGrant` of a lease that lasts longer than the episode.
    Grant(pb::LeaseGrantRequest),
    /// Grants, reads and immediately revokes a lease. Used for leases that could expire during the
    /// episode, and for leases whose ID the member assigns.
    ShortLease(pb::LeaseGrantRequest),
    /// `Lease/LeaseRevoke`.
    Revoke(pb::LeaseRevokeRequest),
    /// `Lease/LeaseTimeToLive`.
    TimeToLive(pb::LeaseTimeToLiveRequest),
    /// `Lease/LeaseLeases`.
    Leases,
    /// One request on a `Lease/LeaseKeepAlive` stream.
    KeepAlive(pb::LeaseKeepAliveRequest),
    /// `Maintenance/HashKV`.
    HashKv(pb::HashKvRequest),
    /// `Cluster/MemberList`.
    Members(pb::MemberListRequest),
    /// `Maintenance/Alarm`.
    Alarm(pb::AlarmRequest),
    /// Creates a watcher on the stream with the given index.
    Watch(usize, pb::WatchCreateRequest),
    /// Cancels a watcher, given by stream index and watch ID, after every watcher is up to date.
    CancelWatch(usize, i64),
    /// Closes a stream after every watcher is up to date. The next watch on it reopens it.
    CloseStream(usize),
    /// Waits until every watcher is up to date.
    WaitForWatchers,
}

impl DifferentialOp {
    /// Returns a copy in which relative revisions are resolved against `current_revision`.
    #[must_use]
    pub(crate) fn resolve_revisions(&self, current_revision: i64) -> DifferentialOp {
        let mut op = self.clone();
        match &mut op {
            DifferentialOp::Range(request) | DifferentialOp::RangeStream(request) => {
                resolve_range_revisions(request, current_revision);
            }
            DifferentialOp::Txn(request) => resolve_txn_revisions(request, current_revision),
            DifferentialOp::Compact(request) => {
                resolve_revision(&mut request.revision, current_revision)
            }
            DifferentialOp::HashKv(request) => {
                resolve_revision(&mut request.revision, current_revision)
            }
            DifferentialOp::Watch(stream, request) => {
                // Future start revisions have their own stream; see the known difference
                // `progress-answers`.
                resolve_revision(&mut request.start_revision, current_revision);
                let max_start_revision =
                    if *stream == FUTURE_STREAM { i64::MAX } else { current_revision + 1 };
                request.start_revision = request.start_revision.min(max_start_revision);
            }
            _ => {}
        }
        op
    }

    /// Returns whether the operation is a read, whose order among other reads does not matter.
    pub(crate) fn is_read(&self) -> bool {
        match self {
            DifferentialOp::Range(_)
            | DifferentialOp::RangeStream(_)
            | DifferentialOp::TimeToLive(_)
            | DifferentialOp::Leases
            | DifferentialOp::HashKv(_)
            | DifferentialOp::Members(_) => true,
            DifferentialOp::Txn(request) => {
                let is_range =
                    |op: &pb::RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
                request.success.iter().chain(&request.failure).all(is_range)
            }
            _ => false,
        }
    }

    /// Returns whether every watcher must be up to date before the operation.
    pub(crate) fn needs_synced_watchers(&self) -> bool {
        matches!(
            self,
            DifferentialOp::Compact(_)
                | DifferentialOp::CancelWatch(..)
                | DifferentialOp::CloseStream(_)
                | DifferentialOp::WaitForWatchers
        )
    }
}

fn resolve_range_revisions(request: &mut pb::RangeRequest, current_revision: i64) {
    for revision in [
        &mut request.revision,
        &mut request.min_mod_revision,
        &mut request.max_mod_revision,
        &mut request.min_create_revision,
        &mut request.max_create_revision,
    ] {
        resolve_revision(revision, current_revision);
    }
}

fn resolve_txn_revisions(request: &mut pb::TxnRequest, current_revision: i64) {
    visit_txn_ranges(request, &mut |range| resolve_range_revisions(range, current_revision));
    resolve_compare_revisions(request, current_revision);
}

fn resolve_compare_revisions(request: &mut pb::TxnRequest, current_revision: i64) {
    for compare in &mut request.compare {
        if let Some(TargetUnion::CreateRevision(revision) | TargetUnion::ModRevision(revision)) =
            &mut compare.target_union
        {
            resolve_revision(revision, current_revision);
        }
    }

    for op in request.success.iter_mut().chain(&mut request.failure) {
        if let Some(Request::RequestTxn(nested_txn)) = &mut op.request {
            resolve_compare_revisions(nested_txn, current_revision);
        }
    }
}

fn visit_txn_ranges(request: &mut pb::TxnRequest, visit: &mut dyn FnMut(&mut pb::RangeRequest)) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => visit(range),
            Some(Request::RequestTxn(nested_txn)) => visit_txn_ranges(nested_txn, visit),
            _ => {}
        }
    }
}

/// Formats the operation like `Debug`, but abbreviates long values.
impl fmt::Display for DifferentialOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&abbreviate(&format!("{self:?}")))
    }
}

/// Replaces each overly long section of `text` with its first characters and its length.
pub(crate) fn abbreviate(text: &str) -> String {
    let mut output = String::new();
    for (index, section) in text.split('"').enumerate() {
        if index > 0 {
            output.push('"');
        }

        let is_quoted = index % 2 == 1;
        let max_len = if is_quoted { 80 } else { 1500 };
        if section.len() > max_len {
            let prefix: String = section.chars().take(24).collect();
            output.push_str(&format!("{prefix}..({} characters)", section.len()));
        } else {
            output.push_str(section);
        }
    }
    output
}
