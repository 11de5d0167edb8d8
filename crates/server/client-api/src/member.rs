//! Interface between the services and the member.
//!
//! The services are written against the trait [`MemberApi`], so that tests can use a member made of
//! a few maps. In production [`LocalMember`] implements it.

mod cluster;
mod local;
mod watch;

use std::borrow::Cow;
use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{Auth, AuthError, AuthInfo, AuthRequest, Reply};
use mainstay_credentials::ClientOrigin;
use mainstay_grpc::Status;
use mainstay_lease::LeaseTable;
use mainstay_member_runtime::{DbCopy, DiskState, Identity, WatchClient, Watchers};
use mainstay_mvcc::{Estimate, KeyIndex, RangePieces};
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use mainstay_types::{Index, MemberId, Term, Version};

use crate::api::{RequestMessages, ResponseSink};
use crate::authz::authorized::Authorized;

pub use cluster::{Cluster, IfLeader};
pub use local::{LocalMember, Login};
pub use mainstay_mvcc::RangeReply as RangeResult;

/// The reason that status, probes and refused requests give on a member with a full disk.
pub(crate) const DISK_IS_FULL: &str = "etcdserver: the disk of this member is full";

/// Raft state of the member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// Current term.
    pub term: Term,
    /// The leader, or [`MemberId::NONE`].
    pub leader: MemberId,
    /// Last committed entry.
    pub committed: Index,
    /// Last applied entry.
    pub applied: Index,
    /// Whether this member is a learner, which has no vote.
    pub learner: bool,
}

/// Settings of the member that the server uses or shows.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `--max-request-bytes`.
    pub max_request_bytes: u64,
    /// `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// `--election-timeout`.
    pub election_timeout: Duration,
    /// Time after which the member answers a request with a timeout.
    pub request_timeout: Duration,
    /// Quota of the backend in bytes. `None` means no quota.
    pub quota_bytes: Option<u64>,
    /// `--warning-apply-duration`, which applies to reads too.
    pub warning_apply: Duration,
}

/// Sizes and counts of the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSizes {
    /// Allocated bytes of the db.
    pub db: u64,
    /// Bytes of the db that hold data.
    pub db_in_use: u64,
    /// Number of live keys.
    pub keys: u64,
    /// Current revision.
    pub revision: i64,
    /// Compacted revision; -1 before the first compaction.
    pub compacted: i64,
    /// Number of open read transactions.
    pub open_readers: u64,
    /// Number of proposals without a reply.
    pub proposals_pending: u64,
    /// Number of proposals that failed or timed out.
    pub proposals_failed: u64,
    /// Number of leader changes that this member has seen.
    pub leader_changes: u64,
    /// Bytes of the rows that are applied but not in the db file.
    pub db_pending: u64,
    /// Free bytes on the disk.
    pub disk_free: u64,
    /// Bytes on the disk that the member keeps in reserve.
    pub disk_reserve: u64,
}

/// Result of `HashKV`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashKv {
    /// The hash.
    pub hash: u32,
    /// The compacted revision. Older revisions are not part of the hash.
    pub compact_revision: i64,
    /// The revision up to which keys are hashed.
    pub hash_revision: i64,
    /// Current revision of the store.
    pub revision: i64,
}

/// Authorization of the watchers of one stream.
pub trait WatchAuthorizer: 'static {
    /// Checks whether a watcher may be created. The error is the cancel reason for the client.
    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>>;

    /// Ready when users or roles have changed. The caller then checks every watcher again. An error
    /// ends the stream.
    fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>>;

    /// Checks whether an existing watcher may still see its range. The error is the cancel reason.
    fn recheck(&self, key: &Bytes, range_end: &Bytes) -> Result<(), Cow<'static, str>>;

    /// Returns the client of the stream.
    fn client(&self) -> Option<WatchClient>;
}

/// The owner of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenOwner {
    /// Name of the user.
    pub user: String,
    /// Auth revision at which the token was made. `None` if the token does not contain it. Such a
    /// token is valid at every revision.
    pub revision: Option<u64>,
    /// Whether the token is known to end when its user gets another password. A JWT of etcd is not.
    pub ends_with_password: bool,
}

/// Returns the first key at or after a given key in a sorted set.
pub type NextKey<'a> = dyn Fn(&Bytes) -> Option<&'a Bytes> + 'a;

/// The member behind the services. Operations that read or change the store take [`Authorized`]
/// requests: see `gate`.
pub trait MemberApi: Cluster + Clone + Send + Sync + 'static {
    /// Runs on every shard as long as the shard serves. Carries requests to the member and replies
    /// back.
    fn run_on_shard(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }

    /// Shows the watchdog that the calling thread runs its tasks. Never resolves.
    fn report_progress(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }

    /// Returns the ids of the cluster and the member.
    fn identity(&self) -> Identity;

    /// Returns the member's current raft state.
    fn raft_status(&self) -> RaftStatus;

    /// Returns the member's settings.
    fn settings(&self) -> &Settings;

    /// Returns the revision of the newest published view.
    fn revision(&self) -> i64;

    /// Returns the number of live keys in a range of the newest view. The range must be part of the
    /// permitted request. Costs a few look-ups.
    fn count_keys<T>(&self, permitted: &Authorized<T>, range: &pb::RangeRequest) -> u64;

    /// Returns the estimated sizes of a read of such a range.
    fn estimate<T>(&self, permitted: &Authorized<T>, range: &pb::RangeRequest) -> Estimate;

    /// Returns the newest key index. The caller may show only the keys of the permitted request.
    fn key_index<T>(&self, permitted: &Authorized<T>) -> KeyIndex;

    /// Returns the leases with their keys.
    fn lease_table(
        &self,
        permitted: &Authorized<mainstaypb::LeaseGroupsRequest>,
    ) -> Arc<LeaseTable>;

    /// Returns the `nth` part of all watchers, or `None` behind the last one.
    fn watchers(
        &self,
        permitted: &Authorized<mainstaypb::WatchersRequest>,
        nth: usize,
    ) -> impl Future<Output = Result<Option<Watchers>, Status>>;

    /// Returns how much of the last `time` was spent in slow writes of the log, and in slow entries.
    fn delays(&self, time: Duration) -> [Duration; 2];

    /// Returns the allocated bytes of the db. Called for every write.
    fn db_size(&self) -> u64;

    /// Returns whether the disk is full, and what follows from that. Called for every write.
    fn disk_state(&self) -> DiskState;

    /// Returns sizes and counts of the store.
    fn sizes(&self) -> StoreSizes;

    /// Returns the counters of the member's threads.
    fn stats(&self) -> &mainstay_member_runtime::stats::Stats;

    /// Returns the cluster version, once decided.
    fn cluster_version(&self) -> Option<Version>;

    /// Returns whether authentication is on. Called for every call.
    fn auth_enabled(&self) -> bool;

    /// Returns users and roles as of the last applied entry.
    fn auth(&self) -> Arc<Auth>;

    /// Returns a channel that changes whenever [`MemberApi::auth`] does.
    fn auth_changes(&self) -> tokio::sync::watch::Receiver<u64>;

    /// Returns the owner of a token, or `None` if this member does not know the token or it is
    /// invalid.
    fn token_owner(&self, token: &str) -> Option<TokenOwner>;

    /// Returns the auth revision of a token with a valid signature.
    fn signed_revision(&self, token: &str) -> Option<u64>;

    /// Returns whether tokens are simple ones, which are created by log entries.
    fn has_simple_tokens(&self) -> bool;

    /// Checks a password and issues a token. Needs no authentication. `from` identifies the client
    /// for rate limits.
    ///
    /// # Errors
    /// Authentication is off, the password is wrong, or it could not be checked.
    fn authenticate(
        &self,
        request: pb::AuthenticateRequest,
        from: ClientOrigin,
    ) -> impl Future<Output = Result<pb::AuthenticateResponse, Status>>;

    /// Proposes a request about users and roles. Replaces passwords by their hashes first.
    fn change_auth(
        &self,
        request: Authorized<AuthRequest>,
    ) -> impl Future<Output = Result<Reply, Status>>;

    /// Checks access to all keys that are attached to these leases on this member. `check` is
    /// called for each lease, with a function that finds the lease's first key at or after a given
    /// key.
    fn check_leases(
        &self,
        leases: Vec<i64>,
        check: impl Fn(&NextKey<'_>) -> Result<(), AuthError> + Send + 'static,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Returns whether a user may write all keys that this member knows to be attached to a lease,
    /// or `None` if it does not know the lease.
    fn may_renew(&self, user: &AuthInfo, lease: i64) -> Option<bool>;

    /// Returns the version of the storage. Files of 3.5 have none.
    fn storage_version(&self) -> Option<Version>;

    /// Waits until reads on this member see every write that was acknowledged before the call.
    fn linearizable(&self) -> impl Future<Output = Result<(), Status>>;

    /// Waits until all entries that the log had before the call are on disk.
    fn wait_until_persisted(&self) -> impl Future<Output = Result<(), Status>>;

    /// Reads at the newest view. Blocks the thread while the disk reads.
    ///
    /// # Errors
    /// A compacted or future revision, or a failed disk.
    fn range(&self, request: &Authorized<pb::RangeRequest>) -> Result<RangeResult, Status>;

    /// Begins a read like [`MemberApi::range`], whose keys follow in pieces. Returns `None` if the
    /// response has to be built as a whole. Blocks the thread.
    ///
    /// # Errors
    /// A compacted or future revision.
    fn range_in_pieces(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<Option<(RangeResult, RangePieces)>, Status>;

    /// Calls [`RangePieces::move_to`] with the newest view.
    fn move_to_newest_view(&self, pieces: &mut RangePieces) -> bool;

    /// Evaluates a read-only transaction at the newest view. Blocks the thread.
    ///
    /// # Errors
    /// As [`MemberApi::range`].
    fn read_txn(&self, request: &Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status>;

    /// Runs `work` on the threads for reads, so that it does not block a shard.
    fn on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>>;

    /// Runs short `work` on the threads for reads, before all that waits there. The caller limits
    /// such work, so that threads are left.
    fn first_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>>;

    /// Runs slow `work` on a thread of its own, so that no read waits for it.
    fn on_background_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>>;

    /// Proposes a put and waits until it is applied here.
    fn put(
        &self,
        request: Authorized<pb::PutRequest>,
    ) -> impl Future<Output = Result<pb::PutResponse, Status>>;

    /// Proposes a deletion and waits until it is applied here.
    fn delete_range(
        &self,
        request: Authorized<pb::DeleteRangeRequest>,
    ) -> impl Future<Output = Result<pb::DeleteRangeResponse, Status>>;

    /// Proposes a transaction and waits until it is applied here.
    fn txn(
        &self,
        request: Authorized<pb::TxnRequest>,
    ) -> impl Future<Output = Result<pb::TxnResponse, Status>>;

    /// Proposes a compaction. If `physical` is set, waits until the compacted rows are removed from
    /// the db file.
    fn compact(
        &self,
        request: Authorized<pb::CompactionRequest>,
    ) -> impl Future<Output = Result<pb::CompactionResponse, Status>>;

    /// Proposes a new lease. The member chooses an id if the id is 0.
    fn lease_grant(
        &self,
        request: Authorized<pb::LeaseGrantRequest>,
    ) -> impl Future<Output = Result<pb::LeaseGrantResponse, Status>>;

    /// Proposes to revoke a lease.
    fn lease_revoke(
        &self,
        request: Authorized<pb::LeaseRevokeRequest>,
    ) -> impl Future<Output = Result<pb::LeaseRevokeResponse, Status>>;

    /// Renews a lease if this member leads. Returns its TTL in seconds, or `None` if this member
    /// does not know the lease. To rule out that the lease is just being granted, call again after
    /// [`MemberApi::linearizable`].
    fn lease_renew(
        &self,
        request: &Authorized<pb::LeaseKeepAliveRequest>,
    ) -> impl Future<Output = Result<IfLeader<Option<i64>>, Status>>;

    /// Returns the times of a lease and, if requested, its keys, if this member leads. A TTL of -1
    /// with a granted TTL of 0 means that the lease does not exist. The header is left empty. The
    /// caller must have awaited [`MemberApi::linearizable`].
    fn lease_time_to_live(
        &self,
        request: &Authorized<pb::LeaseTimeToLiveRequest>,
    ) -> impl Future<Output = Result<IfLeader<pb::LeaseTimeToLiveResponse>, Status>>;

    /// Returns the ids of all leases, soonest to expire first.
    fn leases(
        &self,
        request: &Authorized<pb::LeaseLeasesRequest>,
    ) -> impl Future<Output = Result<Vec<i64>, Status>>;

    /// Proposes to raise or clear an alarm, or lists alarms.
    fn alarm(
        &self,
        request: Authorized<pb::AlarmRequest>,
    ) -> impl Future<Output = Result<pb::AlarmResponse, Status>>;

    /// Returns the raised alarms.
    fn alarms(&self) -> impl Future<Output = Result<Vec<pb::AlarmMember>, Status>>;

    /// Returns the members, ordered by id.
    fn members(
        &self,
        request: &Authorized<pb::MemberListRequest>,
    ) -> impl Future<Output = Result<Vec<pb::Member>, Status>>;

    /// Returns the CRC-32 (Castagnoli) of the whole backend.
    fn hash(
        &self,
        request: &Authorized<pb::HashRequest>,
    ) -> impl Future<Output = Result<u32, Status>>;

    /// Returns the hash of the key space at a revision. 0 means the newest.
    fn hash_kv(
        &self,
        request: &Authorized<pb::HashKvRequest>,
    ) -> impl Future<Output = Result<HashKv, Status>>;

    /// Rewrites the db without its free pages.
    fn defragment(
        &self,
        request: &Authorized<pb::DefragmentRequest>,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Returns a snapshot of the db with everything applied so far.
    fn snapshot(
        &self,
        request: &Authorized<pb::SnapshotRequest>,
    ) -> impl Future<Output = Result<Arc<dyn DbCopy>, Status>>;

    /// Serves a watch stream until the client ends it. `authorizer` checks every watcher, and again
    /// when users or roles change.
    fn watch(
        &self,
        authorizer: impl WatchAuthorizer,
        requests: impl RequestMessages,
        responses: impl ResponseSink,
    ) -> impl Future<Output = Result<(), Status>>;
}
