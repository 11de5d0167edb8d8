//! Measures how many operations of a slow disk a put takes, with three members on such disks.
//!
//! A durable put takes at least one operation, and waiting for the previous sync adds up to one
//! more. Anything above that is the cost of the server's design, or of the file system's journal.

use std::time::Duration;

use anyhow::Context as _;
use mainstay_volume::FileSystem;

use crate::measure::figures::{Figures, Measure};
use crate::measure::loads::LoadKind;
use crate::measure::report::{self, print_line};
use crate::measure::runner::{WorkloadPlan, WorkloadResult, run_workload};
use crate::measure::stats::Side;
use crate::measure::workloads::{Pacing, Workload};
use crate::scenarios::cluster::BenchCluster;
use crate::scenarios::compare::ComparisonConfig;

/// How long the puts are measured by default.
pub(crate) const DEFAULT_DURATION: Duration = Duration::from_secs(20);
const PUTS: Workload = Workload { kind: LoadKind::Put, pacing: Pacing::OpenLoop(150.0) };

/// Measures both servers with each of the disk's `latencies_ms`, and prints the table.
pub(crate) async fn run_benchmark(
    config: &ComparisonConfig,
    file_system: FileSystem,
    latencies_ms: &[u16],
) -> anyhow::Result<Figures> {
    config.print_versions()?;

    let mut figures = Figures::default();
    for &latency_ms in latencies_ms {
        let row = format!("{PUTS}, disks of {latency_ms} ms");
        print_line(&format!("# {row}"));
        for side in config.run_order() {
            let latency = Duration::from_millis(latency_ms.into());
            let result = measure_puts(config, side, file_system, latency).await;
            let result = result.with_context(|| format!("{}: {row}", side.name()))?;
            report::print_result(side.name(), &PUTS, &result);

            let values = [
                (Measure::P50InOperations, result.p50_ms / f64::from(latency_ms)),
                (Measure::P99InOperations, result.p99_ms / f64::from(latency_ms)),
                (Measure::FailedRequests, result.error_count as f64),
            ];
            figures.add_run(&row, side, &values);
        }
    }

    print_line(&format!("\nEach pair is ours / theirs.\n\n{}", figures.to_markdown()));
    Ok(figures)
}

/// Starts and fills a new cluster, slows down all of its disks, and then sends the puts.
async fn measure_puts(
    config: &ComparisonConfig,
    side: Side,
    file_system: FileSystem,
    latency: Duration,
) -> anyhow::Result<WorkloadResult> {
    let cluster = BenchCluster::start_on_volumes(config, side, None, file_system).await?;
    let leader_index = cluster.wait_for_leader().await?;
    let leader_endpoint = &cluster.members[leader_index].server.endpoint;
    let key_space = config.fill_if_needed(&[PUTS], leader_endpoint).await?;

    for volume in &cluster.volumes {
        volume.set_latency(latency);
    }
    let plan = WorkloadPlan {
        workload: PUTS,
        key_space,
        warm_up: config.warm_up,
        duration: config.duration,
    };
    let result = run_workload(&cluster.target(leader_index), &plan).await;
    // Check for a crash first, because it would explain any request error.
    cluster.ensure_running()?;
    Ok(result?)
}
