//! Clients that write, read, watch and renew leases through every member.
//!
//! The clients do not know the roles of members, and ignore failed requests. A learner thus gets
//! its first write as soon as it considers itself a voter.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_client::{Client, ClientCredentials, ClientOptions};
use mainstay_interop::long_timeouts;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::event::EventType;
use mainstay_testing::TIMEOUT;
use mainstay_types::SplitMix64;
use pb::watch_request::RequestUnion;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

use super::checker::{DATA_PREFIX, HistoryChecker, KEY_PREFIX, LEASE_PREFIX, ResponseKind};

/// Pause between two requests of a client. It is multiplied by the number of members, so that the
/// total load does not depend on the cluster size.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(60);
/// Time after which a client sends its next request even if the previous one is still pending.
const MAX_RESPONSE_WAIT: Duration = Duration::from_secs(1);
/// Interval between progress requests, lease renewals through one member, and retries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Size of an entry that is too large to be handled inline, so it needs the apply and log threads.
const LARGE_WRITE_BYTES: usize = 300_000;

/// Returns the `range_end` for a prefix that ends with a slash.
pub(super) fn prefix_end(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// Returns a put request without a lease.
pub(super) fn put_request(key: &str, value: &str) -> pb::PutRequest {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    pb::PutRequest { key, value, ..Default::default() }
}

fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

struct SharedClientState {
    checker: Mutex<HistoryChecker>,
    connections: Mutex<BTreeMap<usize, MemberConnection>>,
    /// Source of unique values and lease ids.
    counter: AtomicU64,
    needs_large_write: AtomicBool,
    writes_are_paused: AtomicBool,
}

/// Connection to one member.
#[derive(Clone)]
struct MemberConnection {
    member: usize,
    client: Client,
}

impl SharedClientState {
    fn checker(&self) -> MutexGuard<'_, HistoryChecker> {
        self.checker.lock().expect("no thread panics with the lock")
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<usize, MemberConnection>> {
        self.connections.lock().expect("no thread panics with the lock")
    }

    fn next_unique_number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }
}

/// The clients of all members.
pub(super) struct WorkloadClients {
    shared: Arc<SharedClientState>,
    options: ClientOptions,
    tasks: BTreeMap<usize, JoinSet<()>>,
    runtime: Runtime,
}

/// A lease that is renewed until this value is dropped.
pub(super) struct KeepAliveGuard {
    pub(super) id: i64,
    _renewals: JoinSet<()>,
}

impl WorkloadClients {
    pub(super) fn new(login: Option<ClientCredentials>) -> WorkloadClients {
        let mut runtime_builder = tokio::runtime::Builder::new_multi_thread();
        let shared = SharedClientState {
            checker: Mutex::new(HistoryChecker::new()),
            connections: Mutex::default(),
            counter: AtomicU64::new(1),
            needs_large_write: AtomicBool::new(false),
            writes_are_paused: AtomicBool::new(false),
        };
        WorkloadClients {
            shared: Arc::new(shared),
            options: ClientOptions { credentials: login, ..long_timeouts::options() },
            tasks: BTreeMap::new(),
            runtime: runtime_builder
                .worker_threads(1)
                .enable_all()
                .build()
                .expect("the runtime starts"),
        }
    }

    pub(super) fn checker(&self) -> MutexGuard<'_, HistoryChecker> {
        self.shared.checker()
    }

    /// Starts the clients of `member`, which must be listening. Its watcher replays all events.
    pub(super) fn add_member(&mut self, member: usize, endpoint: &str, seed: u64) {
        let client = self.runtime.block_on(Client::connect(endpoint, &self.options));
        let connection =
            MemberConnection { member, client: client.expect("the member is listening") };
        self.shared.connections().insert(member, connection.clone());
        self.checker().watched_revisions.insert(member, 1);

        let _context = self.runtime.enter();
        let shared = &self.shared;
        let mut tasks = JoinSet::new();
        tasks.spawn(repeat_request(Arc::clone(shared), connection.clone(), write_key));
        tasks.spawn(repeat_request(
            Arc::clone(shared),
            connection.clone(),
            |shared, connection| read_keys(shared, connection, false),
        ));
        tasks.spawn(repeat_request(
            Arc::clone(shared),
            connection.clone(),
            |shared, connection| read_keys(shared, connection, true),
        ));
        tasks.spawn(churn_short_leases(
            Arc::clone(shared),
            connection.clone(),
            SplitMix64::new(seed),
        ));
        tasks.spawn(watch(Arc::clone(shared), connection));
        self.tasks.insert(member, tasks);
    }

    /// Stops the clients of `member`.
    pub(super) fn remove_member(&mut self, member: usize) {
        self.shared.connections().remove(&member);
        if let Some(mut tasks) = self.tasks.remove(&member) {
            self.runtime.block_on(tasks.shutdown());
        }
    }

    /// Makes the next write large, so that the backlog of a suspended thread has mixed sizes.
    pub(super) fn request_large_write(&self) {
        self.shared.needs_large_write.store(true, Ordering::Relaxed);
    }

    /// Pauses or resumes all puts and grants.
    pub(super) fn set_writes_paused(&self, is_paused: bool) {
        self.shared.writes_are_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Grants a lease, and keeps renewing it through all `members`. Returns `None` if the grant
    /// fails.
    pub(super) fn grant_and_keep_alive(
        &self,
        ttl: i64,
        members: &[usize],
    ) -> Option<KeepAliveGuard> {
        let connections: Vec<MemberConnection> =
            members.iter().map(|member| self.shared.connections()[member].clone()).collect();
        let id = self.runtime.block_on(grant_lease(&self.shared, &connections[0], ttl))?;

        let mut renewals = JoinSet::new();
        for connection in connections {
            let shared = Arc::clone(&self.shared);
            let renewal_loop = async move {
                loop {
                    send_with_bounded_wait(renew_lease(
                        Arc::clone(&shared),
                        connection.clone(),
                        id,
                    ))
                    .await;
                    sleep(POLL_INTERVAL).await;
                }
            };
            renewals.spawn_on(renewal_loop, self.runtime.handle());
        }
        Some(KeepAliveGuard { id, _renewals: renewals })
    }
}

/// Sends a request, and waits at most [`MAX_RESPONSE_WAIT`] for it. The request continues in the
/// background, so a late response is still checked.
async fn send_with_bounded_wait(request: impl Future<Output = Option<()>> + Send + 'static) {
    let _ = timeout(MAX_RESPONSE_WAIT, tokio::spawn(timeout(TIMEOUT, request))).await;
}

async fn repeat_request<F>(
    shared: Arc<SharedClientState>,
    connection: MemberConnection,
    request: fn(Arc<SharedClientState>, MemberConnection) -> F,
) where
    F: Future<Output = Option<()>> + Send + 'static,
{
    loop {
        send_with_bounded_wait(request(Arc::clone(&shared), connection.clone())).await;
        let member_count = shared.connections().len();
        sleep(PAUSE_PER_MEMBER * member_count as u32).await;
    }
}

async fn write_key(shared: Arc<SharedClientState>, connection: MemberConnection) -> Option<()> {
    if shared.writes_are_paused.load(Ordering::Relaxed) {
        return None;
    }

    let number = shared.next_unique_number();
    let key = format!("{DATA_PREFIX}{}", number % 4);
    let value = number.to_string();
    let revisions_before = shared.checker().highest_revisions.clone();
    let header = if shared.needs_large_write.swap(false, Ordering::Relaxed) {
        // The large value is in the branch that is not taken, so the database stays small.
        let put_branch = |value: &str| {
            let request = pb::request_op::Request::RequestPut(put_request(&key, value));
            vec![pb::RequestOp { request: Some(request) }]
        };
        let success = put_branch(&value);
        let failure = put_branch(&"x".repeat(LARGE_WRITE_BYTES));
        let response =
            connection.client.kv().txn(pb::TxnRequest { compare: vec![], success, failure }).await;
        if response.as_ref().is_err_and(|status| status.message().contains("learner")) {
            // Learners reject writes, so leave the large write to another member's client.
            shared.needs_large_write.store(true, Ordering::Relaxed);
        }
        response.ok()?.into_inner().header
    } else {
        connection.client.kv().put(put_request(&key, &value)).await.ok()?.into_inner().header
    };

    shared.checker().record_write(
        connection.member,
        &revisions_before,
        header?.revision,
        (key, Some(value)),
    );
    Some(())
}

async fn read_keys(
    shared: Arc<SharedClientState>,
    connection: MemberConnection,
    serializable: bool,
) -> Option<()> {
    let key = DATA_PREFIX.into();
    let range_end = prefix_end(DATA_PREFIX).into();
    let request = pb::RangeRequest { key, range_end, serializable, ..Default::default() };
    let revisions_before = shared.checker().highest_revisions.clone();
    let response = connection.client.kv().range(request).await.ok()?.into_inner();
    let rows =
        response.kvs.iter().map(|kv| (to_text(&kv.key), (to_text(&kv.value), kv.mod_revision)));

    let mut checker = shared.checker();
    let kind = if !serializable {
        ResponseKind::LinearizableRead
    } else if checker.response_count(connection.member, ResponseKind::Write) == 0 {
        // A member that has never acknowledged a write is a learner, or was one a moment ago.
        ResponseKind::LearnerRead
    } else {
        ResponseKind::SerializableRead
    };
    checker.record_read(
        connection.member,
        kind,
        &revisions_before,
        response.header?.revision,
        rows.collect(),
    );
    Some(())
}

/// Grants a lease and attaches one key, whose deletion lets the watchers observe the expiry.
async fn grant_lease(
    shared: &SharedClientState,
    connection: &MemberConnection,
    ttl: i64,
) -> Option<i64> {
    if shared.writes_are_paused.load(Ordering::Relaxed) {
        return None;
    }

    let id = shared.next_unique_number().cast_signed();
    let sent_at = shared.checker().elapsed();
    let response =
        connection.client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await.ok()?;
    shared.checker().record_lease_renewal(connection.member, id, sent_at, response.get_ref().ttl);

    let request = pb::PutRequest { lease: id, ..put_request(&format!("{LEASE_PREFIX}{id}"), "") };
    connection.client.kv().put(request).await.ok().map(|_| id)
}

async fn renew_lease(
    shared: Arc<SharedClientState>,
    connection: MemberConnection,
    id: i64,
) -> Option<()> {
    let sent_at = shared.checker().elapsed();
    let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
    let requests = request.chain(tokio_stream::pending());
    let mut responses =
        connection.client.lease().lease_keep_alive(requests).await.ok()?.into_inner();
    let response = responses.message().await.ok()??;

    match response.ttl {
        ..=0 => shared.checker().record_lease_expiry(id),
        ttl => shared.checker().record_lease_renewal(connection.member, id, sent_at, ttl),
    }
    Some(())
}

/// Repeatedly grants a short lease, renews it at random times through random members, and lets it
/// expire.
async fn churn_short_leases(
    shared: Arc<SharedClientState>,
    connection: MemberConnection,
    mut rng: SplitMix64,
) {
    loop {
        let ttl = 2 + rng.below(4);
        let Some(id) = grant_lease(&shared, &connection, ttl.cast_signed()).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };

        for _ in 0..rng.below(5) {
            // Some renewals arrive just as the lease expires.
            sleep(Duration::from_millis(rng.below(ttl * 1_100))).await;
            let connections: Vec<MemberConnection> =
                shared.connections().values().cloned().collect();
            let random_connection =
                connections.get(rng.index(connections.len().max(1))).unwrap_or(&connection).clone();
            send_with_bounded_wait(renew_lease(Arc::clone(&shared), random_connection, id)).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Watches all keys on one member, and resumes after the last event when the stream ends.
async fn watch(shared: Arc<SharedClientState>, connection: MemberConnection) {
    loop {
        watch_once(&shared, &connection).await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn watch_once(shared: &SharedClientState, connection: &MemberConnection) -> Option<()> {
    let create_request = pb::WatchCreateRequest {
        key: KEY_PREFIX.into(),
        range_end: prefix_end(KEY_PREFIX).into(),
        start_revision: shared.checker().watched_revisions[&connection.member] + 1,
        ..Default::default()
    };
    let watch_request = |union| pb::WatchRequest { request_union: Some(union) };
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    requests.try_send(watch_request(RequestUnion::CreateRequest(create_request))).ok()?;
    let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
    let mut responses = connection.client.watch().watch(stream).await.ok()?.into_inner();

    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                // If the channel is full, an earlier request is still waiting to be sent.
                let _ = requests.try_send(watch_request(progress));
            }
            response = responses.message() => {
                let response = response.ok()?.filter(|response| !response.canceled)?;
                record_watch_response(&mut shared.checker(), connection.member, &response);
            }
        }
    }
}

fn record_watch_response(
    checker: &mut HistoryChecker,
    member: usize,
    response: &pb::WatchResponse,
) {
    if response.events.is_empty() && !response.created {
        checker
            .record_progress(member, response.header.as_ref().map_or(0, |header| header.revision));
    }

    let events = response
        .events
        .iter()
        .map(|event| {
            let kv = event.kv.as_ref().expect("an event has a key");
            let value = (event.r#type == EventType::Put as i32).then(|| to_text(&kv.value));
            (kv.mod_revision, (to_text(&kv.key), value))
        })
        .collect::<Vec<_>>();
    for batch in events.chunk_by(|(revision, _), (next_revision, _)| revision == next_revision) {
        let (revision, _) = batch[0];
        checker.record_events(
            member,
            revision,
            batch.iter().map(|(_, change)| change.clone()).collect(),
        );
    }
}
