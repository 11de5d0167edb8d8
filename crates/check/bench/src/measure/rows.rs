//! Parses benchmark rows such as `put@64`, each of which selects a workload and its pacing.

use std::fmt;

use anyhow::{Context as _, anyhow};

use crate::measure::kube::API_SERVERS;
use crate::measure::loads::LoadKind;

/// A workload and its pacing. Its results form one row of the report.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct BenchRow {
    pub(crate) kind: LoadKind,
    pub(crate) pacing: Pacing,
}

/// Determines when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Pacing {
    /// This many clients each send their next request as soon as the previous one completes.
    ClosedLoop(usize),
    /// Requests start at this rate per second, regardless of when responses arrive.
    OpenLoop(f64),
}

/// Maximum number of in-flight requests in an open loop. Further requests are queued.
const OPEN_LOOP_CLIENTS: usize = 256;
/// Rate of the puts that run in the background while pages are read at a past revision.
pub(crate) const BACKGROUND_PUTS_PER_SECOND: f64 = 200.0;

/// Default rows of `bench cluster`.
pub(crate) const DEFAULT_CLUSTER_ROWS: &str = "idle,put@1,put@64,put@1000,put@1000/s,\
    range@1,range@64,range@1000,range-serializable@64,kube@1000/s";

/// Default rows of `bench proxy`.
pub(crate) const DEFAULT_PROXY_ROWS: &str = "put@1,put@64,range@1,range@64,range-serializable@64,\
    watch1000s100@50/s,watchkeys1000s10@500/s";

/// Default rows of `bench compare`.
pub(crate) const DEFAULT_COMPARE_ROWS: &str = "put@1,put@64,put@1000,put@2000/s,\
    range@1,range@64,range@1000,range@2000/s,txn@1,txn@64,txn@1000,txn@2000/s,\
    page500@4,page1000@4,page500-pinned@4,count@4,keepalive@64,\
    watch1000s1@50/s,watch1000s100@50/s,watch1000s100@4,watchkeys10000s10@500/s,kube@1000/s";

impl BenchRow {
    /// Parses `LOAD@CLIENTS`, `LOAD@RATE/s` or `idle`.
    pub(crate) fn parse(text: &str) -> anyhow::Result<BenchRow> {
        if text.trim() == "idle" {
            return Ok(BenchRow { kind: LoadKind::Idle, pacing: Pacing::ClosedLoop(0) });
        }

        let syntax_error = || anyhow!("{text:?} is no row: LOAD@CLIENTS or LOAD@RATE/s is");
        let (name, pacing_text) = text.trim().split_once('@').ok_or_else(syntax_error)?;
        let kind = LoadKind::parse(name).with_context(|| format!("no load is named {name:?}"))?;
        let pacing = match pacing_text.strip_suffix("/s") {
            Some(rate) => Pacing::OpenLoop(rate.parse().map_err(|_| syntax_error())?),
            None => Pacing::ClosedLoop(pacing_text.parse().map_err(|_| syntax_error())?),
        };

        match pacing {
            Pacing::ClosedLoop(0) => Err(syntax_error()),
            Pacing::OpenLoop(rate) if !(0.01..=1e6).contains(&rate) => Err(syntax_error()),
            _ => Ok(BenchRow { kind, pacing }),
        }
    }

    /// Parses a comma-separated list of rows.
    pub(crate) fn parse_list(text: &str) -> anyhow::Result<Vec<BenchRow>> {
        text.split(',').map(BenchRow::parse).collect()
    }

    /// Returns the maximum number of requests in flight.
    pub(crate) fn clients(self) -> usize {
        match self.pacing {
            Pacing::ClosedLoop(clients) => clients,
            Pacing::OpenLoop(_) => OPEN_LOOP_CLIENTS,
        }
    }

    /// Returns the number of connections that the clients share. As in the baseline measurements,
    /// 64 clients use 9 connections and 1000 use 30. A watch workload uses the connections of its
    /// streams, plus one for the puts.
    pub(crate) fn connections(self) -> usize {
        if let LoadKind::Watch(fanout) = self.kind {
            return fanout.connections() + 1;
        }

        match self.pacing {
            Pacing::OpenLoop(_) => 9,
            Pacing::ClosedLoop(clients @ 0..=8) => clients,
            Pacing::ClosedLoop(9..=100) => 9,
            Pacing::ClosedLoop(_) => 30,
        }
    }

    /// Returns the number of connections, including the Kubernetes workload's watch connections.
    pub(crate) fn total_connections(self) -> usize {
        let watch_connections =
            if matches!(self.kind, LoadKind::Kube(_)) { API_SERVERS } else { 0 };
        self.connections() + watch_connections
    }

    /// Returns whether the server must be filled with `--keys` keys before this row runs.
    pub(crate) fn needs_keys(self) -> bool {
        !matches!(self.kind, LoadKind::Kube(_) | LoadKind::Idle)
    }

    /// Returns the targets for CPU time and p99 latency, as maximum ratios to the reference. The
    /// targets for pages and counts apply to a million keys; see [`crate::scenarios::big`].
    pub(crate) fn targets(self) -> Option<[f64; 2]> {
        matches!(self.kind, LoadKind::Put | LoadKind::Range | LoadKind::Txn).then_some([0.5, 1.0])
    }
}

impl fmt::Display for BenchRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pacing {
            Pacing::ClosedLoop(0) => write!(f, "{}", self.kind),
            Pacing::ClosedLoop(clients) => write!(f, "{} c{clients}", self.kind),
            Pacing::OpenLoop(rate) => write!(f, "{} open {rate}/s", self.kind),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_rows_parse_and_use_at_least_one_connection() {
        let rows = BenchRow::parse_list(DEFAULT_COMPARE_ROWS).expect("the rows are valid");
        assert_eq!(rows.len(), DEFAULT_COMPARE_ROWS.split(',').count());
        assert!(rows.iter().all(|row| row.connections() >= 1));
    }

    #[test]
    fn connection_count_depends_on_clients_and_watch_streams() {
        let count_connections =
            |text| BenchRow::parse(text).expect("the row is valid").connections();
        assert_eq!(
            ["put@1", "put@64", "put@1000", "put@9/s", "watch9s3@1", "watch99s99@1"]
                .map(count_connections),
            [1, 9, 30, 9, 4, 11],
        );
    }

    #[test]
    fn parse_row_accepts_closed_loop_open_loop_and_idle() {
        let row = BenchRow::parse("put@64").expect("the row is valid");
        assert_eq!((row.kind, row.pacing), (LoadKind::Put, Pacing::ClosedLoop(64)));
        assert_eq!(row.to_string(), "put c64");

        let row = BenchRow::parse("watch1000s100@50/s").expect("the row is valid");
        assert_eq!(row.pacing, Pacing::OpenLoop(50.0));
        assert_eq!(row.to_string(), "watch1000s100 open 50/s");

        let rows = BenchRow::parse_list("idle,kube@1000/s,kube50@2").expect("the rows are valid");
        let names: Vec<String> = rows.iter().map(BenchRow::to_string).collect();
        assert_eq!(names, ["idle", "kube open 1000/s", "kube50 c2"]);
    }

    #[test]
    fn parse_row_rejects_invalid_input() {
        for text in [
            "put",
            "put@",
            "put@0",
            "put@x",
            "put@0/s",
            "put@-1/s",
            "pet@1",
            "watch0s1@1",
            "kube9@1",
            "idle@1",
        ] {
            assert!(BenchRow::parse(text).is_err(), "{text}");
        }
    }
}
