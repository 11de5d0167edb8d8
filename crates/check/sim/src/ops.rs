//! Requests of the simulated clients, and the replies.

use mainstay_apply::ApplyError;
use mainstay_membership::Change;
use mainstay_mvcc::RangeReply;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;

use crate::plan::Time;

/// Id of an operation.
pub(crate) type OpId = u64;

/// Content of a request.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Proposal for the log.
    Propose(Box<pb::InternalRaftRequest>),
    /// Change of the membership.
    Change(Change),
    /// Range request.
    Range { request: pb::RangeRequest, serializable: bool },
    /// Renewal of a lease.
    KeepAlive(i64),
}

/// Request in transit to a node.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) op: OpId,
    pub(crate) operation: Operation,
    /// Whether another node has forwarded the request.
    pub(crate) forwarded: bool,
}

/// Reply to a request.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// The entry was applied.
    Applied(Result<mainstay_apply::Reply, ApplyError>),
    /// A range was read.
    Range(Result<RangeReply, ReadError>),
    /// The lease was renewed for this many seconds.
    Alive(i64),
    /// There is no such lease.
    LeaseNotFound,
    /// The request has no effect, and never will.
    Refused,
}

/// Reason why a range could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadError {
    Compacted,
    Future,
}

/// Operation without a reply yet.
#[derive(Clone, Debug)]
pub(crate) struct PendingOperation {
    pub(crate) operation: Operation,
    pub(crate) node: MemberId,
    pub(crate) client: Option<usize>,
    pub(crate) invoked: Time,
    /// Highest revision in any reply at the start of this operation.
    pub(crate) revision_min: i64,
}
