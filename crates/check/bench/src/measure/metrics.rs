//! Collects named metrics from each run and prints their medians for both sides.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::measure::grpc_client::{Endpoint, GrpcError};
use crate::measure::probe::{LatencyProbe, ProbeKind, latency_quantile, max_latency};
use crate::measure::report::{format_ratio, print_line};
use crate::measure::stats::{PerSide, Side, median};

/// Identifies a metric. The result table is sorted by position, then by name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MetricKey {
    position: u8,
    name: String,
}

/// The start and end of a measurement or of a single request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeSpan {
    pub(crate) start: Instant,
    pub(crate) end: Instant,
}

impl TimeSpan {
    /// Returns the span from `start` until now.
    pub(crate) fn since(start: Instant) -> TimeSpan {
        TimeSpan { start, end: Instant::now() }
    }

    pub(crate) fn duration(self) -> Duration {
        self.end - self.start
    }

    pub(crate) fn seconds(self) -> f64 {
        self.duration().as_secs_f64()
    }

    /// Returns whether `instant` is within the span. The end is exclusive.
    pub(crate) fn contains(self, instant: Instant) -> bool {
        (self.start..self.end).contains(&instant)
    }
}

/// The time span of each probe request, from its scheduled start to its response.
pub(crate) struct ProbeSamples {
    pub(crate) reads: Vec<TimeSpan>,
    pub(crate) puts: Vec<TimeSpan>,
}

/// The metrics from one run of a scenario against one server binary.
#[derive(Debug, Default)]
pub(crate) struct RunMetrics(BTreeMap<MetricKey, f64>);

impl RunMetrics {
    /// Adds a metric. The table is sorted by `position`, then by `name`.
    pub(crate) fn add(&mut self, position: u8, name: impl Into<String>, value: f64) {
        self.0.insert(MetricKey { position, name: name.into() }, value);
    }

    /// Adds four metrics, starting at `position`, for the put and read latencies during `span`.
    pub(crate) fn add_latencies(
        &mut self,
        position: u8,
        phase: &str,
        samples: &ProbeSamples,
        span: TimeSpan,
    ) {
        let to_millis = |latency: Duration| latency.as_secs_f64() * 1e3;
        let ProbeSamples { reads, puts } = samples;

        self.add(
            position,
            format!("{phase}: p99 of puts, ms"),
            to_millis(latency_quantile(puts, span, 0.99)),
        );
        self.add(
            position + 1,
            format!("{phase}: p99.9 of puts, ms"),
            to_millis(latency_quantile(puts, span, 0.999)),
        );
        self.add(
            position + 2,
            format!("{phase}: longest put, ms"),
            to_millis(max_latency(puts, span)),
        );
        self.add(
            position + 3,
            format!("{phase}: longest read, ms"),
            to_millis(max_latency(reads, span)),
        );
    }
}

/// The values of each metric from all runs of Mainstay and of the reference.
#[derive(Debug, Default)]
pub(crate) struct MetricsTable(BTreeMap<MetricKey, PerSide<Vec<f64>>>);

impl MetricsTable {
    /// Prints and records the metrics of one run.
    pub(crate) fn add_run(&mut self, side: Side, metrics: RunMetrics) {
        for (key, value) in metrics.0 {
            print_line(&format!("{:6} {:52} {value:>12.3}", side.name(), key.name));
            self.0.entry(key).or_default()[side].push(value);
        }
    }

    /// Prints the medians of both sides, and their ratios.
    pub(crate) fn print(&self) {
        for line in self.format_lines(|_, medians| format_ratio(medians)) {
            print_line(&line);
        }
    }

    /// Formats the table as Markdown. `format_ratio_cell` receives a metric's name and medians.
    pub(crate) fn format_lines(
        &self,
        format_ratio_cell: fn(&str, PerSide<f64>) -> String,
    ) -> Vec<String> {
        let mut lines = vec![
            "| figure | ours | theirs | ratio |".to_owned(),
            "| --- | --- | --- | --- |".to_owned(),
        ];
        for (MetricKey { name, .. }, values_by_side) in &self.0 {
            let medians = values_by_side.map(|values| median(values.iter().copied()));
            let PerSide { mainstay, reference } = medians;
            let ratio = format_ratio_cell(name, medians);
            lines.push(format!("| {name} | {mainstay:.2} | {reference:.2} | {ratio} |"));
        }
        lines
    }
}

/// Awaits `future`, and returns its output together with the time span in which it ran.
pub(crate) async fn run_timed<T>(future: impl Future<Output = T>) -> (T, TimeSpan) {
    let start = Instant::now();
    let output = future.await;
    (output, TimeSpan::since(start))
}

/// Sleeps for `duration`, and returns the time span that the sleep covered.
pub(crate) async fn sleep_timed(duration: Duration) -> TimeSpan {
    let ((), span) = run_timed(tokio::time::sleep(duration)).await;
    span
}

/// Open-loop probes of reads and puts, 1,000 per second each.
pub(crate) struct ReadAndPutProbes {
    reads: LatencyProbe,
    puts: LatencyProbe,
}

impl ReadAndPutProbes {
    pub(crate) async fn start(endpoint: &Endpoint) -> Result<ReadAndPutProbes, GrpcError> {
        let reads = LatencyProbe::start(endpoint, ProbeKind::Read).await?;
        let puts = LatencyProbe::start(endpoint, ProbeKind::Put).await?;
        Ok(ReadAndPutProbes { reads, puts })
    }

    /// Gives in-flight requests time to finish, then stops the probes.
    pub(crate) async fn stop(self) -> Result<ProbeSamples, GrpcError> {
        tokio::time::sleep(Duration::from_millis(200)).await;
        Ok(ProbeSamples { reads: self.reads.stop()?, puts: self.puts.stop()? })
    }
}
