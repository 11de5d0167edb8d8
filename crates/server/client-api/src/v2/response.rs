//! Responses of the v2 API: events, nodes and errors, in the format of etcd 3.5.

use std::time::Duration;

use mainstay_proto_json as json;

use crate::http::time::format_rfc3339;

/// The `action` field of an event. The response to a read uses `get`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventAction {
    Get,
    Set,
    Create,
    Update,
    CompareAndSwap,
    CompareAndDelete,
    Delete,
    Expire,
}

impl EventAction {
    const ALL: [EventAction; 8] = [
        EventAction::Get,
        EventAction::Set,
        EventAction::Create,
        EventAction::Update,
        EventAction::CompareAndSwap,
        EventAction::CompareAndDelete,
        EventAction::Delete,
        EventAction::Expire,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            EventAction::Get => "get",
            EventAction::Set => "set",
            EventAction::Create => "create",
            EventAction::Update => "update",
            EventAction::CompareAndSwap => "compareAndSwap",
            EventAction::CompareAndDelete => "compareAndDelete",
            EventAction::Delete => "delete",
            EventAction::Expire => "expire",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<EventAction> {
        EventAction::ALL.into_iter().find(|action| action.name() == name)
    }
}

/// A key or a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct V2Node {
    /// Path of the node. Empty for the root.
    pub(super) path: String,
    pub(super) is_dir: bool,
    /// `None` for a directory, and in a deletion event.
    pub(super) value: Option<String>,
    /// Expiry time as a duration since the Unix epoch.
    pub(super) expires_at: Option<Duration>,
    /// The children of a directory, if they were requested.
    pub(super) nodes: Vec<V2Node>,
    /// The v3 revision of the last change, reported as `modifiedIndex`.
    pub(super) mod_revision: i64,
    /// The v3 revision at which the node was created, reported as `createdIndex`.
    pub(super) create_revision: i64,
}

impl V2Node {
    /// Writes the node as JSON, omitting empty fields as upstream does.
    fn write_json(&self, now: Duration, out: &mut Vec<u8>) {
        let mut object = JsonObjectWriter::new(out);
        if !self.path.is_empty() {
            json::write_json_string(&self.path, object.begin_field("key"));
        }
        if let Some(value) = &self.value {
            json::write_json_string(value, object.begin_field("value"));
        }
        if self.is_dir {
            object.begin_field("dir").extend_from_slice(b"true");
        }
        if let Some(expires_at) = self.expires_at {
            json::write_json_string(&format_rfc3339(expires_at), object.begin_field("expiration"));
            let remaining_ttl = expires_at.saturating_sub(now);
            object.write_nonzero(
                "ttl",
                remaining_ttl.as_secs() + u64::from(remaining_ttl.subsec_nanos() > 0),
            );
        }

        if !self.nodes.is_empty() {
            let out = object.begin_field("nodes");
            for (index, node) in self.nodes.iter().enumerate() {
                out.push(if index == 0 { b'[' } else { b',' });
                node.write_json(now, out);
            }
            out.push(b']');
        }

        object.write_nonzero("modifiedIndex", self.mod_revision.unsigned_abs());
        object.write_nonzero("createdIndex", self.create_revision.unsigned_abs());
        object.finish();
    }
}

/// A successful response, or a change for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct V2Event {
    pub(super) action: EventAction,
    pub(super) node: Option<V2Node>,
    /// The node before the change.
    pub(super) prev_node: Option<V2Node>,
}

impl V2Event {
    /// Returns the event as a line of JSON.
    pub(super) fn to_json_line(&self, now: Duration) -> Vec<u8> {
        let mut out = Vec::new();
        let mut object = JsonObjectWriter::new(&mut out);
        json::write_json_string(self.action.name(), object.begin_field("action"));
        for (name, node) in [("node", &self.node), ("prevNode", &self.prev_node)] {
            if let Some(node) = node {
                node.write_json(now, object.begin_field(name));
            }
        }
        object.finish();

        out.push(b'\n');
        out
    }

    /// Returns whether the event created a node, in which case the status is `201 Created`.
    pub(super) fn is_creation(&self) -> bool {
        self.action == EventAction::Create
            || (self.action == EventAction::Set && self.prev_node.is_none())
    }
}

/// Writes a JSON object field by field, preserving the order.
struct JsonObjectWriter<'a> {
    out: &'a mut Vec<u8>,
    is_first_field: bool,
}

impl<'a> JsonObjectWriter<'a> {
    fn new(out: &'a mut Vec<u8>) -> JsonObjectWriter<'a> {
        out.push(b'{');
        JsonObjectWriter { out, is_first_field: true }
    }

    /// Begins the next field, and returns the buffer for its value.
    fn begin_field(&mut self, name: &str) -> &mut Vec<u8> {
        let separator = if self.is_first_field { "" } else { "," };
        self.is_first_field = false;
        self.out.extend_from_slice(format!("{separator}\"{name}\":").as_bytes());
        self.out
    }

    fn write_nonzero(&mut self, name: &str, value: u64) {
        if value != 0 {
            self.begin_field(name).extend_from_slice(value.to_string().as_bytes());
        }
    }

    fn finish(self) {
        self.out.push(b'}');
    }
}

/// Error codes of etcd's v2 API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum V2ErrorCode {
    KeyNotFound = 100,
    TestFailed = 101,
    NotFile = 102,
    NotDir = 104,
    NodeExist = 105,
    RootReadOnly = 107,
    DirNotEmpty = 108,
    Unauthorized = 110,
    PrevValueRequired = 201,
    TtlNaN = 202,
    IndexNaN = 203,
    InvalidField = 209,
    InvalidForm = 210,
    RefreshValue = 211,
    RefreshTtlRequired = 212,
    RaftInternal = 300,
    EventIndexCleared = 401,
}

impl V2ErrorCode {
    /// Returns etcd's message and the HTTP status.
    fn message_and_status(self) -> (&'static str, u16) {
        match self {
            V2ErrorCode::KeyNotFound => ("Key not found", 404),
            V2ErrorCode::TestFailed => ("Compare failed", 412),
            V2ErrorCode::NotFile => ("Not a file", 403),
            V2ErrorCode::NotDir => ("Not a directory", 400),
            V2ErrorCode::NodeExist => ("Key already exists", 412),
            V2ErrorCode::RootReadOnly => ("Root is read only", 400),
            V2ErrorCode::DirNotEmpty => ("Directory not empty", 403),
            V2ErrorCode::Unauthorized => ("The request requires user authentication", 401),
            V2ErrorCode::PrevValueRequired => ("PrevValue is Required in POST form", 400),
            V2ErrorCode::TtlNaN => ("The given TTL in POST form is not a number", 400),
            V2ErrorCode::IndexNaN => ("The given index in POST form is not a number", 400),
            V2ErrorCode::InvalidField => ("Invalid field", 400),
            V2ErrorCode::InvalidForm => ("Invalid POST form", 400),
            V2ErrorCode::RefreshValue => ("Value provided on refresh", 400),
            V2ErrorCode::RefreshTtlRequired => ("A TTL must be provided on refresh", 400),
            V2ErrorCode::RaftInternal => ("Raft Internal Error", 500),
            V2ErrorCode::EventIndexCleared => {
                ("The event in requested index is outdated and cleared", 400)
            }
        }
    }
}

/// Error of a v2 request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct V2Error {
    pub(super) code: V2ErrorCode,
    pub(super) cause: String,
    /// The store's revision. 0 if the store was not read.
    pub(super) index: i64,
}

impl V2Error {
    pub(super) fn new(code: V2ErrorCode, cause: impl Into<String>) -> V2Error {
        V2Error { code, cause: cause.into(), index: 0 }
    }

    pub(super) fn http_status(&self) -> u16 {
        let (_, status) = self.code.message_and_status();
        status
    }

    pub(super) fn to_json_line(&self) -> Vec<u8> {
        let (message, _) = self.code.message_and_status();
        let mut out = Vec::new();
        let mut object = JsonObjectWriter::new(&mut out);
        object.write_nonzero("errorCode", self.code as u64);
        json::write_json_string(message, object.begin_field("message"));
        if !self.cause.is_empty() {
            json::write_json_string(&self.cause, object.begin_field("cause"));
        }
        object.begin_field("index").extend_from_slice(self.index.to_string().as_bytes());
        object.finish();

        out.push(b'\n');
        out
    }
}
