//! An in-memory fake member, and a server that serves it.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{ApplyReply, AuthError, AuthInfo, AuthRequest, AuthStore};
use mainstay_credentials::ClientOrigin;
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::stats::Stats;
use mainstay_member_runtime::{DbCopy, DiskState, MemberIdentity, RecentDelays};
use mainstay_mvcc::RangeChunks;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::TIMEOUT;
use mainstay_types::{ClusterId, Index, KeyRange, MemberId, Term, Version};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fake_cluster::FakeCluster;
use crate::api::{IntoStatus, RequestMessages, ResponseSink};
use crate::authz::Authorized;
use crate::member::{
    HashKvCallResult, LeaderOnlyResult, MemberApi, MemberClusterApi as _, NextKeyFn, RangeResult,
    ReportedRaftStatus, ServiceSettings, StoreSizes, TokenOwner, WatchAuthorizer,
};
use crate::serve::{ApiServer, RunningServer, ServerConfig};

pub(super) const CLUSTER_ID: u64 = 0xc;
pub(super) const MEMBER_ID: u64 = 0xa;

/// An implementation of [`MemberApi`] without Raft or storage. Clones share their state.
///
/// Lease 1 exists and has the key `k`. A put of the key `hang` never completes.
#[derive(Clone)]
pub(super) struct FakeMember {
    pub(super) state: Arc<FakeState>,
}

/// The state of a [`FakeMember`], which tests read and modify directly.
pub(super) struct FakeState {
    pub(super) kvs: Mutex<BTreeMap<Bytes, KeyValue>>,
    pub(super) revision: Mutex<i64>,
    pub(super) alarms: Mutex<Vec<pb::AlarmMember>>,
    pub(super) raft_status: Mutex<ReportedRaftStatus>,
    pub(super) db_size: Mutex<u64>,
    pub(super) disk_state: Mutex<DiskState>,
    /// If set, linearizable reads fail with this error.
    pub(super) read_error: Mutex<Option<Status>>,
    /// Whether linearizable reads wait forever.
    pub(super) reads_hang: AtomicBool,
    /// If set, waiting for the Raft log to be persisted fails with this error.
    pub(super) log_error: Mutex<Option<Status>>,
    /// Number of handlers that are currently hanging or flooding a watch stream.
    pub(super) hung_handlers: AtomicUsize,
    /// Number of jobs submitted through `run_on_read_pool`.
    pub(super) pool_jobs: AtomicUsize,
    pub(super) cluster: FakeCluster,
    pub(super) auth: Mutex<Arc<AuthStore>>,
    /// Committed users and roles, which the next linearizable read applies.
    pub(super) committed_auth: Mutex<Option<Arc<AuthStore>>>,
    /// Users and roles that the next `check_lease_key_access` call applies.
    pub(super) auth_after_lease_check: Mutex<Option<Arc<AuthStore>>>,
    /// Maps each valid token to its user name.
    pub(super) tokens: Mutex<BTreeMap<String, String>>,
    pub(super) auth_changes: watch::Sender<u64>,
    settings: ServiceSettings,
    /// Replaces `settings` while `has_short_timeout` is set.
    short_timeout_settings: ServiceSettings,
    has_short_timeout: AtomicBool,
    pub(crate) stats: Stats,
}

impl Default for FakeMember {
    fn default() -> FakeMember {
        let raft_status = ReportedRaftStatus {
            term: Term(2),
            leader: MemberId(MEMBER_ID),
            commit_index: Index(5),
            applied_index: Index(4),
            is_learner: false,
        };
        let settings = ServiceSettings {
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            election_timeout: Duration::from_millis(20),
            request_timeout: TIMEOUT,
            quota_bytes: Some(2 << 30),
            warning_apply_duration: std::time::Duration::MAX,
        };

        let state = Arc::new(FakeState {
            kvs: Mutex::default(),
            revision: Mutex::new(1),
            alarms: Mutex::default(),
            raft_status: Mutex::new(raft_status),
            db_size: Mutex::new(20_480),
            disk_state: Mutex::default(),
            read_error: Mutex::new(None),
            reads_hang: AtomicBool::new(false),
            log_error: Mutex::new(None),
            hung_handlers: AtomicUsize::new(0),
            pool_jobs: AtomicUsize::new(0),
            cluster: FakeCluster::default(),
            auth: Mutex::default(),
            committed_auth: Mutex::default(),
            auth_after_lease_check: Mutex::default(),
            tokens: Mutex::default(),
            auth_changes: watch::channel(0).0,
            short_timeout_settings: ServiceSettings {
                request_timeout: Duration::from_millis(120),
                ..settings
            },
            has_short_timeout: AtomicBool::new(false),
            settings,
            stats: Stats::default(),
        });
        FakeMember { state }
    }
}

impl FakeMember {
    /// Stores a key directly, and returns the new revision.
    pub(super) fn insert_key(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> i64 {
        let mut revision = self.state.revision.lock();
        *revision += 1;

        let key = key.into();
        let value = value.into();
        let kv = KeyValue {
            key: key.clone(),
            value,
            create_revision: *revision,
            mod_revision: *revision,
            version: 1,
            lease: 0,
        };
        self.state.kvs.lock().insert(key, kv);
        *revision
    }

    /// Shortens the request timeout for the duration of a call that is expected to time out.
    pub(super) async fn with_short_timeout<T>(&self, call: impl Future<Output = T>) -> T {
        self.state.has_short_timeout.store(true, Ordering::SeqCst);
        let response = call.await;
        self.state.has_short_timeout.store(false, Ordering::SeqCst);
        response
    }

    pub(super) fn hung_handlers(&self) -> usize {
        self.state.hung_handlers.load(Ordering::SeqCst)
    }

    /// Waits forever, and counts as a hung handler until the future is dropped.
    async fn hang(&self) {
        struct HangGuard {
            state: Arc<FakeState>,
        }
        impl Drop for HangGuard {
            fn drop(&mut self) {
                self.state.hung_handlers.fetch_sub(1, Ordering::SeqCst);
            }
        }

        self.state.hung_handlers.fetch_add(1, Ordering::SeqCst);
        let _guard = HangGuard { state: Arc::clone(&self.state) };
        pending::<()>().await;
    }
}

fn response_header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

struct ZeroFilledDb {
    len: u64,
}

impl DbCopy for ZeroFilledDb {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, _: u64, out: &mut [u8]) -> std::io::Result<()> {
        out.fill(0);
        Ok(())
    }
}

impl MemberApi for FakeMember {
    fn identity(&self) -> MemberIdentity {
        MemberIdentity { cluster: ClusterId(CLUSTER_ID), member: MemberId(MEMBER_ID) }
    }

    fn raft_status(&self) -> ReportedRaftStatus {
        *self.state.raft_status.lock()
    }

    fn settings(&self) -> &ServiceSettings {
        if self.state.has_short_timeout.load(Ordering::SeqCst) {
            &self.state.short_timeout_settings
        } else {
            &self.state.settings
        }
    }

    fn revision(&self) -> i64 {
        *self.state.revision.lock()
    }

    fn count_keys<T>(&self, _: &Authorized<T>, range: &pb::RangeRequest) -> u64 {
        let range = KeyRange::from_wire(range.key.clone(), range.range_end.clone());
        self.state.kvs.lock().keys().filter(|key| range.contains(key)).count() as u64
    }

    fn estimate_range<T>(
        &self,
        authorization: &Authorized<T>,
        request: &pb::RangeRequest,
    ) -> mainstay_mvcc::RangeEstimate {
        let sizes = self.sizes();
        let limit = if request.limit > 0 { request.limit as u64 } else { u64::MAX };
        let key_count = self.count_keys(authorization, request).min(limit);
        let has_values = !request.count_only && !request.keys_only;
        let bytes =
            u64::from(has_values) * sizes.db_in_use_bytes * key_count / sizes.key_count.max(1);
        mainstay_mvcc::RangeEstimate { bytes, ..Default::default() }
    }

    fn key_index<T>(&self, _: &Authorized<T>) -> mainstay_mvcc::KeyIndex {
        mainstay_mvcc::KeyIndex::default()
    }

    fn lease_table(
        &self,
        _: &Authorized<mainstay_proto::mainstaypb::LeaseGroupsRequest>,
    ) -> Arc<mainstay_lease::LeaseTable> {
        Arc::new(mainstay_lease::LeaseTable::new(0))
    }

    async fn list_watchers(
        &self,
        _: &Authorized<mainstay_proto::mainstaypb::WatchersRequest>,
        _: usize,
    ) -> Result<Option<mainstay_member_runtime::WatcherPage>, Status> {
        Ok(None)
    }

    fn recent_delays(&self, _: std::time::Duration) -> RecentDelays {
        Default::default()
    }

    fn db_size(&self) -> u64 {
        *self.state.db_size.lock()
    }

    fn disk_state(&self) -> DiskState {
        *self.state.disk_state.lock()
    }

    fn sizes(&self) -> StoreSizes {
        let keys = self.state.kvs.lock().len() as u64;
        StoreSizes {
            db_bytes: self.db_size(),
            db_in_use_bytes: 16_384,
            key_count: keys,
            revision: self.revision(),
            compact_revision: -1,
            ..StoreSizes::default()
        }
    }

    fn stats(&self) -> &Stats {
        &self.state.stats
    }

    fn auth_enabled(&self) -> bool {
        self.state.auth.lock().is_enabled()
    }

    fn auth(&self) -> Arc<AuthStore> {
        Arc::clone(&self.state.auth.lock())
    }

    fn auth_changes(&self) -> watch::Receiver<u64> {
        self.state.auth_changes.subscribe()
    }

    fn token_owner(&self, token: &str) -> Option<TokenOwner> {
        let user = self.state.tokens.lock().get(token)?.clone();

        // The token "newer" stands for one that upstream etcd issued at a later auth revision.
        let revision = (token == "newer").then_some(u64::MAX);
        Some(TokenOwner { user, revision, is_bound_to_password: revision.is_none() })
    }

    fn jwt_auth_revision(&self, token: &str) -> Option<u64> {
        // The token "ahead" stands for a JWT whose auth revision has not been applied yet.
        (token == "ahead").then_some(u64::MAX)
    }

    fn has_simple_tokens(&self) -> bool {
        true
    }

    async fn authenticate(
        &self,
        _: pb::AuthenticateRequest,
        _: ClientOrigin,
    ) -> Result<pb::AuthenticateResponse, Status> {
        if self.auth_enabled() {
            return Ok(pb::AuthenticateResponse { header: response_header(0), token: "t".into() });
        }
        Err(errors::AUTH_NOT_ENABLED.status())
    }

    async fn change_auth(&self, request: Authorized<AuthRequest>) -> Result<ApplyReply, Status> {
        let is_enabled = self.auth_enabled();
        let auth_revision = self.auth().revision();
        Ok(match *request {
            AuthRequest::Status => {
                let header = response_header(0);
                ApplyReply::AuthStatus(pb::AuthStatusResponse {
                    header,
                    enabled: is_enabled,
                    auth_revision,
                })
            }
            _ => ApplyReply::AuthUserList(pb::AuthUserListResponse::default()),
        })
    }

    async fn check_lease_key_access(
        &self,
        leases: Vec<i64>,
        check: impl Fn(&NextKeyFn<'_>) -> Result<(), AuthError> + Send + 'static,
    ) -> Result<(), Status> {
        if let Some(auth) = self.state.auth_after_lease_check.lock().take() {
            *self.state.auth.lock() = auth;
        }

        let key = leases.contains(&1).then_some(Bytes::from_static(b"k"));
        check(&|start_key: &Bytes| key.as_ref().filter(|key| start_key <= *key))
            .map_err(IntoStatus::into_status)
    }

    fn may_renew_lease(&self, user: &AuthInfo, lease: i64) -> Option<bool> {
        // Lease 2 is unknown, anyone may renew lease 4, and lease 11 has the key `b`. All
        // other leases are left to `check_lease_key_access`.
        let may_write = || self.auth().check_write(user, &"b".into(), &Bytes::new()).is_ok();
        (lease != 2).then_some(lease == 4 || lease == 11 && may_write())
    }

    fn cluster_version(&self) -> Option<Version> {
        self.membership().version()
    }

    fn storage_version(&self) -> Option<Version> {
        None
    }

    async fn read_barrier(&self) -> Result<(), Status> {
        if self.state.reads_hang.load(Ordering::SeqCst) {
            self.hang().await;
        }
        if let Some(auth) = self.state.committed_auth.lock().take() {
            *self.state.auth.lock() = auth;
        }
        self.state.read_error.lock().clone().map_or(Ok(()), Err)
    }

    async fn wait_until_persisted(&self) -> Result<(), Status> {
        self.state.log_error.lock().clone().map_or(Ok(()), Err)
    }

    fn range(&self, request: &Authorized<pb::RangeRequest>) -> Result<RangeResult, Status> {
        let revision = self.revision();
        if request.revision > revision {
            return Err(errors::FUTURE_REV.status());
        }

        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let kvs = self.state.kvs.lock();
        let matching_kvs: Vec<&KeyValue> =
            kvs.values().filter(|kv| range.contains(&kv.key)).collect();
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let count = matching_kvs.len() as i64;
        let has_more = matching_kvs.len() > limit;

        let encoded_kvs = matching_kvs.iter().take(limit).map(|kv| Bytes::from(kv.encode_to_vec()));
        let kvs = if request.count_only { Vec::new() } else { encoded_kvs.collect() };
        Ok(RangeResult { kvs, more: has_more && !request.count_only, count, revision })
    }

    fn start_chunked_range(
        &self,
        _: &Authorized<pb::RangeRequest>,
    ) -> Result<Option<(RangeResult, RangeChunks)>, Status> {
        Ok(None)
    }

    fn move_to_newest_view(&self, _: &mut RangeChunks) -> bool {
        false
    }

    fn read_txn(&self, _: &Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status> {
        Ok(pb::TxnResponse { header: response_header(0), succeeded: true, responses: Vec::new() })
    }

    async fn run_on_read_pool<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.state.pool_jobs.fetch_add(1, Ordering::SeqCst);
        Ok(job(self))
    }

    async fn run_first_on_read_pool<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(job())
    }

    async fn run_on_background_thread<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(job())
    }

    async fn put(&self, request: Authorized<pb::PutRequest>) -> Result<pb::PutResponse, Status> {
        let (request, _) = request.into_parts();
        if request.key.as_ref() == b"hang" {
            self.hang().await;
        }
        // Copy the bytes, because a slice would keep the request's memory reserved.
        let revision = self.insert_key(request.key.to_vec(), request.value.to_vec());
        Ok(pb::PutResponse { header: response_header(revision), prev_kv: None })
    }

    async fn delete_range(
        &self,
        request: Authorized<pb::DeleteRangeRequest>,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let (request, _) = request.into_parts();
        let range = KeyRange::from_wire(request.key, request.range_end);
        let count_before = self.state.kvs.lock().len();
        self.state.kvs.lock().retain(|key, _| !range.contains(key));
        let deleted_count = (count_before - self.state.kvs.lock().len()) as i64;
        Ok(pb::DeleteRangeResponse {
            header: response_header(0),
            deleted: deleted_count,
            prev_kvs: Vec::new(),
        })
    }

    async fn txn(&self, _: Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status> {
        Ok(pb::TxnResponse { header: response_header(0), succeeded: true, responses: Vec::new() })
    }

    async fn compact(
        &self,
        _: Authorized<pb::CompactionRequest>,
    ) -> Result<pb::CompactionResponse, Status> {
        Err(errors::COMPACTED.status())
    }

    async fn lease_grant(
        &self,
        request: Authorized<pb::LeaseGrantRequest>,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let id = request.id.max(1);
        let ttl = request.ttl.max(2);
        Ok(pb::LeaseGrantResponse { header: response_header(0), id, ttl, error: String::new() })
    }

    async fn lease_revoke(
        &self,
        _: Authorized<pb::LeaseRevokeRequest>,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        Err(errors::LEASE_NOT_FOUND.status())
    }

    async fn lease_renew(
        &self,
        request: &Authorized<pb::LeaseKeepAliveRequest>,
    ) -> Result<LeaderOnlyResult<Option<i64>>, Status> {
        Ok(self.respond_if_leader((request.id == 1).then_some(60)))
    }

    async fn lease_time_to_live(
        &self,
        request: &Authorized<pb::LeaseTimeToLiveRequest>,
    ) -> Result<LeaderOnlyResult<pb::LeaseTimeToLiveResponse>, Status> {
        let unknown_lease =
            pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let keys = if request.keys { vec![Bytes::from_static(b"k")] } else { Vec::new() };
        let known_lease =
            pb::LeaseTimeToLiveResponse { ttl: 42, granted_ttl: 60, keys, ..unknown_lease.clone() };
        Ok(self.respond_if_leader(if request.id == 1 { known_lease } else { unknown_lease }))
    }

    async fn leases(&self, _: &Authorized<pb::LeaseLeasesRequest>) -> Result<Vec<i64>, Status> {
        Ok(vec![1, 7])
    }

    async fn alarm(
        &self,
        request: Authorized<pb::AlarmRequest>,
    ) -> Result<pb::AlarmResponse, Status> {
        if request.action() == pb::alarm_request::AlarmAction::Activate {
            let alarm = pb::AlarmMember { member_id: request.member_id, alarm: request.alarm };
            self.state.alarms.lock().push(alarm);
        }
        Ok(pb::AlarmResponse {
            header: response_header(0),
            alarms: self.state.alarms.lock().clone(),
        })
    }

    async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Status> {
        Ok(self.state.alarms.lock().clone())
    }

    async fn members(
        &self,
        _: &Authorized<pb::MemberListRequest>,
    ) -> Result<Vec<pb::Member>, Status> {
        let membership = self.membership();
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
        Ok(77)
    }

    async fn hash_kv(
        &self,
        request: &Authorized<pb::HashKvRequest>,
    ) -> Result<HashKvCallResult, Status> {
        let revision = request.revision;
        let current_revision = self.revision();
        if revision >= 1000 {
            return Err(errors::FUTURE_REV.status());
        }
        Ok(HashKvCallResult {
            hash: 5,
            compact_revision: -1,
            hash_revision: revision.max(1),
            revision: current_revision,
        })
    }

    async fn defragment(&self, _: &Authorized<pb::DefragmentRequest>) -> Result<(), Status> {
        Ok(())
    }

    async fn snapshot(
        &self,
        _: &Authorized<pb::SnapshotRequest>,
    ) -> Result<Arc<dyn DbCopy>, Status> {
        Ok(Arc::new(ZeroFilledDb { len: 100_000 }))
    }

    /// Echoes every message, except that `flood` produces 4 MiB of small messages and `hang`
    /// blocks forever.
    async fn watch(
        &self,
        _: impl WatchAuthorizer,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await {
            let request = request?;
            if request.as_ref() == b"flood" {
                self.state.hung_handlers.fetch_add(1, Ordering::SeqCst);
                for _ in 0..4096 {
                    responses.send(Bytes::from(vec![7; 1024])).await;
                }
                self.state.hung_handlers.fetch_sub(1, Ordering::SeqCst);
            } else if request.as_ref() == b"hang" {
                self.hang().await;
            } else {
                let tail = request.slice(1..);
                responses.send_parts(request.slice(..1), tail.into()).await;
            }
        }
        Ok(())
    }
}

/// A running server with a fake member.
pub(super) struct FakeServer {
    pub(super) member: FakeMember,
    pub(super) client_urls: Vec<String>,
    pub(super) metrics_urls: Vec<String>,
    pub(super) peer_urls: Vec<String>,
    /// The bound URLs of `--listen-client-http-urls`.
    pub(super) http_urls: Vec<String>,
    pub(super) running_server: Option<RunningServer>,
}

impl FakeServer {
    pub(super) fn start(config: ServerConfig) -> FakeServer {
        FakeServer::with_member(FakeMember::default(), config)
    }

    pub(super) fn with_member(member: FakeMember, config: ServerConfig) -> FakeServer {
        FakeServer::start_with(member, config, |server| server)
    }

    /// Starts a server, and lets `customize` modify it between binding and serving.
    pub(super) fn start_with(
        member: FakeMember,
        config: ServerConfig,
        customize: impl FnOnce(ApiServer<FakeMember>) -> ApiServer<FakeMember>,
    ) -> FakeServer {
        let server =
            customize(ApiServer::bind(config, member.clone()).expect("the listeners bind"));
        let client_urls = server.client_urls();
        let metrics_urls = server.metrics_urls();
        let peer_urls = server.peer_urls();
        let http_urls = server.http_only_urls();

        let running_server = Some(server.serve().expect("the shards start"));
        FakeServer { member, client_urls, metrics_urls, peer_urls, http_urls, running_server }
    }

    /// Starts a server with one plain client listener.
    pub(super) fn start_default() -> FakeServer {
        FakeServer::start(ServerConfig { shards: 2, ..local_config() })
    }

    /// Returns `host:port` of the first client listener.
    pub(super) fn address(&self) -> String {
        host_port(&self.client_urls[0])
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        if let Some(running_server) = self.running_server.take() {
            running_server.shutdown(Duration::from_millis(100));
        }
    }
}

/// Returns a configuration with a plain client listener on a free port.
pub(super) fn local_config() -> ServerConfig {
    ServerConfig {
        client_urls: vec!["http://127.0.0.1:0".into()],
        shards: 1,
        ..ServerConfig::default()
    }
}

/// Returns `host:port` of a URL.
pub(super) fn host_port(url: &str) -> String {
    url.split_once("://").expect("a URL").1.to_owned()
}
