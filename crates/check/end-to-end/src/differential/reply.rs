//! The result of an operation on one member, and a field-by-field diff of two results.

use std::collections::BTreeMap;

use mainstay_proto::etcdserverpb as pb;

use super::op::abbreviate;
use super::stream::WatchStreamItem;

/// Reply to one operation.
#[derive(Clone, Debug, PartialEq)]
pub enum OpReply {
    /// The request failed with a gRPC status.
    Failed {
        /// The gRPC code.
        code: i32,
        /// The status message, which clients may match on.
        message: String,
    },
    /// Reply to `Range`, or the merged chunks of a `RangeStream`.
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
    /// Replies to an operation that consists of several requests.
    Multiple(Vec<OpReply>),
    /// The operation has no direct reply. Its effects show up in a later [`OpOutcome::deliveries`].
    Done,
    /// No reply arrived, for the given reason.
    Missing(String),
}

/// What each watcher received since the watchers were last synced, keyed by stream index and watch
/// ID.
pub type WatchDeliveries = BTreeMap<(usize, i64), Vec<WatchStreamItem>>;

/// Everything that is compared between the two members for one operation.
#[derive(Clone, Debug, PartialEq)]
pub struct OpOutcome {
    /// Reply to the operation.
    pub reply: OpReply,
    /// Watch responses collected before the operation. Empty unless it syncs the watchers.
    pub deliveries: WatchDeliveries,
    /// Newest known revision when the operation was sent.
    pub current_revision: i64,
}

impl OpReply {
    /// Returns the header, if there is one.
    pub fn header_mut(&mut self) -> Option<&mut pb::ResponseHeader> {
        match self {
            OpReply::Range(response) => response.header.as_mut(),
            OpReply::Put(response) => response.header.as_mut(),
            OpReply::Delete(response) => response.header.as_mut(),
            OpReply::Txn(response) => response.header.as_mut(),
            OpReply::Compact(response) => response.header.as_mut(),
            OpReply::Grant(response) => response.header.as_mut(),
            OpReply::Revoke(response) => response.header.as_mut(),
            OpReply::TimeToLive(response) => response.header.as_mut(),
            OpReply::Leases(response) => response.header.as_mut(),
            OpReply::KeepAlive(response) => response.as_mut()?.header.as_mut(),
            OpReply::HashKv(response) => response.header.as_mut(),
            OpReply::Members(response) => response.header.as_mut(),
            OpReply::Alarm(response) => response.header.as_mut(),
            OpReply::Multiple(_) | OpReply::Failed { .. } | OpReply::Done | OpReply::Missing(_) => {
                None
            }
        }
    }

    /// Returns the individual replies in an [`OpReply::Multiple`], or else just this reply.
    pub(crate) fn individual_replies_mut(&mut self) -> Vec<&mut OpReply> {
        match self {
            OpReply::Multiple(replies) => replies.iter_mut().collect(),
            reply => vec![reply],
        }
    }

    pub(crate) fn from_status(status: &tonic::Status) -> OpReply {
        OpReply::Failed { code: status.code().into(), message: status.message().to_owned() }
    }
}

/// Lists the first few fields in which two outcomes differ, each with its path.
pub fn diff_outcomes(mainstay: &OpOutcome, upstream: &OpOutcome) -> Vec<String> {
    let mainstay_fields = flatten_fields(mainstay);
    let upstream_fields = flatten_fields(upstream);

    let mut lines = Vec::new();
    for index in 0..mainstay_fields.len().max(upstream_fields.len()) {
        let placeholder = "(nothing)".to_owned();
        let mainstay_field = mainstay_fields.get(index).unwrap_or(&placeholder);
        let upstream_field = upstream_fields.get(index).unwrap_or(&placeholder);
        if mainstay_field != upstream_field {
            lines.push(format!("mainstay {mainstay_field}"));
            lines.push(format!("upstream {upstream_field}"));
        }

        if lines.len() >= 12 {
            lines.push("(truncated)".to_owned());
            break;
        }
    }
    lines
}

/// Flattens an outcome into `path: value` lines by parsing its pretty-printed `Debug` output.
fn flatten_fields(outcome: &OpOutcome) -> Vec<String> {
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
