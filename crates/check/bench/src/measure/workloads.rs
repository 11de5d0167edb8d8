//! Parses workloads such as `put@64`, each of which selects a kind of request and its pacing.

use std::fmt;

use anyhow::{Context as _, anyhow};

use crate::measure::kube::API_SERVERS;
use crate::measure::loads::LoadKind;

/// A kind of request and its pacing. The results of a workload form one table row in the report.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Workload {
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

/// Upper limits for Mainstay's results, as ratios to the reference's results.
#[derive(Clone, Copy)]
pub(crate) struct PerformanceTargets {
    pub(crate) max_cpu_ratio: f64,
    pub(crate) max_p99_ratio: f64,
}

/// Maximum number of in-flight requests in an open loop. Further requests are queued.
const OPEN_LOOP_CLIENTS: usize = 256;
/// Rate of the puts that run in the background while pages are read at a past revision.
pub(crate) const BACKGROUND_PUTS_PER_SECOND: f64 = 200.0;

/// Default workloads of `bench cluster`.
pub(crate) const DEFAULT_CLUSTER_WORKLOADS: &str = "idle,put@1,put@64,put@1000,put@1000/s,\
    range@1,range@64,range@1000,range-serializable@64,kube@1000/s";

/// Default workloads of `bench proxy`.
pub(crate) const DEFAULT_PROXY_WORKLOADS: &str = "put@1,put@64,range@1,range@64,\
    range-serializable@64,watch1000s100@50/s,watchkeys1000s10@500/s";

/// Default workloads of `bench compare`.
pub(crate) const DEFAULT_COMPARE_WORKLOADS: &str = "put@1,put@64,put@1000,put@2000/s,\
    range@1,range@64,range@1000,range@2000/s,txn@1,txn@64,txn@1000,txn@2000/s,\
    page500@4,page1000@4,page500-pinned@4,count@4,keepalive@64,\
    watch1000s1@50/s,watch1000s100@50/s,watch1000s100@4,watchkeys10000s10@500/s,kube@1000/s";

impl Workload {
    /// Parses `LOAD@CLIENTS`, `LOAD@RATE/s` or `idle`.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Workload> {
        if text.trim() == "idle" {
            return Ok(Workload { kind: LoadKind::Idle, pacing: Pacing::ClosedLoop(0) });
        }

        let syntax_error =
            || anyhow!("invalid workload {text:?}: expected LOAD@CLIENTS or LOAD@RATE/s");
        let (name, pacing_text) = text.trim().split_once('@').ok_or_else(syntax_error)?;
        let kind = LoadKind::parse(name).with_context(|| format!("unknown workload {name:?}"))?;
        let pacing = match pacing_text.strip_suffix("/s") {
            Some(rate) => Pacing::OpenLoop(rate.parse().map_err(|_| syntax_error())?),
            None => Pacing::ClosedLoop(pacing_text.parse().map_err(|_| syntax_error())?),
        };

        match pacing {
            Pacing::ClosedLoop(0) => Err(syntax_error()),
            Pacing::OpenLoop(rate) if !(0.01..=1e6).contains(&rate) => Err(syntax_error()),
            _ => Ok(Workload { kind, pacing }),
        }
    }

    /// Parses a comma-separated list of workloads.
    pub(crate) fn parse_list(text: &str) -> anyhow::Result<Vec<Workload>> {
        text.split(',').map(Workload::parse).collect()
    }

    /// Returns the maximum number of requests in flight.
    pub(crate) fn client_count(self) -> usize {
        match self.pacing {
            Pacing::ClosedLoop(clients) => clients,
            Pacing::OpenLoop(_) => OPEN_LOOP_CLIENTS,
        }
    }

    /// Returns the number of connections that the clients share. As in the baseline measurements,
    /// 64 clients use 9 connections and 1000 use 30. A watch workload uses the connections of its
    /// streams, plus one for the puts.
    pub(crate) fn connection_count(self) -> usize {
        if let LoadKind::Watch(fanout) = self.kind {
            return fanout.connection_count() + 1;
        }
        if self.kind == LoadKind::Pods {
            return 1;
        }

        match self.pacing {
            Pacing::OpenLoop(_) => 9,
            Pacing::ClosedLoop(clients @ 0..=8) => clients,
            Pacing::ClosedLoop(9..=100) => 9,
            Pacing::ClosedLoop(_) => 30,
        }
    }

    /// Returns the number of connections, including the Kubernetes workload's watch connections.
    pub(crate) fn total_connection_count(self) -> usize {
        let watch_connections =
            if matches!(self.kind, LoadKind::Kube(_)) { API_SERVERS } else { 0 };
        self.connection_count() + watch_connections
    }

    /// Returns whether the server must be filled with `--keys` keys before this workload runs.
    pub(crate) fn needs_prefilled_keys(self) -> bool {
        !matches!(self.kind, LoadKind::Kube(_) | LoadKind::Pods | LoadKind::Idle)
    }

    /// Returns the targets for CPU time and p99 latency. Paginated and count-only reads have none
    /// here, because their targets assume a million keys; [`crate::scenarios::big`] checks those.
    pub(crate) fn performance_targets(self) -> Option<PerformanceTargets> {
        let has_targets = matches!(self.kind, LoadKind::Put | LoadKind::Range | LoadKind::Txn);
        has_targets.then_some(PerformanceTargets { max_cpu_ratio: 0.5, max_p99_ratio: 1.0 })
    }
}

impl fmt::Display for Workload {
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
    fn default_workloads_are_valid_and_use_at_least_one_connection() {
        let workloads =
            Workload::parse_list(DEFAULT_COMPARE_WORKLOADS).expect("the workloads are valid");
        assert_eq!(workloads.len(), DEFAULT_COMPARE_WORKLOADS.split(',').count());
        assert!(workloads.iter().all(|workload| workload.connection_count() >= 1));
    }

    #[test]
    fn connection_count_depends_on_clients_and_watch_streams() {
        let count_connections =
            |text| Workload::parse(text).expect("the workload is valid").connection_count();
        assert_eq!(
            ["put@1", "put@64", "put@1000", "put@9/s", "watch9s3@1", "watch99s99@1"]
                .map(count_connections),
            [1, 9, 30, 9, 4, 11],
        );
    }

    #[test]
    fn workload_parser_accepts_closed_loop_open_loop_and_idle() {
        let workload = Workload::parse("put@64").expect("the workload is valid");
        assert_eq!((workload.kind, workload.pacing), (LoadKind::Put, Pacing::ClosedLoop(64)));
        assert_eq!(workload.to_string(), "put c64");

        let workload = Workload::parse("watch1000s100@50/s").expect("the workload is valid");
        assert_eq!(workload.pacing, Pacing::OpenLoop(50.0));
        assert_eq!(workload.to_string(), "watch1000s100 open 50/s");

        let workloads =
            Workload::parse_list("idle,kube@1000/s,kube50@2").expect("the workloads are valid");
        let names: Vec<String> = workloads.iter().map(Workload::to_string).collect();
        assert_eq!(names, ["idle", "kube open 1000/s", "kube50 c2"]);
    }

    #[test]
    fn workload_parser_rejects_invalid_input() {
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
            assert!(Workload::parse(text).is_err(), "{text}");
        }
    }
}
