//! The record of what the clients of a load sent and received.
//!
//! Times are measured from the creation of the load. A request is timed before it is sent, and a
//! response after it has arrived, so a delay in a client cannot make a correct member look wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_watch_protocol::Server;

/// Prefix of every key that the load writes.
pub const KEY_PREFIX: &str = "load/";
/// Prefix of the key that is attached to each expiring lease. The lease ID follows it.
pub(super) const LEASE_KEY_PREFIX: &str = "load/leases/";
/// The IDs that the load uses for its leases.
pub(super) const LEASE_IDS: Range<i64> = 1 << 56..1 << 57;
/// TTL of the leases that never expire during a test.
pub(super) const LONG_TTL_SECS: i64 = 30 * 24 * 3_600;

/// A value without its padding, which keeps the history small and messages readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Value {
    /// Unique among the values that the load writes.
    pub(super) label: Bytes,
    pub(super) padding_len: usize,
}

/// The value and metadata of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) value: Value,
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
}

pub(super) type Rows = BTreeMap<String, Row>;

/// A watch event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) revision: i64,
    pub(super) key: String,
    /// `None` if the key was deleted.
    pub(super) row: Option<Row>,
}

/// A range of keys. As in etcd's API, an empty `end` selects only the key `start`.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    pub(super) start: String,
    pub(super) end: String,
}

impl Keys {
    pub(super) fn single(key: String) -> Keys {
        Keys { start: key, end: String::new() }
    }

    /// Returns the keys under `prefix`, which must end with a slash.
    pub(super) fn with_prefix(prefix: &str) -> Keys {
        Keys { start: prefix.to_owned(), end: format!("{}0", prefix.trim_end_matches('/')) }
    }

    pub(super) fn select<'a>(&self, rows: &'a Rows) -> impl Iterator<Item = (&'a String, &'a Row)> {
        let later_rows = rows.range(self.start.clone()..);
        later_rows.take_while(|(key, _)| **key == self.start || **key < self.end)
    }
}

/// A write that is sent alone or in a transaction.
#[derive(Clone, Debug)]
pub(super) enum Write {
    Put { key: String, value: Value, lease: i64 },
    Delete(Keys),
}

/// The content of a request.
#[derive(Clone, Debug)]
pub(super) enum Op {
    Write(Write),
    /// Runs `success` if `key` has `version`. The writes of a branch have distinct keys.
    Txn {
        key: String,
        version: i64,
        success: Vec<Write>,
        failure: Vec<Write>,
    },
    Grant {
        lease: i64,
        ttl: i64,
    },
    Revoke {
        lease: i64,
    },
    Renew {
        lease: i64,
    },
    Read {
        keys: Keys,
        is_serializable: bool,
    },
    Compact {
        revision: i64,
    },
    /// Reads the load's keys and all leases at one revision, and tries to read just below
    /// `compact_revision`, the latest acknowledged compaction.
    Inspect {
        compact_revision: i64,
    },
}

impl Op {
    pub(super) fn kind(&self) -> ResponseKind {
        match self {
            Op::Grant { ttl, .. } if *ttl != LONG_TTL_SECS => ResponseKind::Renewal,
            Op::Write(_) | Op::Txn { .. } | Op::Grant { .. } | Op::Revoke { .. } => {
                ResponseKind::Write
            }
            Op::Renew { .. } => ResponseKind::Renewal,
            Op::Read { is_serializable: false, .. } => ResponseKind::LinearizableRead,
            Op::Read { is_serializable: true, .. } => ResponseKind::SerializableRead,
            Op::Compact { .. } => ResponseKind::Compaction,
            Op::Inspect { .. } => ResponseKind::Inspection,
        }
    }

    /// Returns whether this is one of the writes and reads whose success shows a working leader.
    pub(super) fn tests_availability(&self) -> bool {
        matches!(self.kind(), ResponseKind::Write | ResponseKind::LinearizableRead)
    }
}

/// The kinds of successful responses that a load counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResponseKind {
    /// A put, delete, transaction, or the grant or revocation of a lease that does not expire.
    Write,
    /// A read that needs a quorum.
    LinearizableRead,
    /// A local read, which learners also serve.
    SerializableRead,
    /// The grant or renewal of an expiring lease.
    Renewal,
    /// A compaction.
    Compaction,
    /// The read of a member's state during verification.
    Inspection,
    /// A watch response with events.
    Events,
    /// The response to a progress request.
    Progress,
    /// The cancellation of a watcher that needs a compacted revision.
    WatchCompacted,
}

/// A successful response. Fields that do not apply to the operation have their default values.
#[derive(Clone, Debug, Default)]
pub(super) struct Response {
    pub(super) revision: i64,
    pub(super) term: u64,
    /// Whether the response reports a put or a deleted key. A revocation never does.
    pub(super) has_changes: bool,
    /// Seconds granted to a lease. Not positive if the lease has expired.
    pub(super) ttl: i64,
    pub(super) rows: Rows,
    pub(super) leases: BTreeSet<i64>,
    pub(super) serves_compacted_revision: bool,
}

/// A request and its outcome.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) member: usize,
    pub(super) op: Op,
    pub(super) sent_at: Duration,
    pub(super) finished_at: Duration,
    /// After an error, the operation may take effect at any later time, or never.
    pub(super) result: Result<Response, String>,
}

/// The events of one response to a watcher of all keys.
#[derive(Clone, Debug)]
pub(super) struct WatchedEvents {
    pub(super) received_at: Duration,
    pub(super) events: Vec<Event>,
}

/// Everything that was sent and received on one watch stream, in order.
#[derive(Clone, Debug)]
pub(super) struct WatchStream {
    pub(super) member: usize,
    pub(super) server: Server,
    pub(super) messages: Vec<WatchMessage>,
}

#[derive(Clone, Debug)]
pub(super) enum WatchMessage {
    Request(pb::watch_request::RequestUnion),
    Response {
        /// The response, with the padding of its values replaced by the length.
        response: pb::WatchResponse,
        /// The highest revision at which the store may have been compacted by then.
        compact_revision: i64,
    },
}

/// The Raft term in a response, from which elections are inferred.
#[derive(Clone, Copy, Debug)]
pub(super) struct TermSample {
    pub(super) member: usize,
    pub(super) sent_at: Duration,
    pub(super) received_at: Duration,
    pub(super) term: u64,
}

/// A time span in which requests to a member may fail.
#[derive(Clone, Debug)]
pub(super) struct FailureWindow {
    pub(super) member: usize,
    pub(super) start: Duration,
    /// [`Duration::MAX`] while the window is open.
    pub(super) end: Duration,
}

/// Everything that the clients have observed since the last verification, in order of arrival.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub(super) initial_revision: i64,
    pub(super) initial_rows: Rows,
    pub(super) initial_leases: BTreeSet<i64>,
    /// Whether keys outside [`KEY_PREFIX`] and leases outside [`LEASE_IDS`] are legitimate.
    pub(super) has_other_clients: bool,
    pub(super) requests: Vec<Request>,
    pub(super) watched_events: Vec<WatchedEvents>,
    pub(super) watch_streams: Vec<WatchStream>,
    pub(super) terms: Vec<TermSample>,
    pub(super) failure_windows: Vec<FailureWindow>,
}

impl History {
    pub(super) fn successes(&self) -> impl Iterator<Item = (&Request, &Response)> {
        self.requests.iter().filter_map(|request| Some((request, request.result.as_ref().ok()?)))
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = (&Request, &String)> {
        self.requests.iter().filter_map(|request| Some((request, request.result.as_ref().err()?)))
    }

    /// Returns whether one of the failure windows of `member` overlaps `start..=end`.
    pub(super) fn may_fail(&self, member: usize, start: Duration, end: Duration) -> bool {
        let mut windows = self.failure_windows.iter();
        windows.any(|window| window.member == member && window.start <= end && start <= window.end)
    }
}
