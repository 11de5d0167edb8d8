//! Runs a row, and measures latency, CPU time and memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError};
use crate::measure::kube::{KubeClient, Objects, Watches};
use crate::measure::loads::{Client, Kind, Requester, Space};
use crate::measure::process::{self, MB, Reading};
use crate::measure::request_schedule::RequestSchedule;
use crate::measure::rows::{BACKGROUND_PUTS_PER_SECOND, Loop, Row};
use crate::measure::threads::{Cost, Group, Threads};
use crate::measure::watch_fanout;

/// Timeout for replies after the end of the measurement.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings for one row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) row: Row,
    pub(crate) space: Space,
    pub(crate) warm_up: Duration,
    pub(crate) time: Duration,
}

/// Results of a run. An operation is a request, or in a watch benchmark a delivered event.
/// For an idle server an operation is one second.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowResult {
    pub(crate) per_second: f64,
    /// Duration of the measurement.
    pub(crate) seconds: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) p999_ms: f64,
    pub(crate) max_ms: f64,
    /// CPU time of the server per operation, in microseconds.
    pub(crate) cpu_us: f64,
    /// Voluntary context switches of the server per operation.
    pub(crate) switches: f64,
    /// Costs per operation, by the role of the member and the name of the thread.
    pub(crate) threads: BTreeMap<Group, Cost>,
    /// Further figures of this kind of load, as text.
    pub(crate) note: String,
    /// CPU time of the client per operation, in microseconds.
    pub(crate) client_cpu_us: f64,
    /// CPU time of all other processes, in per cent of the machine's.
    pub(crate) others_percent: f64,
    /// Resident memory at the end.
    pub(crate) rss_mb: f64,
    /// Resident memory at the end without file pages.
    pub(crate) anon_mb: f64,
    pub(crate) written_mb: f64,
    pub(crate) errors: u64,
    pub(crate) last_error: String,
}

/// Time window of a measurement, and the operations in it.
#[derive(Clone)]
pub(crate) struct Window {
    pub(crate) begin: Instant,
    pub(crate) end: Instant,
    counts: Arc<Mutex<WindowCounts>>,
}

struct WindowCounts {
    /// Latencies in nanoseconds, of operations that began in the window.
    latency: Histogram<u64>,
    /// Number of operations that ended in the window.
    finished: u64,
    errors: u64,
    last_error: String,
}

impl Window {
    pub(crate) fn new(warm_up: Duration, time: Duration) -> Window {
        let begin = Instant::now() + warm_up;
        let counts = WindowCounts {
            latency: Histogram::new(3).expect("three digits are legal"),
            finished: 0,
            errors: 0,
            last_error: String::new(),
        };
        Window { begin, end: begin + time, counts: Arc::new(Mutex::new(counts)) }
    }

    /// Records one operation. In an open loop, `began` is the intended start.
    pub(crate) fn count(&self, began: Instant, ended: Instant) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if (self.begin..self.end).contains(&ended) {
            counts.finished += 1;
        }
        if (self.begin..self.end).contains(&began) {
            let nanos = ended.saturating_duration_since(began).as_nanos() as u64;
            counts.latency.record(nanos).expect("an auto-resizing histogram");
        }
    }

    /// Records failed operations.
    pub(crate) fn fail(&self, count: u64, error: impl ToString) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        counts.errors += count;
        counts.last_error = error.to_string();
    }

    /// Waits for start and end of the window, and reads the counters at both.
    pub(crate) async fn watch(&self, target: &Target) -> [Counters; 2] {
        tokio::time::sleep_until(self.begin).await;
        let before = Counters::read(target).await;
        tokio::time::sleep_until(self.end).await;
        [before, Counters::read(target).await]
    }

    /// Computes the results from the counters at both ends of the window.
    pub(crate) fn result(&self, counters: &[Counters; 2]) -> RowResult {
        let finished = self.counts.lock().unwrap_or_else(PoisonError::into_inner).finished;
        self.result_for(finished.max(1) as f64, counters)
    }

    /// Computes the results, with the costs divided among `operations`.
    fn result_for(&self, operations: f64, [before, after]: &[Counters; 2]) -> RowResult {
        let counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let threads = after.threads.since(&before.threads, operations);
        let ms = |quantile| counts.latency.value_at_quantile(quantile) as f64 / 1e6;
        let seconds = (self.end - self.begin).as_secs_f64();
        let server = after.server.cpu_ns.saturating_sub(before.server.cpu_ns) as f64;
        let client = after.client.cpu_ns.saturating_sub(before.client.cpu_ns) as f64;
        let busy = after.busy_ns.saturating_sub(before.busy_ns) as f64;
        let cpus = std::thread::available_parallelism().map_or(1.0, |n| n.get() as f64);
        RowResult {
            per_second: counts.finished as f64 / seconds,
            seconds,
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            p999_ms: ms(0.999),
            max_ms: counts.latency.max() as f64 / 1e6,
            cpu_us: server / 1e3 / operations,
            switches: threads.values().map(|cost| cost.switches).sum(),
            threads,
            note: String::new(),
            client_cpu_us: client / 1e3 / operations,
            others_percent: ((busy - server - client) / (seconds * cpus * 1e7)).max(0.0),
            rss_mb: after.server.rss as f64 / MB,
            anon_mb: after.server.rss_anon as f64 / MB,
            written_mb: after.server.written.saturating_sub(before.server.written) as f64 / MB,
            errors: counts.errors,
            last_error: counts.last_error.clone(),
        }
    }
}

/// Counters of the processes and the machine at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    server: Reading,
    client: Reading,
    busy_ns: u64,
    threads: Threads,
}

impl Counters {
    async fn read(target: &Target) -> Counters {
        let pids = target.pids.clone();
        let leader = target.leader;
        // Reading a hundred files on this thread would delay requests.
        let threads = tokio::task::spawn_blocking(move || Threads::read(&pids, leader));
        Counters {
            server: process::read_all(&target.pids),
            client: process::read(std::process::id()),
            busy_ns: process::machine_busy_ns(),
            threads: threads.await.expect("reading threads does not panic"),
        }
    }
}

/// Target of a load: one server, or the members of a cluster.
#[derive(Clone)]
pub(crate) struct Target {
    /// Endpoints over which the connections are spread.
    pub(crate) endpoints: Vec<Endpoint>,
    /// Processes whose figures are summed.
    pub(crate) pids: Vec<u32>,
    /// Process of the leader, if the target is a cluster.
    pub(crate) leader: Option<u32>,
}

impl Target {
    /// Returns the endpoint of connection `number`.
    pub(crate) fn endpoint(&self, number: usize) -> &Endpoint {
        &self.endpoints[number % self.endpoints.len()]
    }
}

/// Runs `plan` against `target`.
pub(crate) async fn run(target: &Target, plan: &Plan) -> Result<RowResult, GrpcError> {
    match plan.row.kind {
        Kind::Watch(fanout) => watch_fanout::run(target, plan, fanout).await,
        Kind::PagePinned(_) => run_beside_writes(target, plan).await,
        Kind::Kube(pods) => run_kube(target, plan, pods).await,
        Kind::Idle => Ok(run_idle(target, plan).await),
        _ => run_alone(target, plan).await,
    }
}

async fn run_alone(target: &Target, plan: &Plan) -> Result<RowResult, GrpcError> {
    let window = Window::new(plan.warm_up, plan.time);
    let load = Load::start(target, plan, &window).await?;
    let counters = window.watch(target).await;
    load.wait().await;
    Ok(window.result(&counters))
}

async fn run_idle(target: &Target, plan: &Plan) -> RowResult {
    let window = Window::new(plan.warm_up, plan.time);
    window.result_for(plan.time.as_secs_f64(), &window.watch(target).await)
}

/// Fills the server, and runs the Kubernetes mix beside its watches.
async fn run_kube(target: &Target, plan: &Plan, pods: u64) -> Result<RowResult, GrpcError> {
    let leader = target.pids.iter().position(|pid| Some(*pid) == target.leader).unwrap_or(0);
    let objects = Arc::new(Objects::fill(target.endpoint(leader), pods).await?);
    let watches = Watches::open(&target.endpoints, &objects).await?;
    let window = Window::new(plan.warm_up.max(objects.settle_time()), plan.time);
    let client =
        |connection, number, of| KubeClient::new(connection, Arc::clone(&objects), number, of);
    let load = Load::start_with(target, plan, &window, client).await?;
    let counters = window.watch(target).await;
    load.wait().await;
    let mut shown = window.result(&counters);
    // A failed request may have changed an object, so the number of events would be unknown.
    if shown.errors == 0 {
        let repeated = objects.repeated_percent();
        match watches.verify(&objects, REPLY_TIMEOUT).await {
            Ok(events) => shown.note = format!(", all {events} events, {repeated:.0}% sent twice"),
            Err(error) => (shown.errors, shown.last_error) = (1, format!("{error:#}")),
        }
    }
    Ok(shown)
}

/// Runs the row beside a steady rate of writes. Their CPU time is counted with the row's. Their
/// share is a few per cent, too small to be subtracted precisely.
async fn run_beside_writes(target: &Target, plan: &Plan) -> Result<RowResult, GrpcError> {
    let writes = Row { kind: Kind::Put, loop_: Loop::Open(BACKGROUND_PUTS_PER_SECOND) };
    let window = Window::new(plan.warm_up, plan.time);
    let beside = Window::new(plan.warm_up, plan.time);
    let writing = Load::start(target, &Plan { row: writes, ..*plan }, &beside).await?;
    let load = Load::start(target, plan, &window).await?;
    let counters = window.watch(target).await;
    load.wait().await;
    writing.wait().await;
    let mut shown = window.result(&counters);
    let wrote = beside.result(&counters);
    if wrote.errors > 0 {
        shown.errors += wrote.errors;
        shown.last_error = wrote.last_error;
    }
    Ok(shown)
}

/// Running clients.
pub(crate) struct Load {
    tasks: Vec<tokio::task::JoinHandle<()>>,
    window: Window,
}

impl Load {
    /// Connects and starts all clients, which stop at the window's end.
    pub(crate) async fn start(
        target: &Target,
        plan: &Plan,
        window: &Window,
    ) -> Result<Load, GrpcError> {
        let client =
            |connection, number, of| Client::new(connection, plan.row.kind, plan.space, number, of);
        Load::start_with(target, plan, window, client).await
    }

    /// Starts the clients that `client` makes from a connection, a number and the count of all.
    async fn start_with<C: Requester>(
        target: &Target,
        plan: &Plan,
        window: &Window,
        client: impl Fn(Connection, u64, u64) -> C,
    ) -> Result<Load, GrpcError> {
        let mut connections = Vec::new();
        for number in 0..plan.row.connections() {
            connections.push(Connection::open(target.endpoint(number)).await?);
        }
        let schedule = match plan.row.loop_ {
            Loop::Open(rate) => Some(RequestSchedule::start(rate, window.end)?),
            Loop::Closed(_) => None,
        };
        let clients = plan.row.clients();
        let tasks = (0..clients)
            .map(|number| {
                let connection = connections[number % connections.len()].clone();
                let client = client(connection, number as u64, clients as u64);
                tokio::spawn(one_client(client, window.clone(), schedule.clone()))
            })
            .collect();
        Ok(Load { tasks, window: window.clone() })
    }

    /// Waits for the replies to requests in progress.
    pub(crate) async fn wait(self) {
        let deadline = self.window.end + REPLY_TIMEOUT;
        for task in self.tasks {
            let stop = task.abort_handle();
            if tokio::time::timeout_at(deadline, task).await.is_err() {
                stop.abort();
                self.window.fail(1, format!("no answer within {REPLY_TIMEOUT:?} after the end"));
            }
        }
    }
}

async fn one_client(
    mut client: impl Requester,
    window: Window,
    schedule: Option<Arc<RequestSchedule>>,
) {
    loop {
        // In an open loop, latency counts from the intended start.
        let began = match &schedule {
            Some(schedule) => match schedule.next().await {
                Some(due) => due,
                None => return,
            },
            None => Instant::now(),
        };
        if began >= window.end {
            return;
        }
        match client.send_request().await {
            Ok(()) => window.count(began, Instant::now()),
            Err(error) => {
                window.fail(1, error);
                // Do not retry in a tight loop if the server refuses at once.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
