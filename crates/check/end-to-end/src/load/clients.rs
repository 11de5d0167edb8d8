//! The clients of a load. They record what they send and receive, and check nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mainstay_client::{Client, ClientOptions};
use mainstay_testing::TIMEOUT;
use tokio::sync::{Notify, OnceCell};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::generator::Generator;
use super::history::{
    History, LEASE_KEY_PREFIX, Op, Request, Response, ResponseKind, TermSample, Write,
};
use super::options::{LoadOptions, Pace};
use super::wire;

pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Interval between progress requests, and between renewals of a lease through one member.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a request of a background load counts as failed.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which an overlapping client sends its next request without a response.
const OVERLAP_DELAY: Duration = Duration::from_secs(1);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(3);

/// What the clients share with each other and with the test.
pub(super) struct Shared {
    pub(super) options: LoadOptions,
    pub(super) start: Instant,
    pub(super) state: Mutex<State>,
    pub(super) request_finished: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) history: History,
    /// A connection to each member under load, for clients that move between members.
    pub(super) members: BTreeMap<usize, Arc<Connection>>,
    pub(super) response_counts: BTreeMap<(usize, ResponseKind), usize>,
    pub(super) pending_requests: usize,
    pub(super) failed_writes: usize,
    /// Leases that earlier writers have left, which new writers take over.
    pub(super) spare_leases: Vec<i64>,
    pub(super) requested_compaction: i64,
    pub(super) acknowledged_compaction: i64,
    pub(super) full_speed_until: Duration,
    /// The only member whose clients run at full speed, or `None` for all members.
    pub(super) full_speed_member: Option<usize>,
    pub(super) needs_large_write: bool,
    pub(super) writes_are_paused: bool,
    pub(super) watched_revision: i64,
    client_count: u32,
}

impl State {
    pub(super) fn count_response(&mut self, member: usize, kind: ResponseKind) {
        *self.response_counts.entry((member, kind)).or_default() += 1;
    }
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with the lock")
    }

    pub(super) fn new_generator(&self) -> Generator {
        let mut state = self.state();
        state.client_count += 1;
        Generator::new(&self.options, state.client_count)
    }

    /// Picks a member round-robin, preferring those without an announced fault.
    pub(super) fn pick_member(&self, turn: usize) -> Option<Arc<Connection>> {
        let state = self.state();
        let now = self.start.elapsed();
        let (faulty, healthy): (Vec<_>, Vec<_>) = state
            .members
            .values()
            .partition(|connection| state.history.may_fail(connection.member, now, now));
        let candidates = if healthy.is_empty() { faulty } else { healthy };
        Some(Arc::clone(candidates[turn.checked_rem(candidates.len())?]))
    }

    fn record(&self, member: usize, op: Op, sent_at: Duration, result: Result<Response, String>) {
        let mut state = self.state();
        let received_at = self.start.elapsed();
        let request = Request { member, op, sent_at, finished_at: received_at, result };

        if let Ok(response) = &request.result {
            state.count_response(member, request.op.kind());
            if request.op.tests_availability() {
                let term = response.term;
                state.history.terms.push(TermSample { member, sent_at, received_at, term });
            }
            if let Op::Compact { revision } = request.op {
                state.acknowledged_compaction = state.acknowledged_compaction.max(revision);
            }
        } else if request.op.kind() == ResponseKind::Write {
            state.failed_writes += 1;
        }

        state.history.requests.push(request);
        state.pending_requests -= 1;
        self.request_finished.notify_one();
    }
}

/// A connection to one member, which is opened on first use.
pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) member: usize,
    endpoint: String,
    options: ClientOptions,
    client: OnceCell<Client>,
}

impl Connection {
    pub(super) fn new(shared: &Arc<Shared>, member: usize, endpoint: &str) -> Arc<Connection> {
        let shared = Arc::clone(shared);
        let endpoint = endpoint.to_owned();
        let options = shared.options.client.clone();
        Arc::new(Connection { shared, member, endpoint, options, client: OnceCell::new() })
    }

    /// Returns a connection to the same member that may compact.
    fn for_root(self: Arc<Self>) -> Arc<Connection> {
        let Some(credentials) = self.shared.options.root_credentials.clone() else { return self };
        let mut options = self.options.clone();
        options.credentials = Some(credentials);
        Arc::new(Connection {
            shared: Arc::clone(&self.shared),
            member: self.member,
            endpoint: self.endpoint.clone(),
            options,
            client: OnceCell::new(),
        })
    }

    pub(super) async fn client(&self) -> anyhow::Result<&Client> {
        let connect = || Client::connect(&self.endpoint, &self.options);
        Ok(self.client.get_or_try_init(connect).await?)
    }

    /// Sends `op` from a new task, which records the result even if the caller stops waiting. The
    /// task returns the revision of the response.
    pub(super) fn start_request(self: &Arc<Self>, op: Op) -> JoinHandle<Result<i64, String>> {
        let is_background = self.shared.options.pace == Pace::Background;
        let time_limit = if is_background { BACKGROUND_TIMEOUT } else { TIMEOUT };
        let sent_at = self.shared.start.elapsed();
        self.shared.state().pending_requests += 1;

        let connection = Arc::clone(self);
        tokio::spawn(async move {
            let call = async {
                let client = connection.client().await;
                let client = client.map_err(|error| format!("no connection: {error}"))?;
                let result = wire::send(client, &op).await;
                result.map_err(|status| format!("{:?}: {}", status.code(), status.message()))
            };
            let result = timeout(time_limit, call).await;
            let result = result.unwrap_or_else(|_| Err(format!("no response in {time_limit:?}")));

            let revision = result.as_ref().map(|response| response.revision).map_err(String::clone);
            connection.shared.record(connection.member, op, sent_at, result);
            revision
        })
    }

    /// Sends `op`, waits as long as the pace allows, and returns whether it has succeeded by then.
    pub(super) async fn send(self: &Arc<Self>, op: Op) -> bool {
        let is_overlapping = self.shared.options.pace == Pace::Overlapping;
        let time_limit = if is_overlapping { OVERLAP_DELAY } else { Duration::MAX };
        matches!(timeout(time_limit, self.start_request(op)).await, Ok(Ok(Ok(_))))
    }

    /// Returns the delay between two requests of a client, which leaves CPU time for the members.
    fn next_pause(&self, kind: ResponseKind, has_succeeded: bool) -> Duration {
        let state = self.shared.state();
        let is_full_speed = self.shared.start.elapsed() < state.full_speed_until
            && state.full_speed_member.is_none_or(|member| member == self.member);
        let is_slow = !is_full_speed && !mainstay_testing::is_soak();

        let millis = match (self.shared.options.pace, kind) {
            (Pace::Burst, _) => 2,
            // The total load does not depend on the size of the cluster.
            (Pace::Overlapping, _) => 60 * state.members.len() as u64,
            (Pace::Background, ResponseKind::SerializableRead) => 400,
            (Pace::Background, _) if is_slow => 170,
            (Pace::Background, ResponseKind::Write) => 4,
            (Pace::Background, _) => 10,
        };
        let pause = Duration::from_millis(millis);
        if has_succeeded { pause } else { pause.max(RETRY_PAUSE) }
    }

    pub(super) async fn run_writer(self: Arc<Self>, mut generator: Generator) {
        let mut has_succeeded = true;
        loop {
            if let Some(op) = self.next_write(&mut generator, has_succeeded) {
                let new_lease = if let Op::Grant { lease, .. } = op { Some(lease) } else { None };
                has_succeeded = self.send(op).await;
                if has_succeeded {
                    generator.leases.extend(new_lease);
                }
            }

            if self.shared.options.pace != Pace::Burst {
                sleep(self.next_pause(ResponseKind::Write, has_succeeded)).await;
            } else if !has_succeeded {
                return;
            }
        }
    }

    fn next_write(&self, generator: &mut Generator, has_succeeded: bool) -> Option<Op> {
        let mut state = self.shared.state();
        let is_voter = state.response_counts.contains_key(&(self.member, ResponseKind::Write));
        if state.writes_are_paused {
            None
        } else if state.needs_large_write && is_voter {
            state.needs_large_write = false;
            Some(generator.next_large_write())
        } else if has_succeeded {
            Some(generator.next_write())
        } else {
            // Each failed delete can excuse one deletion, so send only puts during an outage.
            Some(Op::Write(generator.next_put()))
        }
    }

    pub(super) async fn run_reader(
        self: Arc<Self>,
        mut generator: Generator,
        is_serializable: bool,
    ) {
        loop {
            let op = generator.next_read(is_serializable);
            let kind = op.kind();
            let has_succeeded = self.send(op).await;
            sleep(self.next_pause(kind, has_succeeded)).await;
        }
    }

    /// Grants a lease and attaches one key, whose deletion lets the watchers observe the expiry.
    pub(super) async fn grant(
        self: &Arc<Self>,
        generator: &mut Generator,
        ttl: i64,
    ) -> Option<i64> {
        if self.shared.state().writes_are_paused {
            return None;
        }

        let lease = generator.next_id();
        let key = format!("{LEASE_KEY_PREFIX}{lease}");
        let put = Write::Put { key, value: generator.next_value(), lease };
        for op in [Op::Grant { lease, ttl }, Op::Write(put)] {
            self.start_request(op).await.ok()?.ok()?;
        }
        Some(lease)
    }

    /// Repeatedly grants a short lease, renews it through random members, and lets it expire.
    pub(super) async fn run_expiring_leases(self: Arc<Self>, mut generator: Generator) {
        loop {
            let ttl = 2 + generator.rng.below(4);
            if let Some(lease) = self.grant(&mut generator, ttl.cast_signed()).await {
                for _ in 0..generator.rng.below(5) {
                    // Some renewals arrive just as the lease expires.
                    sleep(Duration::from_millis(generator.rng.below(ttl * 1_100))).await;
                    if let Some(connection) = self.shared.pick_member(generator.rng.index(1_000)) {
                        connection.send(Op::Renew { lease }).await;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a compaction, unless an earlier one may have reached `revision`.
    pub(super) fn start_compaction(self: &Arc<Self>, revision: i64) {
        let mut state = self.shared.state();
        if revision > state.requested_compaction {
            state.requested_compaction = revision;
            drop(state);
            self.start_request(Op::Compact { revision });
        }
    }
}

/// Periodically compacts revisions that a watcher has seen, through each member in turn.
pub(super) async fn run_compactor(shared: Arc<Shared>) {
    for turn in 0..usize::MAX {
        sleep(COMPACTION_INTERVAL).await;
        let revision = shared.state().watched_revision - shared.options.compaction_lag;
        if let Some(connection) = shared.pick_member(turn) {
            connection.for_root().start_compaction(revision);
        }
    }
}
