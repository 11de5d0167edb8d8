//! Clients that write, read, watch and renew leases through every member.
//!
//! The clients do not know the roles of members, and ignore failed requests. A learner thus gets
//! its first write as soon as it takes itself for a voter.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_client::{Client, Login, Options};
use mainstay_interop::patient;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::event::EventType;
use mainstay_testing::TIMEOUT;
use mainstay_types::SplitMix64;
use pb::watch_request::RequestUnion;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

use super::record::{Answer, DATA, LEASES, PREFIX, Record};

/// Pause between two requests of a client, for each member. The load is the same at any size.
const PAUSE: Duration = Duration::from_millis(60);
/// Time after which a client sends its next request although the last one has no response.
const PATIENCE: Duration = Duration::from_secs(1);
/// Interval of progress requests, and of renewals through one member.
const INTERVAL: Duration = Duration::from_millis(500);
/// Size of an entry that only the apply thread applies, and only the log thread writes.
const LARGE_BYTES: usize = 300_000;

/// Returns the end of the range of a prefix that ends with a slash.
pub(super) fn prefix_end(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// Returns a put without a lease.
pub(super) fn put(key: &str, value: &str) -> pb::PutRequest {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    pb::PutRequest { key, value, ..Default::default() }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

struct Shared {
    record: Mutex<Record>,
    connections: Mutex<BTreeMap<usize, Connection>>,
    /// Source of unique values and lease ids.
    counter: AtomicU64,
    wants_large_write: AtomicBool,
    pauses_writes: AtomicBool,
}

/// Connection to one member.
#[derive(Clone)]
struct Connection {
    member: usize,
    client: Client,
}

impl Shared {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("no thread panics with the lock")
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<usize, Connection>> {
        self.connections.lock().expect("no thread panics with the lock")
    }

    fn next_number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }
}

/// The clients of all members.
pub(super) struct Clients {
    shared: Arc<Shared>,
    options: Options,
    tasks: BTreeMap<usize, JoinSet<()>>,
    runtime: Runtime,
}

/// A lease that is renewed until this value is dropped.
pub(super) struct KeptLease {
    pub(super) id: i64,
    _renewals: JoinSet<()>,
}

impl Clients {
    pub(super) fn new(login: Option<Login>) -> Clients {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let shared = Shared {
            record: Mutex::new(Record::new()),
            connections: Mutex::default(),
            counter: AtomicU64::new(1),
            wants_large_write: AtomicBool::new(false),
            pauses_writes: AtomicBool::new(false),
        };
        Clients {
            shared: Arc::new(shared),
            options: Options { login, ..patient::options() },
            tasks: BTreeMap::new(),
            runtime: runtime.worker_threads(1).enable_all().build().expect("an event loop"),
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.shared.record()
    }

    /// Starts the clients of member `n`, which must listen. Its watcher begins at the first event.
    pub(super) fn add_member(&mut self, n: usize, endpoint: &str, seed: u64) {
        let client = self.runtime.block_on(Client::connect(endpoint, &self.options));
        let to = Connection { member: n, client: client.expect("the member listens") };
        self.shared.connections().insert(n, to.clone());
        self.record().watched.insert(n, 1);
        let _context = self.runtime.enter();
        let shared = &self.shared;
        let mut tasks = JoinSet::new();
        tasks.spawn(repeat(Arc::clone(shared), to.clone(), write));
        tasks.spawn(repeat(Arc::clone(shared), to.clone(), |shared, to| read(shared, to, false)));
        tasks.spawn(repeat(Arc::clone(shared), to.clone(), |shared, to| read(shared, to, true)));
        tasks.spawn(use_short_leases(Arc::clone(shared), to.clone(), SplitMix64::new(seed)));
        tasks.spawn(watch(Arc::clone(shared), to));
        self.tasks.insert(n, tasks);
    }

    /// Ends the clients of member `n`.
    pub(super) fn remove_member(&mut self, n: usize) {
        self.shared.connections().remove(&n);
        if let Some(mut tasks) = self.tasks.remove(&n) {
            self.runtime.block_on(tasks.shutdown());
        }
    }

    /// Makes the next write large. Small writes pass a held `apply` or `log` thread inline.
    pub(super) fn write_large(&self) {
        self.shared.wants_large_write.store(true, Ordering::Relaxed);
    }

    /// Pauses or resumes all puts and grants.
    pub(super) fn pause_writes(&self, pauses: bool) {
        self.shared.pauses_writes.store(pauses, Ordering::Relaxed);
    }

    /// Grants a lease, and renews it through each of the members `via`. `None` if the grant fails.
    pub(super) fn keep_lease(&self, ttl: i64, via: &[usize]) -> Option<KeptLease> {
        let via: Vec<Connection> =
            via.iter().map(|n| self.shared.connections()[n].clone()).collect();
        let id = self.runtime.block_on(grant(&self.shared, &via[0], ttl))?;
        let mut renewals = JoinSet::new();
        for to in via {
            let shared = Arc::clone(&self.shared);
            let keep = async move {
                loop {
                    send(renew(Arc::clone(&shared), to.clone(), id)).await;
                    sleep(INTERVAL).await;
                }
            };
            renewals.spawn_on(keep, self.runtime.handle());
        }
        Some(KeptLease { id, _renewals: renewals })
    }
}

/// Sends a request, and waits for it at most [`PATIENCE`]. A later answer is still checked.
async fn send(request: impl Future<Output = Option<()>> + Send + 'static) {
    let _ = timeout(PATIENCE, tokio::spawn(timeout(TIMEOUT, request))).await;
}

async fn repeat<F>(shared: Arc<Shared>, to: Connection, request: fn(Arc<Shared>, Connection) -> F)
where
    F: Future<Output = Option<()>> + Send + 'static,
{
    loop {
        send(request(Arc::clone(&shared), to.clone())).await;
        let members = shared.connections().len();
        sleep(PAUSE * members as u32).await;
    }
}

async fn write(shared: Arc<Shared>, to: Connection) -> Option<()> {
    if shared.pauses_writes.load(Ordering::Relaxed) {
        return None;
    }
    let number = shared.next_number();
    let key = format!("{DATA}{}", number % 4);
    let value = number.to_string();
    let before = shared.record().seen.clone();
    let header = if shared.wants_large_write.swap(false, Ordering::Relaxed) {
        // The large value is in the branch that is not taken, so the db stays small.
        let branch = |value: &str| {
            let request = pb::request_op::Request::RequestPut(put(&key, value));
            vec![pb::RequestOp { request: Some(request) }]
        };
        let success = branch(&value);
        let failure = branch(&"x".repeat(LARGE_BYTES));
        let answer = to.client.kv().txn(pb::TxnRequest { compare: vec![], success, failure }).await;
        if answer.as_ref().is_err_and(|status| status.message().contains("learner")) {
            shared.wants_large_write.store(true, Ordering::Relaxed);
        }
        answer.ok()?.into_inner().header
    } else {
        to.client.kv().put(put(&key, &value)).await.ok()?.into_inner().header
    };
    shared.record().write(to.member, &before, header?.revision, (key, Some(value)));
    Some(())
}

async fn read(shared: Arc<Shared>, to: Connection, serializable: bool) -> Option<()> {
    let key = DATA.into();
    let range_end = prefix_end(DATA).into();
    let request = pb::RangeRequest { key, range_end, serializable, ..Default::default() };
    let before = shared.record().seen.clone();
    let answer = to.client.kv().range(request).await.ok()?.into_inner();
    let rows = answer.kvs.iter().map(|kv| (text(&kv.key), (text(&kv.value), kv.mod_revision)));
    let mut record = shared.record();
    let kind = match serializable {
        false => Answer::LinearizableRead,
        // A member that has never acknowledged a write is a learner, or was one a moment ago.
        true if record.answers(to.member, Answer::Write) == 0 => Answer::LearnerRead,
        true => Answer::SerializableRead,
    };
    record.read(to.member, kind, &before, (answer.header?.revision, rows.collect()));
    Some(())
}

/// Grants a lease with one key, whose deletion shows the end of the lease to the watchers.
async fn grant(shared: &Shared, to: &Connection, ttl: i64) -> Option<i64> {
    if shared.pauses_writes.load(Ordering::Relaxed) {
        return None;
    }
    let id = shared.next_number().cast_signed();
    let sent = shared.record().now();
    let granted = to.client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await.ok()?;
    shared.record().lease_renewed(to.member, id, sent, granted.get_ref().ttl);
    let request = pb::PutRequest { lease: id, ..put(&format!("{LEASES}{id}"), "") };
    to.client.kv().put(request).await.ok().map(|_| id)
}

async fn renew(shared: Arc<Shared>, to: Connection, id: i64) -> Option<()> {
    let sent = shared.record().now();
    let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
    let answers = to.client.lease().lease_keep_alive(request.chain(tokio_stream::pending())).await;
    match answers.ok()?.into_inner().message().await.ok()??.ttl {
        ..=0 => shared.record().lease_ended(id),
        ttl => shared.record().lease_renewed(to.member, id, sent, ttl),
    }
    Some(())
}

/// Grants leases of a few seconds, renews each at random times and members, and lets it expire.
async fn use_short_leases(shared: Arc<Shared>, to: Connection, mut numbers: SplitMix64) {
    loop {
        let ttl = 2 + numbers.below(4);
        let Some(id) = grant(&shared, &to, ttl.cast_signed()).await else {
            sleep(INTERVAL).await;
            continue;
        };
        for _ in 0..numbers.below(5) {
            // Some renewals arrive just as the lease expires.
            sleep(Duration::from_millis(numbers.below(ttl * 1_100))).await;
            let all: Vec<Connection> = shared.connections().values().cloned().collect();
            let via = all.get(numbers.index(all.len().max(1))).unwrap_or(&to).clone();
            send(renew(Arc::clone(&shared), via, id)).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Watches all keys on one member, and resumes after the last event when the stream ends.
async fn watch(shared: Arc<Shared>, to: Connection) {
    loop {
        watch_once(&shared, &to).await;
        sleep(INTERVAL).await;
    }
}

async fn watch_once(shared: &Shared, to: &Connection) -> Option<()> {
    let create = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX).into(),
        start_revision: shared.record().watched[&to.member] + 1,
        ..Default::default()
    };
    let request = |union| pb::WatchRequest { request_union: Some(union) };
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    requests.try_send(request(RequestUnion::CreateRequest(create))).ok()?;
    let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
    let mut answers = to.client.watch().watch(stream).await.ok()?.into_inner();
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                // A full channel still has an earlier request.
                let _ = requests.try_send(request(progress));
            }
            answer = answers.message() => {
                let answer = answer.ok()?.filter(|answer| !answer.canceled)?;
                record_response(&mut shared.record(), to.member, &answer);
            }
        }
    }
}

fn record_response(record: &mut Record, n: usize, answer: &pb::WatchResponse) {
    if answer.events.is_empty() && !answer.created {
        record.progress(n, answer.header.as_ref().map_or(0, |header| header.revision));
    }
    let events = answer.events.iter().map(|event| {
        let kv = event.kv.as_ref().expect("an event has a key");
        let value = (event.r#type == EventType::Put as i32).then(|| text(&kv.value));
        (kv.mod_revision, (text(&kv.key), value))
    });
    let events: Vec<_> = events.collect();
    for same in events.chunk_by(|a, b| a.0 == b.0) {
        record.events(n, same[0].0, same.iter().map(|(_, change)| change.clone()).collect());
    }
}
