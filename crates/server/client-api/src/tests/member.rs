//! The fixture of all tests: a real member on an in-memory disk, and its server.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use mainstay_credentials::JwtProvider;
use mainstay_env::Clock;
use mainstay_env_os::{OsClock, OsRng};
use mainstay_env_sim::SimDisk;
use mainstay_member_runtime::{
    Bootstrap, DiskState, MemberHandle, MemberRuntime, RequestField, RuntimeOptions,
};
use mainstay_membership::{Member, MembershipChange};
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{Message, MessageKind};
use mainstay_testing::until;
use mainstay_types::{MemberId, Term};
use parking_lot::{MappedMutexGuard, Mutex};
use tokio::sync::RwLock;

use super::client::wait_until;
use super::network::{Delivery, Link, Network};
use crate::serve::{ApiServer, RunningServer, ServerConfig};
use crate::{LocalMember, LoginAuthenticator};

/// The ID of a single member, and of a cluster's first leader. The followers are 0xb and 0xc.
pub(super) const MEMBER_ID: u64 = 0xa;
/// The TTL in seconds of the leases from [`TestMember::grant_lease`], which outlast any test.
pub(super) const LEASE_TTL: i64 = 900;

/// A long election timeout, which yields a request timeout of 85 s and a minimum lease TTL of
/// 60 s. It does not delay startup, because a single voter becomes leader immediately.
const SINGLE_MEMBER_ELECTION_TIMEOUT: Duration = Duration::from_secs(40);
/// Longer than any test, so that a busy machine cannot cause an election.
const CLUSTER_ELECTION_TIMEOUT: Duration = Duration::from_secs(600);
/// The lowest cost that bcrypt allows, so that logins are fast.
const BCRYPT_COST: u32 = 4;

/// The system clock plus an offset that tests can increase.
#[derive(Default)]
struct OffsetClock {
    system: OsClock,
    offset: Mutex<Duration>,
}

impl Clock for OffsetClock {
    fn now(&self) -> Duration {
        self.system.now() + *self.offset.lock()
    }

    fn wall(&self) -> Duration {
        self.system.wall() + *self.offset.lock()
    }
}

/// The settings of a [`TestMember`].
pub(super) struct Setup {
    /// The fixture overrides the member's name, URLs and timing, and uses the limits of `config`.
    pub(super) options: RuntimeOptions,
    pub(super) config: ServerConfig,
    /// Issues JWTs instead of simple tokens.
    pub(super) jwt: Option<Arc<JwtProvider>>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup::with_config(ServerConfig { shards: 2, ..local_config() })
    }
}

impl Setup {
    pub(super) fn with_config(config: ServerConfig) -> Setup {
        Setup { options: RuntimeOptions::default(), config, jwt: None }
    }

    pub(super) fn with_options(options: RuntimeOptions) -> Setup {
        Setup { options, ..Setup::default() }
    }

    /// Starts a single member, and waits until it is ready.
    pub(super) fn start(self) -> TestMember {
        self.start_customized(|server| server)
    }

    /// Like [`Setup::start`], but lets `customize` modify the server between binding and serving.
    pub(super) fn start_customized(
        self,
        customize: impl FnOnce(ApiServer) -> ApiServer,
    ) -> TestMember {
        let members = vec![describe_member(MEMBER_ID)];
        let bootstrap = Bootstrap::New { local_id: MemberId(MEMBER_ID), members };
        let mut member = self.boot(bootstrap, Arc::default(), customize);
        member.wait_until_ready();
        member
    }

    fn boot(
        self,
        bootstrap: Bootstrap,
        network: Arc<Network>,
        customize: impl FnOnce(ApiServer) -> ApiServer,
    ) -> TestMember {
        let (Bootstrap::New { local_id, .. } | Bootstrap::Join { local_id, .. }) = bootstrap;
        let name = describe_member(local_id.0).name;
        let election_timeout = match bootstrap.members() {
            [_] => SINGLE_MEMBER_ELECTION_TIMEOUT,
            _ => CLUSTER_ELECTION_TIMEOUT,
        };
        let options = RuntimeOptions {
            client_urls: vec![format!("http://{name}:2379")],
            name,
            memory: Arc::clone(&self.config.budget),
            data_dir: "/data".into(),
            bootstrap,
            election_timeout,
            initial_election_tick_advance: false,
            simple_token_ttl: self.options.simple_token_ttl.filter(|_| self.jwt.is_none()),
            ..self.options
        };

        let disk = SimDisk::new(0);
        disk.miss_page_cache(2, mainstay_env_os::may_wait_for_disk);
        let clock = Arc::new(OffsetClock::default());
        let runtime = MemberRuntime::start(
            options,
            Arc::new(disk.clone()),
            clock.clone(),
            &mut OsRng::new(),
            network.clone(),
        )
        .expect("the member boots");
        let handle = runtime.handle();
        network.link(local_id).connect(handle.clone());

        let limits = Arc::clone(handle.options().memory.client_limits());
        let mut login = LoginAuthenticator::new(BCRYPT_COST, limits);
        if let Some(jwt) = self.jwt {
            login = login.with_jwt(jwt);
        }
        let local = LocalMember::new(handle.clone()).with_login(login);
        let server = ApiServer::bind(self.config, local.clone()).expect("the listeners bind");
        let server = TestServer::serve(customize(server));
        TestMember { handle, local, server, runtime: Some(runtime), disk, clock, network }
    }
}

/// A running member, which dereferences to its server. Dropping it stops both.
pub(super) struct TestMember {
    pub(super) handle: MemberHandle,
    pub(super) local: LocalMember,
    server: TestServer,
    runtime: Option<MemberRuntime>,
    disk: SimDisk,
    clock: Arc<OffsetClock>,
    network: Arc<Network>,
}

impl TestMember {
    /// Starts a single member with one plain client listener.
    pub(super) fn start() -> TestMember {
        Setup::default().start()
    }

    pub(super) fn start_with(config: ServerConfig) -> TestMember {
        Setup::with_config(config).start()
    }

    /// Starts a cluster whose first member is the leader, with the default settings.
    pub(super) fn start_cluster<const SIZE: usize>() -> [TestMember; SIZE] {
        TestMember::start_cluster_with(std::array::from_fn(|_| Setup::default()))
    }

    /// Starts a cluster whose first member is the leader, and waits until it is ready.
    pub(super) fn start_cluster_with<const SIZE: usize>(
        setups: [Setup; SIZE],
    ) -> [TestMember; SIZE] {
        let network = Arc::default();
        let members: Vec<Member> = (MEMBER_ID..).take(SIZE).map(describe_member).collect();
        let mut ids = members.iter().map(|member| member.id);
        let mut cluster = setups.map(|setup| {
            let local_id = ids.next().expect("one ID per member");
            let bootstrap = Bootstrap::New { local_id, members: members.clone() };
            setup.boot(bootstrap, Arc::clone(&network), |server| server)
        });

        until("the first member is elected", || {
            // A member ignores this until it knows the membership, and again once it campaigns.
            cluster[0].request_campaign(members[1].id, Term(1));
            cluster[0].handle.is_leader()
        });
        for member in &mut cluster {
            member.wait_until_ready();
        }
        cluster
    }

    fn wait_until_ready(&mut self) {
        let runtime = self.runtime.as_mut().expect("the member runs");
        let is_ready = mainstay_testing::until_some("startup finishes", || {
            tokio::task::unconstrained(runtime.ready()).now_or_never()
        });
        assert!(is_ready, "startup succeeds");
    }

    /// Adds a learner to this member's cluster, without starting it.
    pub(super) async fn add_learner(&self, id: u64) {
        let change = MembershipChange::Add(Member { is_learner: true, ..describe_member(id) });
        self.handle.change_membership(&change).await.expect("the learner is added");
    }

    /// Starts a learner that was added to this leader's cluster, and waits until it has caught up.
    pub(super) fn start_learner(&self, id: u64, config: ServerConfig) -> TestMember {
        let bootstrap = Bootstrap::Join {
            cluster: self.handle.identity().cluster,
            local_id: MemberId(id),
            members: self.handle.membership().members().cloned().collect(),
        };
        let mut learner =
            Setup::with_config(config).boot(bootstrap, Arc::clone(&self.network), |server| server);
        learner.wait_until_ready();
        learner
    }

    /// Starts a second server for this member, for calls that are expected to time out.
    pub(super) fn serve_with_short_timeouts(&self) -> TestServer {
        TestServer::start(self.local.clone().with_timeouts(Duration::from_millis(50)))
    }

    /// Takes the server, for a test that shuts it down.
    pub(super) fn take_running_server(&mut self) -> RunningServer {
        self.server.running_server.take().expect("the server is running")
    }

    /// Stops the member but not its server. If it has peers, linearizable reads then fail.
    pub(super) fn stop_runtime(&mut self) {
        self.link().disconnect();
        if let Some(runtime) = self.runtime.take() {
            runtime.stop();
        }
    }

    /// Locks the network, and returns this member's connection to it.
    pub(super) fn link(&self) -> MappedMutexGuard<'_, Link> {
        self.network.link(self.handle.identity().member)
    }

    /// Waits until this member has applied all committed entries.
    pub(super) async fn catch_up(&self) {
        self.handle.read_barrier().await.expect("the member catches up");
    }

    /// Waits until this leader knows that all members have its whole log.
    pub(super) async fn wait_until_replicated(&self) {
        loop {
            let peers = self.handle.replication_progress().await.expect("the leader runs");
            if peers.iter().all(|peer| peer.matched == peers[0].matched) {
                return;
            }
            mainstay_testing::pause();
        }
    }

    /// Makes this follower miss all later entries, until it starts a linearizable read.
    pub(super) async fn start_lagging(&self) {
        self.catch_up().await;
        self.link().set_delivery(Delivery::PausedUntilRead);
    }

    /// Makes this follower start an election whose votes never arrive.
    pub(super) async fn lose_leader(&self) {
        self.link().set_delivery(Delivery::Paused);
        let status = self.handle.raft_status();
        wait_until(|| {
            self.request_campaign(status.leader, status.term);
            self.handle.raft_status().leader == MemberId::NONE
        })
        .await;
    }

    /// Sends the message with which the leader of `term` hands over its leadership.
    fn request_campaign(&self, from: MemberId, term: Term) {
        let to = self.handle.identity().member;
        let message =
            Message { kind: MessageKind::TimeoutNow, from, to, term, ..Message::default() };
        self.handle.receive(message).expect("the member accepts messages");
    }

    /// Blocks all writes to the disk until the returned guard is dropped.
    #[must_use]
    pub(super) fn stall_disk(&self) -> impl Sized + use<> {
        let (guard, receiver) = std::sync::mpsc::channel::<()>();
        self.disk.observe(move |_, _| {
            // Returns once the sender is dropped.
            let _ = receiver.recv();
        });
        guard
    }

    /// Uses up the free disk space, and waits until the member reaches the `expected` state.
    pub(super) async fn fill_disk(&self, expected: DiskState) {
        self.disk.set_capacity(Some(self.disk.used_bytes()));
        wait_until(|| self.handle.disk_state() == expected).await;
    }

    /// Occupies all threads of the read pool until the returned guard is dropped.
    #[must_use]
    pub(super) fn stall_read_pool(&self) -> impl Sized {
        /// More than the pool has threads.
        const JOBS: usize = 32;

        let lock = Arc::new(RwLock::new(()));
        let guard = Arc::clone(&lock).try_write_owned().expect("the lock is new");
        let mut jobs = Vec::new();
        for _ in 0..JOBS {
            let lock = Arc::clone(&lock);
            let job = self.handle.run_on_read_pool(move || drop(lock.blocking_read()));
            // The first poll queues the job, and dropping the future would cancel it.
            let mut job = Box::pin(tokio::task::unconstrained(job));
            assert!(job.as_mut().now_or_never().is_none(), "the job waits for the lock");
            jobs.push(job);
        }
        (guard, jobs)
    }

    /// Moves the member's clock forward, so that leases expire.
    pub(super) fn advance_clock(&self, duration: Duration) {
        *self.clock.offset.lock() += duration;
    }

    /// Writes a key without going through the server.
    pub(super) async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        self.propose(RequestField::Put, &put).await;
    }

    /// Grants a lease with [`LEASE_TTL`], and attaches `key` to it.
    pub(super) async fn grant_lease(&self, id: i64, key: &'static str) {
        self.propose(RequestField::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: LEASE_TTL }).await;
        let put = pb::PutRequest { key: key.into(), lease: id, ..Default::default() };
        self.propose(RequestField::Put, &put).await;
    }

    pub(super) async fn raise_alarm(&self, alarm: pb::AlarmType) {
        let action = pb::alarm_request::AlarmAction::Activate.into();
        let request = pb::AlarmRequest { action, member_id: MEMBER_ID, alarm: alarm.into() };
        self.propose(RequestField::Alarm, &request).await;
    }

    /// Proposes a request without a user, and waits until it has succeeded.
    pub(super) async fn propose(
        &self,
        field: RequestField,
        request: &(impl prost::Message + Clone + 'static),
    ) {
        self.handle.propose(field, request).await.expect("the request succeeds");
    }

    pub(super) fn watch_stream_count(&self) -> i64 {
        self.handle.stats().watch_streams.get()
    }
}

impl Deref for TestMember {
    type Target = TestServer;

    fn deref(&self) -> &TestServer {
        &self.server
    }
}

impl Drop for TestMember {
    fn drop(&mut self) {
        self.server.shut_down();
        self.stop_runtime();
    }
}

/// A running server and its bound URLs. Dropping it shuts it down.
pub(super) struct TestServer {
    pub(super) client_urls: Vec<String>,
    pub(super) metrics_urls: Vec<String>,
    pub(super) peer_urls: Vec<String>,
    /// The bound URLs of `--listen-client-http-urls`.
    pub(super) http_urls: Vec<String>,
    running_server: Option<RunningServer>,
}

impl TestServer {
    /// Serves `member` on one plain client listener.
    pub(super) fn start(member: LocalMember) -> TestServer {
        TestServer::serve(ApiServer::bind(local_config(), member).expect("the listeners bind"))
    }

    fn serve(server: ApiServer) -> TestServer {
        TestServer {
            client_urls: server.client_urls(),
            metrics_urls: server.metrics_urls(),
            peer_urls: server.peer_urls(),
            http_urls: server.http_only_urls(),
            running_server: Some(server.serve().expect("the shards start")),
        }
    }

    /// Returns `host:port` of the first client listener.
    pub(super) fn address(&self) -> String {
        host_port(&self.client_urls[0])
    }

    fn shut_down(&mut self) {
        if let Some(running_server) = self.running_server.take() {
            running_server.shutdown(Duration::from_millis(100));
        }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// Returns a voter whose name and peer URL derive from its ID: 0xa is `ma` at `http://ma:2380`.
fn describe_member(id: u64) -> Member {
    let name = format!("m{id:x}");
    let peer_urls = vec![format!("http://{name}:2380")];
    Member { id: MemberId(id), name, peer_urls, ..Member::default() }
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
