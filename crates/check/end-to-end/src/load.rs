//! The load and the history checker of all fault tests.
//!
//! The clients of a [`Load`] write, read, watch, compact and use leases, and record every request
//! and response in one history. [`Load::verify`] adds the final state and the stored events of each
//! member, and checks the history against every [`Rule`].
//!
//! The load knows a member only by its endpoint and by an index, which messages also use.

mod check;
mod clients;
mod generator;
mod history;
mod options;
mod watchers;
mod wire;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use mainstay_testing::{TIMEOUT, is_soak};
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use clients::{Connection, POLL_INTERVAL, Shared, State};
use history::{FailureWindow, History, LEASE_IDS, Op, Request, TermSample};
use options::Pace;

pub use check::{LeaseTimes, LoadReport, Rule, Violations, WatchRule};
pub use history::{KEY_PREFIX, ResponseKind};
pub use options::LoadOptions;

/// How long [`Load::speed_up`] lasts. Tests usually inject their next fault within this time.
const FULL_SPEED_TIME: Duration = Duration::from_millis(300);
/// A request that takes longer than this to fail counts as hung.
const HUNG_THRESHOLD: Duration = Duration::from_millis(500);
/// A member must still respond to requests that were sent at most this long before its shutdown.
const DRAIN_TIME: Duration = Duration::from_millis(200);

/// Clients that run on a background thread, and their history. The methods block, so they must not
/// be called from async code.
pub struct Load {
    shared: Arc<Shared>,
    /// The clients of each member. Those that move between members have the key `None`.
    clients: RefCell<BTreeMap<Option<usize>, JoinSet<()>>>,
    runtime: Runtime,
}

/// The number of writes in one call to [`Load::run_burst`].
#[derive(Clone, Copy, Debug)]
pub struct BurstSummary {
    /// Writes that succeeded.
    pub acknowledged: usize,
    /// Writes that returned an error or timed out.
    pub failed: usize,
}

/// A lease that is renewed until this value is dropped.
pub struct KeepAliveGuard {
    lease: i64,
    _renewals: JoinSet<()>,
}

impl Load {
    /// Creates a load without members.
    ///
    /// # Panics
    /// Panics if its thread cannot be started.
    pub fn new(options: LoadOptions) -> Load {
        let mut state = State::default();
        state.history.initial_revision = options.initial_revision;
        state.history.has_other_clients = options.pace != Pace::Burst;
        state.requested_compaction = options.initial_revision;

        let shared = Arc::new(Shared {
            options,
            start: Instant::now(),
            state: Mutex::new(state),
            request_finished: Notify::new(),
        });
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().expect("the runtime starts");
        Load { shared, clients: RefCell::default(), runtime }
    }

    /// Starts the clients of `member`.
    pub fn add_member(&self, member: usize, endpoint: &str) {
        let shared = &self.shared;
        let options = &shared.options;
        let connect = || Connection::new(shared, member, endpoint);
        shared.state().members.insert(member, connect());

        let _context = self.runtime.enter();
        let mut clients = self.clients.borrow_mut();
        let tasks = clients.entry(Some(member)).or_default();
        let spare_leases = std::mem::take(&mut shared.state().spare_leases);
        for writer in 0..options.writers_per_member {
            let mut generator = shared.new_generator();
            let leases = spare_leases.iter().skip(writer).step_by(options.writers_per_member);
            generator.leases.extend(leases);
            tasks.spawn(connect().run_writer(generator));
        }
        for is_serializable in [false, true] {
            tasks.spawn(connect().run_reader(shared.new_generator(), is_serializable));
        }
        if options.pace == Pace::Overlapping {
            tasks.spawn(connect().run_expiring_leases(shared.new_generator()));
        }

        if options.pace != Pace::Background {
            tasks.spawn(connect().run_watcher());
        }

        if let Entry::Vacant(entry) = clients.entry(None) {
            let tasks = entry.insert(JoinSet::new());
            tasks.spawn(watchers::run_late_watcher(Arc::clone(shared)));
            if options.pace == Pace::Background {
                tasks.spawn(watchers::run_moving_watcher(Arc::clone(shared)));
            }
            if options.compacts_periodically {
                tasks.spawn(clients::run_compactor(Arc::clone(shared)));
            }
        }
    }

    /// Stops the clients of `member`, whose pending requests may fail.
    pub fn remove_member(&self, member: usize) {
        self.allow_failures(member);
        self.shared.state().members.remove(&member);
        if let Some(mut tasks) = self.clients.borrow_mut().remove(&Some(member)) {
            self.runtime.block_on(tasks.shutdown());
        }
    }

    /// Stops all clients, and waits for their pending requests.
    pub fn stop(&self) {
        for mut tasks in self.clients.take().into_values() {
            self.runtime.block_on(tasks.shutdown());
        }
        self.wait_for_requests(|| self.shared.state().pending_requests == 0);
        self.shared.state().members.clear();
    }

    fn wait_for_requests(&self, is_done: impl Fn() -> bool) {
        while !is_done() {
            self.runtime.block_on(self.shared.request_finished.notified());
        }
    }

    /// Writes to `endpoint` until `count` writes are acknowledged or every writer has failed. Then
    /// calls `on_finish`, which may kill the member, and stops. Needs [`LoadOptions::bursts`].
    ///
    /// # Errors
    /// Fails if the member is unreachable.
    pub fn run_burst(
        &self,
        endpoint: &str,
        count: usize,
        on_finish: impl FnOnce(),
    ) -> anyhow::Result<BurstSummary> {
        let connection = Connection::new(&self.shared, 0, endpoint);
        self.runtime.block_on(connection.client())?;

        let initial_writes = self.response_count(None, ResponseKind::Write);
        self.shared.state().failed_writes = 0;
        let summarize = || {
            let acknowledged = self.response_count(None, ResponseKind::Write) - initial_writes;
            BurstSummary { acknowledged, failed: self.shared.state().failed_writes }
        };
        self.allow_failures(0);
        self.add_member(0, endpoint);

        // Half of all bursts compact, but only revisions that have been verified.
        let mut rng = self.shared.new_generator().rng;
        if rng.below(2) == 0 {
            let verified_revision = self.shared.state().history.initial_revision;
            let _context = self.runtime.enter();
            connection.start_compaction(verified_revision - rng.below(50).cast_signed());
        }

        self.wait_for_requests(|| {
            let BurstSummary { acknowledged, failed } = summarize();
            acknowledged >= count || failed >= self.shared.options.writers_per_member
        });
        on_finish();
        self.stop();
        Ok(summarize())
    }

    /// Stops the load, reads the state and the events of `members`, given by index and endpoint,
    /// and checks the history.
    ///
    /// A new history then begins at the verified state. If the load is used again, no failed write
    /// may still be waiting in a member.
    ///
    /// # Errors
    /// Fails with [`Violations`] if a rule is broken, and otherwise if a member cannot be read.
    pub fn verify(&self, members: &[(usize, String)]) -> anyhow::Result<LoadReport> {
        self.stop();
        for (member, endpoint) in members {
            let connection = Connection::new(&self.shared, *member, endpoint);
            let result = self.runtime.block_on(self.inspect(&connection));
            result.map_err(|error| anyhow!("cannot read the data at {endpoint}: {error:#}"))?;
        }

        let history = std::mem::take(&mut self.shared.state().history);
        let report = check::check(&history, is_soak())?;

        let Some(Request { op: Op::Inspect { .. }, result: Ok(inspection), .. }) =
            history.requests.last()
        else {
            bail!("verification needs a member, and no lease may still be kept alive");
        };
        let mut state = self.shared.state();
        state.spare_leases = inspection.leases.range(LEASE_IDS).copied().collect();
        state.history = History {
            initial_revision: inspection.revision,
            initial_rows: inspection.rows.clone(),
            initial_leases: state.spare_leases.iter().copied().collect(),
            has_other_clients: history.has_other_clients,
            ..History::default()
        };
        Ok(report)
    }

    /// Records the state of a member, and the events that it must still have.
    async fn inspect(&self, connection: &Arc<Connection>) -> anyhow::Result<()> {
        let compact_revision = self.shared.state().acknowledged_compaction;
        // A cluster may hold an election at any time, but a single member must respond.
        let may_retry = self.shared.options.pace != Pace::Burst;
        let start = Instant::now();
        let final_revision = loop {
            match connection.start_request(Op::Inspect { compact_revision }).await? {
                Ok(revision) => break revision,
                Err(_) if may_retry && start.elapsed() < TIMEOUT => sleep(POLL_INTERVAL).await,
                Err(message) => bail!(message),
            }
        };

        let initial_revision = self.shared.state().history.initial_revision;
        let mut revision = initial_revision.max(self.shared.state().requested_compaction);
        let result = timeout(TIMEOUT, connection.watch(&mut revision, Some(final_revision))).await;
        result.with_context(|| format!("the events stop at {revision} of {final_revision}"))?
    }

    /// Returns the time since the load was created, which is the clock of its history.
    pub fn elapsed(&self) -> Duration {
        self.shared.start.elapsed()
    }

    /// Announces a fault: requests to `member` may fail until [`Load::forbid_failures`] is called.
    pub fn allow_failures(&self, member: usize) {
        let window = FailureWindow { member, start: self.elapsed(), end: Duration::MAX };
        self.shared.state().history.failure_windows.push(window);
    }

    /// Treats failed requests to `member` as violations again, except during elections.
    pub fn forbid_failures(&self, member: usize) {
        for window in &mut self.shared.state().history.failure_windows {
            if window.member == member {
                window.end = window.end.min(self.elapsed());
            }
        }
    }

    /// Tolerates the requests to `member` that failed during `time_span`.
    pub fn allow_failures_during(&self, member: usize, time_span: &Range<Instant>) {
        let start = time_span.start.saturating_duration_since(self.shared.start);
        let end = time_span.end.saturating_duration_since(self.shared.start);
        self.shared.state().history.failure_windows.push(FailureWindow { member, start, end });
    }

    /// Records the current term of `member`, which reveals an election before its first response
    /// or after its last.
    pub fn record_term(&self, member: usize, term: u64) {
        let mut state = self.shared.state();
        let now = self.elapsed();
        state.history.terms.push(TermSample { member, sent_at: now, received_at: now, term });
    }

    /// Returns the number of successful responses from `member`, or from all members.
    pub fn response_count(&self, member: Option<usize>, kind: ResponseKind) -> usize {
        let state = self.shared.state();
        let counts = state.response_counts.iter().filter(|((sender, sent_kind), _)| {
            *sent_kind == kind && member.is_none_or(|member| member == *sender)
        });
        counts.map(|(_, count)| count).sum()
    }

    /// Returns the number of requests to `member` that hung until it exited.
    ///
    /// Requests sent long before the shutdown do not count, because an upstream leader drops
    /// forwarded requests while it transfers leadership.
    pub fn hung_request_count(&self, member: usize) -> usize {
        let history = &self.shared.state().history;
        let hung_requests = history.failures().filter(|(request, message)| {
            request.member == member
                && request.op.tests_availability()
                && request.finished_at - request.sent_at > HUNG_THRESHOLD
                && (message.contains("transport") || message.contains("http2"))
                && history.may_fail(member, request.sent_at, request.sent_at + DRAIN_TIME)
        });
        hung_requests.count()
    }

    /// Briefly runs a background load at full speed on `member`, or on all members.
    pub fn speed_up(&self, member: Option<usize>) {
        let mut state = self.shared.state();
        state.full_speed_until = self.elapsed() + FULL_SPEED_TIME;
        state.full_speed_member = member;
    }

    /// Makes the next write large, so that the backlog of a stalled thread has mixed sizes.
    pub fn request_large_write(&self) {
        self.shared.state().needs_large_write = true;
    }

    /// Pauses or resumes all writes.
    pub fn set_writes_paused(&self, is_paused: bool) {
        self.shared.state().writes_are_paused = is_paused;
    }

    /// Grants a lease, and keeps renewing it through all `members`, which must be under load.
    /// Returns `None` if the grant fails.
    pub fn grant_and_keep_alive(&self, ttl: i64, members: &[usize]) -> Option<KeepAliveGuard> {
        let connections = self.shared.state().members.clone();
        let mut generator = self.shared.new_generator();
        let lease = self.runtime.block_on(connections[&members[0]].grant(&mut generator, ttl))?;

        let _context = self.runtime.enter();
        let mut renewals = JoinSet::new();
        for member in members {
            let connection = Arc::clone(&connections[member]);
            renewals.spawn(async move {
                loop {
                    connection.send(Op::Renew { lease }).await;
                    sleep(POLL_INTERVAL).await;
                }
            });
        }
        Some(KeepAliveGuard { lease, _renewals: renewals })
    }

    /// Returns when a lease was last renewed, and when it expired.
    pub fn lease_times(&self, guard: &KeepAliveGuard) -> LeaseTimes {
        check::lease_times(&self.shared.state().history)[&guard.lease]
    }
}

impl Drop for Load {
    /// If the test fails before verification, prints the violations that may explain why.
    fn drop(&mut self) {
        let Ok(mut state) = self.shared.state.lock() else { return };
        // The connections refer back to the shared state.
        state.members.clear();

        if std::thread::panicking()
            && let Err(mut violations) = check::check(&state.history, false)
        {
            // These rules need the pending requests and the remaining events.
            violations.examples.remove(&Rule::RevisionsAreKept);
            violations.examples.remove(&Rule::ChangesHaveCauses);
            violations.examples.remove(&Rule::Watch(WatchRule::RevisionsExist));
            eprint!("{violations}");
        }
    }
}
