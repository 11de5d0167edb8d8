//! The figures of the results page that the README and the performance page show, and their labels.

use super::charts::{Chart, Panel};
use crate::measure::figures::Measure;
use crate::scenarios::bulk::BulkTask;

/// A label for readers, the name of a section, and the name of a row in that section's table.
pub(super) type Row = (&'static str, &'static str, &'static str);
/// A [`Row`], and the column to show.
pub(super) type Cell = (&'static str, &'static str, &'static str, Measure);

/// Every chart of faults includes one in which Mainstay does not help.
pub(super) const CHARTS: [(Chart, &[Row]); 4] = [
    (KUBERNETES_CHART, KUBERNETES_ROWS),
    (COSTS_CHART, COSTS_ROWS),
    (FAULTS_CHART, FAULTS_ROWS),
    (MAINTENANCE_CHART, MAINTENANCE_ROWS),
];

const KUBERNETES_CHART: Chart = Chart {
    file_name: "kubernetes.svg",
    title: "Kubernetes in kubeadm's default layout, during 40 s of bad disks",
    panels: &[
        Panel {
            heading: "Failed requests to create an object",
            measure: Measure::FailedCreates,
            axis_title: "requests, of 360",
            axis_end: Some(360.0),
        },
        Panel {
            heading: "Controller managers that exited",
            measure: Measure::ManagerExits,
            axis_title: "processes, of 3",
            axis_end: Some(3.0),
        },
    ],
};

const KUBERNETES_ROWS: &[Row] = &[
    ("All disks: 0.3 s per operation", "kubernetes", "slow-300ms"),
    ("All disks: 1 s per operation", "kubernetes", "slow-1s"),
    ("All disks: 1.5 s per operation", "kubernetes", "slow-1.5s"),
    ("All disks: 2 s per operation", "kubernetes", "slow-2s"),
    ("One disk of three hangs", "kubernetes", "hung-follower"),
];

const COSTS_CHART: Chart = Chart {
    file_name: "costs.svg",
    title: "Costs and latency of requests over mutual TLS",
    panels: &[
        Panel {
            heading: "CPU time",
            measure: Measure::Cpu,
            axis_title: "µs per request",
            axis_end: None,
        },
        Panel {
            heading: "Memory",
            measure: Measure::Memory,
            axis_title: "MB of RSS",
            axis_end: None,
        },
        Panel {
            heading: "Latency",
            measure: Measure::P99,
            axis_title: "ms, 99th percentile",
            axis_end: None,
        },
    ],
};

const COSTS_ROWS: &[Row] = &[
    ("One member:\n64 clients read", "one-member", "range c64"),
    ("One member:\n64 clients write", "one-member", "put c64"),
    ("One member: Kubernetes,\n1,000 requests per second", "one-member", "kube open 1000/s"),
    ("Three members:\n64 clients read", "cloud-requests", "range c64"),
    ("Three members:\n64 clients write", "cloud-requests", "put c64"),
    (
        "Three members: Kubernetes,\n500 requests per second",
        "cloud-requests",
        "kube2000 open 500/s",
    ),
];

/// A client sends 20 requests per second, during 14 s of the fault and 4 s of recovery.
const FAULTS_CHART: Chart = Chart {
    file_name: "faults.svg",
    title: "Failed requests while one of three members is faulty for 14 s",
    panels: &[
        Panel {
            heading: "A client that knows\nall members",
            measure: Measure::FailedWithAllEndpoints,
            axis_title: "requests, of about 360",
            axis_end: Some(360.0),
        },
        Panel {
            heading: "A client that knows only\nthe faulty member",
            measure: Measure::FailedThroughFaulty,
            axis_title: "of about 360; the rest wait",
            axis_end: Some(360.0),
        },
        Panel {
            heading: "Two clients of\nthe healthy members",
            measure: Measure::FailedThroughHealthy,
            axis_title: "requests, of about 720",
            axis_end: Some(720.0),
        },
    ],
};

const FAULTS_ROWS: &[Row] = &[
    ("Leader's disk hangs", "faults", "hung-leader"),
    ("Follower's disk hangs", "faults", "hung-follower"),
    ("Leader is cut off from its peers", "faults", "isolated-leader"),
    ("Follower is cut off from the leader", "faults", "cut-leader-follower"),
    ("Leader's process freezes", "faults", "paused-leader"),
    ("Follower's process freezes", "faults", "paused-follower"),
];

const MAINTENANCE_CHART: Chart = Chart {
    file_name: "maintenance.svg",
    title: "Maintenance of 300,000 keys of 1 KB on an imitated cloud disk",
    panels: &[
        Panel {
            heading: "Duration",
            measure: Measure::Duration,
            axis_title: "seconds",
            axis_end: None,
        },
        Panel {
            heading: "Slowest write meanwhile",
            measure: Measure::Longest,
            axis_title: "milliseconds",
            axis_end: None,
        },
    ],
};

const MAINTENANCE_ROWS: &[Row] = &[
    ("Cold start, and list all keys", "cloud-bulk", BulkTask::List.label()),
    ("Save a snapshot", "cloud-bulk", BulkTask::Save.label()),
    ("Compact the history", "cloud-bulk", BulkTask::Compact.label()),
    ("Defragment the database", "cloud-bulk", BulkTask::Defragment.label()),
];

/// The table in the README. For each fault, it includes the client that fares worst.
pub(super) const HEADLINES: &[Cell] = &[
    ("CPU time per put, one member with 64 clients", "one-member", "put c64", Measure::Cpu),
    (
        "CPU time per request of Kubernetes, three members on a fast disk at 1,000 per second",
        "three-members",
        "kube open 1000/s",
        Measure::Cpu,
    ),
    ("Memory of those three members", "three-members", "kube open 1000/s", Measure::Memory),
    (
        "Their disk operations per 1,000 requests",
        "three-members",
        "kube open 1000/s",
        Measure::DiskOperationsPerThousand,
    ),
    (
        "Slowest put during a defragmentation",
        "cloud-bulk",
        BulkTask::Defragment.label(),
        Measure::Longest,
    ),
    (
        "A follower's disk hangs: failed requests of a client that knows all members",
        "faults",
        "hung-follower",
        Measure::FailedWithAllEndpoints,
    ),
    (
        "… of a client that knows only that follower",
        "faults",
        "hung-follower",
        Measure::FailedThroughFaulty,
    ),
    (
        "The leader freezes: failed requests of a client that knows all members",
        "faults",
        "paused-leader",
        Measure::FailedWithAllEndpoints,
    ),
    (
        "… of a client that knows only the leader",
        "faults",
        "paused-leader",
        Measure::FailedThroughFaulty,
    ),
    (
        "… of two clients that each know one follower",
        "faults",
        "paused-leader",
        Measure::FailedThroughHealthy,
    ),
];

/// What the chart of Kubernetes leaves out: latencies, and the layout with all endpoints.
pub(super) const BAD_DISKS: &[Cell] = &[
    (
        "All disks take 0.1 s: median time to create an object",
        "kubernetes",
        "slow-100ms",
        Measure::MedianCreate,
    ),
    (
        "All disks take 0.1 s: median time to read one",
        "kubernetes",
        "slow-100ms",
        Measure::MedianRead,
    ),
    (
        "All disks take 0.3 s: failed readiness checks, of 120",
        "kubernetes",
        "slow-300ms",
        Measure::FailedReadyChecks,
    ),
    (
        "One disk hangs, and the API servers know all members: failed creates, of 360",
        "kubernetes",
        "hung-follower+all-endpoints",
        Measure::FailedCreates,
    ),
];

pub(super) const OUTAGES: &[Cell] = &[
    (
        "The leader is killed: time without writes",
        "failover",
        "leader killed (SIGKILL)",
        Measure::Outage,
    ),
    (
        "The leader freezes: time without writes",
        "failover",
        "leader paused (SIGSTOP)",
        Measure::Outage,
    ),
    (
        "The leader freezes: longest silence of a watch, in the client that knows all members",
        "faults",
        "paused-leader",
        Measure::WatchSilence,
    ),
    ("The leader's disk hangs: the same silence", "faults", "hung-leader", Measure::WatchSilence),
];

/// Costs in which etcd has been ahead. The page shows those in which it still is.
pub(super) const LOSSES: &[Cell] = &[
    (
        "Disk operations per 1,000 requests of Kubernetes, one member",
        "one-member",
        "kube open 1000/s",
        Measure::DiskOperationsPerThousand,
    ),
    (
        "Disk operations per 1,000 requests of Kubernetes, three members on a fast disk",
        "three-members",
        "kube open 1000/s",
        Measure::DiskOperationsPerThousand,
    ),
    (
        "Disk operations for a defragmentation",
        "cloud-bulk",
        BulkTask::Defragment.label(),
        Measure::DiskOperations,
    ),
    (
        "Disk operations for starting and listing all keys, on a cloud disk",
        "cloud-bulk",
        BulkTask::List.label(),
        Measure::DiskOperations,
    ),
    (
        "Disk operations for starting and listing all keys, with half a CPU",
        "small-bulk",
        BulkTask::List.label(),
        Measure::DiskOperations,
    ),
    (
        "Time to hash all keys, with half a CPU",
        "small-bulk",
        BulkTask::Hash.label(),
        Measure::Duration,
    ),
    (
        "Time to hash all keys, on a cloud disk",
        "cloud-bulk",
        BulkTask::Hash.label(),
        Measure::Duration,
    ),
    (
        "Latency (p99) of puts during a compaction, on a cloud disk",
        "cloud-bulk",
        BulkTask::Compact.label(),
        Measure::P99,
    ),
    (
        "Slowest single request of Kubernetes, one member",
        "one-member",
        "kube open 1000/s",
        Measure::Longest,
    ),
    (
        "Silence of a watch whose member is cut off from the leader",
        "faults",
        "cut-leader-follower",
        Measure::WatchSilence,
    ),
    (
        "Silence of a watch when the leader is cut off from its peers",
        "faults",
        "isolated-leader",
        Measure::WatchSilence,
    ),
    (
        "Failed requests, of 8,400, when the links to a distant leader lose 7% of their packets",
        "regions",
        "`lossy`: Five members, the leader 150 ms away with 7% loss, 400 reads/s",
        Measure::FailedRequests,
    ),
    (
        "Memory for 10,000 idle connections",
        "hostile",
        "10,000 connections that send nothing",
        Measure::MemoryGrowth,
    ),
    (
        "Memory for 2,000 HTTP/1 requests that are never completed",
        "hostile",
        "2,000 HTTP/1 requests with incomplete headers",
        Measure::MemoryGrowth,
    ),
    (
        "Memory for 1,000 large messages that are never completed",
        "hostile",
        "1,000 connections stalled 60 KiB into a 2 MB message",
        Measure::MemoryGrowth,
    ),
    (
        "Latency (p99) while another client leaves 1,000 large messages incomplete",
        "hostile",
        "1,000 connections stalled 60 KiB into a 2 MB message",
        Measure::P99,
    ),
    (
        "Latency (p99) while another client sends a flood of pings",
        "hostile",
        "PING frames at the maximum rate",
        Measure::P99,
    ),
    (
        "Latency (p99) while another client sends endless headers",
        "hostile",
        "endless headers, at the maximum rate",
        Measure::P99,
    ),
];
