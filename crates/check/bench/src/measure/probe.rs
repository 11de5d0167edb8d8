//! Probes with a thousand requests per second, which show how long a slow call delays others.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use tokio::time::Instant;

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, frame};
use crate::measure::loads::key;
use crate::measure::report::print_line;
use crate::measure::request_schedule::RequestSchedule;

/// Rate of each kind of probe, per second.
const RATE: f64 = 1000.0;
/// Maximum number of probes of one kind in flight. Further ones wait, which counts as latency.
const IN_FLIGHT: usize = 64;
/// Duration of the probes before the call, which shows the machine's normal latency.
const BASELINE_TIME: Duration = Duration::from_secs(1);
/// Maximum latency of the probes before the call starts. Otherwise a server that still recovers
/// from its start would seem to be delayed by the call.
const IDLE_LATENCY_MAX: Duration = Duration::from_millis(50);
/// Timeout of the wait for low latency.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of the call.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum duration of the probes.
const PROBE_TIME_MAX: Duration = Duration::from_secs(900);
/// gRPC code of a request that timed out in the server (UNAVAILABLE).
const UNAVAILABLE: &str = "14";

/// Results of the probes: reads, then puts.
pub(crate) struct HashKvLatency {
    /// Duration of HashKV.
    pub(crate) hash: Duration,
    /// Longest latency before the call, from a probe's intended start to its reply.
    pub(crate) quiet: [Duration; 2],
    /// Longest latency of probes that were waiting during the call.
    pub(crate) during: [Duration; 2],
}

/// Probes reads and puts in an open loop while one HashKV runs.
pub(crate) async fn probe_hash_kv(endpoint: &Endpoint) -> Result<HashKvLatency, GrpcError> {
    let reads = Probes::start(endpoint, false).await?;
    let puts = Probes::start(endpoint, true).await?;
    let connection = Connection::open(endpoint).await?;
    let quiet = wait_until_idle([&reads, &puts]).await;
    let called = Instant::now();
    let request = pb::HashKvRequest::default();
    let answer = connection.unary("/etcdserverpb.Maintenance/HashKV", &request);
    let answer: pb::HashKvResponse = match tokio::time::timeout(CALL_TIMEOUT, answer).await {
        Ok(answer) => answer?,
        Err(_) => return Err(GrpcError::Malformed(format!("no answer within {CALL_TIMEOUT:?}"))),
    };
    let answered = Instant::now();
    // Replies to probes that began during the call may arrive after it.
    tokio::time::sleep(Duration::from_millis(200)).await;
    print_line(&format!("HashKV {:08x} at revision {}", answer.hash, answer.hash_revision));
    let reads = reads.stop()?;
    let puts = puts.stop()?;
    let during = (called, answered);
    Ok(HashKvLatency {
        hash: answered - called,
        quiet: [latency_max(&reads, quiet), latency_max(&puts, quiet)],
        during: [latency_max(&reads, during), latency_max(&puts, during)],
    })
}

/// Waits until the latency of the probes is low, and returns the last checked span.
async fn wait_until_idle(probes: [&Probes; 2]) -> (Instant, Instant) {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        let from = Instant::now();
        tokio::time::sleep(BASELINE_TIME).await;
        let span = (from, Instant::now());
        let is_idle = probes.iter().all(|probes| {
            let seen = probes.seen.lock().unwrap_or_else(PoisonError::into_inner);
            has_low_latency(&seen.latencies, span)
        });
        if is_idle || span.1 > deadline {
            return span;
        }
    }
}

/// Returns whether the replies in a span were fast, and not too few.
fn has_low_latency(waits: &[(Instant, Instant)], (from, to): (Instant, Instant)) -> bool {
    let wanted = ((to - from).as_secs_f64() * RATE / 2.0) as usize;
    let answered = waits.iter().filter(|(_, answered)| (from..to).contains(answered)).count();
    answered >= wanted && latency_max(waits, (from, to)) <= IDLE_LATENCY_MAX
}

/// Returns the longest latency of the probes that were waiting at any time in `from..to`.
pub(crate) fn latency_max(
    waits: &[(Instant, Instant)],
    (from, to): (Instant, Instant),
) -> Duration {
    waits
        .iter()
        .filter(|(meant, answered)| *meant < to && *answered > from)
        // The part of a wait before the span does not count.
        .map(|(meant, answered)| *answered - (*meant).max(from))
        .max()
        .unwrap_or_default()
}

/// Returns the latency that the share `part` of the probes in `from..to` does not exceed.
pub(crate) fn quantile(
    waits: &[(Instant, Instant)],
    (from, to): (Instant, Instant),
    part: f64,
) -> Duration {
    let meant = waits.iter().filter(|(meant, _)| (from..to).contains(meant));
    let mut sorted: Vec<Duration> = meant.map(|(meant, answered)| *answered - *meant).collect();
    sorted.sort_unstable();
    let at = (sorted.len() as f64 * part).ceil() as usize;
    sorted.get(at.max(1) - 1).copied().unwrap_or_default()
}

/// Running probes of one kind.
pub(crate) struct Probes {
    tasks: Vec<tokio::task::JoinHandle<()>>,
    seen: Arc<Mutex<ProbeLog>>,
}

#[derive(Default)]
struct ProbeLog {
    /// Intended start and reply time of each probe.
    latencies: Vec<(Instant, Instant)>,
    /// Number of probes that timed out in the server.
    timed_out: u64,
    failed: Option<GrpcError>,
}

impl Probes {
    /// Starts probes with puts or with reads.
    pub(crate) async fn start(endpoint: &Endpoint, put: bool) -> Result<Probes, GrpcError> {
        let connection = Connection::open(endpoint).await?;
        let schedule = RequestSchedule::start(RATE, Instant::now() + PROBE_TIME_MAX)?;
        let seen = Arc::new(Mutex::new(ProbeLog::default()));
        let (path, framed) = request(put);
        let tasks = (0..IN_FLIGHT)
            .map(|_| {
                let connection = connection.clone();
                let schedule = Arc::clone(&schedule);
                let seen = Arc::clone(&seen);
                let framed = framed.clone();
                tokio::spawn(probe(connection, schedule, seen, path, framed))
            })
            .collect();
        Ok(Probes { tasks, seen })
    }

    /// Stops the probes. Returns the intended start and the reply time of each one.
    pub(crate) fn stop(self) -> Result<Vec<(Instant, Instant)>, GrpcError> {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.timed_out > 0 {
            print_line(&format!(
                "{} probes were given up by the server; their wait counts",
                seen.timed_out
            ));
        }
        match seen.failed.take() {
            Some(error) => Err(error),
            None => Ok(std::mem::take(&mut seen.latencies)),
        }
    }
}

fn request(put: bool) -> (&'static str, Bytes) {
    if put {
        let request =
            pb::PutRequest { key: "probe".into(), value: "x".into(), ..Default::default() };
        ("/etcdserverpb.KV/Put", frame(&request))
    } else {
        let request = pb::RangeRequest { key: key(1), ..Default::default() };
        ("/etcdserverpb.KV/Range", frame(&request))
    }
}

async fn probe(
    connection: Connection,
    schedule: Arc<RequestSchedule>,
    seen: Arc<Mutex<ProbeLog>>,
    path: &str,
    framed: Bytes,
) {
    while let Some(meant) = schedule.next().await {
        let result = connection.unary_bytes(path, framed.clone()).await;
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(_) => seen.latencies.push((meant, Instant::now())),
            Err(GrpcError::Status { code, .. }) if code == UNAVAILABLE => {
                seen.timed_out += 1;
                seen.latencies.push((meant, Instant::now()));
            }
            Err(error) => {
                seen.failed = Some(error);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_counts_where_it_overlaps() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let waits = [(at(0), at(5)), (at(90), at(130)), (at(150), at(160)), (at(195), at(260))];
        let ms = |from, to| latency_max(&waits, (at(from), at(to))).as_millis();
        assert_eq!(ms(100, 190), 30);
        assert_eq!(ms(100, 200), 65);
        assert_eq!(ms(0, 80), 5);
        assert_eq!(ms(300, 400), 0);
    }

    #[test]
    fn a_quantile_is_of_what_was_meant_for_the_span() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let waits: Vec<_> = (0..1000).map(|n| (at(n), at(n + n))).collect();
        let ms = |from, to, part| quantile(&waits, (at(from), at(to)), part).as_millis();
        assert_eq!(ms(0, 1000, 0.999), 998);
        assert_eq!(ms(0, 100, 0.99), 98);
        assert_eq!(ms(0, 100, 1.0), 99);
        assert_eq!(ms(2000, 3000, 0.5), 0);
    }

    #[test]
    fn silence_is_not_calm() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let span = (at(0), at(100));
        let even: Vec<_> = (0..99).map(|ms| (at(ms), at(ms + 1))).collect();
        assert!(has_low_latency(&even, span));
        assert!(!has_low_latency(&even[..40], span), "half of them are missing");
        let slow: Vec<_> = (0..99).map(|ms| (at(ms), at(ms.max(60)))).collect();
        assert!(!has_low_latency(&slow, span), "the first waited for 60 ms");
    }
}
