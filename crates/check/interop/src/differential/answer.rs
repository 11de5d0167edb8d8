//! Replies of both members, and their differences.

use std::collections::BTreeMap;

use mainstay_proto::etcdserverpb as pb;

use super::op::shortened;
use super::stream::Item;

/// Reply to one operation.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// gRPC status other than OK.
    Failed {
        /// The gRPC code.
        code: i32,
        /// Text, which clients may compare.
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
    /// Reply to `LeaseKeepAlive`; `None` when the stream ended without one.
    KeepAlive(Option<pb::LeaseKeepAliveResponse>),
    /// Reply to `HashKV`.
    HashKv(pb::HashKvResponse),
    /// Reply to `MemberList`.
    Members(pb::MemberListResponse),
    /// Reply to `Alarm`.
    Alarm(pb::AlarmResponse),
    /// Reply to a watch request that was refused.
    Watch(Box<pb::WatchResponse>),
    /// Replies of an operation with several requests.
    Several(Vec<Reply>),
    /// The results of the operation appear later, in [`Outcome::delivered`].
    Done,
    /// No reply, with the reason.
    Missing(String),
}

/// Watch responses between two moments at which all watchers were up to date, by stream and watch
/// id.
pub type Delivered = BTreeMap<(usize, i64), Vec<Item>>;

/// All results of an operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Reply to the operation.
    pub answer: Reply,
    /// Watch responses before the operation, if it waits for the watchers.
    pub delivered: Delivered,
    /// Newest known revision when the operation was sent.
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

    /// Returns the single replies that this one consists of.
    pub(crate) fn parts_mut(&mut self) -> Vec<&mut Reply> {
        match self {
            Reply::Several(parts) => parts.iter_mut().collect(),
            whole => vec![whole],
        }
    }

    pub(crate) fn failed(status: &tonic::Status) -> Reply {
        Reply::Failed { code: status.code().into(), message: status.message().to_owned() }
    }
}

/// Lists the fields in which two results differ, each with its path.
pub fn differences(ours: &Outcome, real: &Outcome) -> Vec<String> {
    let ours = leaves(ours);
    let real = leaves(real);
    let mut lines = Vec::new();
    for at in 0..ours.len().max(real.len()) {
        let nothing = "(nothing)".to_owned();
        let left = ours.get(at).unwrap_or(&nothing);
        let right = real.get(at).unwrap_or(&nothing);
        if left != right {
            lines.push(format!("ours {left}"));
            lines.push(format!("real {right}"));
        }
        if lines.len() >= 12 {
            lines.push("and so on".to_owned());
            break;
        }
    }
    lines
}

/// Returns every value of the formatted result, with the names of its fields.
fn leaves(outcome: &Outcome) -> Vec<String> {
    let mut path: Vec<&str> = Vec::new();
    let mut found = Vec::new();
    let text = format!("{outcome:#?}");
    for line in text.lines() {
        let depth = (line.len() - line.trim_start().len()) / 4;
        let line = line.trim();
        path.truncate(depth);
        if let Some(opened) = line.strip_suffix(['{', '(', '[']) {
            path.resize(depth, "");
            path.push(opened.split([':', ' ']).next().unwrap_or(opened));
        } else if !line.starts_with(['}', ')', ']']) {
            let names: Vec<&str> = path.iter().copied().filter(|name| !name.is_empty()).collect();
            found.push(format!("{}: {}", names.join("."), shortened(line.trim_end_matches(','))));
        }
    }
    found
}
