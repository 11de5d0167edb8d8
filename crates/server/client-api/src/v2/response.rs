//! Responses of the v2 API: events, nodes and errors, in the format of etcd 3.5.

use std::time::Duration;

use mainstay_proto_json as json;

use crate::http::time::rfc3339;

/// Action of an event. The response to a read has `get`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
pub(super) struct Node {
    /// Path of the node. Empty for the root.
    pub(super) path: String,
    pub(super) dir: bool,
    /// `None` in a directory, and in the event of a deletion.
    pub(super) value: Option<String>,
    /// Expiry time since 1970.
    pub(super) expires: Option<Duration>,
    /// Nodes in the directory, if requested.
    pub(super) nodes: Vec<Node>,
    /// Revisions of the v3 store.
    pub(super) modified: i64,
    pub(super) created: i64,
}

impl Node {
    /// Writes the node as JSON, without empty fields, like Go.
    fn write(&self, now: Duration, out: &mut Vec<u8>) {
        let mut fields = Fields::new(out);
        if !self.path.is_empty() {
            json::text(&self.path, fields.field("key"));
        }
        if let Some(value) = &self.value {
            json::text(value, fields.field("value"));
        }
        if self.dir {
            fields.field("dir").extend_from_slice(b"true");
        }
        if let Some(expires) = self.expires {
            json::text(&rfc3339(expires), fields.field("expiration"));
            let left = expires.saturating_sub(now);
            fields.number("ttl", left.as_secs() + u64::from(left.subsec_nanos() > 0));
        }
        if !self.nodes.is_empty() {
            let out = fields.field("nodes");
            for (number, node) in self.nodes.iter().enumerate() {
                out.push(if number == 0 { b'[' } else { b',' });
                node.write(now, out);
            }
            out.push(b']');
        }
        fields.number("modifiedIndex", self.modified.unsigned_abs());
        fields.number("createdIndex", self.created.unsigned_abs());
        fields.end();
    }
}

/// A successful response, or a change for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) action: Action,
    pub(super) node: Option<Node>,
    /// The node before the change.
    pub(super) prev: Option<Node>,
}

impl Event {
    /// Returns the event as a line of JSON.
    pub(super) fn text(&self, now: Duration) -> Vec<u8> {
        let mut out = Vec::new();
        let mut fields = Fields::new(&mut out);
        json::text(self.action.name(), fields.field("action"));
        for (name, node) in [("node", &self.node), ("prevNode", &self.prev)] {
            if let Some(node) = node {
                node.write(now, fields.field(name));
            }
        }
        fields.end();
        out.push(b'\n');
        out
    }

    /// Returns whether the response is `201 Created`.
    pub(super) fn has_created(&self) -> bool {
        self.action == Action::Create || self.action == Action::Set && self.prev.is_none()
    }
}

/// Writer for a JSON object.
struct Fields<'a> {
    out: &'a mut Vec<u8>,
    first: bool,
}

impl<'a> Fields<'a> {
    fn new(out: &'a mut Vec<u8>) -> Fields<'a> {
        out.push(b'{');
        Fields { out, first: true }
    }

    /// Begins the next field, and returns the buffer for its value.
    fn field(&mut self, name: &str) -> &mut Vec<u8> {
        let separator = if std::mem::take(&mut self.first) { "" } else { "," };
        self.out.extend_from_slice(format!("{separator}\"{name}\":").as_bytes());
        self.out
    }

    fn number(&mut self, name: &str, value: u64) {
        if value != 0 {
            self.field(name).extend_from_slice(value.to_string().as_bytes());
        }
    }

    fn end(self) {
        self.out.push(b'}');
    }
}

/// Error codes of etcd's v2 API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    fn row(self) -> (&'static str, u16) {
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

    pub(super) fn status(&self) -> u16 {
        self.code.row().1
    }

    pub(super) fn text(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut fields = Fields::new(&mut out);
        fields.number("errorCode", self.code as u64);
        json::text(self.code.row().0, fields.field("message"));
        if !self.cause.is_empty() {
            json::text(&self.cause, fields.field("cause"));
        }
        fields.field("index").extend_from_slice(self.index.to_string().as_bytes());
        fields.end();
        out.push(b'\n');
        out
    }
}
