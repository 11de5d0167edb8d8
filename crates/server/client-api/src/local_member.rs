//! The production implementation of [`MemberApi`], backed by the runtime's [`MemberHandle`].
//!
//! This module depends on both `member` and `services`, and neither of them depends on it.

mod auth;
mod cluster;

use std::future::Future;
use std::io::ErrorKind;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_apply::{ApplyReply, AuthError, AuthInfo, AuthRequest, AuthStore, classify};
use mainstay_backend::bolt::{self, ExportedDbFile};
use mainstay_credentials::ClientOrigin;
use mainstay_env_os::threads;
use mainstay_grpc::{Code, Status};
use mainstay_lease::LeaseTable;
use mainstay_member_runtime::{
    DbCopy, DiskState, MemberHandle, MemberIdentity, RecentDelays, RequestError, RequestField,
    WatchCommand, WatchStream, WatcherPage,
};
use mainstay_mvcc::{KeyIndex, RangeChunks, RangeEstimate};
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use mainstay_types::limits::GRPC_OVERHEAD_BYTES;
use mainstay_types::{KeyRange, LeaseId, MemberId, Version};
use mainstay_watch::{WatchReply, WatchResponseHeader};

use crate::api::{IntoStatus, RequestMessages, ResponseSink};
use crate::authz::Authorized;
use crate::member::{
    HashKvCallResult, LeaderOnlyResult, MemberApi, MemberClusterApi as _, NextKeyFn, RangeResult,
    ReportedRaftStatus, ServiceSettings, StoreSizes, TokenOwner, WatchAuthorizer,
};
use crate::services::watch::{self, ResponseKind, WatchLink};

pub use auth::LoginAuthenticator;

/// The member running in this process, as seen by the services. Clones share the same member.
#[derive(Clone)]
pub struct LocalMember {
    handle: MemberHandle,
    settings: Arc<ServiceSettings>,
    strict_reconfig: bool,
    login: Arc<LoginAuthenticator>,
}

impl LocalMember {
    /// Wraps a runtime handle, using simple tokens and strict reconfiguration checks.
    pub fn new(handle: MemberHandle) -> LocalMember {
        let options = handle.options();
        let login = LoginAuthenticator::with_default_cost(Arc::clone(&options.client_limits));
        let quota = mainstay_apply::quota::Quota::from_flag(options.quota_bytes);
        let settings = ServiceSettings {
            max_request_bytes: options.max_request_bytes,
            max_txn_ops: options.max_txn_ops,
            election_timeout: options.election_timeout,
            request_timeout: options.request_timeout(),
            quota_bytes: quota.limit(),
            warning_apply_duration: options.warning_apply_duration,
        };

        LocalMember {
            handle,
            settings: Arc::new(settings),
            strict_reconfig: true,
            login: Arc::new(login),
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

    /// Checks after a read that the caller may still see the result.
    fn recheck<T>(&self, request: &Authorized<T>) -> Result<(), Status> {
        request.recheck(self.handle.auth_enabled(), || self.handle.auth().revision())
    }

    /// Returns whether this member is a learner. The leader cannot be one, so it skips the
    /// membership lookup.
    fn is_learner(&self, leader: MemberId) -> bool {
        let local_id = self.handle.identity().member;
        leader != local_id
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
}

/// Returns the error for a reply whose type does not match its request, which indicates a bug.
fn unexpected_reply<T>(reply: ApplyReply) -> Result<T, Status> {
    Err(Status::new(Code::Unknown, format!("etcdserver: unexpected reply {reply:?}")))
}

/// Proposes a request and unwraps the reply of the matching kind.
macro_rules! propose {
    ($self:ident, $kind:ident, $authorized:expr) => {{
        let authorized = &$authorized;
        let proposal =
            $self.handle.propose_as(authorized.identity(), RequestField::$kind, &**authorized);
        match proposal.await.map_err(IntoStatus::into_status)? {
            ApplyReply::$kind(reply) => Ok(reply),
            other => unexpected_reply(other),
        }
    }};
}

impl MemberApi for LocalMember {
    async fn run_on_shard(&self) {
        let handle = self.handle.clone();
        threads::spawn_local(async move { handle.report_progress().await });
        self.handle.run_mailbox().await;
    }

    async fn report_progress(&self) {
        self.handle.report_progress().await;
    }

    fn identity(&self) -> MemberIdentity {
        self.handle.identity()
    }

    fn raft_status(&self) -> ReportedRaftStatus {
        let raft_status = self.handle.raft_status();
        ReportedRaftStatus {
            term: raft_status.term,
            leader: raft_status.leader,
            commit_index: raft_status.committed,
            applied_index: raft_status.applied,
            is_learner: self.is_learner(raft_status.leader),
        }
    }

    fn settings(&self) -> &ServiceSettings {
        &self.settings
    }

    fn revision(&self) -> i64 {
        self.handle.view().revision()
    }

    fn count_keys<T>(&self, _: &Authorized<T>, range: &pb::RangeRequest) -> u64 {
        let range = KeyRange::from_wire(range.key.clone(), range.range_end.clone());
        self.handle.view().count(&range) as u64
    }

    fn estimate_range<T>(&self, _: &Authorized<T>, range: &pb::RangeRequest) -> RangeEstimate {
        self.handle.view().estimate_range_memory(range)
    }

    fn key_index<T>(&self, _: &Authorized<T>) -> KeyIndex {
        self.handle.view().key_index().clone()
    }

    fn lease_table(&self, _: &Authorized<mainstaypb::LeaseGroupsRequest>) -> Arc<LeaseTable> {
        self.handle.lease_table()
    }

    async fn list_watchers(
        &self,
        _: &Authorized<mainstaypb::WatchersRequest>,
        batch_index: usize,
    ) -> Result<Option<WatcherPage>, Status> {
        self.handle.list_watchers(batch_index).await.map_err(IntoStatus::into_status)
    }

    fn recent_delays(&self, period: Duration) -> RecentDelays {
        self.handle.recent_delays(period)
    }

    fn db_size(&self) -> u64 {
        self.handle.backend().size_with_pending()
    }

    fn disk_state(&self) -> DiskState {
        self.handle.disk_state()
    }

    fn sizes(&self) -> StoreSizes {
        let view = self.handle.view();
        let backend = self.handle.backend();
        let disk_free = self.handle.disk_free_bytes();
        let disk_reserve = self.handle.disk_reserve_bytes();
        StoreSizes {
            db_bytes: backend.size(),
            db_in_use_bytes: backend.size_in_use(),
            key_count: view.len() as u64,
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            open_readers: backend.open_reader_count() as u64,
            proposals_pending: self.handle.proposals_pending() as u64,
            proposals_failed: self.handle.proposals_failed(),
            leader_changes: self.handle.leader_changes(),
            db_pending_bytes: backend.pending_bytes(),
            disk_free_bytes: disk_free,
            disk_reserve_bytes: disk_reserve,
        }
    }

    fn stats(&self) -> &mainstay_member_runtime::stats::Stats {
        self.handle.stats()
    }

    fn auth_enabled(&self) -> bool {
        self.handle.auth_enabled()
    }

    fn auth(&self) -> Arc<AuthStore> {
        self.handle.auth()
    }

    fn auth_changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.handle.auth_changes()
    }

    fn token_owner(&self, token: &str) -> Option<TokenOwner> {
        self.login.token_owner(&self.handle, token)
    }

    fn jwt_auth_revision(&self, token: &str) -> Option<u64> {
        self.login.jwt_auth_revision(token)
    }

    fn has_simple_tokens(&self) -> bool {
        self.handle.has_simple_tokens()
    }

    async fn authenticate(
        &self,
        request: pb::AuthenticateRequest,
        origin: ClientOrigin,
    ) -> Result<pb::AuthenticateResponse, Status> {
        self.log_in(request, origin).await
    }

    async fn change_auth(&self, request: Authorized<AuthRequest>) -> Result<ApplyReply, Status> {
        let (request, auth_info) = request.into_parts();
        self.propose_auth(&auth_info, request).await
    }

    async fn check_lease_key_access(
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

    fn may_renew_lease(&self, user: &AuthInfo, lease: i64) -> Option<bool> {
        self.handle.may_renew(user, LeaseId(lease))
    }

    fn cluster_version(&self) -> Option<Version> {
        self.handle.membership().version()
    }

    fn storage_version(&self) -> Option<Version> {
        self.handle.storage_version()
    }

    async fn read_barrier(&self) -> Result<(), Status> {
        self.handle.read_barrier().await.map_err(IntoStatus::into_status)
    }

    async fn wait_until_persisted(&self) -> Result<(), Status> {
        self.handle.wait_for_log_sync().await.map_err(IntoStatus::into_status)
    }

    fn range(&self, request: &Authorized<pb::RangeRequest>) -> Result<RangeResult, Status> {
        let reply = self.handle.view().range(request).map_err(IntoStatus::into_status)?;
        self.recheck(request)?;
        Ok(reply)
    }

    fn start_chunked_range(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<Option<(RangeResult, RangeChunks)>, Status> {
        let chunked_range =
            RangeChunks::plan(self.handle.view(), request).map_err(IntoStatus::into_status)?;
        self.recheck(request)?;
        Ok(chunked_range)
    }

    fn move_to_newest_view(&self, chunks: &mut RangeChunks) -> bool {
        chunks.switch_view(self.handle.view())
    }

    fn read_txn(&self, request: &Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status> {
        let reply = classify::execute_read_only_txn(&self.handle.view(), request)
            .map_err(IntoStatus::into_status)?;
        self.recheck(request)?;
        Ok(reply)
    }

    async fn run_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let member = self.clone();
        self.handle.run_on_read_pool(move || work(&member)).await.map_err(IntoStatus::into_status)
    }

    async fn run_first_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.handle.run_first_on_read_pool(work).await.map_err(IntoStatus::into_status)
    }

    async fn run_on_background_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.handle.run_on_background_thread(work).await.map_err(IntoStatus::into_status)
    }

    async fn put(&self, request: Authorized<pb::PutRequest>) -> Result<pb::PutResponse, Status> {
        propose!(self, Put, request)
    }

    async fn delete_range(
        &self,
        request: Authorized<pb::DeleteRangeRequest>,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        propose!(self, DeleteRange, request)
    }

    async fn txn(&self, request: Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status> {
        propose!(self, Txn, request)
    }

    async fn compact(
        &self,
        request: Authorized<pb::CompactionRequest>,
    ) -> Result<pb::CompactionResponse, Status> {
        let compaction = self.handle.compact(request.identity(), &request);
        let reply = match compaction.await.map_err(IntoStatus::into_status)? {
            ApplyReply::Compaction(reply) => reply,
            other => return unexpected_reply(other),
        };

        if request.physical {
            self.commit_applied_entries().await?;
        }
        Ok(reply)
    }

    async fn lease_grant(
        &self,
        request: Authorized<pb::LeaseGrantRequest>,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let (mut request, auth_info) = request.into_parts();
        if request.id == 0 {
            request.id = self.handle.next_lease_id().0;
        }

        let proposal = self.handle.propose_as(&auth_info, RequestField::LeaseGrant, &request);
        match proposal.await.map_err(IntoStatus::into_status)? {
            ApplyReply::LeaseGrant(reply) => Ok(reply),
            other => unexpected_reply(other),
        }
    }

    async fn lease_revoke(
        &self,
        request: Authorized<pb::LeaseRevokeRequest>,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        propose!(self, LeaseRevoke, request)
    }

    async fn lease_renew(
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

    async fn lease_time_to_live(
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
                self.handle.run_on_read_pool(move || lease_table.keys(lease_id).cloned().collect());
            response.keys = pending_keys.await.map_err(IntoStatus::into_status)?;
        }

        self.recheck(request)?;
        Ok(LeaderOnlyResult::Done(response))
    }

    async fn leases(
        &self,
        request: &Authorized<pb::LeaseLeasesRequest>,
    ) -> Result<Vec<i64>, Status> {
        let ids = self.handle.leases().await.map_err(IntoStatus::into_status)?;
        self.recheck(request)?;
        Ok(ids.into_iter().map(|id| id.0).collect())
    }

    async fn alarm(
        &self,
        request: Authorized<pb::AlarmRequest>,
    ) -> Result<pb::AlarmResponse, Status> {
        propose!(self, Alarm, request)
    }

    async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Status> {
        Ok(self.handle.alarms().list(pb::AlarmType::None as i32))
    }

    async fn members(
        &self,
        _: &Authorized<pb::MemberListRequest>,
    ) -> Result<Vec<pb::Member>, Status> {
        let membership = self.handle.membership();
        let members = membership.members().map(|member| pb::Member {
            id: member.id.0,
            name: member.name.clone(),
            peer_ur_ls: member.peer_urls.clone(),
            client_ur_ls: member.client_urls.clone(),
            is_learner: member.is_learner,
        });
        Ok(members.collect())
    }

    async fn hash(&self, _: &Authorized<pb::HashRequest>) -> Result<u32, Status> {
        self.commit_applied_entries().await?;
        let hash_backend = |member: &Self| {
            mainstay_backend::hash_buckets(member.handle.backend().snapshot().reader())
        };
        self.run_on_read_pool(hash_backend).await?.map_err(IntoStatus::into_status)
    }

    async fn hash_kv(
        &self,
        request: &Authorized<pb::HashKvRequest>,
    ) -> Result<HashKvCallResult, Status> {
        let revision = request.revision;
        self.handle.wait_for_compaction_hash(revision).await;

        self.run_on_read_pool(move |member| {
            let view = member.handle.view();
            let kv_hash = member.handle.hash_kv(revision).map_err(IntoStatus::into_status)?;
            Ok(HashKvCallResult {
                hash: kv_hash.hash,
                compact_revision: kv_hash.compact_revision,
                hash_revision: kv_hash.revision,
                revision: view.revision(),
            })
        })
        .await?
    }

    async fn defragment(&self, _: &Authorized<pb::DefragmentRequest>) -> Result<(), Status> {
        self.handle.defragment().await.map_err(IntoStatus::into_status)
    }

    async fn snapshot(
        &self,
        _: &Authorized<pb::SnapshotRequest>,
    ) -> Result<Arc<dyn DbCopy>, Status> {
        self.commit_applied_entries().await?;
        Ok(Arc::new(DatabaseSnapshot(self.handle.backend().snapshot().reader().export_db())))
    }

    fn watch(
        &self,
        authorizer: impl WatchAuthorizer,
        requests: impl RequestMessages,
        responses: impl ResponseSink,
    ) -> impl Future<Output = Result<(), Status>> {
        let member = self.clone();
        let hub_link = RuntimeWatchLink {
            stream: self.handle.watch_stream(Some(authorizer.client())),
            handle: self.handle.clone(),
        };
        let make_header = move || {
            let identity = member.handle.identity();
            WatchResponseHeader {
                cluster_id: identity.cluster.0,
                member_id: identity.member.0,
                raft_term: member.handle.raft_status().term.0,
            }
        };

        let fragment_bytes = (self.settings.max_request_bytes + GRPC_OVERHEAD_BYTES) as usize;
        watch::serve(hub_link, make_header, fragment_bytes, authorizer, requests, responses)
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

/// Connects one Watch stream to the runtime's watch hub and send metrics.
struct RuntimeWatchLink {
    stream: WatchStream,
    handle: MemberHandle,
}

impl WatchLink for RuntimeWatchLink {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_ready(cx)
    }

    fn send(&mut self, command: WatchCommand) {
        self.stream.send(command);
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchReply>> {
        self.stream.poll_next(cx)
    }

    fn record_send(&self, kind: ResponseKind, event_count: usize, start: Instant) {
        let stats = self.handle.stats();
        let elapsed = start.elapsed();
        match kind {
            ResponseKind::Events => {
                stats.watch_send.observe(elapsed);
                stats
                    .watch_send_per_event
                    .observe_value(elapsed.as_secs_f64() / event_count as f64);
            }
            ResponseKind::Control => stats.watch_send_control.observe(elapsed),
            ResponseKind::Progress => stats.watch_send_progress.observe(elapsed),
        }
    }
}
