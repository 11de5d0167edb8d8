//! The result of an operation on one member, and a field-by-field diff of two results.

use std::collections::BTreeMap;

use mainstay_proto::etcdserverpb as pb;

use super::op::abbreviate;
use super::stream::Item;

/// Reply to one operation.
#[derive(Clone, Debug, PartialEq)]
// RENAME Reply=OpReply
pub enum Reply {
    /// The request failed with a gRPC status.
    Failed {
        /// The gRPC code.
        code: i32,
        /// The status message, which clients may match on.
        message: String,
    },
    /// Reply to `Range`.
    Range(pb::RangeResponse),
    /// Reply to `Put`.
    Put(pb::PutResponse),
    /// Reply to `DeleteRange`.
    Delete(pb::DeleteRangeResponse),
    /// Reply to `Txn`.
    Txn(pb::TxnResponse),
    /// Reply to `Compact`.
    Compact(pb::CompactionResponse),
    /// Reply to `LeaseGrant`.
    Grant(pb::LeaseGrantResponse),
    /// Reply to `LeaseRevoke`.
    Revoke(pb::LeaseRevokeResponse),
    /// Reply to `LeaseTimeToLive`.
    TimeToLive(pb::LeaseTimeToLiveResponse),
    /// Reply to `LeaseLeases`.
    Leases(pb::LeaseLeasesResponse),
    /// Reply to `LeaseKeepAlive`, or `None` if the stream closed without one.
    KeepAlive(Option<pb::LeaseKeepAliveResponse>),
    /// Reply to `HashKV`.
    HashKv(pb::HashKvResponse),
    /// Reply to `MemberList`.
    Members(pb::MemberListResponse),
    /// Reply to `Alarm`.
    Alarm(pb::AlarmResponse),
    /// Reply to a watch request that is expected to be rejected.
    Watch(Box<pb::WatchResponse>),
    /// Replies to an operation that consists of several requests.
    // RENAME Several=Multiple
    Several(Vec<Reply>),
    /// The operation has no direct reply. Its effects show up in a later [`Outcome::delivered`].
    Done,
    /// No reply arrived, for the given reason.
    Missing(String),
}

/// What each watcher received since the watchers were last synced, keyed by stream index and watch
/// ID.
// RENAME Delivered=WatchDeliveries
pub type Delivered = BTreeMap<(usize, i64), Vec<Item>>;

/// Everything that is compared between the two members for one operation.
#[derive(Clone, Debug, PartialEq)]
// RENAME Outcome=OpOutcome
pub struct Outcome {
    /// Reply to the operation.
    // RENAME answer=reply
    pub answer: Reply,
    /// Watch responses collected before the operation. Empty unless it syncs the watchers.
    // RENAME delivered=deliveries
    pub delivered: Delivered,
    /// Newest known revision when the operation was sent.
    // RENAME now=current_revision
    pub now: i64,
}

impl Reply {
    /// Returns the header, if there is one.
    pub fn header_mut(&mut self) -> Option<&mut pb::ResponseHeader> {
        match self {
            Reply::Range(response) => response.header.as_mut(),
            Reply::Put(response) => response.header.as_mut(),
            Reply::Delete(response) => response.header.as_mut(),
            Reply::Txn(response) => response.header.as_mut(),
            Reply::Compact(response) => response.header.as_mut(),
            Reply::Grant(response) => response.header.as_mut(),
            Reply::Revoke(response) => response.header.as_mut(),
            Reply::TimeToLive(response) => response.header.as_mut(),
            Reply::Leases(response) => response.header.as_mut(),
            Reply::KeepAlive(response) => response.as_mut()?.header.as_mut(),
            Reply::HashKv(response) => response.header.as_mut(),
            Reply::Members(response) => response.header.as_mut(),
            Reply::Alarm(response) => response.header.as_mut(),
            Reply::Watch(response) => response.header.as_mut(),
            Reply::Several(_) | Reply::Failed { .. } | Reply::Done | Reply::Missing(_) => None,
        }
    }

    /// Returns the individual replies in a [`Reply::Several`], or else just this reply.
    pub(crate) fn parts_mut(&mut self) -> Vec<&mut Reply> {
        match self {
            Reply::Several(parts) => parts.iter_mut().collect(),
            reply => vec![reply],
        }
    }

    pub(crate) fn from_status(status: &tonic::Status) -> Reply {
        Reply::Failed { code: status.code().into(), message: status.message().to_owned() }
    }
}

/// Lists the first few fields in which two outcomes differ, each with its path.
// RENAME differences=diff_outcomes
pub fn differences(mainstay: &Outcome, upstream: &Outcome) -> Vec<String> {
    let mainstay_fields = flatten_fields(mainstay);
    let upstream_fields = flatten_fields(upstream);

    let mut lines = Vec::new();
    for index in 0..mainstay_fields.len().max(upstream_fields.len()) {
        let placeholder = "(nothing)".to_owned();
        let mainstay_field = mainstay_fields.get(index).unwrap_or(&placeholder);
        let upstream_field = upstream_fields.get(index).unwrap_or(&placeholder);
        if mainstay_field != upstream_field {
            lines.push(format!("ours {mainstay_field}"));
            lines.push(format!("real {upstream_field}"));
        }

        if lines.len() >= 12 {
            lines.push("and so on".to_owned());
            break;
        }
    }
    lines
}

/// Flattens an outcome into `path: value` lines by parsing its pretty-printed `Debug` output.
fn flatten_fields(outcome: &Outcome) -> Vec<String> {
    let mut path: Vec<&str> = Vec::new();
    let mut fields = Vec::new();
    let debug_output = format!("{outcome:#?}");

    for line in debug_output.lines() {
        let depth = (line.len() - line.trim_start().len()) / 4;
        let line = line.trim();
        path.truncate(depth);

        if let Some(block_header) = line.strip_suffix(['{', '(', '[']) {
            path.resize(depth, "");
            path.push(block_header.split([':', ' ']).next().unwrap_or(block_header));
        } else if !line.starts_with(['}', ')', ']']) {
            let names: Vec<&str> = path.iter().copied().filter(|name| !name.is_empty()).collect();
            fields.push(format!("{}: {}", names.join("."), abbreviate(line.trim_end_matches(','))));
        }
    }
    fields
}
