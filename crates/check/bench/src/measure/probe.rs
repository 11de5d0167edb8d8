//! Latency probes: a steady stream of small requests that shows how much a slow call delays others.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use tokio::time::Instant;

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, encode_message};
use crate::measure::loads::numbered_key;
use crate::measure::metrics::TimeSpan;
use crate::measure::report::print_line;
use crate::measure::request_schedule::RequestSchedule;

/// Default request rate of each probe.
const REQUESTS_PER_SECOND: f64 = 1000.0;
/// Maximum number of in-flight requests per probe. Further requests wait, which counts as latency.
const IN_FLIGHT_MAX: usize = 64;
/// How long the machine's normal latency is measured before HashKV is called.
const BASELINE_TIME: Duration = Duration::from_secs(1);
/// Latency must drop to this level before HashKV is called. Otherwise delays caused by the server's
/// startup would be attributed to HashKV.
const IDLE_LATENCY_MAX: Duration = Duration::from_millis(50);
/// How long to wait for the latency to drop to [`IDLE_LATENCY_MAX`].
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const HASH_KV_TIMEOUT: Duration = Duration::from_secs(120);
/// A probe stops sending after this time, even if it has not been stopped.
const PROBE_TIME_MAX: Duration = Duration::from_secs(900);
/// How long a probe that is finishing waits for outstanding responses.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// The gRPC status code of a request that timed out in the server.
const UNAVAILABLE: &str = "14";

/// The duration of a HashKV call, and the worst probe latencies before and during it.
pub(crate) struct HashKvLatency {
    pub(crate) call_duration: Duration,
    pub(crate) max_read_before: Duration,
    pub(crate) max_put_before: Duration,
    pub(crate) max_read_during: Duration,
    pub(crate) max_put_during: Duration,
}

/// Measures the latency of reads and puts, in an open loop, during one HashKV call.
pub(crate) async fn probe_hash_kv(endpoint: &Endpoint) -> Result<HashKvLatency, GrpcError> {
    let read_probe = LatencyProbe::start(endpoint, ProbeKind::Read).await?;
    let put_probe = LatencyProbe::start(endpoint, ProbeKind::Put).await?;
    let connection = Connection::open(endpoint).await?;
    let baseline_span = wait_until_idle([&read_probe, &put_probe]).await;

    let call_start = Instant::now();
    let request = pb::HashKvRequest::default();
    let call = connection.unary("/etcdserverpb.Maintenance/HashKV", &request);
    let Ok(result) = tokio::time::timeout(HASH_KV_TIMEOUT, call).await else {
        return Err(GrpcError::Malformed(format!("no response within {HASH_KV_TIMEOUT:?}")));
    };
    let response: pb::HashKvResponse = result?;
    let call_span = TimeSpan::since(call_start);

    // Probe requests that were sent during the call may complete after it.
    tokio::time::sleep(Duration::from_millis(200)).await;
    print_line(&format!("HashKV {:08x} at revision {}", response.hash, response.hash_revision));

    let read_samples = read_probe.stop()?;
    let put_samples = put_probe.stop()?;
    Ok(HashKvLatency {
        call_duration: call_span.duration(),
        max_read_before: max_latency(&read_samples, baseline_span),
        max_put_before: max_latency(&put_samples, baseline_span),
        max_read_during: max_latency(&read_samples, call_span),
        max_put_during: max_latency(&put_samples, call_span),
    })
}

/// Waits for up to [`IDLE_TIMEOUT`] until both probes see low latency. Returns the last time span
/// that was checked.
async fn wait_until_idle(probes: [&LatencyProbe; 2]) -> TimeSpan {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        let start = Instant::now();
        tokio::time::sleep(BASELINE_TIME).await;
        let span = TimeSpan::since(start);

        let is_idle = probes.iter().all(|probe| {
            let log = probe.log.lock().unwrap_or_else(PoisonError::into_inner);
            has_low_latency(&log.samples, span)
        });
        if is_idle || span.end > deadline {
            return span;
        }
    }
}

/// Returns whether at least half of the expected responses arrived in `span` and none was slow.
/// The count matters because a stalled server produces no samples at all.
fn has_low_latency(samples: &[TimeSpan], span: TimeSpan) -> bool {
    let min_responses = (span.seconds() * REQUESTS_PER_SECOND / 2.0) as usize;
    let response_count = samples.iter().filter(|sample| span.contains(sample.end)).count();
    response_count >= min_responses && max_latency(samples, span) <= IDLE_LATENCY_MAX
}

/// Returns the highest latency among the requests that were pending at any point in `span`.
pub(crate) fn max_latency(samples: &[TimeSpan], span: TimeSpan) -> Duration {
    samples
        .iter()
        .filter(|sample| sample.start < span.end && sample.end > span.start)
        // Time spent waiting before the span does not count.
        .map(|sample| sample.end - sample.start.max(span.start))
        .max()
        .unwrap_or_default()
}

/// Returns a latency quantile, such as 0.99, of the requests that were scheduled in `span`.
pub(crate) fn latency_quantile(samples: &[TimeSpan], span: TimeSpan, quantile: f64) -> Duration {
    let mut latencies: Vec<Duration> = samples
        .iter()
        .filter(|sample| span.contains(sample.start))
        .map(|sample| sample.duration())
        .collect();
    latencies.sort_unstable();

    let rank = (latencies.len() as f64 * quantile).ceil() as usize;
    latencies.get(rank.max(1) - 1).copied().unwrap_or_default()
}

/// The request that a probe sends.
#[derive(Clone, Copy)]
pub(crate) enum ProbeKind {
    Read,
    Put,
}

/// Background tasks that repeat one request at a fixed rate and record its latency.
pub(crate) struct LatencyProbe {
    tasks: Vec<tokio::task::JoinHandle<()>>,
    schedule: Arc<RequestSchedule>,
    log: Arc<Mutex<ProbeLog>>,
}

#[derive(Default)]
struct ProbeLog {
    /// The time span of each request, from its scheduled start to its response.
    samples: Vec<TimeSpan>,
    /// Number of requests that timed out in the server.
    timeout_count: u64,
    error: Option<GrpcError>,
}

impl LatencyProbe {
    /// Starts sending requests on a new connection.
    pub(crate) async fn start(
        endpoint: &Endpoint,
        kind: ProbeKind,
    ) -> Result<LatencyProbe, GrpcError> {
        LatencyProbe::start_at_rate(endpoint, kind, REQUESTS_PER_SECOND).await
    }

    /// Like [`Self::start`], but sends `rate` requests per second.
    pub(crate) async fn start_at_rate(
        endpoint: &Endpoint,
        kind: ProbeKind,
        rate: f64,
    ) -> Result<LatencyProbe, GrpcError> {
        let connection = Connection::open(endpoint).await?;
        let schedule = RequestSchedule::start(rate, Instant::now() + PROBE_TIME_MAX)?;
        let log = Arc::new(Mutex::new(ProbeLog::default()));
        let (path, encoded_request) = probe_request(kind);

        let tasks = (0..IN_FLIGHT_MAX)
            .map(|_| {
                let connection = connection.clone();
                let schedule = Arc::clone(&schedule);
                let log = Arc::clone(&log);
                let encoded_request = encoded_request.clone();
                tokio::spawn(send_probe_requests(connection, schedule, log, path, encoded_request))
            })
            .collect();
        Ok(LatencyProbe { tasks, schedule, log })
    }

    /// Like [`Self::stop`], but first waits for the responses to all requests that are due by now.
    pub(crate) async fn finish(self) -> Result<Vec<TimeSpan>, GrpcError> {
        let end = Instant::now();
        while self.has_pending_requests(end) {
            if end.elapsed() > FINISH_TIMEOUT {
                return Err(GrpcError::Malformed(format!("no response within {FINISH_TIMEOUT:?}")));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.stop()
    }

    fn has_pending_requests(&self, due_by: Instant) -> bool {
        let log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        let completed_count = log.samples.iter().filter(|sample| sample.start <= due_by).count();
        log.error.is_none() && (completed_count as u64) < self.schedule.count_due_at(due_by)
    }

    /// Stops the probe and returns the time span of each completed request.
    pub(crate) fn stop(self) -> Result<Vec<TimeSpan>, GrpcError> {
        for task in &self.tasks {
            task.abort();
        }

        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        if log.timeout_count > 0 {
            print_line(&format!(
                "{} probe requests timed out in the server; their latency is included",
                log.timeout_count
            ));
        }

        match log.error.take() {
            Some(error) => Err(error),
            None => Ok(std::mem::take(&mut log.samples)),
        }
    }
}

/// Returns the method path and the encoded request for a probe.
fn probe_request(kind: ProbeKind) -> (&'static str, Bytes) {
    match kind {
        ProbeKind::Put => {
            let request =
                pb::PutRequest { key: "probe".into(), value: "x".into(), ..Default::default() };
            ("/etcdserverpb.KV/Put", encode_message(&request))
        }
        ProbeKind::Read => {
            let request = pb::RangeRequest { key: numbered_key(1), ..Default::default() };
            ("/etcdserverpb.KV/Range", encode_message(&request))
        }
    }
}

async fn send_probe_requests(
    connection: Connection,
    schedule: Arc<RequestSchedule>,
    log: Arc<Mutex<ProbeLog>>,
    path: &str,
    encoded_request: Bytes,
) {
    while let Some(scheduled_at) = schedule.next().await {
        let result = connection.unary_bytes(path, encoded_request.clone()).await;
        let mut log = log.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(_) => log.samples.push(TimeSpan::since(scheduled_at)),
            Err(GrpcError::Status { code, .. }) if code == UNAVAILABLE => {
                log.timeout_count += 1;
                log.samples.push(TimeSpan::since(scheduled_at));
            }
            Err(error) => {
                log.error = Some(error);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a function that builds time spans from millisecond offsets to a common epoch.
    fn span_builder() -> impl Fn(u64, u64) -> TimeSpan {
        let epoch = Instant::now();
        move |start_ms, end_ms| TimeSpan {
            start: epoch + Duration::from_millis(start_ms),
            end: epoch + Duration::from_millis(end_ms),
        }
    }

    #[test]
    fn max_latency_considers_only_samples_overlapping_span() {
        let span_ms = span_builder();
        let samples = [span_ms(0, 5), span_ms(90, 130), span_ms(150, 160), span_ms(195, 260)];
        let max_latency_ms = |start, end| max_latency(&samples, span_ms(start, end)).as_millis();

        assert_eq!(max_latency_ms(100, 190), 30);
        assert_eq!(max_latency_ms(100, 200), 65);
        assert_eq!(max_latency_ms(0, 80), 5);
        assert_eq!(max_latency_ms(300, 400), 0);
    }

    #[test]
    fn latency_quantile_considers_only_samples_scheduled_in_span() {
        let span_ms = span_builder();
        let samples: Vec<_> = (0..1000).map(|ms| span_ms(ms, ms + ms)).collect();
        let quantile_ms = |start, end, quantile| {
            latency_quantile(&samples, span_ms(start, end), quantile).as_millis()
        };

        assert_eq!(quantile_ms(0, 1000, 0.999), 998);
        assert_eq!(quantile_ms(0, 100, 0.99), 98);
        assert_eq!(quantile_ms(0, 100, 1.0), 99);
        assert_eq!(quantile_ms(2000, 3000, 0.5), 0);
    }

    #[test]
    fn latency_is_not_considered_low_if_responses_are_missing_or_slow() {
        let span_ms = span_builder();
        let span = span_ms(0, 100);

        let fast_samples: Vec<_> = (0..99).map(|ms| span_ms(ms, ms + 1)).collect();
        assert!(has_low_latency(&fast_samples, span));
        assert!(!has_low_latency(&fast_samples[..40], span), "most responses are missing");

        let slow_samples: Vec<_> = (0..99).map(|ms| span_ms(ms, ms.max(60))).collect();
        assert!(!has_low_latency(&slow_samples, span), "the first request took 60 ms");
    }
}
