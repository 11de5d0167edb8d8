//! Long-lived message streams between members. Each peer has two in each direction.

pub(crate) mod queue;
pub(crate) mod reader;
pub(crate) mod writer;

use std::time::Duration;

/// Interval between attempts to open a stream (`DialRetryFrequency` in etcd).
pub(crate) const REDIAL_INTERVAL: Duration = Duration::from_millis(100);

/// The two kinds of streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Carries only appends, in the compact "msgappv2" encoding.
    Append,
    /// Carries length-prefixed messages of any kind.
    Message,
}

impl StreamKind {
    /// Returns the name of this kind in etcd's logs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            StreamKind::Append => "stream MsgApp v2",
            StreamKind::Message => "stream Message",
        }
    }

    /// Returns the request path for this stream kind, without the trailing member ID.
    pub(crate) fn path(self) -> &'static str {
        match self {
            StreamKind::Append => "/raft/stream/msgapp",
            StreamKind::Message => "/raft/stream/message",
        }
    }
}
