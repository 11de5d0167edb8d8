//! Building blocks for the scenarios: server processes, workloads, probes, statistics and reports.

pub(crate) mod conditions;
pub(crate) mod disk_probe;
pub(crate) mod disk_usage;
pub(crate) mod fanout;
pub(crate) mod figures;
pub(crate) mod fill;
pub(crate) mod grpc_client;
pub(crate) mod kube;
pub(crate) mod loads;
pub(crate) mod metrics;
pub(crate) mod probe;
pub(crate) mod process;
pub(crate) mod report;
pub(crate) mod request_schedule;
pub(crate) mod rng;
pub(crate) mod runner;
pub(crate) mod servers;
pub(crate) mod stalls;
pub(crate) mod stats;
pub(crate) mod threads;
pub(crate) mod watch_fanout;
pub(crate) mod workloads;
