//! Responses of the v2 API: events, nodes and errors, in the format of etcd 3.5.

use std::time::Duration;

use mainstay_proto_json as json;

use crate::http::time::format_rfc3339;

/// The `action` field of an event. The response to a read uses `get`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// RENAME Action=EventAction
pub(super) enum Action {
    Get,
    Set,
    Create,
    Update,
    CompareAndSwap,
    CompareAndDelete,
    Delete,
    Expire,
}

impl Action {
    const ALL: [Action; 8] = [
        Action::Get,
        Action::Set,
        Action::Create,
        Action::Update,
        Action::CompareAndSwap,
        Action::CompareAndDelete,
        Action::Delete,
        Action::Expire,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Action::Get => "get",
            Action::Set => "set",
            Action::Create => "create",
            Action::Update => "update",
            Action::CompareAndSwap => "compareAndSwap",
            Action::CompareAndDelete => "compareAndDelete",
            Action::Delete => "delete",
            Action::Expire => "expire",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<Action> {
        Action::ALL.into_iter().find(|action| action.name() == name)
    }
}

/// A key or a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
// RENAME Node=V2Node
pub(super) struct Node {
    /// Path of the node. Empty for the root.
    pub(super) path: String,
    // RENAME dir=is_dir
    pub(super) dir: bool,
    /// `None` for a directory, and in a deletion event.
    pub(super) value: Option<String>,
    /// Expiry time as a duration since the Unix epoch.
    // RENAME expires=expires_at
    pub(super) expires: Option<Duration>,
    /// The children of a directory, if they were requested.
    pub(super) nodes: Vec<Node>,
    /// The v3 revision of the last change, reported as `modifiedIndex`.
    // RENAME modified=mod_revision
    pub(super) modified: i64,
    /// The v3 revision at which the node was created, reported as `createdIndex`.
    // RENAME created=create_revision
    pub(super) created: i64,
}

impl Node {
    /// Writes the node as JSON, omitting empty fields as upstream does.
    fn write_json(&self, now: Duration, out: &mut Vec<u8>) {
        let mut object = JsonObjectWriter::new(out);
        if !self.path.is_empty() {
            json::text(&self.path, object.begin_field("key"));
        }
        if let Some(value) = &self.value {
            json::text(value, object.begin_field("value"));
        }
        if self.dir {
            object.begin_field("dir").extend_from_slice(b"true");
        }
        if let Some(expires) = self.expires {
            json::text(&format_rfc3339(expires), object.begin_field("expiration"));
            let remaining_ttl = expires.saturating_sub(now);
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

        object.write_nonzero("modifiedIndex", self.modified.unsigned_abs());
        object.write_nonzero("createdIndex", self.created.unsigned_abs());
        object.finish();
    }
}

/// A successful response, or a change for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
// RENAME Event=V2Event
pub(super) struct Event {
    pub(super) action: Action,
    pub(super) node: Option<Node>,
    /// The node before the change.
    // RENAME prev=prev_node
    pub(super) prev: Option<Node>,
}

impl Event {
    /// Returns the event as a line of JSON.
    // RENAME text=to_json_line
    pub(super) fn text(&self, now: Duration) -> Vec<u8> {
        let mut out = Vec::new();
        let mut object = JsonObjectWriter::new(&mut out);
        json::text(self.action.name(), object.begin_field("action"));
        for (name, node) in [("node", &self.node), ("prevNode", &self.prev)] {
            if let Some(node) = node {
                node.write_json(now, object.begin_field(name));
            }
        }
        object.finish();

        out.push(b'\n');
        out
    }

    /// Returns whether the event created a node, in which case the status is `201 Created`.
    // RENAME has_created=is_creation
    pub(super) fn has_created(&self) -> bool {
        self.action == Action::Create || (self.action == Action::Set && self.prev.is_none())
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
// RENAME Code=V2ErrorCode
pub(super) enum Code {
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

impl Code {
    /// Returns etcd's message and the HTTP status.
    fn message_and_status(self) -> (&'static str, u16) {
        match self {
            Code::KeyNotFound => ("Key not found", 404),
            Code::TestFailed => ("Compare failed", 412),
            Code::NotFile => ("Not a file", 403),
            Code::NotDir => ("Not a directory", 400),
            Code::NodeExist => ("Key already exists", 412),
            Code::RootReadOnly => ("Root is read only", 400),
            Code::DirNotEmpty => ("Directory not empty", 403),
            Code::Unauthorized => ("The request requires user authentication", 401),
            Code::PrevValueRequired => ("PrevValue is Required in POST form", 400),
            Code::TtlNaN => ("The given TTL in POST form is not a number", 400),
            Code::IndexNaN => ("The given index in POST form is not a number", 400),
            Code::InvalidField => ("Invalid field", 400),
            Code::InvalidForm => ("Invalid POST form", 400),
            Code::RefreshValue => ("Value provided on refresh", 400),
            Code::RefreshTtlRequired => ("A TTL must be provided on refresh", 400),
            Code::RaftInternal => ("Raft Internal Error", 500),
            Code::EventIndexCleared => {
                ("The event in requested index is outdated and cleared", 400)
            }
        }
    }
}

/// Error of a v2 request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct V2Error {
    pub(super) code: Code,
    pub(super) cause: String,
    /// The store's revision. 0 if the store was not read.
    pub(super) index: i64,
}

impl V2Error {
    pub(super) fn new(code: Code, cause: impl Into<String>) -> V2Error {
        V2Error { code, cause: cause.into(), index: 0 }
    }

    // RENAME status=http_status
    pub(super) fn status(&self) -> u16 {
        let (_, status) = self.code.message_and_status();
        status
    }

    // RENAME text=to_json_line
    pub(super) fn text(&self) -> Vec<u8> {
        let (message, _) = self.code.message_and_status();
        let mut out = Vec::new();
        let mut object = JsonObjectWriter::new(&mut out);
        object.write_nonzero("errorCode", self.code as u64);
        json::text(message, object.begin_field("message"));
        if !self.cause.is_empty() {
            json::text(&self.cause, object.begin_field("cause"));
        }
        object.begin_field("index").extend_from_slice(self.index.to_string().as_bytes());
        object.finish();

        out.push(b'\n');
        out
    }
}
