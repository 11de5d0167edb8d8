//! The table that defines the report: its commands, its charts, and the rows of the README.

use crate::measure::figures::Measure;
use crate::scenarios::bulk::BulkTask;

/// A command whose figures form one table of the performance page.
pub(super) struct Section {
    /// Names the section's markers on the page, and its result file.
    pub(super) name: &'static str,
    scenario: &'static str,
    size: &'static str,
    /// Replaces `size` in a smoke run.
    smoke_size: &'static str,
    pub(super) charts: &'static [Chart],
    pub(super) headlines: &'static [Headline],
}

/// A bar chart of one column.
pub(super) struct Chart {
    pub(super) file_name: &'static str,
    pub(super) title: &'static str,
    pub(super) measure: Measure,
}

/// A figure that the README repeats.
pub(super) struct Headline {
    pub(super) label: &'static str,
    pub(super) row: &'static str,
    pub(super) measure: Measure,
}

impl Section {
    pub(super) fn command_line(&self, is_smoke_run: bool) -> String {
        let size = if is_smoke_run { self.smoke_size } else { self.size };
        format!("bench {} {size}", self.scenario)
    }
}

/// A bar chart of selected rows, which is drawn from a section's table on the performance page.
pub(super) struct ExcerptChart {
    pub(super) section: &'static str,
    pub(super) chart: Chart,
    /// The names of the rows, and their labels in the chart.
    pub(super) rows: &'static [(&'static str, &'static str)],
}

/// The first is the chart in the README. Each includes a fault where Mainstay does not help.
pub(super) const EXCERPT_CHARTS: [ExcerptChart; 2] = [
    ExcerptChart {
        section: "kubernetes",
        chart: Chart {
            file_name: "kubernetes.svg",
            title: "Failed creates in Kubernetes on bad disks, out of 360",
            measure: Measure::FailedCreates,
        },
        rows: &[
            ("slow-300ms", "All disks take 300 ms"),
            ("slow-1s", "All disks take 1 s"),
            ("slow-1.5s", "All disks take 1.5 s"),
            ("slow-2s", "All disks take 2 s"),
            ("hung-follower", "One hangs, local endpoints"),
            ("hung-follower+all-endpoints", "One hangs, all endpoints"),
        ],
    },
    ExcerptChart {
        section: "faults",
        chart: Chart {
            file_name: "faults.svg",
            title: "Failed requests of etcd's Go client while one of three members is faulty",
            measure: Measure::FailedWithAllEndpoints,
        },
        rows: &[
            ("hung-leader", "Leader's disk hangs"),
            ("hung-follower", "Follower's disk hangs"),
            ("full-leader", "Leader's disk is full"),
            ("isolated-leader", "Leader is cut off from peers"),
            ("cut-leader-follower", "Follower is cut off from leader"),
            ("paused-follower", "Follower's process freezes"),
        ],
    },
];

const REQUESTS_SIZE: &str = "--rounds 3 --settle 5 --seconds 10 --warm-up 0.5 --keys 10000";
const SMOKE_SIZE: &str = "--rounds 1 --seconds 0.3 --warm-up 0.1 --keys 1000";

/// The sections in the order in which they are measured, with the most important ones first.
///
/// Read workloads precede writes, because deleting the previous run's data can stall the disk.
pub(super) const SECTIONS: [Section; 11] = [
    Section {
        name: "one-member",
        scenario: "compare --tls --rows range@64,put@500/s,put@64,kube@1000/s",
        size: REQUESTS_SIZE,
        smoke_size: SMOKE_SIZE,
        charts: &[Chart {
            file_name: "cpu.svg",
            title: "CPU time per request, one local member",
            measure: Measure::Cpu,
        }],
        headlines: &[
            Headline {
                label: "CPU time per put, 64 clients over mutual TLS",
                row: "put c64",
                measure: Measure::Cpu,
            },
            Headline {
                label: "Median latency of those puts",
                row: "put c64",
                measure: Measure::P50,
            },
            Headline {
                label: "CPU time per request in a Kubernetes workload",
                row: "kube open 1000/s",
                measure: Measure::Cpu,
            },
            Headline {
                label: "Memory in that workload",
                row: "kube open 1000/s",
                measure: Measure::Memory,
            },
        ],
    },
    Section {
        name: "three-members",
        scenario: "cluster --tls --rows kube@1000/s",
        size: REQUESTS_SIZE,
        smoke_size: SMOKE_SIZE,
        charts: &[],
        headlines: &[],
    },
    Section {
        name: "cloud-bulk",
        scenario: "bulk --conditions cloud",
        size: "--rounds 2 --settle 5 --keys 300000",
        smoke_size: SMOKE_SIZE,
        charts: &[Chart {
            file_name: "bulk.svg",
            title: "Duration of bulk I/O, cloud conditions",
            measure: Measure::Duration,
        }],
        headlines: &[
            Headline {
                label: "Cloud disk: from a cold start to the end of the first list",
                row: BulkTask::List.label(),
                measure: Measure::Duration,
            },
            Headline {
                label: "Cloud disk: longest put during a defragmentation",
                row: BulkTask::Defragment.label(),
                measure: Measure::Longest,
            },
        ],
    },
    Section {
        name: "small-bulk",
        scenario: "bulk --conditions small",
        size: "--rounds 2 --settle 5 --keys 100000",
        smoke_size: SMOKE_SIZE,
        charts: &[],
        headlines: &[],
    },
    Section {
        name: "cloud-requests",
        scenario: "cluster --conditions cloud --tls \
            --rows range@64,page500@4,watch1000s100@20/s,put@64,txn@64,kube2000@500/s",
        size: REQUESTS_SIZE,
        smoke_size: SMOKE_SIZE,
        charts: &[Chart {
            file_name: "latency.svg",
            title: "99th percentile latency, three members, cloud conditions",
            measure: Measure::P99,
        }],
        headlines: &[Headline {
            label: "Cloud disks in three zones: puts per second, 64 clients",
            row: "put c64",
            measure: Measure::Throughput,
        }],
    },
    Section {
        name: "small-requests",
        scenario: "compare --conditions small --tls \
            --rows range@64,page500@4,watch1000s100@10/s,put@64,txn@64,kube2000@200/s",
        size: REQUESTS_SIZE,
        smoke_size: SMOKE_SIZE,
        charts: &[],
        headlines: &[],
    },
    Section {
        name: "failover",
        scenario: "failover --fault kill,pause",
        size: "--rounds 2 --times 5",
        smoke_size: "--rounds 1 --times 1",
        charts: &[],
        headlines: &[Headline {
            label: "Median time without writes after the leader is killed",
            row: "leader killed (SIGKILL)",
            measure: Measure::Outage,
        }],
    },
    Section {
        name: "faults",
        scenario: "faults",
        size: "--rounds 2 --seconds 14",
        smoke_size: "--rounds 2 --seconds 2 --only hung-follower,paused-leader",
        charts: &[],
        headlines: &[
            Headline {
                label: "Failed requests while a follower's disk hangs, all endpoints",
                row: "hung-follower",
                measure: Measure::FailedWithAllEndpoints,
            },
            Headline {
                label: "Longest silence of a Kubernetes-style watch during that fault",
                row: "hung-follower",
                measure: Measure::WatchSilence,
            },
            Headline {
                label: "Failed requests through the followers when the leader freezes",
                row: "paused-leader",
                measure: Measure::FailedThroughHealthy,
            },
        ],
    },
    Section {
        name: "kubernetes",
        scenario: "kubernetes",
        size: "--rounds 2 --seconds 40",
        smoke_size: "--rounds 2 --seconds 2 --only slow-300ms",
        charts: &[],
        headlines: &[],
    },
    Section {
        name: "slow-disks",
        scenario: "slow-disks",
        size: "--rounds 2 --seconds 20",
        smoke_size: SMOKE_SIZE,
        charts: &[],
        headlines: &[],
    },
    Section {
        name: "hostile",
        scenario: "hostile",
        size: "--rounds 3 --settle 5 --seconds 3",
        smoke_size: "--settle 0.1 --seconds 0.3 --warm-up 0.1 --attacks nothing,ping-flood",
        charts: &[],
        headlines: &[],
    },
];

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::options::BenchCommand;

    #[test]
    fn every_section_has_valid_command_lines() {
        for section in SECTIONS {
            for is_smoke_run in [false, true] {
                let line = section.command_line(is_smoke_run) + " --ours a --theirs b --dir c";
                assert!(BenchCommand::try_parse_from(line.split(' ')).is_ok(), "{line}");
            }
        }
    }
}
