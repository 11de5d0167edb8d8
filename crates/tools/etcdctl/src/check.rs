//! The `check perf` and `check datascale` commands, which measure a cluster under write load.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::etcdctl::CheckLoadArgs;
use mainstay_cli::quote::quote;
use mainstay_client::{Client, http_get};
use mainstay_env_os::StopSignals;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{prefix_end, shell_quote_key};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::{EXIT_BAD_FEATURE, EXIT_INVALID_INPUT, EtcdctlError, format_grpc_status};
use crate::output::print_line;
use crate::session::Session;

/// A workload size that `--load` can select. The numbers match upstream.
struct Workload {
    /// The short and the long name of this size.
    names: [&'static str; 2],
    client_count: usize,
    /// The target write rate of `check perf`.
    puts_per_second: u32,
    /// The number of keys that `check datascale` writes.
    key_count: u64,
}

const WORKLOADS: [Workload; 4] = [
    Workload { names: ["s", "small"], client_count: 50, puts_per_second: 150, key_count: 10_000 },
    Workload {
        names: ["m", "medium"],
        client_count: 200,
        puts_per_second: 1_000,
        key_count: 100_000,
    },
    Workload {
        names: ["l", "large"],
        client_count: 500,
        puts_per_second: 8_000,
        key_count: 1_000_000,
    },
    Workload {
        names: ["xl", "xLarge"],
        client_count: 1_000,
        puts_per_second: 15_000,
        key_count: 3_000_000,
    },
];

/// How long `check perf` generates load.
const PERF_DURATION: Duration = Duration::from_mins(1);
/// The timeout for each cleanup request.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The size of each put that a check sends.
struct PutSize {
    /// The key length in bytes, not counting the prefix.
    key_len: usize,
    value_len: usize,
}

/// The result of one of the pass criteria of `check perf`.
struct CriterionResult {
    has_passed: bool,
    pass_message: String,
    fail_message: String,
}

pub(crate) async fn run_check_perf(
    session: &Session,
    args: &CheckLoadArgs,
) -> Result<(), EtcdctlError> {
    let prefix = args.prefix.as_os_str();
    let (workload, clients) = prepare_load_check(session, args, prefix, "'").await?;

    let start_time = Instant::now();
    let interval = Duration::from_secs(1) / workload.puts_per_second;
    let schedule = PutSchedule {
        start_time,
        next_put_time: start_time,
        interval,
        max_duration: PERF_DURATION,
        puts_started: 0,
        max_puts: u64::MAX,
    };
    let put_size = PutSize { key_len: 256, value_len: 1_024 };
    let stats = run_put_load(&clients, prefix, put_size, schedule).await?;

    if let Err(error) = clean_up_after_check(session, args, prefix, &clients[0]).await {
        print_line(&format!("FAIL: Cleanup failed during key deletion: ERROR({})", error.message));
    }

    report_perf(workload, &stats)
}

/// Prints the results of `check perf`, and fails if any put failed or any criterion was missed.
fn report_perf(workload: &Workload, stats: &PutStats) -> Result<(), EtcdctlError> {
    let target_rate = f64::from(workload.puts_per_second);
    let actual_rate = stats.latencies_secs.len() as f64 / stats.duration.as_secs_f64();
    let max_latency_secs = stats.max_latency_secs();
    let stddev_secs = stats.stddev_secs();
    let rounded_rate = actual_rate as u64 + 1;

    let results = [
        CriterionResult {
            has_passed: actual_rate > 0.9 * target_rate,
            pass_message: format!("Throughput is {rounded_rate} writes/s"),
            fail_message: format!("FAIL: Throughput too low: {rounded_rate} writes/s"),
        },
        CriterionResult {
            has_passed: max_latency_secs <= 0.5,
            pass_message: format!("Slowest request took {max_latency_secs:.6}s"),
            fail_message: format!("Slowest request took too long: {max_latency_secs:.6}s"),
        },
        CriterionResult {
            has_passed: stddev_secs <= 0.1,
            pass_message: format!("Stddev is {stddev_secs:.6}s"),
            fail_message: format!("Stddev too high: {stddev_secs:.6}s"),
        },
    ];

    stats.print_errors();
    for result in &results {
        if result.has_passed {
            print_line(&format!("PASS: {}", result.pass_message));
        } else {
            print_line(&result.fail_message);
        }
    }

    let has_passed = !stats.has_errors() && results.iter().all(|result| result.has_passed);
    print_line(if has_passed { "PASS" } else { "FAIL" });
    if has_passed { Ok(()) } else { Err(EtcdctlError::general("")) }
}

pub(crate) async fn run_check_data_scale(
    session: &Session,
    args: &CheckLoadArgs,
) -> Result<(), EtcdctlError> {
    let prefix = args.prefix.as_os_str();
    let (workload, clients) = prepare_load_check(session, args, prefix, "").await?;
    let memory_before = fetch_resident_bytes(session, "before").await?;

    print_line(&format!(
        "Start data scale check for work load [{} key-value pairs, 1024 bytes per key-value, {} \
         concurrent clients].",
        workload.key_count, workload.client_count
    ));

    let start_time = Instant::now();
    let schedule = PutSchedule {
        start_time,
        next_put_time: start_time,
        interval: Duration::ZERO,
        max_duration: Duration::MAX,
        puts_started: 0,
        max_puts: workload.key_count,
    };
    let put_size = PutSize { key_len: 512, value_len: 512 };
    let stats = run_put_load(&clients, prefix, put_size, schedule).await?;

    // Clean up even if the memory usage cannot be read.
    let memory_after = fetch_resident_bytes(session, "after").await;
    clean_up_after_check(session, args, prefix, &clients[0]).await?;

    let used_mib = (memory_after? - memory_before) / f64::from(1 << 20);
    if stats.has_errors() {
        stats.print_errors();
        return Err(EtcdctlError::general(""));
    }
    print_line(&format!("PASS: Approximate system memory used : {used_mib:.2} MB."));
    Ok(())
}

/// Looks up the workload and connects its clients. Fails if keys already exist under `prefix`.
///
/// `quote_mark` surrounds the suggested command in that error, because upstream quotes it for
/// `check perf` but not for `check datascale`.
async fn prepare_load_check(
    session: &Session,
    args: &CheckLoadArgs,
    prefix: &OsStr,
    quote_mark: &str,
) -> Result<(&'static Workload, Vec<Client>), EtcdctlError> {
    let workload = find_workload(&args.load)?;
    let clients = connect_clients(session, workload).await?;

    if has_keys(&clients[0], prefix).await? {
        let quoted_prefix = quote(prefix.as_bytes());
        let argument = shell_quote_key(prefix.as_bytes());
        // Nested quotes would hide where the command ends.
        let quote_mark = if argument.contains('\'') { "" } else { quote_mark };
        let command = format!("{quote_mark}etcdctl del --prefix {argument}{quote_mark}");
        crate::output::print_error(
            "Warning: unless an earlier check left these keys, keep them and pass another --prefix",
        );
        let message = format!("prefix {quoted_prefix} has keys. Delete with {command} first");
        return Err(EtcdctlError::new(EXIT_INVALID_INPUT, message));
    }
    Ok((workload, clients))
}

fn find_workload(name: &str) -> Result<&'static Workload, EtcdctlError> {
    let workload = WORKLOADS.iter().find(|workload| workload.names.contains(&name));
    workload
        .ok_or_else(|| EtcdctlError::new(EXIT_BAD_FEATURE, format!("unknown load option {name}")))
}

async fn connect_clients(
    session: &Session,
    workload: &Workload,
) -> Result<Vec<Client>, EtcdctlError> {
    let mut clients = Vec::new();
    while clients.len() < workload.client_count {
        clients.push(session.connect_to_cluster().await?);
    }
    Ok(clients)
}

async fn has_keys(client: &Client, prefix: &OsStr) -> Result<bool, EtcdctlError> {
    let (key, range_end) = prefix_range(prefix);
    let request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    Ok(!client.kv().range(request).await?.into_inner().kvs.is_empty())
}

fn prefix_range(prefix: &OsStr) -> (Bytes, Bytes) {
    (Bytes::copy_from_slice(prefix.as_bytes()), prefix_end(prefix.as_bytes()))
}

/// A rate limiter, shared by all clients, that assigns a start time to each put.
struct PutSchedule {
    start_time: Instant,
    /// The earliest time at which the next put may start.
    next_put_time: Instant,
    interval: Duration,
    /// How long after `start_time` new puts may still start.
    max_duration: Duration,
    puts_started: u64,
    max_puts: u64,
}

impl PutSchedule {
    /// Returns the sequence number and send time of the next put, or `None` if the load is over.
    fn next_put(&mut self) -> Option<(u64, Instant)> {
        let send_time = self.next_put_time.max(Instant::now());
        if self.puts_started >= self.max_puts || send_time - self.start_time >= self.max_duration {
            return None;
        }

        self.puts_started += 1;
        self.next_put_time = send_time + self.interval;
        Some((self.puts_started, send_time))
    }

    fn percent_complete(&self) -> f64 {
        let time_fraction =
            self.start_time.elapsed().as_secs_f64() / self.max_duration.as_secs_f64();
        let put_fraction = self.puts_started as f64 / self.max_puts as f64;
        100.0 * time_fraction.max(put_fraction).min(1.0)
    }
}

/// Latencies and errors of the puts.
#[derive(Default)]
struct PutStats {
    /// Latency of each successful put.
    latencies_secs: Vec<f64>,
    /// The number of failed puts for each error message.
    error_counts: BTreeMap<String, usize>,
    duration: Duration,
}

impl PutStats {
    fn max_latency_secs(&self) -> f64 {
        self.latencies_secs.iter().copied().fold(0.0, f64::max)
    }

    fn stddev_secs(&self) -> f64 {
        let count = self.latencies_secs.len().max(1) as f64;
        let mean = self.latencies_secs.iter().sum::<f64>() / count;
        let sum_of_squares: f64 =
            self.latencies_secs.iter().map(|latency| (latency - mean).powi(2)).sum();
        (sum_of_squares / count).sqrt()
    }

    fn has_errors(&self) -> bool {
        !self.error_counts.is_empty()
    }

    fn print_errors(&self) {
        if self.has_errors() {
            print_line("FAIL: too many errors");
        }
        for (error, count) in &self.error_counts {
            print_line(&format!("FAIL: ERROR({error}) -> {count}"));
        }
    }
}

/// Sends puts from all clients concurrently. On SIGINT or SIGTERM, the puts in flight complete
/// and no new ones start.
async fn run_put_load(
    clients: &[Client],
    prefix: &OsStr,
    PutSize { key_len, value_len }: PutSize,
    schedule: PutSchedule,
) -> Result<PutStats, EtcdctlError> {
    let mut stop_signals =
        StopSignals::listen().map_err(|error| EtcdctlError::general(error.to_string()))?;
    let start_time = schedule.start_time;
    let schedule = Arc::new(Mutex::new(schedule));
    let value = Bytes::from(vec![0; value_len]);

    let mut workers = JoinSet::new();
    for client in clients {
        workers.spawn(run_put_worker(
            client.clone(),
            prefix.to_owned(),
            key_len,
            value.clone(),
            Arc::clone(&schedule),
        ));
    }

    let mut total_stats = PutStats::default();
    let progress = mainstay_cli::progress::new_percent_bar();
    let mut progress_ticks = tokio::time::interval(Duration::from_secs(1));
    let lock_schedule = || schedule.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        tokio::select! {
            join_result = workers.join_next() => {
                let Some(join_result) = join_result else { break };
                let stats = join_result.map_err(|error| EtcdctlError::general(error.to_string()))?;
                total_stats.latencies_secs.extend(stats.latencies_secs);
                for (error, count) in stats.error_counts {
                    *total_stats.error_counts.entry(error).or_default() += count;
                }
            }
            _ = stop_signals.recv() => lock_schedule().max_puts = 0,
            _ = progress_ticks.tick() => {
                progress.set_position(lock_schedule().percent_complete() as u64);
            }
        }
    }

    total_stats.duration = start_time.elapsed();
    Ok(total_stats)
}

/// Sends puts from one client until the schedule is exhausted.
async fn run_put_worker(
    client: Client,
    prefix: OsString,
    key_len: usize,
    value: Bytes,
    schedule: Arc<Mutex<PutSchedule>>,
) -> PutStats {
    /// Turns a sequence number into a key. The multiplier is odd, so that distinct numbers map to
    /// distinct keys, and large, so that the keys are spread across the key space.
    const SCATTER_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    let mut stats = PutStats::default();
    loop {
        let next_put = schedule.lock().unwrap_or_else(PoisonError::into_inner).next_put();
        let Some((sequence_number, send_time)) = next_put else { return stats };

        let mut key = prefix.clone().into_vec();
        key.extend(sequence_number.wrapping_mul(SCATTER_MULTIPLIER).to_be_bytes());
        key.resize(prefix.len() + key_len, 0);
        let request =
            pb::PutRequest { key: key.into(), value: value.clone(), ..Default::default() };

        tokio::time::sleep_until(send_time).await;
        let start_time = Instant::now();
        match client.kv().put(request).await {
            Ok(_) => stats.latencies_secs.push(start_time.elapsed().as_secs_f64()),
            Err(status) => *stats.error_counts.entry(format_grpc_status(&status)).or_default() += 1,
        }
    }
}

/// Deletes the keys that the check wrote, then compacts and defragments if requested.
async fn clean_up_after_check(
    session: &Session,
    args: &CheckLoadArgs,
    prefix: &OsStr,
    client: &Client,
) -> Result<(), EtcdctlError> {
    let (key, range_end) = prefix_range(prefix);
    let request = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
    let response = with_cleanup_timeout(client.kv().delete_range(request)).await?;
    let revision = response.into_inner().header.map_or(0, |header| header.revision);

    if args.auto_compact {
        print_line(&format!("Compacting with revision {revision}"));
        let request = pb::CompactionRequest { revision, physical: true };
        with_cleanup_timeout(client.kv().compact(request)).await?;
        print_line(&format!("Compacted with revision {revision}"));
    }

    if args.auto_defrag {
        for endpoint in &session.endpoints() {
            let quoted_endpoint = quote(endpoint.as_bytes());
            print_line(&format!("Defragmenting {quoted_endpoint}"));
            let client = session.connect_to_endpoint(endpoint).await?;
            with_cleanup_timeout(client.maintenance().defragment(pb::DefragmentRequest {})).await?;
            print_line(&format!("Defragmented {quoted_endpoint}"));
        }
    }
    Ok(())
}

async fn with_cleanup_timeout<T>(
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, EtcdctlError> {
    match tokio::time::timeout(CLEANUP_TIMEOUT, call).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(EtcdctlError::general("context deadline exceeded")),
    }
}

/// Returns the resident memory of the member at the first endpoint, in bytes. `phase` is
/// "before" or "after", and appears in the failure message.
async fn fetch_resident_bytes(session: &Session, phase: &str) -> Result<f64, EtcdctlError> {
    const METRIC_PREFIX: &str = "process_resident_memory_bytes ";

    let endpoints = session.endpoints();
    let metrics = match http_get(&endpoints[0], &session.client_options(), "/metrics").await {
        Ok(metrics) => metrics,
        Err(error) => {
            print_line(&format!("fetch error: {error}"));
            String::new()
        }
    };

    let resident_bytes =
        metrics.lines().find_map(|line| line.strip_prefix(METRIC_PREFIX)?.parse().ok());
    resident_bytes.ok_or_else(|| {
        print_line(&format!("FAIL: Could not read {METRIC_PREFIX}{phase} the put operations."));
        EtcdctlError::general("")
    })
}
