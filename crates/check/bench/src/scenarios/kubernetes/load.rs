//! A light open loop of requests to API servers: creates, reads and readiness checks.

use std::thread;
use std::time::{Duration, Instant};

use mainstay_testing::KubeApiserver;
use serde_json::json;

use crate::measure::figures::Measure;
use crate::measure::stats::median;

/// Rates per API server.
const CREATES_PER_SECOND: u32 = 3;
const READS_PER_SECOND: u32 = 3;
const READY_CHECKS_PER_SECOND: u32 = 1;

/// The outcomes of all requests, by their kind.
pub(super) struct LoadSummary {
    creates: RequestSummary,
    reads: RequestSummary,
    ready_checks: RequestSummary,
}

struct RequestSummary {
    failure_count: usize,
    /// A failed request counts with the time until it failed.
    median_ms: f64,
}

impl LoadSummary {
    pub(super) fn to_figures(&self) -> [(Measure, f64); 5] {
        [
            (Measure::FailedCreates, self.creates.failure_count as f64),
            (Measure::MedianCreate, self.creates.median_ms),
            (Measure::FailedReads, self.reads.failure_count as f64),
            (Measure::MedianRead, self.reads.median_ms),
            (Measure::FailedReadyChecks, self.ready_checks.failure_count as f64),
        ]
    }
}

/// Sends requests to all `servers` for `duration`, and waits until they have ended.
pub(super) fn run(servers: &[KubeApiserver], duration: Duration) -> LoadSummary {
    let repeat = |rate, request| repeat_request(servers, duration, rate, request);
    thread::scope(|scope| {
        let creates = scope.spawn(|| repeat(CREATES_PER_SECOND, create_config_map));
        let reads = scope.spawn(|| repeat(READS_PER_SECOND, read_namespace));
        let ready_checks = repeat(READY_CHECKS_PER_SECOND, check_ready);
        LoadSummary {
            creates: creates.join().expect("the creates do not panic"),
            reads: reads.join().expect("the reads do not panic"),
            ready_checks,
        }
    })
}

/// Sends a request with the given serial number, and returns the response if it succeeds.
type Request = fn(&KubeApiserver, u32) -> Option<Vec<u8>>;

fn create_config_map(server: &KubeApiserver, number: u32) -> Option<Vec<u8>> {
    let object = json!({"metadata": {"name": format!("object-{number}")}});
    server.request("POST", "/api/v1/namespaces/default/configmaps", &object)
}

/// Without a resource version, the API server must ask etcd.
fn read_namespace(server: &KubeApiserver, _number: u32) -> Option<Vec<u8>> {
    server.get("/api/v1/namespaces/default")
}

fn check_ready(server: &KubeApiserver, _number: u32) -> Option<Vec<u8>> {
    server.get("/readyz")
}

/// Sends `rate` requests per second to each server, whether earlier ones have ended or not.
fn repeat_request(
    servers: &[KubeApiserver],
    duration: Duration,
    rate: u32,
    request: Request,
) -> RequestSummary {
    let total_rate = rate * servers.len() as u32;
    let request_count = (duration * total_rate).as_secs() as u32;
    let start = Instant::now();

    let outcomes: Vec<(bool, Duration)> = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, server) in (0..request_count).zip(servers.iter().cycle()) {
            let due_at = start + Duration::from_secs(number.into()) / total_rate;
            thread::sleep(due_at.saturating_duration_since(Instant::now()));
            threads
                .push(scope.spawn(move || (request(server, number).is_some(), due_at.elapsed())));
        }
        threads.into_iter().map(|thread| thread.join().expect("a request does not panic")).collect()
    });

    RequestSummary {
        failure_count: outcomes.iter().filter(|(has_succeeded, _)| !has_succeeded).count(),
        median_ms: median(outcomes.iter().map(|(_, latency)| latency.as_secs_f64() * 1e3)),
    }
}
