//! Fake member made of a few maps, and a server for it.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{Auth, AuthError, AuthInfo, AuthRequest, Reply};
use mainstay_credentials::ClientOrigin;
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::stats::Stats;
use mainstay_member_runtime::{DbCopy, DiskState, Identity};
use mainstay_mvcc::RangePieces;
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
    Cluster as _, HashKv, IfLeader, MemberApi, NextKey, RaftStatus, RangeResult, Settings,
    StoreSizes, TokenOwner, WatchAuthorizer,
};
use crate::serve::{RunningServer, Server, ServerConfig};

pub(super) const CLUSTER: u64 = 0xc;
pub(super) const MEMBER: u64 = 0xa;

#[derive(Clone)]
pub(super) struct Fake(pub(super) Arc<State>);

pub(super) struct State {
    pub(super) kvs: Mutex<BTreeMap<Bytes, KeyValue>>,
    pub(super) revision: Mutex<i64>,
    pub(super) alarms: Mutex<Vec<pb::AlarmMember>>,
    pub(super) raft_status: Mutex<RaftStatus>,
    pub(super) db_size: Mutex<u64>,
    pub(super) disk_state: Mutex<DiskState>,
    /// Error for linearizable reads.
    pub(super) read_error: Mutex<Option<Status>>,
    /// Whether linearizable reads wait forever.
    pub(super) reads_hang: AtomicBool,
    /// Error for a log that makes no progress.
    pub(super) log_error: Mutex<Option<Status>>,
    /// Number of handlers that currently wait forever.
    pub(super) hung: AtomicUsize,
    pub(super) pool_jobs: AtomicUsize,
    pub(super) cluster: FakeCluster,
    pub(super) auth: Mutex<Arc<Auth>>,
    /// Users and roles that the member applies only for a linearizable read.
    pub(super) committed_auth: Mutex<Option<Arc<Auth>>>,
    /// Users and roles that are applied during the next check of the keys of a lease.
    pub(super) auth_after_lease_check: Mutex<Option<Arc<Auth>>>,
    /// Tokens and their users.
    pub(super) tokens: Mutex<BTreeMap<String, String>>,
    pub(super) auth_changes: watch::Sender<u64>,
    settings: Settings,
    /// Settings with a short request timeout, and whether they apply.
    hasty_settings: Settings,
    is_hasty: AtomicBool,
    pub(crate) stats: Stats,
}

impl Default for Fake {
    fn default() -> Fake {
        let standing = RaftStatus {
            term: Term(2),
            leader: MemberId(MEMBER),
            committed: Index(5),
            applied: Index(4),
            learner: false,
        };
        let settings = Settings {
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            election_timeout: Duration::from_millis(20),
            request_timeout: TIMEOUT,
            quota_bytes: Some(2 << 30),
            warning_apply: std::time::Duration::MAX,
        };
        Fake(Arc::new(State {
            kvs: Mutex::default(),
            revision: Mutex::new(1),
            alarms: Mutex::default(),
            raft_status: Mutex::new(standing),
            db_size: Mutex::new(20_480),
            disk_state: Mutex::default(),
            read_error: Mutex::new(None),
            reads_hang: AtomicBool::new(false),
            log_error: Mutex::new(None),
            hung: AtomicUsize::new(0),
            pool_jobs: AtomicUsize::new(0),
            cluster: FakeCluster::default(),
            auth: Mutex::default(),
            committed_auth: Mutex::default(),
            auth_after_lease_check: Mutex::default(),
            tokens: Mutex::default(),
            auth_changes: watch::channel(0).0,
            hasty_settings: Settings { request_timeout: Duration::from_millis(120), ..settings },
            is_hasty: AtomicBool::new(false),
            settings,
            stats: Stats::default(),
        }))
    }
}

impl Fake {
    pub(super) fn set(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> i64 {
        let mut revision = self.0.revision.lock();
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
        self.0.kvs.lock().insert(key, kv);
        *revision
    }

    /// Makes a call with a short request timeout, which the call is expected to reach.
    pub(super) async fn with_short_timeout<T>(&self, call: impl Future<Output = T>) -> T {
        self.0.is_hasty.store(true, Ordering::SeqCst);
        let answer = call.await;
        self.0.is_hasty.store(false, Ordering::SeqCst);
        answer
    }

    pub(super) fn hung(&self) -> usize {
        self.0.hung.load(Ordering::SeqCst)
    }

    async fn hang(&self) {
        struct Hanging(Arc<State>);
        impl Drop for Hanging {
            fn drop(&mut self) {
                self.0.hung.fetch_sub(1, Ordering::SeqCst);
            }
        }
        self.0.hung.fetch_add(1, Ordering::SeqCst);
        let _hanging = Hanging(Arc::clone(&self.0));
        pending::<()>().await;
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

struct Zeros(u64);

impl DbCopy for Zeros {
    fn len(&self) -> u64 {
        self.0
    }

    fn read_at(&self, _: u64, out: &mut [u8]) -> std::io::Result<()> {
        out.fill(0);
        Ok(())
    }
}

impl MemberApi for Fake {
    fn identity(&self) -> Identity {
        Identity { cluster: ClusterId(CLUSTER), member: MemberId(MEMBER) }
    }

    fn raft_status(&self) -> RaftStatus {
        *self.0.raft_status.lock()
    }

    fn settings(&self) -> &Settings {
        if self.0.is_hasty.load(Ordering::SeqCst) {
            &self.0.hasty_settings
        } else {
            &self.0.settings
        }
    }

    fn revision(&self) -> i64 {
        *self.0.revision.lock()
    }

    fn count_keys<T>(&self, _: &Authorized<T>, range: &pb::RangeRequest) -> u64 {
        let range = KeyRange::from_wire(range.key.clone(), range.range_end.clone());
        self.0.kvs.lock().keys().filter(|key| range.contains(key)).count() as u64
    }

    fn estimate<T>(
        &self,
        permitted: &Authorized<T>,
        request: &pb::RangeRequest,
    ) -> mainstay_mvcc::Estimate {
        let sizes = self.sizes();
        let limit = if request.limit > 0 { request.limit as u64 } else { u64::MAX };
        let keys = self.count_keys(permitted, request).min(limit);
        let has_values = !request.count_only && !request.keys_only;
        let bytes = u64::from(has_values) * sizes.db_in_use * keys / sizes.keys.max(1);
        mainstay_mvcc::Estimate { bytes, ..Default::default() }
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

    async fn watchers(
        &self,
        _: &Authorized<mainstay_proto::mainstaypb::WatchersRequest>,
        _: usize,
    ) -> Result<Option<mainstay_member_runtime::Watchers>, Status> {
        Ok(None)
    }

    fn delays(&self, _: std::time::Duration) -> [std::time::Duration; 2] {
        Default::default()
    }

    fn db_size(&self) -> u64 {
        *self.0.db_size.lock()
    }

    fn disk_state(&self) -> DiskState {
        *self.0.disk_state.lock()
    }

    fn sizes(&self) -> StoreSizes {
        let keys = self.0.kvs.lock().len() as u64;
        StoreSizes {
            db: self.db_size(),
            db_in_use: 16_384,
            keys,
            revision: self.revision(),
            compacted: -1,
            ..StoreSizes::default()
        }
    }

    fn stats(&self) -> &Stats {
        &self.0.stats
    }

    fn auth_enabled(&self) -> bool {
        self.0.auth.lock().is_enabled()
    }

    fn auth(&self) -> Arc<Auth> {
        Arc::clone(&self.0.auth.lock())
    }

    fn auth_changes(&self) -> watch::Receiver<u64> {
        self.0.auth_changes.subscribe()
    }

    fn token_owner(&self, token: &str) -> Option<TokenOwner> {
        let user = self.0.tokens.lock().get(token)?.clone();
        // A token of etcd, from a member that has applied more changes of users.
        let revision = (token == "newer").then_some(u64::MAX);
        Some(TokenOwner { user, revision, ends_with_password: revision.is_none() })
    }

    fn signed_revision(&self, token: &str) -> Option<u64> {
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
            return Ok(pb::AuthenticateResponse { header: header(0), token: "t".into() });
        }
        Err(errors::AUTH_NOT_ENABLED.status())
    }

    async fn change_auth(&self, request: Authorized<AuthRequest>) -> Result<Reply, Status> {
        let enabled = self.auth_enabled();
        let auth_revision = self.auth().revision();
        Ok(match *request {
            AuthRequest::Status => {
                let header = header(0);
                Reply::AuthStatus(pb::AuthStatusResponse { header, enabled, auth_revision })
            }
            _ => Reply::AuthUserList(pb::AuthUserListResponse::default()),
        })
    }

    async fn check_leases(
        &self,
        leases: Vec<i64>,
        check: impl Fn(&NextKey<'_>) -> Result<(), AuthError> + Send + 'static,
    ) -> Result<(), Status> {
        if let Some(auth) = self.0.auth_after_lease_check.lock().take() {
            *self.0.auth.lock() = auth;
        }
        let key = leases.contains(&1).then_some(Bytes::from_static(b"k"));
        check(&|from: &Bytes| key.as_ref().filter(|key| from <= *key))
            .map_err(IntoStatus::into_status)
    }

    fn may_renew(&self, user: &AuthInfo, lease: i64) -> Option<bool> {
        // Lease 2 is unknown, and anybody may renew lease 4. `check_leases` decides about the rest.
        // Lease 11 has the key `b`.
        let may_write = || self.auth().check_write(user, &"b".into(), &Bytes::new()).is_ok();
        (lease != 2).then_some(lease == 4 || lease == 11 && may_write())
    }

    fn cluster_version(&self) -> Option<Version> {
        self.membership().version()
    }

    fn storage_version(&self) -> Option<Version> {
        None
    }

    async fn linearizable(&self) -> Result<(), Status> {
        if self.0.reads_hang.load(Ordering::SeqCst) {
            self.hang().await;
        }
        if let Some(auth) = self.0.committed_auth.lock().take() {
            *self.0.auth.lock() = auth;
        }
        self.0.read_error.lock().clone().map_or(Ok(()), Err)
    }

    async fn wait_until_persisted(&self) -> Result<(), Status> {
        self.0.log_error.lock().clone().map_or(Ok(()), Err)
    }

    fn range(&self, request: &Authorized<pb::RangeRequest>) -> Result<RangeResult, Status> {
        let revision = self.revision();
        if request.revision > revision {
            return Err(errors::FUTURE_REV.status());
        }
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let kvs = self.0.kvs.lock();
        let found: Vec<&KeyValue> = kvs.values().filter(|kv| range.contains(&kv.key)).collect();
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let count = found.len() as i64;
        let more = found.len() > limit;
        let raw = found.iter().take(limit).map(|kv| Bytes::from(kv.encode_to_vec()));
        let kvs = if request.count_only { Vec::new() } else { raw.collect() };
        Ok(RangeResult { kvs, more: more && !request.count_only, count, revision })
    }

    fn range_in_pieces(
        &self,
        _: &Authorized<pb::RangeRequest>,
    ) -> Result<Option<(RangeResult, RangePieces)>, Status> {
        Ok(None)
    }

    fn move_to_newest_view(&self, _: &mut RangePieces) -> bool {
        false
    }

    fn read_txn(&self, request: &Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status> {
        let _ = request;
        Ok(pb::TxnResponse { header: header(0), succeeded: true, responses: Vec::new() })
    }

    async fn on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.0.pool_jobs.fetch_add(1, Ordering::SeqCst);
        Ok(work(self))
    }

    async fn first_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(work())
    }

    async fn on_background_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(work())
    }

    async fn put(&self, request: Authorized<pb::PutRequest>) -> Result<pb::PutResponse, Status> {
        let (request, _) = request.into_parts();
        if request.key.as_ref() == b"hang" {
            self.hang().await;
        }
        // A slice would keep the memory of its request reserved.
        let revision = self.set(request.key.to_vec(), request.value.to_vec());
        Ok(pb::PutResponse { header: header(revision), prev_kv: None })
    }

    async fn delete_range(
        &self,
        request: Authorized<pb::DeleteRangeRequest>,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let (request, _) = request.into_parts();
        let range = KeyRange::from_wire(request.key, request.range_end);
        let before = self.0.kvs.lock().len();
        self.0.kvs.lock().retain(|key, _| !range.contains(key));
        let deleted = (before - self.0.kvs.lock().len()) as i64;
        Ok(pb::DeleteRangeResponse { header: header(0), deleted, prev_kvs: Vec::new() })
    }

    async fn txn(&self, _: Authorized<pb::TxnRequest>) -> Result<pb::TxnResponse, Status> {
        Ok(pb::TxnResponse { header: header(0), succeeded: true, responses: Vec::new() })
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
        Ok(pb::LeaseGrantResponse { header: header(0), id, ttl, error: String::new() })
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
    ) -> Result<IfLeader<Option<i64>>, Status> {
        Ok(self.if_leading((request.id == 1).then_some(60)))
    }

    async fn lease_time_to_live(
        &self,
        request: &Authorized<pb::LeaseTimeToLiveRequest>,
    ) -> Result<IfLeader<pb::LeaseTimeToLiveResponse>, Status> {
        let missing = pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let keys = if request.keys { vec![Bytes::from_static(b"k")] } else { Vec::new() };
        let found =
            pb::LeaseTimeToLiveResponse { ttl: 42, granted_ttl: 60, keys, ..missing.clone() };
        Ok(self.if_leading(if request.id == 1 { found } else { missing }))
    }

    async fn leases(&self, _: &Authorized<pb::LeaseLeasesRequest>) -> Result<Vec<i64>, Status> {
        Ok(vec![1, 7])
    }

    async fn alarm(
        &self,
        request: Authorized<pb::AlarmRequest>,
    ) -> Result<pb::AlarmResponse, Status> {
        if request.action() == pb::alarm_request::AlarmAction::Activate {
            let raised = pb::AlarmMember { member_id: request.member_id, alarm: request.alarm };
            self.0.alarms.lock().push(raised);
        }
        Ok(pb::AlarmResponse { header: header(0), alarms: self.0.alarms.lock().clone() })
    }

    async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Status> {
        Ok(self.0.alarms.lock().clone())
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

    async fn hash_kv(&self, request: &Authorized<pb::HashKvRequest>) -> Result<HashKv, Status> {
        let revision = request.revision;
        let now = self.revision();
        if revision >= 1000 {
            return Err(errors::FUTURE_REV.status());
        }
        Ok(HashKv { hash: 5, compact_revision: -1, hash_revision: revision.max(1), revision: now })
    }

    async fn defragment(&self, _: &Authorized<pb::DefragmentRequest>) -> Result<(), Status> {
        Ok(())
    }

    async fn snapshot(
        &self,
        _: &Authorized<pb::SnapshotRequest>,
    ) -> Result<Arc<dyn DbCopy>, Status> {
        Ok(Arc::new(Zeros(100_000)))
    }

    /// Echoes every message. Answers `flood` with 4 MiB in small messages.
    async fn watch(
        &self,
        _: impl WatchAuthorizer,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await {
            let request = request?;
            if request.as_ref() == b"flood" {
                self.0.hung.fetch_add(1, Ordering::SeqCst);
                for _ in 0..4096 {
                    responses.send(Bytes::from(vec![7; 1024])).await;
                }
                self.0.hung.fetch_sub(1, Ordering::SeqCst);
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
pub(super) struct Running {
    pub(super) member: Fake,
    pub(super) client: Vec<String>,
    pub(super) metrics: Vec<String>,
    pub(super) peer: Vec<String>,
    /// Listeners of `--listen-client-http-urls`.
    pub(super) http: Vec<String>,
    pub(super) serving: Option<RunningServer>,
}

impl Running {
    pub(super) fn start(config: ServerConfig) -> Running {
        Running::with_member(Fake::default(), config)
    }

    pub(super) fn with_member(member: Fake, config: ServerConfig) -> Running {
        Running::with(member, config, |server| server)
    }

    /// Starts a server after `change` has added parts to it.
    pub(super) fn with(
        member: Fake,
        config: ServerConfig,
        change: impl FnOnce(Server<Fake>) -> Server<Fake>,
    ) -> Running {
        let server = change(Server::bind(config, member.clone()).expect("the listeners bind"));
        let client = server.client_urls();
        let metrics = server.metrics_urls();
        let peer = server.peer_urls();
        let http = server.http_only_urls();
        let serving = Some(server.serve().expect("the shards start"));
        Running { member, client, metrics, peer, http, serving }
    }

    /// Starts a server with one plain client listener.
    pub(super) fn plain() -> Running {
        Running::start(ServerConfig { shards: 2, ..local() })
    }

    /// Returns `host:port` of the first client listener.
    pub(super) fn address(&self) -> String {
        host(&self.client[0])
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(serving) = self.serving.take() {
            serving.shutdown(Duration::from_millis(100));
        }
    }
}

/// Returns a configuration with a plain client listener on a free port.
pub(super) fn local() -> ServerConfig {
    ServerConfig {
        client_urls: vec!["http://127.0.0.1:0".into()],
        shards: 1,
        ..ServerConfig::default()
    }
}

/// Returns `host:port` of a URL.
pub(super) fn host(url: &str) -> String {
    url.split_once("://").expect("a URL").1.to_owned()
}
