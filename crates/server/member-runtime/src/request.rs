//! Types used in requests to the member and in its responses.

use mainstay_apply::{ApplyError, ApplyReply};
use mainstay_sync::queue::TrySendError;
use mainstay_types::{ClusterId, MemberId};
use prost::encoding::{self, DecodeContext};

/// Ids of a member and of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    /// The id of the cluster that the member belongs to.
    pub cluster: ClusterId,
    /// The member's own id.
    pub member: MemberId,
}

/// Whether a member's disk is full, and how that affects the cluster (docs/design/disk.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskState {
    /// The disk is not full.
    #[default]
    HasFreeSpace,
    /// The disk is full, but the cluster continues without this member, which reports not ready.
    FullAndNotNeeded,
    /// The disk is full, and the members with free space do not form a quorum. Writes that need
    /// space are rejected.
    FullAndNeeded,
}

/// Why a request failed. The messages match upstream; the server assigns the status codes.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RequestError {
    /// The state machine rejected the request, as it does on every member.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The entry would exceed `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// Too many committed entries are unapplied, or too many proposals are queued.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// There is no leader.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The request found no leader within the request timeout, and will never take effect. Go's
    /// client sends it again.
    #[error("context deadline exceeded")]
    NotProposed,
    /// This member is unavailable, and the request will never take effect. Only a handle with a
    /// [patience](crate::MemberHandle::with_patience) returns this.
    #[error(
        "context deadline exceeded: this member is unavailable, and has not executed the request"
    )]
    TurnedAway,
    /// No response within the request timeout; the request may still take effect.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// Like `Timeout`, but the leader failed around the time that the request arrived.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailed,
    /// Like `Timeout`, but the leader or a quorum was disconnected during the request.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// The target of a leadership transfer did not become the leader in time.
    #[error("etcdserver: request timed out, leader transfer took too long")]
    LeaderTransferTimeout,
    /// The member is stopping or has stopped.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The lease does not exist or has expired.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A storage operation failed while serving the request.
    #[error("etcdserver: storage failed: {0}")]
    Storage(String),
}

/// The response to one proposal.
pub(crate) type ProposalResult = Result<ApplyReply, RequestError>;

/// Converts a failure to queue a command into a request error.
pub(crate) fn to_request_error(error: TrySendError) -> RequestError {
    match error {
        TrySendError::Full => RequestError::TooManyRequests,
        TrySendError::Closed => RequestError::Stopped,
    }
}

/// Which field of `InternalRaftRequest` holds a request (raft_internal.proto).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
#[expect(missing_docs, reason = "each variant is named after its protobuf field")]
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
    ClusterMemberAttrSet = 1301,
    DowngradeInfoSet = 1302,
}

/// Returns whether an encoded request is maintenance, which never waits for client writes
/// (docs/design/memory.md). The content decides, because a forwarded proposal has no label.
pub(crate) fn is_maintenance(request: &[u8]) -> bool {
    const FIELDS: [u32; 6] = [
        RequestField::Compaction as u32,
        RequestField::Alarm as u32,
        RequestField::LeaseCheckpoint as u32,
        RequestField::ClusterVersionSet as u32,
        RequestField::ClusterMemberAttrSet as u32,
        RequestField::DowngradeInfoSet as u32,
    ];
    field_numbers(request).any(|field| FIELDS.contains(&field))
}

/// Returns the field numbers in an encoded request, without decoding the values.
pub(crate) fn field_numbers(mut request: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let (field, wire_type) = encoding::decode_key(&mut request).ok()?;
        encoding::skip_field(wire_type, field, &mut request, DecodeContext::default()).ok()?;
        Some(field)
    })
}

/// The granted and remaining TTL of a lease, in whole seconds as upstream reports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The TTL that the lease was granted with.
    pub granted: i64,
    /// Seconds until the lease expires.
    pub remaining: i64,
}
