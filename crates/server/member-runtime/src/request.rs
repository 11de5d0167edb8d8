//! Values that requests and their responses are made of.

use mainstay_apply::{ApplyError, Reply};
use mainstay_types::{ClusterId, MemberId};
use prost::encoding::{self, DecodeContext};

use crate::threads::queue::TrySendError;

/// Ids of a member and of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The member.
    pub member: MemberId,
}

/// The role of a member whose disk may be full (docs/design/full-disk.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskState {
    /// The disk is not full.
    #[default]
    HasRoom,
    /// The disk is full, and the other members go on. This one is not ready.
    NotNeeded,
    /// The disk is full, and the leader has found no quorum with room. Writes that need space are
    /// refused.
    Needed,
}

/// Why a request was not answered. The texts are etcd's; codes belong to the server.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RequestError {
    /// The state machine refused it, on every member alike.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The entry would exceed `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// Too much is committed and not yet applied, or too many proposals wait.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// There is no leader.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// No response within the request timeout; the request may still take effect.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// As `Timeout`; a leader had failed when the request came.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailed,
    /// As `Timeout`; the leader, or a quorum, was not connected all the while.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// The new leader does not lead yet.
    #[error("etcdserver: request timed out, leader transfer took too long")]
    LeaderTransferTimeout,
    /// The member stops.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The lease does not exist or has expired.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The disk failed under a read.
    #[error("etcdserver: storage failed: {0}")]
    Storage(String),
}

/// The response to one proposal.
pub(crate) type ProposalResult = Result<Reply, RequestError>;

/// Converts the error of a full or closed queue into that of a request.
pub(crate) fn to_request_error(error: TrySendError) -> RequestError {
    match error {
        TrySendError::Full => RequestError::TooManyRequests,
        TrySendError::Closed => RequestError::Stopped,
    }
}

/// Which field of `InternalRaftRequest` holds a request (raft_internal.proto).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
#[expect(missing_docs, reason = "each variant is the field of that name")]
pub enum RequestField {
    Put = 4,
    DeleteRange = 5,
    Txn = 6,
    Compaction = 7,
    LeaseGrant = 8,
    LeaseRevoke = 9,
    Alarm = 10,
    LeaseCheckpoint = 11,
    AuthEnable = 1000,
    AuthDisable = 1011,
    Authenticate = 1012,
    AuthStatus = 1013,
    AuthUserAdd = 1100,
    AuthUserDelete = 1101,
    AuthUserGet = 1102,
    AuthUserChangePassword = 1103,
    AuthUserGrantRole = 1104,
    AuthUserRevokeRole = 1105,
    AuthUserList = 1106,
    AuthRoleList = 1107,
    AuthRoleAdd = 1200,
    AuthRoleDelete = 1201,
    AuthRoleGet = 1202,
    AuthRoleGrantPermission = 1203,
    AuthRoleRevokePermission = 1204,
    ClusterVersionSet = 1300,
    DowngradeInfoSet = 1302,
}

/// Returns the numbers of the fields of an encoded request, without decoding them.
pub(crate) fn fields_of(mut request: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let (field, kind) = encoding::decode_key(&mut request).ok()?;
        encoding::skip_field(kind, field, &mut request, DecodeContext::default()).ok()?;
        Some(field)
    })
}

/// Times of a lease, in whole seconds as etcd answers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The TTL it was granted with.
    pub granted: i64,
    /// Seconds until the lease expires.
    pub remaining: i64,
}
