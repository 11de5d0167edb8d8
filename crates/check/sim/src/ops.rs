//! The requests that simulated clients send, and the replies they receive.

use mainstay_apply::ApplyError;
use mainstay_membership::MembershipChange;
use mainstay_mvcc::RangeReply;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;

use crate::plan::Time;

/// Identifies a client operation within a run.
pub(crate) type OpId = u64;

/// What a client requests from a member.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// A write that goes through the Raft log.
    Propose(Box<pb::InternalRaftRequest>),
    /// A membership change.
    ChangeMembership(MembershipChange),
    /// A linearizable or serializable read.
    Range { request: pb::RangeRequest, serializable: bool },
    /// A renewal of the lease with this ID.
    KeepAlive(i64),
}

/// A request in transit to a node.
#[derive(Clone, Debug)]
pub(crate) struct ClientRequest {
    pub(crate) op: OpId,
    pub(crate) operation: Operation,
    /// Whether another node has forwarded the request.
    pub(crate) is_forwarded: bool,
}

/// A member's reply to a client request.
#[derive(Clone, Debug)]
pub(crate) enum ClientReply {
    /// The entry was applied.
    Applied(Result<mainstay_apply::ApplyReply, ApplyError>),
    /// A range was read.
    Range(Result<RangeReply, ReadError>),
    /// The lease was renewed for this many seconds.
    LeaseRenewed(i64),
    /// There is no such lease.
    LeaseNotFound,
    /// The request has no effect, and never will.
    Refused,
}

/// Reason why a range could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadError {
    Compacted,
    FutureRevision,
}

/// An operation that has neither received a reply nor timed out.
#[derive(Clone, Debug)]
pub(crate) struct PendingOperation {
    pub(crate) operation: Operation,
    pub(crate) node: MemberId,
    pub(crate) client: Option<usize>,
    pub(crate) invoked_at: Time,
    /// Highest revision that any client had seen when this operation started.
    pub(crate) revision_min: i64,
}
