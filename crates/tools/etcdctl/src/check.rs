//! Commands `check perf` and `check datascale`: measure how a cluster handles a load of puts.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::quote::quote;
use mainstay_client::{Client, http_get};
use mainstay_env_os::StopSignals;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::prefix_end;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::{BAD_FEATURE, Failure, INVALID_INPUT, status_text};
use crate::output::print_line;
use crate::session::Session;
use mainstay_cli::etcdctl::CheckLoad;

/// Load of a check, with etcd's sizes.
struct Load {
    names: [&'static str; 2],
    clients: usize,
    /// Rate of `check perf`.
    puts_per_second: u32,
    /// Number of keys of `check datascale`.
    keys: u64,
}

const LOADS: [Load; 4] = [
    Load { names: ["s", "small"], clients: 50, puts_per_second: 150, keys: 10_000 },
    Load { names: ["m", "medium"], clients: 200, puts_per_second: 1_000, keys: 100_000 },
    Load { names: ["l", "large"], clients: 500, puts_per_second: 8_000, keys: 1_000_000 },
    Load { names: ["xl", "xLarge"], clients: 1_000, puts_per_second: 15_000, keys: 3_000_000 },
];

/// Duration of the load in `check perf`.
const PERF_TIME: Duration = Duration::from_secs(60);
/// Timeout of each step of the clean-up.
const CLEAN_UP_TIME: Duration = Duration::from_secs(30);

pub(crate) async fn perf(session: &Session, line: &CheckLoad) -> Result<(), Failure> {
    let prefix = line.prefix.as_deref().unwrap_or("/etcdctl-check-perf/".as_ref());
    let (load, clients) = begin(session, line, prefix, "'").await?;
    let begun = Instant::now();
    let interval = Duration::from_secs(1) / load.puts_per_second;
    let schedule = PutSchedule {
        begun,
        next: begun,
        interval,
        time: PERF_TIME,
        puts_started: 0,
        puts_max: u64::MAX,
    };
    let figures = puts(&clients, prefix, [256, 1_024], schedule).await?;
    if let Err(failure) = clean_up(session, line, prefix, &clients[0]).await {
        print_line(&format!(
            "FAIL: Cleanup failed during key deletion: ERROR({})",
            failure.message
        ));
    }
    let wanted = f64::from(load.puts_per_second);
    let reached = figures.seconds.len() as f64 / figures.duration.as_secs_f64();
    let slowest = figures.slowest();
    let deviation = figures.deviation();
    let rate = reached as u64 + 1;
    let verdicts = [
        (
            reached > 0.9 * wanted,
            format!("Throughput is {rate} writes/s"),
            format!("FAIL: Throughput too low: {rate} writes/s"),
        ),
        (
            slowest <= 0.5,
            format!("Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        ),
        (
            deviation <= 0.1,
            format!("Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        ),
    ];
    let mut passed = !figures.print_errors();
    for (good, right, wrong) in verdicts {
        print_line(&if good { format!("PASS: {right}") } else { wrong });
        passed &= good;
    }
    print_line(if passed { "PASS" } else { "FAIL" });
    if passed { Ok(()) } else { Err(Failure::error("")) }
}

pub(crate) async fn data_scale(session: &Session, line: &CheckLoad) -> Result<(), Failure> {
    let prefix = line.prefix.as_deref().unwrap_or("/etcdctl-check-datascale/".as_ref());
    let (load, clients) = begin(session, line, prefix, "").await?;
    let before = memory(session, "before").await?;
    print_line(&format!(
        "Start data scale check for work load [{} key-value pairs, 1024 bytes per key-value, {} \
         concurrent clients].",
        load.keys, load.clients
    ));
    let begun = Instant::now();
    let interval = Duration::ZERO;
    let time = Duration::MAX;
    let schedule =
        PutSchedule { begun, next: begun, interval, time, puts_started: 0, puts_max: load.keys };
    let figures = puts(&clients, prefix, [512, 512], schedule).await?;
    let after = memory(session, "after").await;
    clean_up(session, line, prefix, &clients[0]).await?;
    let used = (after? - before) / f64::from(1 << 20);
    if figures.print_errors() {
        return Err(Failure::error(""));
    }
    print_line(&format!("PASS: Approximate system memory used : {used:.2} MB."));
    Ok(())
}

/// Returns the selected load and its clients. Refuses a prefix under which keys exist. `mark` is
/// the quotation mark around the command in the refusal, as in etcd's text.
async fn begin(
    session: &Session,
    line: &CheckLoad,
    prefix: &OsStr,
    mark: &str,
) -> Result<(&'static Load, Vec<Client>), Failure> {
    let load = selected_load(&line.load)?;
    let clients = connect(session, load).await?;
    if has_keys(&clients[0], prefix).await? {
        let name = quote(prefix.as_bytes());
        let command = format!("{mark}etcdctl del --prefix {}{mark}", prefix.display());
        crate::output::print_error(
            "Warning: unless an earlier check left these keys, keep them and pass another --prefix",
        );
        let text = format!("prefix {name} has keys. Delete with {command} first");
        return Err(Failure::new(INVALID_INPUT, text));
    }
    Ok((load, clients))
}

fn selected_load(name: &str) -> Result<&'static Load, Failure> {
    let load = LOADS.iter().find(|load| load.names.contains(&name));
    load.ok_or_else(|| Failure::new(BAD_FEATURE, format!("unknown load option {name}")))
}

async fn connect(session: &Session, load: &Load) -> Result<Vec<Client>, Failure> {
    let mut clients = Vec::new();
    while clients.len() < load.clients {
        clients.push(session.client().await?);
    }
    Ok(clients)
}

async fn has_keys(client: &Client, prefix: &OsStr) -> Result<bool, Failure> {
    let (key, range_end) = range(prefix);
    let request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    Ok(!client.kv().range(request).await?.into_inner().kvs.is_empty())
}

fn range(prefix: &OsStr) -> (Bytes, Bytes) {
    (Bytes::copy_from_slice(prefix.as_bytes()), prefix_end(prefix.as_bytes()))
}

/// Rate limiter for the puts of all clients.
struct PutSchedule {
    begun: Instant,
    /// Earliest time of the next put.
    next: Instant,
    interval: Duration,
    /// Puts start only within this time after `begun`.
    time: Duration,
    puts_started: u64,
    puts_max: u64,
}

impl PutSchedule {
    /// Returns the number and the time of the next put; `None` after the last.
    fn next_put(&mut self) -> Option<(u64, Instant)> {
        let at = self.next.max(Instant::now());
        if self.puts_started >= self.puts_max || at - self.begun >= self.time {
            return None;
        }
        self.puts_started += 1;
        self.next = at + self.interval;
        Some((self.puts_started, at))
    }

    fn percent(&self) -> f64 {
        let time = self.begun.elapsed().as_secs_f64() / self.time.as_secs_f64();
        100.0 * time.max(self.puts_started as f64 / self.puts_max as f64).min(1.0)
    }
}

/// Latencies and errors of the puts.
#[derive(Default)]
struct Figures {
    /// Latency of each successful put.
    seconds: Vec<f64>,
    /// Number of failures for each error text.
    errors: BTreeMap<String, usize>,
    duration: Duration,
}

impl Figures {
    fn slowest(&self) -> f64 {
        self.seconds.iter().copied().fold(0.0, f64::max)
    }

    fn deviation(&self) -> f64 {
        let count = self.seconds.len().max(1) as f64;
        let mean = self.seconds.iter().sum::<f64>() / count;
        (self.seconds.iter().map(|took| (took - mean).powi(2)).sum::<f64>() / count).sqrt()
    }

    /// Prints the errors, and returns whether there were any.
    fn print_errors(&self) -> bool {
        if !self.errors.is_empty() {
            print_line("FAIL: too many errors");
        }
        for (error, count) in &self.errors {
            print_line(&format!("FAIL: ERROR({error}) -> {count}"));
        }
        !self.errors.is_empty()
    }
}

/// Puts keys and values of these sizes from all clients. SIGINT or SIGTERM ends the load after the
/// puts in progress.
async fn puts(
    clients: &[Client],
    prefix: &OsStr,
    [key, value]: [usize; 2],
    schedule: PutSchedule,
) -> Result<Figures, Failure> {
    let mut stop = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    let begun = schedule.begun;
    let schedule = Arc::new(Mutex::new(schedule));
    let value = Bytes::from(vec![0; value]);
    let mut putting: JoinSet<Figures> = clients
        .iter()
        .map(|client| {
            put(client.clone(), prefix.to_owned(), key, value.clone(), Arc::clone(&schedule))
        })
        .collect();
    let mut all = Figures::default();
    let progress = mainstay_cli::progress::percent();
    let mut progress_ticks = tokio::time::interval(Duration::from_secs(1));
    let lock = || schedule.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        tokio::select! {
            done = putting.join_next() => {
                let Some(done) = done else { break };
                let figures = done.map_err(|error| Failure::error(error.to_string()))?;
                all.seconds.extend(figures.seconds);
                for (error, count) in figures.errors {
                    *all.errors.entry(error).or_default() += count;
                }
            }
            _ = stop.recv() => lock().puts_max = 0,
            _ = progress_ticks.tick() => progress.set_position(lock().percent() as u64),
        }
    }
    all.duration = begun.elapsed();
    Ok(all)
}

/// Puts keys from one client until the load ends.
async fn put(
    client: Client,
    prefix: OsString,
    length: usize,
    value: Bytes,
    schedule: Arc<Mutex<PutSchedule>>,
) -> Figures {
    /// The factor is odd, so that different numbers give different keys, and large, so that the
    /// keys are scattered.
    const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut figures = Figures::default();
    loop {
        let turn = schedule.lock().unwrap_or_else(PoisonError::into_inner).next_put();
        let Some((number, at)) = turn else { return figures };
        let mut key = prefix.clone().into_vec();
        key.extend(number.wrapping_mul(SCATTER).to_be_bytes());
        key.resize(prefix.len() + length, 0);
        let request =
            pb::PutRequest { key: key.into(), value: value.clone(), ..Default::default() };
        tokio::time::sleep_until(at).await;
        let begun = Instant::now();
        match client.kv().put(request).await {
            Ok(_) => figures.seconds.push(begun.elapsed().as_secs_f64()),
            Err(status) => *figures.errors.entry(status_text(&status)).or_default() += 1,
        }
    }
}

/// Deletes the keys. Compacts and defragments if the flags ask for it.
async fn clean_up(
    session: &Session,
    line: &CheckLoad,
    prefix: &OsStr,
    client: &Client,
) -> Result<(), Failure> {
    let (key, range_end) = range(prefix);
    let request = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
    let deleted = with_clean_up_timeout(client.kv().delete_range(request)).await?;
    let revision = deleted.into_inner().header.map_or(0, |header| header.revision);
    if line.auto_compact {
        print_line(&format!("Compacting with revision {revision}"));
        let request = pb::CompactionRequest { revision, physical: true };
        with_clean_up_timeout(client.kv().compact(request)).await?;
        print_line(&format!("Compacted with revision {revision}"));
    }
    for endpoint in session.endpoints().iter().filter(|_| line.auto_defrag) {
        let name = quote(endpoint.as_bytes());
        print_line(&format!("Defragmenting {name}"));
        let client = session.connect(endpoint).await?;
        with_clean_up_timeout(client.maintenance().defragment(pb::DefragmentRequest {})).await?;
        print_line(&format!("Defragmented {name}"));
    }
    Ok(())
}

async fn with_clean_up_timeout<T>(
    work: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(CLEAN_UP_TIME, work).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(Failure::error("context deadline exceeded")),
    }
}

/// Returns the resident memory of the first endpoint's member, in bytes.
async fn memory(session: &Session, when: &str) -> Result<f64, Failure> {
    const NAME: &str = "process_resident_memory_bytes ";
    let endpoints = session.endpoints();
    let metrics = match http_get(&endpoints[0], &session.options(), "/metrics").await {
        Ok(metrics) => metrics,
        Err(error) => {
            print_line(&format!("fetch error: {error}"));
            String::new()
        }
    };
    let value = metrics.lines().find_map(|line| line.strip_prefix(NAME)?.parse().ok());
    value.ok_or_else(|| {
        print_line(&format!("FAIL: Could not read {NAME}{when} the put operations."));
        Failure::error("")
    })
}
