//! [`LocalMember`], through which the services and endpoints use the member runtime.
//!
//! It keeps the runtime's [`MemberHandle`] private, so that the store can be read or modified only
//! with an [`Authorized`] request (see `authz.rs`), and it converts errors to a gRPC [`Status`].
//!
//! A *view* is an immutable snapshot of the key-value store at one revision. The *read pool* is the
//! thread pool for reads that would block a shard for too long. Neither waits for the disk: a
//! read that misses the page cache on one of them is repeated on a *disk thread*.

mod auth;
mod cluster;
mod read_error;

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::deferred::{DeferredReads, ResponseEncoder};
use mainstay_apply::quota::Quota;
use mainstay_apply::{ApplyReply, AuthError, AuthInfo, AuthStore, classify};
use mainstay_backend::bolt::{self, ExportedDbFile};
use mainstay_env_os::threads;
use mainstay_grpc::{Code, Status};
use mainstay_lease::LeaseTable;
use mainstay_member_runtime::{
    DbCopy, DiskLane, DiskState, MemberHandle, MemberIdentity, PublishedRaftStatus, RecentDelays,
    RequestError, RequestField, RuntimeOptions, Unavailability, WatchClient, WatchStream,
    WatcherPage,
};
use mainstay_mvcc::{KeyIndex, KeySizes, MvccError, RangeChunks, RangeReply, View};
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use mainstay_types::{KeyRange, LeaseId, MemberId, Version};

use crate::api::IntoStatus;
use crate::authz::Authorized;

pub use auth::LoginAuthenticator;
pub(crate) use read_error::{KeyReadError, no_view_status, refused_read_status};

/// The message reported by `Status`, health probes and rejected requests when the disk is full.
pub(crate) const DISK_FULL_MESSAGE: &str = "etcdserver: the disk of this member is full";

/// Storage sizes and counters, as reported by `Status` and the metrics.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreSizes {
    /// Allocated size of the database in bytes.
    pub(crate) db_bytes: u64,
    /// Number of database bytes that hold data.
    pub(crate) db_in_use_bytes: u64,
    /// Number of live keys.
    pub(crate) key_count: u64,
    /// Current revision.
    pub(crate) revision: i64,
    /// Compacted revision; -1 before the first compaction.
    pub(crate) compact_revision: i64,
    /// Number of open read transactions.
    pub(crate) open_readers: u64,
    /// Number of proposals that are waiting for a reply.
    pub(crate) proposals_pending: u64,
    /// Number of proposals that failed or timed out.
    pub(crate) proposals_failed: u64,
    /// Number of leader changes that this member has seen.
    pub(crate) leader_changes: u64,
    /// Size of the rows that have been applied but not yet written to the database file.
    pub(crate) db_pending_bytes: u64,
    /// Free bytes on the disk.
    pub(crate) disk_free_bytes: u64,
    /// Bytes on the disk that the member keeps in reserve.
    pub(crate) disk_reserve_bytes: u64,
}

/// Result of `HashKV`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashKvCallResult {
    /// Hash of the key-value history up to `hash_revision`.
    pub(crate) hash: u32,
    /// The compacted revision. Older revisions are not part of the hash.
    pub(crate) compact_revision: i64,
    /// The revision up to which keys are hashed.
    pub(crate) hash_revision: i64,
    /// Current revision of the store.
    pub(crate) revision: i64,
}

/// The result of a request that only the leader can serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaderOnlyResult<T> {
    /// This member is the leader and has served the request.
    Done(T),
    /// This member is not the leader, so the request has to be forwarded.
    NotLeader,
}

/// Returns the first key at or after a given key in a sorted set.
pub(crate) type NextKeyFn<'a> = dyn Fn(&Bytes) -> Option<Bytes> + 'a;

/// Returns the error for a reply whose type does not match its request, which indicates a bug.
fn unexpected_reply<T>(reply: ApplyReply) -> Result<T, Status> {
    Err(Status::new(Code::Unknown, format!("etcdserver: unexpected reply {reply:?}")))
}

/// Proposes a request and unwraps the reply of the matching kind.
macro_rules! propose {
    ($self:ident, $kind:ident, $authorized:expr) => {{
        let authorized = &$authorized;
        let proposal = $self.handle_for(authorized).propose_as(
            authorized.identity(),
            RequestField::$kind,
            &**authorized,
        );
        match proposal.await.map_err(IntoStatus::into_status)? {
            ApplyReply::$kind(reply) => Ok(reply),
            other => unexpected_reply(other),
        }
    }};
}

/// Like `propose!`, for a request whose reply may have deferred reads.
macro_rules! propose_kv_write {
    ($self:ident, $kind:ident, $authorized:expr) => {{
        let authorized = &$authorized;
        let proposal = $self.handle_for(authorized).propose_as(
            authorized.identity(),
            RequestField::$kind,
            &**authorized,
        );
        match split_deferred_reads(proposal.await.map_err(IntoStatus::into_status)?) {
            (ApplyReply::$kind(reply), reads) => Ok((reply, reads)),
            (other, _) => unexpected_reply(other),
        }
    }};
}

fn split_deferred_reads(reply: ApplyReply) -> (ApplyReply, Option<DeferredReads>) {
    match reply {
        ApplyReply::Incomplete(reply, reads) => (*reply, Some(reads)),
        reply => (reply, None),
    }
}

/// The member running in this process, as seen by the services. Clones share the same member.
#[derive(Clone)]
pub struct LocalMember {
    handle: MemberHandle,
    request_timeout: Duration,
    election_timeout: Duration,
    strict_reconfig: bool,
    login: Arc<LoginAuthenticator>,
}

impl LocalMember {
    /// Wraps a runtime handle, using simple tokens and strict reconfiguration checks.
    pub fn new(handle: MemberHandle) -> LocalMember {
        let limits = Arc::clone(handle.options().memory.client_limits());
        LocalMember {
            request_timeout: handle.request_timeout(),
            election_timeout: handle.options().election_timeout,
            handle,
            strict_reconfig: true,
            login: Arc::new(LoginAuthenticator::with_default_cost(limits)),
        }
    }

    /// Sets `--strict-reconfig-check`, which is on by default.
    #[must_use]
    pub fn with_strict_reconfig(self, strict_reconfig: bool) -> LocalMember {
        LocalMember { strict_reconfig, ..self }
    }

    /// Sets the login configuration: the bcrypt cost and the token type.
    #[must_use]
    pub fn with_login(self, login: LoginAuthenticator) -> LocalMember {
        LocalMember { login: Arc::new(login), ..self }
    }

    /// Shortens the waits of the services, but not those of the runtime. No option can do this,
    /// because the request timeout is at least 5 s.
    #[cfg(test)]
    pub(crate) fn with_timeouts(self, timeout: Duration) -> LocalMember {
        LocalMember { request_timeout: timeout, election_timeout: timeout, ..self }
    }

    /// Checks after a read that the caller may still see the result.
    pub(crate) fn recheck<T>(&self, request: &Authorized<T>) -> Result<(), Status> {
        request.recheck(self.handle.auth_enabled(), || self.handle.auth().revision())
    }

    /// Returns whether this member is a learner. The leader cannot be one, so it skips the
    /// membership lookup.
    pub(crate) fn is_learner(&self) -> bool {
        let local_id = self.handle.identity().member;
        self.raft_status().leader != local_id
            && self.membership().member(local_id).is_some_and(|member| member.is_learner)
    }

    /// Decides the result for a lease whose expiry this member is not tracking. Normally that is
    /// `not_found`. If the lease does exist, this member has just lost leadership, and the request
    /// must go to the new leader.
    fn untracked_lease_result<T>(&self, lease: LeaseId, not_found: T) -> LeaderOnlyResult<T> {
        let lease_exists = self.handle.lease_table().contains(lease);
        if lease_exists || !self.handle.is_leader() {
            LeaderOnlyResult::NotLeader
        } else {
            LeaderOnlyResult::Done(not_found)
        }
    }

    /// Commits all applied entries to the database file.
    async fn commit_applied_entries(&self) -> Result<(), Status> {
        self.handle.commit_backend().await.map_err(IntoStatus::into_status)
    }

    /// Passes requests and replies between a shard and the member. Each shard runs this future
    /// for as long as it serves clients.
    pub(crate) async fn run_on_shard(&self) {
        let handle = self.handle.clone();
        threads::spawn_local(async move { handle.report_progress().await });
        self.handle.run_mailbox().await;
    }

    /// Keeps reporting to the watchdog that the calling thread makes progress. Never resolves.
    pub(crate) async fn report_progress(&self) {
        self.handle.report_progress().await;
    }

    /// Returns the cluster ID and the member ID.
    pub(crate) fn identity(&self) -> MemberIdentity {
        self.handle.identity()
    }

    /// Returns the member's current Raft state.
    pub(crate) fn raft_status(&self) -> PublishedRaftStatus {
        self.handle.raft_status()
    }

    /// Returns the options that the member was started with.
    pub(crate) fn options(&self) -> &RuntimeOptions {
        self.handle.options()
    }

    /// Returns how long a request may wait before it fails with a timeout.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// Returns the Raft election timeout (`--election-timeout`).
    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Returns how long the member has been without a leader, or `None` if it has one.
    pub(crate) fn leaderless_time(&self) -> Option<Duration> {
        self.handle.leaderless_time()
    }

    /// Returns whether the member knows a leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.raft_status().leader != MemberId::NONE
    }

    /// Returns the quota of the backend in bytes, or `None` if there is no quota.
    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        Quota::from_flag(self.options().quota_bytes).limit()
    }

    /// Returns the revision of the newest published view.
    pub(crate) fn revision(&self) -> i64 {
        self.handle.revision()
    }

    /// Returns the newest view, or `Unavailable` while a snapshot is installed.
    pub(crate) fn view(&self) -> Result<Arc<View>, Status> {
        self.handle.view().map_err(|_| no_view_status())
    }

    fn view_for_read(&self) -> Result<Arc<View>, KeyReadError> {
        self.handle.view().map_err(|_| KeyReadError::NoView)
    }

    /// Returns `false` while a snapshot is installed, and after a failed installation.
    pub(crate) fn has_view(&self) -> bool {
        self.handle.view().is_ok()
    }

    /// Waits for the installation of a snapshot to finish, if one is in progress.
    pub(crate) async fn wait_for_view(&self) {
        self.handle.wait_for_view().await;
    }

    /// Returns the newest key index. Only keys covered by the authorized request may be revealed.
    pub(crate) fn key_index<T>(&self, _: &Authorized<T>) -> Result<KeyIndex, Status> {
        Ok(self.view()?.key_index().clone())
    }

    /// Returns the leases with their keys.
    pub(crate) fn lease_table(
        &self,
        _: &Authorized<mainstaypb::LeaseGroupsRequest>,
    ) -> Arc<LeaseTable> {
        self.handle.lease_table()
    }

    /// Returns one batch of watchers, or `None` if `batch_index` is past the last batch.
    pub(crate) async fn list_watchers(
        &self,
        _: &Authorized<mainstaypb::WatchersRequest>,
        batch_index: usize,
    ) -> Result<Option<WatcherPage>, Status> {
        self.handle.list_watchers(batch_index).await.map_err(IntoStatus::into_status)
    }

    /// Returns the time spent in slow WAL writes and in slow applies during the last `period`.
    pub(crate) fn recent_delays(&self, period: Duration) -> RecentDelays {
        self.handle.recent_delays(period)
    }

    /// Returns the database size in bytes, including pending rows. Called for every write.
    pub(crate) fn db_size(&self) -> u64 {
        self.handle.backend().size_with_pending()
    }

    /// Returns whether the disk is full and whether that blocks writes. Called for every write.
    pub(crate) fn disk_state(&self) -> DiskState {
        self.handle.disk_state()
    }

    /// Returns the current storage sizes and counters.
    pub(crate) fn sizes(&self) -> StoreSizes {
        let view = self.handle.view_summary();
        let backend = self.handle.backend();
        let disk_free = self.handle.disk_free_bytes();
        let disk_reserve = self.handle.disk_reserve_bytes();
        StoreSizes {
            db_bytes: backend.size(),
            db_in_use_bytes: backend.size_in_use(),
            key_count: view.key_count as u64,
            revision: view.revision,
            compact_revision: view.compact_revision,
            open_readers: backend.open_reader_count() as u64,
            proposals_pending: self.handle.proposals_pending() as u64,
            proposals_failed: self.handle.proposals_failed(),
            leader_changes: self.handle.leader_changes(),
            db_pending_bytes: backend.pending_bytes(),
            disk_free_bytes: disk_free,
            disk_reserve_bytes: disk_reserve,
        }
    }

    /// Returns the counters of the member's threads.
    pub(crate) fn stats(&self) -> &mainstay_member_runtime::stats::Stats {
        self.handle.stats()
    }

    /// Returns whether authentication is enabled. Called for every RPC.
    pub(crate) fn auth_enabled(&self) -> bool {
        self.handle.auth_enabled()
    }

    /// Returns users and roles as of the last applied entry.
    pub(crate) fn auth(&self) -> Arc<AuthStore> {
        self.handle.auth()
    }

    /// Returns a receiver that is notified whenever [`LocalMember::auth`] changes.
    pub(crate) fn auth_changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.handle.auth_changes()
    }

    /// Returns whether the member issues simple tokens, which are created by log entries.
    pub(crate) fn has_simple_tokens(&self) -> bool {
        self.handle.has_simple_tokens()
    }

    /// Checks access to all keys that are attached to these leases on this member. `check` is
    /// called for each lease, with a function that finds the lease's first key at or after a given
    /// key.
    pub(crate) async fn check_lease_key_access(
        &self,
        leases: Vec<i64>,
        check: impl Fn(&NextKeyFn<'_>) -> Result<(), AuthError> + Send + 'static,
    ) -> Result<(), Status> {
        let lease_table = self.handle.lease_table();
        let check_all_leases = move || -> Result<(), AuthError> {
            for lease in leases {
                check(&|start_key: &Bytes| lease_table.first_key_from(LeaseId(lease), start_key))?;
            }
            Ok(())
        };

        let result = self
            .handle
            .run_on_read_pool(check_all_leases)
            .await
            .map_err(IntoStatus::into_status)?;
        result.map_err(IntoStatus::into_status)
    }

    /// Returns whether a user may write all keys that this member knows to be attached to a lease,
    /// or `None` if it does not know the lease.
    pub(crate) fn may_renew_lease(&self, user: &AuthInfo, lease: i64) -> Option<bool> {
        self.handle.may_renew(user, LeaseId(lease))
    }

    /// Returns the cluster version, once decided.
    pub(crate) fn cluster_version(&self) -> Option<Version> {
        self.handle.membership().version()
    }

    /// Returns the storage version. Databases in the etcd 3.5 format have none.
    pub(crate) fn storage_version(&self) -> Option<Version> {
        self.handle.storage_version()
    }

    /// The read barrier: waits until reads on this member see every write that was acknowledged
    /// before the call.
    pub(crate) async fn read_barrier(&self) -> Result<(), Status> {
        self.handle.read_barrier().await.map_err(IntoStatus::into_status)
    }

    /// Like [`LocalMember::read_barrier`], but an unavailable member turns the call away after
    /// `patience`, if that is set.
    pub(crate) async fn read_barrier_with_patience(
        &self,
        patience: Option<Duration>,
    ) -> Result<(), Status> {
        self.handle.with_patience(patience).read_barrier().await.map_err(IntoStatus::into_status)
    }

    /// Like [`LocalMember::read_barrier_with_patience`], for a request that is proposed afterwards.
    /// Without a leader, it fails like a proposal that has found none, so that clients repeat it.
    pub(crate) async fn read_barrier_before_proposal(
        &self,
        patience: Option<Duration>,
    ) -> Result<(), Status> {
        let error = match self.handle.with_patience(patience).read_barrier().await {
            Ok(()) => return Ok(()),
            Err(RequestError::Timeout) if self.raft_status().leader == MemberId::NONE => {
                RequestError::NotProposed
            }
            Err(error) => error,
        };
        Err(error.into_status())
    }

    /// Returns a receiver of the reason why this member is unavailable, if it is.
    pub(crate) fn unavailability(&self) -> tokio::sync::watch::Receiver<Option<Unavailability>> {
        self.handle.unavailability()
    }

    /// Waits until all entries appended to the log before the call are on disk.
    pub(crate) async fn wait_until_persisted(&self) -> Result<(), Status> {
        self.handle.wait_for_log_sync().await.map_err(IntoStatus::into_status)
    }

    /// Reads a range from the newest view.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, on a disk error, or if users or roles
    /// changed during the read.
    pub(crate) fn range(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<RangeReply, KeyReadError> {
        let reply = self.view_for_read()?.range(request)?;
        self.recheck(request)?;
        Ok(reply)
    }

    /// Like [`LocalMember::range`], but only counts the keys, and defers reading them.
    pub(crate) fn defer_range(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<(pb::RangeResponse, DeferredReads), KeyReadError> {
        let reply = classify::execute_range(self.view_for_read()?, request)?;
        self.recheck(request)?;
        Ok(reply)
    }

    /// Executes the read of a health check. A member that is installing a snapshot passes, because
    /// a restart would only make it begin again.
    pub(crate) async fn probe_range(&self, request: pb::RangeRequest) -> Result<(), Status> {
        let probe = move |member: &Self| match member.view_for_read() {
            Ok(view) => view.range(&request).map(drop).map_err(KeyReadError::from),
            Err(_) => Ok(()),
        };
        match probe(self) {
            Ok(()) | Err(KeyReadError::NoView) => Ok(()),
            Err(KeyReadError::NotCached) => self.read_on_disk_thread(probe).await,
            Err(KeyReadError::Failed(status)) => Err(status),
        }
    }

    /// Starts a read like [`LocalMember::range`] whose keys are then fetched in chunks. Blocks the
    /// thread.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or if users or roles changed.
    pub(crate) fn start_chunked_range(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<(RangeReply, RangeChunks), KeyReadError> {
        let chunked_range = RangeChunks::plan(self.view_for_read()?, request)?;
        self.recheck(request)?;
        Ok(chunked_range)
    }

    /// Moves a chunked read to the newest view, so that it does not pin old database pages.
    /// Returns `false` if the revision being read has been compacted in that view.
    ///
    /// # Errors
    /// Fails if a snapshot needs the memory of the old view.
    pub(crate) fn move_to_newest_view(
        &self,
        encoder: &mut ResponseEncoder,
    ) -> Result<bool, Status> {
        match self.view() {
            Ok(view) => Ok(encoder.switch_view(&view)),
            Err(status) if self.handle.must_release_old_views() => Err(status),
            Err(_) => Ok(true),
        }
    }

    /// Evaluates a read-only transaction at the newest view. Blocks the thread.
    ///
    /// # Errors
    /// Fails for the same reasons as [`LocalMember::range`].
    pub(crate) fn read_txn(
        &self,
        request: &Authorized<pb::TxnRequest>,
    ) -> Result<(pb::TxnResponse, DeferredReads), KeyReadError> {
        let reply = classify::execute_read_only_txn(self.view_for_read()?, request)?;
        self.recheck(request)?;
        Ok(reply)
    }

    /// Returns the number and size of the keys in a range.
    pub(crate) fn key_sizes(&self, range: &KeyRange) -> Result<KeySizes, KeyReadError> {
        Ok(self.view_for_read()?.key_index().sizes(range))
    }

    /// Returns the memory in bytes that deleting `ranges` would take. Blocks the thread.
    pub(crate) fn deletion_memory_bytes(&self, ranges: &[KeyRange]) -> Result<usize, KeyReadError> {
        Ok(self.view_for_read()?.key_index().deletion_memory_bytes(ranges))
    }

    /// Runs `work` on the read pool, so that it does not block a shard.
    pub(crate) async fn run_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let member = self.clone();
        self.handle.run_on_read_pool(move || work(&member)).await.map_err(IntoStatus::into_status)
    }

    /// Runs `work` on a thread that may wait for the disk.
    pub(crate) async fn run_on_disk_thread<T: Send + 'static>(
        &self,
        lane: DiskLane,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let member = self.clone();
        let result = self.handle.run_on_disk_thread(lane, move || work(&member)).await;
        result.map_err(IntoStatus::into_status)
    }

    /// Runs a read on a disk thread, where it cannot miss the page cache.
    pub(crate) async fn read_on_disk_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> Result<T, KeyReadError> + Send + 'static,
    ) -> Result<T, Status> {
        let result = self.run_on_disk_thread(DiskLane::ClientReads, read).await?;
        result.map_err(|error| match error {
            KeyReadError::NoView => no_view_status(),
            KeyReadError::NotCached => refused_read_status(),
            KeyReadError::Failed(status) => status,
        })
    }

    /// Runs a short job on the read pool, ahead of all queued jobs. The caller must limit the
    /// number of such jobs, so that threads remain available for other reads.
    pub(crate) async fn run_first_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.handle.run_first_on_read_pool(work).await.map_err(IntoStatus::into_status)
    }

    /// Proposes a put and waits until this member has applied it.
    pub(crate) async fn put(
        &self,
        request: Authorized<pb::PutRequest>,
    ) -> Result<(pb::PutResponse, Option<DeferredReads>), Status> {
        propose_kv_write!(self, Put, request)
    }

    /// Proposes a deletion and waits until this member has applied it.
    pub(crate) async fn delete_range(
        &self,
        request: Authorized<pb::DeleteRangeRequest>,
    ) -> Result<(pb::DeleteRangeResponse, Option<DeferredReads>), Status> {
        propose_kv_write!(self, DeleteRange, request)
    }

    /// Proposes a transaction and waits until this member has applied it.
    pub(crate) async fn txn(
        &self,
        request: Authorized<pb::TxnRequest>,
    ) -> Result<(pb::TxnResponse, Option<DeferredReads>), Status> {
        propose_kv_write!(self, Txn, request)
    }

    /// Returns a handle that treats proposals as the client of `request` needs it.
    fn handle_for<T>(&self, request: &Authorized<T>) -> MemberHandle {
        self.handle.with_patience(request.patience).with_light_client(request.is_from_light_client)
    }

    /// Proposes a compaction. If `physical` is set, waits until the compacted rows are removed from
    /// the database file.
    pub(crate) async fn compact(
        &self,
        request: Authorized<pb::CompactionRequest>,
    ) -> Result<pb::CompactionResponse, Status> {
        let handle = self.handle_for(&request);
        let compaction = handle.compact(request.identity(), &request);
        let reply = match compaction.await.map_err(IntoStatus::into_status)? {
            ApplyReply::Compaction(reply) => reply,
            other => return unexpected_reply(other),
        };

        if request.physical {
            self.commit_applied_entries().await?;
        }
        Ok(reply)
    }

    /// Proposes a new lease. The member chooses an ID if the requested ID is 0.
    pub(crate) async fn lease_grant(
        &self,
        request: Authorized<pb::LeaseGrantRequest>,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let handle = self.handle_for(&request);
        let (mut request, auth_info) = request.into_parts();
        if request.id == 0 {
            request.id = self.handle.next_lease_id().0;
        }

        let proposal = handle.propose_as(&auth_info, RequestField::LeaseGrant, &request);
        match proposal.await.map_err(IntoStatus::into_status)? {
            ApplyReply::LeaseGrant(reply) => Ok(reply),
            other => unexpected_reply(other),
        }
    }

    /// Proposes the revocation of a lease.
    pub(crate) async fn lease_revoke(
        &self,
        request: Authorized<pb::LeaseRevokeRequest>,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        propose!(self, LeaseRevoke, request)
    }

    /// Renews a lease if this member is the leader. Returns its TTL in seconds, or `None` if the
    /// lease is unknown. To rule out a grant that has not been applied yet, call again after
    /// [`LocalMember::read_barrier`].
    pub(crate) async fn lease_renew(
        &self,
        request: &Authorized<pb::LeaseKeepAliveRequest>,
    ) -> Result<LeaderOnlyResult<Option<i64>>, Status> {
        let lease = request.id;
        match self.handle.lease_renew(LeaseId(lease)).await {
            Ok(ttl) => Ok(LeaderOnlyResult::Done(Some(ttl))),
            Err(RequestError::LeaseNotFound) => {
                Ok(self.untracked_lease_result(LeaseId(lease), None))
            }
            Err(RequestError::NoLeader) => Ok(LeaderOnlyResult::NotLeader),
            Err(error) => Err(error.into_status()),
        }
    }

    /// Returns the TTLs of a lease and, if requested, its keys, if this member is the leader. A TTL
    /// of -1 with a granted TTL of 0 means that the lease does not exist. The header is left empty.
    /// The caller must have awaited [`LocalMember::read_barrier`].
    pub(crate) async fn lease_time_to_live(
        &self,
        request: &Authorized<pb::LeaseTimeToLiveRequest>,
    ) -> Result<LeaderOnlyResult<pb::LeaseTimeToLiveResponse>, Status> {
        let lease_id = LeaseId(request.id);
        let mut response =
            pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let Some(lease_ttls) = self.handle.lease_times(lease_id) else {
            return Ok(self.untracked_lease_result(lease_id, response));
        };

        response.ttl = lease_ttls.remaining;
        response.granted_ttl = lease_ttls.granted;
        if request.keys {
            let lease_table = self.handle.lease_table();
            let pending_keys =
                self.handle.run_on_read_pool(move || lease_table.copy_keys(lease_id));
            response.keys = pending_keys.await.map_err(IntoStatus::into_status)?;
        }

        self.recheck(request)?;
        Ok(LeaderOnlyResult::Done(response))
    }

    /// Returns the IDs of all leases, ordered by expiry time.
    pub(crate) async fn leases(
        &self,
        request: &Authorized<pb::LeaseLeasesRequest>,
    ) -> Result<Vec<i64>, Status> {
        let ids = self.handle.leases().await.map_err(IntoStatus::into_status)?;
        self.recheck(request)?;
        Ok(ids.into_iter().map(|id| id.0).collect())
    }

    /// Proposes to raise or clear an alarm, or lists alarms.
    pub(crate) async fn alarm(
        &self,
        request: Authorized<pb::AlarmRequest>,
    ) -> Result<pb::AlarmResponse, Status> {
        propose!(self, Alarm, request)
    }

    /// Returns the active alarms.
    pub(crate) fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.handle.alarms().list(pb::AlarmType::None as i32)
    }

    /// Returns the CRC-32 (Castagnoli) of the whole backend.
    pub(crate) async fn hash(&self, _: &Authorized<pb::HashRequest>) -> Result<u32, Status> {
        self.commit_applied_entries().await?;
        let hash_backend = |member: &Self| {
            let snapshot = member.handle.backend().snapshot();
            Ok(mainstay_backend::hash_buckets(snapshot.reader()).map_err(MvccError::from)?)
        };
        self.read_on_disk_thread(hash_backend).await
    }

    /// Returns the hash of the key space at a revision. 0 means the newest.
    pub(crate) async fn hash_kv(
        &self,
        request: &Authorized<pb::HashKvRequest>,
    ) -> Result<HashKvCallResult, Status> {
        let pb::HashKvRequest { revision } = **request;
        self.handle.wait_for_compaction_hash(revision).await;
        self.wait_for_view().await;

        self.read_on_disk_thread(move |member| {
            let view = member.view_for_read()?;
            let kv_hash = member.handle.hash_kv(revision)?;
            Ok(HashKvCallResult {
                hash: kv_hash.hash,
                compact_revision: kv_hash.compact_revision,
                hash_revision: kv_hash.revision,
                revision: view.revision(),
            })
        })
        .await
    }

    /// Rewrites the database without its free pages.
    pub(crate) async fn defragment(
        &self,
        _: &Authorized<pb::DefragmentRequest>,
    ) -> Result<(), Status> {
        self.handle.defragment().await.map_err(IntoStatus::into_status)
    }

    /// Returns a snapshot of the database that includes everything applied so far.
    pub(crate) async fn snapshot(
        &self,
        _: &Authorized<pb::SnapshotRequest>,
    ) -> Result<Arc<dyn DbCopy>, Status> {
        // The snapshot would otherwise contain values that no client can read any more.
        self.handle.wait_for_compaction().await;
        self.commit_applied_entries().await?;
        Ok(Arc::new(DatabaseSnapshot(self.handle.backend().snapshot().reader().export_db())))
    }

    /// Connects a new stream to the watch hub. The caller must authorize each of its watchers.
    pub(crate) fn open_watch_stream(&self, client: WatchClient) -> WatchStream {
        self.handle.watch_stream(client)
    }
}

/// The database file's contents at one point in time, which the Snapshot RPC streams to the client.
struct DatabaseSnapshot(ExportedDbFile);

impl DbCopy for DatabaseSnapshot {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        let bytes_read = self.0.read_at(offset, out).map_err(|error| {
            let is_corruption = matches!(error, bolt::Error::Damaged { .. });
            let kind = if is_corruption { ErrorKind::InvalidData } else { ErrorKind::Other };
            std::io::Error::new(kind, error)
        })?;
        if bytes_read == out.len() { Ok(()) } else { Err(std::io::ErrorKind::UnexpectedEof.into()) }
    }
}
