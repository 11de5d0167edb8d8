//! Figures of the turns of both sides, and the table of their medians.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::measure::grpc_client::{Endpoint, GrpcError};
use crate::measure::probe::{Probes, latency_max, quantile};
use crate::measure::report::{format_ratio, print_line};
use crate::measure::stats::{Side, median};

/// Position of a figure in the table, and its name.
type Name = (u8, String);
/// Start and end of a measurement.
pub(crate) type Span = (Instant, Instant);
/// Intended start and reply time of each probe: reads, then puts.
pub(crate) type ProbeTimes = [Vec<Span>; 2];

/// Figures of one turn.
#[derive(Debug, Default)]
pub(crate) struct Figures(BTreeMap<Name, f64>);

impl Figures {
    /// Adds a figure.
    pub(crate) fn add(&mut self, position: u8, name: impl Into<String>, value: f64) {
        self.0.insert((position, name.into()), value);
    }

    /// Adds the latencies of puts and reads in `span`.
    pub(crate) fn add_latencies(
        &mut self,
        position: u8,
        when: &str,
        seen: &ProbeTimes,
        span: Span,
    ) {
        let ms = |wait: std::time::Duration| wait.as_secs_f64() * 1e3;
        let [reads, puts] = seen;
        self.add(position, format!("{when}: p99 of puts, ms"), ms(quantile(puts, span, 0.99)));
        self.add(
            position + 1,
            format!("{when}: p99.9 of puts, ms"),
            ms(quantile(puts, span, 0.999)),
        );
        self.add(position + 2, format!("{when}: longest put, ms"), ms(latency_max(puts, span)));
        self.add(position + 3, format!("{when}: longest read, ms"), ms(latency_max(reads, span)));
    }
}

/// Figures of all turns.
#[derive(Debug, Default)]
pub(crate) struct Turns(BTreeMap<Name, [Vec<f64>; 2]>);

impl Turns {
    /// Prints the figures of a turn, and adds them.
    pub(crate) fn add_turn(&mut self, side: Side, figures: Figures) {
        for (name, value) in figures.0 {
            print_line(&format!("{:6} {:52} {value:>12.3}", side.name(), name.1));
            self.0.entry(name).or_default()[side as usize].push(value);
        }
    }

    /// Prints the medians of both sides, and their ratios.
    pub(crate) fn print(&self) {
        print_line("| figure | ours | theirs | ratio |\n| --- | --- | --- | --- |");
        for ((_, name), sides) in &self.0 {
            let [a, b] = sides.each_ref().map(|turns| median(turns.iter().copied()));
            print_line(&format!("| {name} | {a:.2} | {b:.2} | {} |", format_ratio([a, b])));
        }
    }
}

/// Runs `work`, and returns its result with its start and end.
pub(crate) async fn during<T>(work: impl Future<Output = T>) -> (T, Span) {
    let from = Instant::now();
    let done = work.await;
    (done, (from, Instant::now()))
}

/// Returns the length of a span in seconds.
pub(crate) fn seconds(span: Span) -> f64 {
    (span.1 - span.0).as_secs_f64()
}

/// Open-loop probes of reads and puts, 1,000 per second each.
pub(crate) struct ReadAndPutProbes {
    reads: Probes,
    puts: Probes,
}

impl ReadAndPutProbes {
    pub(crate) async fn start(endpoint: &Endpoint) -> Result<ReadAndPutProbes, GrpcError> {
        let reads = Probes::start(endpoint, false).await?;
        Ok(ReadAndPutProbes { reads, puts: Probes::start(endpoint, true).await? })
    }

    /// Stops the probes after those in progress have had time to finish.
    pub(crate) async fn stop(self) -> Result<ProbeTimes, GrpcError> {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        Ok([self.reads.stop()?, self.puts.stop()?])
    }
}
