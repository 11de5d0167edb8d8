//! Runs a workload, and measures latency, CPU time and memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use crate::measure::disk_usage::{DiskCounter, DiskUsage};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError};
use crate::measure::kube::{KubeClient, KubeObjects, KubeWatches};
use crate::measure::loads::{DEFAULT_POD_COUNT, KeySpace, LoadClient, LoadKind, RequestGenerator};
use crate::measure::process::{self, MB, ProcessStats};
use crate::measure::request_schedule::RequestSchedule;
use crate::measure::stalls::{MachineStalls, StallMonitor};
use crate::measure::threads::{ThreadCost, ThreadGroup, ThreadSnapshot};
use crate::measure::watch_fanout;
use crate::measure::workloads::{BACKGROUND_PUTS_PER_SECOND, Pacing, Workload};

/// How long to wait for outstanding responses after the measurement window closes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A workload, the keys that it uses, and how long it runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkloadPlan {
    pub(crate) workload: Workload,
    pub(crate) key_space: KeySpace,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
}

/// The results of running one workload.
///
/// An operation is normally a request. In a watch workload it is a delivered event, and on an idle
/// server it is one second.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkloadResult {
    pub(crate) ops_per_second: f64,
    /// Duration of the measurement.
    pub(crate) seconds: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) p999_ms: f64,
    pub(crate) max_ms: f64,
    pub(crate) stalls: MachineStalls,
    /// CPU time of the server per operation, in microseconds.
    pub(crate) cpu_us: f64,
    /// Voluntary context switches of the server per operation.
    pub(crate) context_switches: f64,
    /// Costs per operation, by the role of the member and the name of the thread.
    pub(crate) threads: BTreeMap<ThreadGroup, ThreadCost>,
    /// Workload-specific details that are appended to the printed result.
    pub(crate) note: String,
    /// CPU time of the client per operation, in microseconds.
    pub(crate) client_cpu_us: f64,
    /// CPU time of all other processes, as a percentage of the machine's capacity.
    pub(crate) other_cpu_percent: f64,
    /// The server's resident memory at the end of the window.
    pub(crate) rss_mb: f64,
    /// Like `rss_mb`, but excluding file-backed pages.
    pub(crate) rss_anon_mb: f64,
    pub(crate) written_mb: f64,
    /// Disk reads and writes per 1,000 operations.
    pub(crate) disk_operations: f64,
    pub(crate) error_count: u64,
    pub(crate) last_error: String,
}

/// The time interval that is measured, and the operations recorded in it. Clones share the records.
#[derive(Clone)]
pub(crate) struct MeasurementWindow {
    pub(crate) start: Instant,
    pub(crate) end: Instant,
    stats: Arc<Mutex<OperationStats>>,
}

struct OperationStats {
    /// Latencies, in nanoseconds, of the operations that started in the window.
    latency: Histogram<u64>,
    /// Number of operations that completed in the window.
    completed_count: u64,
    error_count: u64,
    last_error: String,
}

impl MeasurementWindow {
    pub(crate) fn new(warm_up: Duration, duration: Duration) -> MeasurementWindow {
        let start = Instant::now() + warm_up;
        let stats = OperationStats {
            latency: Histogram::new(3).expect("a precision of three digits is valid"),
            completed_count: 0,
            error_count: 0,
            last_error: String::new(),
        };
        MeasurementWindow { start, end: start + duration, stats: Arc::new(Mutex::new(stats)) }
    }

    /// Records one operation. In an open loop, `started_at` is its scheduled start.
    pub(crate) fn record(&self, started_at: Instant, completed_at: Instant) {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        if (self.start..self.end).contains(&completed_at) {
            stats.completed_count += 1;
        }
        if (self.start..self.end).contains(&started_at) {
            let latency_ns = completed_at.saturating_duration_since(started_at).as_nanos() as u64;
            stats.latency.record(latency_ns).expect("the histogram resizes automatically");
        }
    }

    /// Records failed operations.
    pub(crate) fn record_errors(&self, count: u64, error: impl ToString) {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        stats.error_count += count;
        stats.last_error = error.to_string();
    }

    /// Waits for the window to open and to close, and reads the resource usage at both times.
    pub(crate) async fn sample_counters(&self, target: &LoadTarget) -> WindowResourceCounters {
        tokio::time::sleep_until(self.start).await;
        let stall_monitor = StallMonitor::start(target.device.clone());
        let start_counters = ResourceCounters::read(target).await;
        tokio::time::sleep_until(self.end).await;
        let end_counters = ResourceCounters::read(target).await;
        WindowResourceCounters {
            start: start_counters,
            end: end_counters,
            stalls: stall_monitor.stop(),
        }
    }

    /// Computes the results from the counters at both ends of the window.
    pub(crate) fn summarize(&self, counters: &WindowResourceCounters) -> WorkloadResult {
        let completed_count =
            self.stats.lock().unwrap_or_else(PoisonError::into_inner).completed_count;
        self.summarize_per_operation(completed_count.max(1) as f64, counters)
    }

    /// Computes the results, with the costs divided among `operations`.
    fn summarize_per_operation(
        &self,
        operations: f64,
        counters: &WindowResourceCounters,
    ) -> WorkloadResult {
        let WindowResourceCounters { start, end, stalls } = counters;
        let stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let thread_costs = end.threads.costs_since(&start.threads, operations);
        let quantile_ms = |quantile| stats.latency.value_at_quantile(quantile) as f64 / 1e6;
        let seconds = (self.end - self.start).as_secs_f64();

        let server_cpu_ns = end.server.cpu_ns.saturating_sub(start.server.cpu_ns) as f64;
        let client_cpu_ns = end.client.cpu_ns.saturating_sub(start.client.cpu_ns) as f64;
        let busy_ns = end.busy_ns.saturating_sub(start.busy_ns) as f64;
        let cpu_count =
            std::thread::available_parallelism().map_or(1.0, |count| count.get() as f64);
        let other_cpu_ns = busy_ns - server_cpu_ns - client_cpu_ns;
        let ns_per_percent = seconds * cpu_count * 1e7;
        let disk_usage = end.disk.since(start.disk);

        WorkloadResult {
            ops_per_second: stats.completed_count as f64 / seconds,
            seconds,
            p50_ms: quantile_ms(0.5),
            p99_ms: quantile_ms(0.99),
            p999_ms: quantile_ms(0.999),
            max_ms: stats.latency.max() as f64 / 1e6,
            stalls: *stalls,
            cpu_us: server_cpu_ns / 1e3 / operations,
            context_switches: thread_costs.values().map(|cost| cost.context_switches).sum(),
            threads: thread_costs,
            note: String::new(),
            client_cpu_us: client_cpu_ns / 1e3 / operations,
            other_cpu_percent: (other_cpu_ns / ns_per_percent).max(0.0),
            rss_mb: end.server.rss as f64 / MB,
            rss_anon_mb: end.server.rss_anon as f64 / MB,
            written_mb: end.server.written_bytes.saturating_sub(start.server.written_bytes) as f64
                / MB,
            disk_operations: disk_usage.operations as f64 * 1e3 / operations,
            error_count: stats.error_count,
            last_error: stats.last_error.clone(),
        }
    }
}

/// The resource usage at the start and at the end of a [`MeasurementWindow`].
#[derive(Default)]
pub(crate) struct WindowResourceCounters {
    start: ResourceCounters,
    end: ResourceCounters,
    stalls: MachineStalls,
}

/// A snapshot of the resource usage of the server, this process and the whole machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResourceCounters {
    server: ProcessStats,
    client: ProcessStats,
    disk: DiskUsage,
    busy_ns: u64,
    threads: ThreadSnapshot,
}

impl ResourceCounters {
    async fn read(target: &LoadTarget) -> ResourceCounters {
        let pids = target.pids.clone();
        let leader_pid = target.leader_pid;
        // Thread statistics take about a hundred file reads, which would delay requests if they ran
        // on the runtime's only thread.
        let read_threads_task =
            tokio::task::spawn_blocking(move || ThreadSnapshot::read(&pids, leader_pid));

        ResourceCounters {
            server: process::read_total_stats(&target.pids),
            client: process::read_stats(std::process::id()),
            disk: DiskUsage::read_total(&target.disk_counters),
            busy_ns: process::machine_busy_ns(),
            threads: read_threads_task.await.expect("reading threads does not panic"),
        }
    }
}

/// The server, or the members of a cluster, that a workload runs against.
#[derive(Clone, Default)]
pub(crate) struct LoadTarget {
    /// Endpoints over which the connections are spread.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The processes whose resource usage is added up.
    pub(crate) pids: Vec<u32>,
    /// The leader's process ID, if the target is a cluster.
    pub(crate) leader_pid: Option<u32>,
    /// A set, because members without limits share the counter of their disk.
    pub(crate) disk_counters: BTreeSet<DiskCounter>,
    /// The sysfs directory of the servers' disk, if it is known.
    pub(crate) device: Option<PathBuf>,
}

impl LoadTarget {
    /// Returns the endpoint for a connection. Endpoints are assigned round-robin.
    pub(crate) fn endpoint(&self, connection_index: usize) -> &Endpoint {
        &self.endpoints[connection_index % self.endpoints.len()]
    }

    /// Opens the connections that the clients of `workload` share.
    async fn connect(&self, workload: Workload) -> Result<Vec<Connection>, GrpcError> {
        let mut connections = Vec::new();
        for index in 0..workload.connection_count() {
            connections.push(Connection::open(self.endpoint(index)).await?);
        }
        Ok(connections)
    }
}

/// Runs `plan` against `target`.
pub(crate) async fn run_workload(
    target: &LoadTarget,
    plan: &WorkloadPlan,
) -> Result<WorkloadResult, GrpcError> {
    match plan.workload.kind {
        LoadKind::Watch(fanout) => watch_fanout::run_watch_load(target, plan, fanout).await,
        LoadKind::PagePinned(_) => run_with_background_puts(target, plan).await,
        LoadKind::Kube(pod_count) => run_kube(target, plan, pod_count).await,
        LoadKind::Pods => run_kube(target, plan, DEFAULT_POD_COUNT).await,
        LoadKind::Idle => Ok(run_idle(target, plan).await),
        _ => run_simple_load(target, plan).await,
    }
}

async fn run_simple_load(
    target: &LoadTarget,
    plan: &WorkloadPlan,
) -> Result<WorkloadResult, GrpcError> {
    let window = MeasurementWindow::new(plan.warm_up, plan.duration);
    let load = RunningLoad::start(target, plan, &window).await?;
    let counters = window.sample_counters(target).await;
    load.wait().await;
    Ok(window.summarize(&counters))
}

async fn run_idle(target: &LoadTarget, plan: &WorkloadPlan) -> WorkloadResult {
    let window = MeasurementWindow::new(plan.warm_up, plan.duration);
    let counters = window.sample_counters(target).await;
    window.summarize_per_operation(plan.duration.as_secs_f64(), &counters)
}

/// Fills the server, runs the Kubernetes workload, and verifies that its watches saw every change.
async fn run_kube(
    target: &LoadTarget,
    plan: &WorkloadPlan,
    pod_count: u64,
) -> Result<WorkloadResult, GrpcError> {
    let leader_index =
        target.pids.iter().position(|pid| Some(*pid) == target.leader_pid).unwrap_or(0);
    let leader = target.endpoint(leader_index);
    let objects = Arc::new(KubeObjects::populate(leader, pod_count).await?);

    let kind = plan.workload.kind;
    let (watches, connections) = if kind == LoadKind::Pods {
        let connection = Connection::open(leader).await?;
        let watches = KubeWatches::open_for_pods(&connection, &objects).await?;
        (watches, vec![connection])
    } else {
        let watches = KubeWatches::open(&target.endpoints, &objects).await?;
        (watches, target.connect(plan.workload).await?)
    };

    let window = MeasurementWindow::new(plan.warm_up.max(objects.settle_time()), plan.duration);
    let new_client = |connection, client_index, client_count| {
        KubeClient::new(connection, kind, Arc::clone(&objects), client_index, client_count)
    };
    let load = RunningLoad::start_with(&connections, plan, &window, new_client)?;
    let counters = window.sample_counters(target).await;
    load.wait().await;

    let mut result = window.summarize(&counters);
    // Verify the watches only if all requests succeeded. A failed request may or may not have
    // changed an object, so the expected number of events would be unknown.
    if result.error_count == 0 {
        let retry_percent = objects.retry_percent();
        match watches.verify(&objects, RESPONSE_TIMEOUT).await {
            Ok(events) => {
                result.note = format!(", all {events} events, {retry_percent:.0}% sent twice")
            }
            Err(error) => {
                result.error_count = 1;
                result.last_error = format!("{error:#}");
            }
        }
    }
    Ok(result)
}

/// Runs the workload while puts arrive at a steady rate. The CPU time of the puts is included in
/// the result: it amounts to a few percent, which is too little to subtract accurately.
async fn run_with_background_puts(
    target: &LoadTarget,
    plan: &WorkloadPlan,
) -> Result<WorkloadResult, GrpcError> {
    let put_workload =
        Workload { kind: LoadKind::Put, pacing: Pacing::OpenLoop(BACKGROUND_PUTS_PER_SECOND) };
    let window = MeasurementWindow::new(plan.warm_up, plan.duration);
    let put_window = MeasurementWindow::new(plan.warm_up, plan.duration);

    let put_load =
        RunningLoad::start(target, &WorkloadPlan { workload: put_workload, ..*plan }, &put_window)
            .await?;
    let load = RunningLoad::start(target, plan, &window).await?;
    let counters = window.sample_counters(target).await;
    load.wait().await;
    put_load.wait().await;

    let mut result = window.summarize(&counters);
    let put_result = put_window.summarize(&counters);
    if put_result.error_count > 0 {
        result.error_count += put_result.error_count;
        result.last_error = put_result.last_error;
    }
    Ok(result)
}

/// The client tasks of a running workload.
pub(crate) struct RunningLoad {
    tasks: Vec<tokio::task::JoinHandle<()>>,
    window: MeasurementWindow,
}

impl RunningLoad {
    /// Connects and starts all clients, which stop at the window's end.
    pub(crate) async fn start(
        target: &LoadTarget,
        plan: &WorkloadPlan,
        window: &MeasurementWindow,
    ) -> Result<RunningLoad, GrpcError> {
        let new_client = |connection, client_index, client_count| {
            LoadClient::new(
                connection,
                plan.workload.kind,
                plan.key_space,
                client_index,
                client_count,
            )
        };
        let connections = target.connect(plan.workload).await?;
        RunningLoad::start_with(&connections, plan, window, new_client)
    }

    /// Starts all clients, and creates each with `new_client(connection, index, count)`.
    fn start_with<C: RequestGenerator>(
        connections: &[Connection],
        plan: &WorkloadPlan,
        window: &MeasurementWindow,
        new_client: impl Fn(Connection, u64, u64) -> C,
    ) -> Result<RunningLoad, GrpcError> {
        let schedule = match plan.workload.pacing {
            Pacing::OpenLoop(rate) => Some(RequestSchedule::start(rate, window.end)?),
            Pacing::ClosedLoop(_) => None,
        };

        let client_count = plan.workload.client_count();
        let tasks = (0..client_count)
            .map(|index| {
                let connection = connections[index % connections.len()].clone();
                let client = new_client(connection, index as u64, client_count as u64);
                tokio::spawn(run_client(client, window.clone(), schedule.clone()))
            })
            .collect();
        Ok(RunningLoad { tasks, window: window.clone() })
    }

    /// Waits for in-flight requests to complete. Each one that times out counts as an error.
    pub(crate) async fn wait(self) {
        let deadline = self.window.end + RESPONSE_TIMEOUT;
        for task in self.tasks {
            let abort_handle = task.abort_handle();
            if tokio::time::timeout_at(deadline, task).await.is_err() {
                abort_handle.abort();
                self.window.record_errors(
                    1,
                    format!("no response within {RESPONSE_TIMEOUT:?} of the window's end"),
                );
            }
        }
    }
}

async fn run_client(
    mut client: impl RequestGenerator,
    window: MeasurementWindow,
    schedule: Option<Arc<RequestSchedule>>,
) {
    loop {
        // In an open loop, latency is measured from the scheduled start.
        let started_at = match &schedule {
            Some(schedule) => match schedule.next().await {
                Some(scheduled_at) => scheduled_at,
                None => return,
            },
            None => Instant::now(),
        };
        if started_at >= window.end {
            return;
        }

        match client.send_request().await {
            Ok(()) => window.record(started_at, Instant::now()),
            Err(error) => {
                window.record_errors(1, error);
                // Avoid a busy loop if the server rejects requests immediately.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
