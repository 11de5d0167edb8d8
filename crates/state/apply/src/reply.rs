//! The results of an applied entry.

use std::fmt;

use mainstay_backend::Batch;
use mainstay_lease::Lease;
use mainstay_membership::{Member, MembershipChangeError};
use mainstay_mvcc::{MvccEvent, MvccOpCounts};
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{ConfChange, ConfState};
use mainstay_types::{LeaseId, MemberId};

use crate::deferred::{DeferredRead, DeferredReads};
use crate::{ApplyError, ApplyOp};

/// The response to an applied request. The header contains only the revision. The server adds the
/// IDs of the cluster and the member, and the term.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the variants are named after the etcd responses")]
pub enum ApplyReply {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    /// The reply to a put, delete or transaction, which still lacks some key-value pairs. The
    /// runtime creates it from [`EntryEffects::deferred_reads`].
    Incomplete(Box<ApplyReply>, DeferredReads),
    /// The response to a compaction. If the client requested `physical`, the server sends the
    /// response only after the compaction in [`EntryEffects::compaction`] has finished.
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
    /// The entry succeeded and has no response message.
    Done,
}

/// A token issued under `--auth-token simple`. It is secret, so `Debug` omits it.
#[derive(Clone, PartialEq, Eq)]
pub struct SimpleToken(pub String);

impl fmt::Debug for SimpleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A change to this member's set of valid tokens. Tokens are kept only in memory and are lost on
/// restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// A user has logged in with a password, on any member.
    Issued {
        /// The name of the user.
        user: String,
        /// The new token, which every member accepts. If the cluster does not use simple tokens,
        /// the proposer ignores this one and generates the client's token itself.
        token: SimpleToken,
    },
    /// All tokens of this user are invalid, because the password changed or the user was deleted.
    InvalidatedForUser(String),
    /// All tokens are invalid, because authentication was disabled.
    InvalidatedAll,
}

/// A lease change that the leader's expiry timer must track.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted(Lease),
    /// A lease and its keys were deleted.
    Revoked(LeaseId),
    /// The remaining TTL of a lease was recorded, in seconds. A value of 0 clears the recorded TTL.
    Checkpointed(LeaseId, i64),
}

/// A compaction that has been applied, but whose rows are not yet deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedCompaction {
    /// The compacted revision. Readers no longer see older revisions, and their rows can now be
    /// deleted.
    pub revision: i64,
    /// Whether the client waits until the compacted rows are deleted.
    pub physical: bool,
}

/// An applied configuration change.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfChangeEffect {
    /// The change to pass to Raft. A rejected change has no member ID and only unblocks the next
    /// configuration change.
    pub raft_change: ConfChange,
    /// The configuration after the change, or `None` when the change was rejected.
    pub conf_state: Option<ConfState>,
    /// How the membership changed. The runtime updates its peer connections accordingly.
    pub outcome: Result<MemberChange, MembershipChangeError>,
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

/// Everything that applying one log entry produced.
#[derive(Debug)]
pub struct AppliedEntry {
    /// The ID by which the proposer finds the waiting client, or 0 if there is no client.
    pub request_id: u64,
    /// The rows to write, with the index and term of the entry. `None` if the entry had already
    /// been applied before startup.
    pub batch: Option<Batch>,
    /// The response for the proposer's client.
    pub outcome: Result<ApplyReply, ApplyError>,
    /// The changes for the leader's lease timer, in order.
    pub lease_changes: Vec<LeaseChange>,
    /// The type of the request, for metrics. `None` for an entry without a request.
    pub op: Option<ApplyOp>,
    /// Counts of key operations, for metrics.
    pub counts: MvccOpCounts,
    /// Further effects, which most entries do not have.
    pub effects: EntryEffects,
}

/// The less common effects of an entry, which the runtime must act on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EntryEffects {
    /// Whether the entry has no data. A leader starts its lease timer at the first such entry of
    /// its term.
    pub is_empty_entry: bool,
    /// The effect of a configuration change.
    pub conf_change: Option<Box<ConfChangeEffect>>,
    /// Whether the members, the cluster version or the downgrade job changed.
    pub membership_changed: bool,
    /// Whether the alarms changed.
    pub alarms_changed: bool,
    /// Whether users, roles or permissions changed, or authentication was enabled or disabled. The
    /// runtime must then publish the new auth state.
    pub auth_changed: bool,
    /// Whether the entry enabled authentication.
    ///
    /// A member that does not authenticate its clients must immediately stop serving them and
    /// report why. The change is still in the batch, so the data directory remains correct and
    /// can be opened by a member that does authenticate clients.
    pub auth_enabled: bool,
    /// The tokens that the entry issued or invalidated.
    pub token_change: Option<Box<TokenChange>>,
    /// A compaction whose rows must be deleted.
    pub compaction: Option<AppliedCompaction>,
    /// Whether this member has exceeded its quota. The member then proposes a NOSPACE alarm for
    /// itself.
    pub raise_nospace: bool,
    /// Whether the cluster version changed, which requires an immediate snapshot (disk.md 9).
    pub needs_snapshot: bool,
    /// The reads whose key-value pairs are missing from the response.
    pub deferred_reads: Vec<DeferredRead>,
}

impl AppliedEntry {
    /// Returns the entry's events, which share one revision and are ordered by sub-revision.
    pub fn events(&self) -> impl ExactSizeIterator<Item = MvccEvent> + Clone {
        let rows = self.batch.as_ref().map(Batch::key_rows).unwrap_or_default();
        rows.iter().map(|row| MvccEvent::from_row(row.clone()).expect("the store encoded the row"))
    }

    /// Returns the empty result for an entry that the database already contains.
    pub(crate) fn already_applied(request_id: u64) -> AppliedEntry {
        AppliedEntry {
            request_id,
            batch: None,
            outcome: Ok(ApplyReply::Done),
            lease_changes: Vec::new(),
            op: None,
            counts: MvccOpCounts::default(),
            effects: EntryEffects::default(),
        }
    }
}
