//! Streams of messages between members: two to each peer, and two from it.

pub(crate) mod queue;
pub(crate) mod reader;
pub(crate) mod writer;

use std::time::Duration;

/// Time between two attempts to open a stream (etcd, `DialRetryFrequency`).
pub(crate) const REDIAL: Duration = Duration::from_millis(100);

/// The two kinds of streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Appends ("msgappv2").
    App,
    /// Everything else.
    Plain,
}

impl StreamKind {
    /// Returns the name of this kind in etcd's logs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            StreamKind::App => "stream MsgApp v2",
            StreamKind::Plain => "stream Message",
        }
    }

    /// Returns the path of requests for this kind, without the id of the requesting member.
    pub(crate) fn path(self) -> &'static str {
        match self {
            StreamKind::App => "/raft/stream/msgapp",
            StreamKind::Plain => "/raft/stream/message",
        }
    }
}
