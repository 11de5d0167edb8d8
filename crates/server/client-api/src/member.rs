//! Interface between the services and the member.
//!
//! The services are written against the [`MemberApi`] trait, so that tests can substitute an
//! in-memory fake. This module depends on neither the services nor the implementation.
//!
//! A *view* is an immutable snapshot of the key-value store at one revision. The *read pool* is the
//! thread pool for reads that would block a shard for too long.

mod cluster;

use std::borrow::Cow;
use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{ApplyReply, AuthError, AuthInfo, AuthRequest, AuthStore};
use mainstay_credentials::ClientOrigin;
use mainstay_grpc::Status;
use mainstay_lease::LeaseTable;
use mainstay_member_runtime::{
    DbCopy, DiskState, MemberIdentity, RecentDelays, WatchClient, WatcherPage,
};
use mainstay_mvcc::{KeyIndex, RangeChunks, RangeEstimate};
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use mainstay_types::{Index, MemberId, Term, Version};

use crate::api::{RequestMessages, ResponseSink};
use crate::authz::authorized::Authorized;

pub use cluster::{LeaderOnlyResult, MemberClusterApi};
pub use mainstay_mvcc::RangeReply as RangeResult;

/// The message reported by `Status`, health probes and rejected requests when the disk is full.
pub(crate) const DISK_FULL_MESSAGE: &str = "etcdserver: the disk of this member is full";

/// Raft state of the member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedRaftStatus {
    /// Current term.
    pub term: Term,
    /// The leader, or [`MemberId::NONE`].
    pub leader: MemberId,
    /// Index of the last committed entry.
    pub commit_index: Index,
    /// Index of the last applied entry.
    pub applied_index: Index,
    /// Whether this member is a learner, which has no vote.
    pub is_learner: bool,
}

/// The member's settings that the services enforce or report.
#[derive(Clone, Debug)]
pub struct ServiceSettings {
    /// Maximum size of a request (`--max-request-bytes`).
    pub max_request_bytes: u64,
    /// Maximum number of operations in a transaction (`--max-txn-ops`).
    pub max_txn_ops: usize,
    /// The Raft election timeout (`--election-timeout`).
    pub election_timeout: Duration,
    /// How long a request may wait before it fails with a timeout.
    pub request_timeout: Duration,
    /// Quota of the backend in bytes. `None` means no quota.
    pub quota_bytes: Option<u64>,
    /// Threshold for logging slow requests, including reads (`--warning-apply-duration`).
    pub warning_apply_duration: Duration,
}

/// Storage sizes and counters, as reported by `Status` and the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSizes {
    /// Allocated size of the database in bytes.
    pub db_bytes: u64,
    /// Number of database bytes that hold data.
    pub db_in_use_bytes: u64,
    /// Number of live keys.
    pub key_count: u64,
    /// Current revision.
    pub revision: i64,
    /// Compacted revision; -1 before the first compaction.
    pub compact_revision: i64,
    /// Number of open read transactions.
    pub open_readers: u64,
    /// Number of proposals that are waiting for a reply.
    pub proposals_pending: u64,
    /// Number of proposals that failed or timed out.
    pub proposals_failed: u64,
    /// Number of leader changes that this member has seen.
    pub leader_changes: u64,
    /// Size of the rows that have been applied but not yet written to the database file.
    pub db_pending_bytes: u64,
    /// Free bytes on the disk.
    pub disk_free_bytes: u64,
    /// Bytes on the disk that the member keeps in reserve.
    pub disk_reserve_bytes: u64,
}

/// Result of `HashKV`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashKvCallResult {
    /// Hash of the key-value history up to `hash_revision`.
    pub hash: u32,
    /// The compacted revision. Older revisions are not part of the hash.
    pub compact_revision: i64,
    /// The revision up to which keys are hashed.
    pub hash_revision: i64,
    /// Current revision of the store.
    pub revision: i64,
}

/// Authorizes the watchers of one stream.
pub trait WatchAuthorizer: 'static {
    /// Checks whether a watcher may be created.
    ///
    /// # Errors
    /// Returns the cancel reason for the client if access is denied.
    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>>;

    /// Returns `Ready` when users or roles have changed, after which every watcher must be checked
    /// again. An error closes the stream.
    fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>>;

    /// Checks whether an existing watcher may still see its range.
    ///
    /// # Errors
    /// Returns the cancel reason for the client if access is denied.
    fn recheck(&self, key: &Bytes, range_end: &Bytes) -> Result<(), Cow<'static, str>>;

    /// Returns the name and memory budget of the stream's client.
    fn client(&self) -> WatchClient;
}

/// The user to whom a token was issued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenOwner {
    /// Name of the user.
    pub user: String,
    /// Auth revision at which the token was issued. `None` if the token does not contain one, in
    /// which case it is valid at every revision.
    pub revision: Option<u64>,
    /// Whether a password change is known to invalidate the token. False for upstream's JWTs.
    pub is_bound_to_password: bool,
}

/// Returns the first key at or after a given key in a sorted set.
pub type NextKeyFn<'a> = dyn Fn(&Bytes) -> Option<&'a Bytes> + 'a;

/// The operations that the services need from the member.
///
/// The only production implementation is [`LocalMember`](crate::LocalMember) in `local_member.rs`,
/// which delegates to the member runtime. The trait exists so that tests can substitute the
/// in-memory fake in `tests/fake.rs`.
///
/// Operations that read or modify the store only accept [`Authorized`] requests; see `authz.rs`.
pub trait MemberApi: MemberClusterApi + Clone + Send + Sync + 'static {
    /// Passes requests and replies between a shard and the member. Each shard runs this future
    /// for as long as it serves clients.
    fn run_on_shard(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }

    /// Keeps reporting to the watchdog that the calling thread makes progress. Never resolves.
    fn report_progress(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }

    /// Returns the cluster ID and the member ID.
    fn identity(&self) -> MemberIdentity;

    /// Returns the member's current Raft state.
    fn raft_status(&self) -> ReportedRaftStatus;

    /// Returns the member's settings.
    fn settings(&self) -> &ServiceSettings;

    /// Returns the revision of the newest published view.
    fn revision(&self) -> i64;

    /// Returns the number of live keys in a range of the newest view. The range must be part of the
    /// authorized request. Costs only a few index lookups.
    fn count_keys<T>(&self, authorized: &Authorized<T>, range: &pb::RangeRequest) -> u64;

    /// Estimates the memory needed to read a range, which must be part of the authorized request.
    fn estimate_range<T>(
        &self,
        authorized: &Authorized<T>,
        range: &pb::RangeRequest,
    ) -> RangeEstimate;

    /// Returns the newest key index. Only keys covered by the authorized request may be revealed.
    fn key_index<T>(&self, authorized: &Authorized<T>) -> KeyIndex;

    /// Returns the leases with their keys.
    fn lease_table(
        &self,
        authorized: &Authorized<mainstaypb::LeaseGroupsRequest>,
    ) -> Arc<LeaseTable>;

    /// Returns one batch of watchers, or `None` if `batch_index` is past the last batch.
    fn list_watchers(
        &self,
        authorized: &Authorized<mainstaypb::WatchersRequest>,
        batch_index: usize,
    ) -> impl Future<Output = Result<Option<WatcherPage>, Status>>;

    /// Returns the time spent in slow WAL writes and in slow applies during the last `period`.
    fn recent_delays(&self, period: Duration) -> RecentDelays;

    /// Returns the database size in bytes, including pending rows. Called for every write.
    fn db_size(&self) -> u64;

    /// Returns whether the disk is full and whether that blocks writes. Called for every write.
    fn disk_state(&self) -> DiskState;

    /// Returns the current storage sizes and counters.
    fn sizes(&self) -> StoreSizes;

    /// Returns the counters of the member's threads.
    fn stats(&self) -> &mainstay_member_runtime::stats::Stats;

    /// Returns the cluster version, once decided.
    fn cluster_version(&self) -> Option<Version>;

    /// Returns whether authentication is enabled. Called for every RPC.
    fn auth_enabled(&self) -> bool;

    /// Returns users and roles as of the last applied entry.
    fn auth(&self) -> Arc<AuthStore>;

    /// Returns a receiver that is notified whenever [`MemberApi::auth`] changes.
    fn auth_changes(&self) -> tokio::sync::watch::Receiver<u64>;

    /// Returns the owner of a token, or `None` if this member does not know the token or it is
    /// invalid.
    fn token_owner(&self, token: &str) -> Option<TokenOwner>;

    /// Returns the auth revision of a token with a valid signature.
    fn jwt_auth_revision(&self, token: &str) -> Option<u64>;

    /// Returns whether the member issues simple tokens, which are created by log entries.
    fn has_simple_tokens(&self) -> bool;

    /// Checks a password and issues a token. Needs no authentication. `origin` identifies the
    /// client for rate limiting.
    ///
    /// # Errors
    /// Fails if authentication is disabled, or the password is wrong or could not be checked.
    fn authenticate(
        &self,
        request: pb::AuthenticateRequest,
        origin: ClientOrigin,
    ) -> impl Future<Output = Result<pb::AuthenticateResponse, Status>>;

    /// Proposes an Auth service request, after replacing any password with its hash.
    fn change_auth(
        &self,
        request: Authorized<AuthRequest>,
    ) -> impl Future<Output = Result<ApplyReply, Status>>;

    /// Checks access to all keys that are attached to these leases on this member. `check` is
    /// called for each lease, with a function that finds the lease's first key at or after a given
    /// key.
    fn check_lease_key_access(
        &self,
        leases: Vec<i64>,
        check: impl Fn(&NextKeyFn<'_>) -> Result<(), AuthError> + Send + 'static,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Returns whether a user may write all keys that this member knows to be attached to a lease,
    /// or `None` if it does not know the lease.
    fn may_renew_lease(&self, user: &AuthInfo, lease: i64) -> Option<bool>;

    /// Returns the storage version. Databases in the etcd 3.5 format have none.
    fn storage_version(&self) -> Option<Version>;

    /// The read barrier: waits until reads on this member see every write that was acknowledged
    /// before the call.
    fn read_barrier(&self) -> impl Future<Output = Result<(), Status>>;

    /// Waits until all entries appended to the log before the call are on disk.
    fn wait_until_persisted(&self) -> impl Future<Output = Result<(), Status>>;

    /// Reads a range from the newest view. Blocks the thread on disk I/O.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, on a disk error, or if users or roles
    /// changed during the read.
    fn range(&self, request: &Authorized<pb::RangeRequest>) -> Result<RangeResult, Status>;

    /// Starts a read like [`MemberApi::range`] whose keys are then fetched in chunks. Returns
    /// `None` if the response has to be built as a whole. Blocks the thread.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or if users or roles changed.
    fn start_chunked_range(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<Option<(RangeResult, RangeChunks)>, Status>;

    /// Moves a chunked read to the newest view, so that it does not pin old database pages.
    /// Returns `false` if the revision being read has been compacted in that view.
    fn move_to_newest_view(&self, chunks: &mut RangeChunks) -> bool;

    /// Evaluates a read-only transaction at the newest view. Blocks the thread.
    ///
    /// # Errors
    /// Fails for the same reasons as [`MemberApi::range`].
    fn read_txn(&self, request: &Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status>;

    /// Runs `work` on the read pool, so that it does not block a shard.
    fn run_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>>;

    /// Runs a short job on the read pool, ahead of all queued jobs. The caller must limit the
    /// number of such jobs, so that threads remain available for other reads.
    fn run_first_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>>;

    /// Runs slow `work` on the background thread, so that it does not delay reads.
    fn run_on_background_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>>;

    /// Proposes a put and waits until this member has applied it.
    fn put(
        &self,
        request: Authorized<pb::PutRequest>,
    ) -> impl Future<Output = Result<pb::PutResponse, Status>>;

    /// Proposes a deletion and waits until this member has applied it.
    fn delete_range(
        &self,
        request: Authorized<pb::DeleteRangeRequest>,
    ) -> impl Future<Output = Result<pb::DeleteRangeResponse, Status>>;

    /// Proposes a transaction and waits until this member has applied it.
    fn txn(
        &self,
        request: Authorized<pb::TxnRequest>,
    ) -> impl Future<Output = Result<pb::TxnResponse, Status>>;

    /// Proposes a compaction. If `physical` is set, waits until the compacted rows are removed from
    /// the database file.
    fn compact(
        &self,
        request: Authorized<pb::CompactionRequest>,
    ) -> impl Future<Output = Result<pb::CompactionResponse, Status>>;

    /// Proposes a new lease. The member chooses an ID if the requested ID is 0.
    fn lease_grant(
        &self,
        request: Authorized<pb::LeaseGrantRequest>,
    ) -> impl Future<Output = Result<pb::LeaseGrantResponse, Status>>;

    /// Proposes the revocation of a lease.
    fn lease_revoke(
        &self,
        request: Authorized<pb::LeaseRevokeRequest>,
    ) -> impl Future<Output = Result<pb::LeaseRevokeResponse, Status>>;

    /// Renews a lease if this member is the leader. Returns its TTL in seconds, or `None` if the
    /// lease is unknown. To rule out a grant that has not been applied yet, call again after
    /// [`MemberApi::read_barrier`].
    fn lease_renew(
        &self,
        request: &Authorized<pb::LeaseKeepAliveRequest>,
    ) -> impl Future<Output = Result<LeaderOnlyResult<Option<i64>>, Status>>;

    /// Returns the TTLs of a lease and, if requested, its keys, if this member is the leader. A TTL
    /// of -1 with a granted TTL of 0 means that the lease does not exist. The header is left empty.
    /// The caller must have awaited [`MemberApi::read_barrier`].
    fn lease_time_to_live(
        &self,
        request: &Authorized<pb::LeaseTimeToLiveRequest>,
    ) -> impl Future<Output = Result<LeaderOnlyResult<pb::LeaseTimeToLiveResponse>, Status>>;

    /// Returns the IDs of all leases, ordered by expiry time.
    fn leases(
        &self,
        request: &Authorized<pb::LeaseLeasesRequest>,
    ) -> impl Future<Output = Result<Vec<i64>, Status>>;

    /// Proposes to raise or clear an alarm, or lists alarms.
    fn alarm(
        &self,
        request: Authorized<pb::AlarmRequest>,
    ) -> impl Future<Output = Result<pb::AlarmResponse, Status>>;

    /// Returns the active alarms.
    fn alarms(&self) -> impl Future<Output = Result<Vec<pb::AlarmMember>, Status>>;

    /// Returns the members, ordered by ID.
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
    ) -> impl Future<Output = Result<HashKvCallResult, Status>>;

    /// Rewrites the database without its free pages.
    fn defragment(
        &self,
        request: &Authorized<pb::DefragmentRequest>,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Returns a snapshot of the database that includes everything applied so far.
    fn snapshot(
        &self,
        request: &Authorized<pb::SnapshotRequest>,
    ) -> impl Future<Output = Result<Arc<dyn DbCopy>, Status>>;

    /// Connects a stream to this member's watch hub, and runs the Watch service
    /// (`services/watch.rs`) until the client cancels the stream. `authorizer` checks each watcher
    /// at its creation and whenever users or roles change.
    fn watch(
        &self,
        authorizer: impl WatchAuthorizer,
        requests: impl RequestMessages,
        responses: impl ResponseSink,
    ) -> impl Future<Output = Result<(), Status>>;
}
