//! The results of an applied entry.

use std::fmt;

use mainstay_backend::Batch;
use mainstay_lease::Lease;
use mainstay_membership::{Member, ValidateError};
use mainstay_mvcc::Counts;
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{ConfChange, ConfState};
use mainstay_types::{LeaseId, MemberId};

use crate::{ApplyError, Op};

/// The response to an applied request. The header contains only the revision. The server adds the
/// IDs of the cluster and the member, and the term.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each variant is the response of that name")]
pub enum Reply {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    /// The response to a compaction. If the client requested `physical`, the server sends the
    /// response only after the compaction in [`Effects::compaction`] has finished.
    Compaction(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint(pb::LeaseCheckpointResponse),
    Alarm(pb::AlarmResponse),
    AuthEnable(pb::AuthEnableResponse),
    AuthDisable(pb::AuthDisableResponse),
    AuthStatus(pb::AuthStatusResponse),
    Authenticate(pb::AuthenticateResponse),
    AuthUserAdd(pb::AuthUserAddResponse),
    AuthUserDelete(pb::AuthUserDeleteResponse),
    AuthUserGet(pb::AuthUserGetResponse),
    AuthUserChangePassword(pb::AuthUserChangePasswordResponse),
    AuthUserGrantRole(pb::AuthUserGrantRoleResponse),
    AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse),
    AuthUserList(pb::AuthUserListResponse),
    AuthRoleList(pb::AuthRoleListResponse),
    AuthRoleAdd(pb::AuthRoleAddResponse),
    AuthRoleDelete(pb::AuthRoleDeleteResponse),
    AuthRoleGet(pb::AuthRoleGetResponse),
    AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse),
    AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse),
    /// The members after an accepted configuration change.
    Members(Vec<Member>),
    /// The result of a request without a response of its own.
    Done,
}

/// A token of `--auth-token simple`. The token is secret, so `Debug` omits it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub String);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A change of the tokens that this member knows. Tokens are not replicated state, and a member
/// loses them when it stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// A user has authenticated with its password on some member.
    Issued {
        /// The name of the user.
        user: String,
        /// The new token, which every member accepts. If the cluster does not use simple tokens,
        /// the proposer responds with a token of its own.
        token: Token,
    },
    /// All tokens of a user are invalid, because its password was changed or the user was deleted.
    Void(String),
    /// All tokens are invalid, because authentication was disabled.
    AllVoid,
}

/// A change of the leases, for the leader's timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted(Lease),
    /// A lease and its keys were deleted.
    Revoked(LeaseId),
    /// The remaining time of a lease was set, in seconds. 0 clears the remaining time.
    Checkpointed(LeaseId, i64),
}

/// A compaction that has been applied, but whose rows are not yet deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// The compacted revision. Readers no longer see older revisions, and their rows can now be
    /// deleted.
    pub revision: i64,
    /// Whether the client waits for the deletion.
    pub physical: bool,
}

/// An applied configuration change.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfEffect {
    /// The change for raft. A refused change is passed without a member, and only allows the next
    /// proposal.
    pub raft: ConfChange,
    /// The configuration after the change, or `None` when the change was refused.
    pub conf_state: Option<ConfState>,
    /// The change of the membership, for the connections to peers.
    pub outcome: Result<MemberChange, ValidateError>,
}

/// The effect of a configuration change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// A member was added.
    Added(Member),
    /// A learner became a voter.
    Promoted(MemberId),
    /// A member was removed. The removed member itself stops after it has informed its clients.
    Removed(MemberId),
    /// The peer URLs of a member were replaced.
    PeerUrls(MemberId, Vec<String>),
}

/// All results of one entry.
#[derive(Debug)]
pub struct Applied {
    /// The proposer's request ID. 0 means that no client can wait.
    pub request_id: u64,
    /// The rows, with the index and the term of the entry. `None` only for an entry that the store
    /// had applied before the start.
    pub batch: Option<Batch>,
    /// The response for the proposer's client.
    pub outcome: Result<Reply, ApplyError>,
    /// The events of one revision, in the order of their sub revisions.
    pub events: Vec<mainstay_mvcc::Event>,
    /// The changes for the leader's lease timer, in order.
    pub leases: Vec<LeaseChange>,
    /// The type of the request, for metrics. `None` for an entry without a request.
    pub op: Option<Op>,
    /// The numbers of operations on keys, for metrics.
    pub counts: Counts,
    /// Further effects, which most entries do not have.
    pub effects: Effects,
}

/// The less frequent effects of an entry, for the driver.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effects {
    /// Whether the entry is the first of a leader's term. If this member is the leader, it starts
    /// its lease timer and sends the waiting reads again.
    pub first_of_term: bool,
    /// The effect of a configuration change.
    pub conf_change: Option<Box<ConfEffect>>,
    /// Whether the members, the cluster version or the downgrade job changed.
    pub membership_changed: bool,
    /// Whether the alarms changed.
    pub alarms_changed: bool,
    /// Whether users, roles or permissions changed, or authentication was enabled or disabled. The
    /// driver must then publish `Machine::auth`.
    pub auth_changed: bool,
    /// Whether the entry enabled authentication. The rows of the change are in the batch. A member
    /// that does not authenticate its clients must immediately stop serving them and report the
    /// reason. The store of this member is still correct. A member that authenticates clients can
    /// use the data directory (`LoadError::AuthEnabled`).
    pub auth_enabled: bool,
    /// The change of the tokens.
    pub tokens: Option<Box<TokenChange>>,
    /// A compaction whose rows must be deleted.
    pub compaction: Option<Compaction>,
    /// Whether this member has exceeded its quota. The member then proposes a NOSPACE alarm for
    /// itself.
    pub raise_nospace: bool,
    /// Whether the cluster version changed, which requires an immediate snapshot (disk.md 9).
    pub snapshot_now: bool,
}

impl Applied {
    pub(crate) fn before_start(request_id: u64) -> Applied {
        Applied {
            request_id,
            batch: None,
            outcome: Ok(Reply::Done),
            events: Vec::new(),
            leases: Vec::new(),
            op: None,
            counts: Counts::default(),
            effects: Effects::default(),
        }
    }
}
