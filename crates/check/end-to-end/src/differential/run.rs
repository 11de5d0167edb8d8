//! Runs many episodes concurrently. An episode is the list of operations generated from one seed.

use std::fmt::{self, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::anyhow;

use super::{DifferentialStats, ImplementationPair, MemberPair, OpGenerator, shrink};

/// Maximum number of operations printed for a difference.
const PRINTED_OPS_MAX: usize = 40;

/// Settings for a differential test run.
#[derive(Clone, Copy, Debug)]
pub struct DifferentialPlan {
    /// Implementations to compare.
    pub implementations: ImplementationPair,
    /// Seed of the first episode. Each later episode uses the next number.
    pub seed: u64,
    /// Total number of operations.
    pub ops: u64,
    /// Number of operations per episode. Each episode gets a fresh pair of members.
    pub ops_per_episode: u64,
    /// Number of episodes that run concurrently.
    pub pairs: u64,
    /// Time limit for shrinking an episode that shows a difference.
    pub shrink_time: Duration,
}

/// Result of a differential test run.
#[derive(Clone, Debug)]
pub struct DifferentialReport {
    /// Number of operations in the episodes that passed.
    pub ops: u64,
    /// Number of consecutive seeds that were used, starting at [`DifferentialPlan::seed`].
    pub seeds: u64,
    /// Wall-clock duration of the run.
    pub elapsed: Duration,
    /// Statistics of the replies.
    pub stats: DifferentialStats,
    /// Descriptions of all differences.
    pub differences: Vec<String>,
}

/// Formats the result on one line.
impl fmt::Display for DifferentialReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.elapsed.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
        let ops_per_second = self.ops as f64 / seconds.max(0.001);
        write!(
            f,
            "{} operations over {} seeds in {seconds:.0} s ({ops_per_second:.0} ops/s): \
             {} differences",
            self.ops,
            self.seeds,
            self.differences.len()
        )
    }
}

/// Runs the plan until it completes or finds a difference, calling `report_progress` after each
/// episode.
///
/// # Panics
/// Panics if a member does not start.
pub fn run(plan: DifferentialPlan, report_progress: fn(&str)) -> DifferentialReport {
    let start = Instant::now();
    let episode_count = plan.ops.div_ceil(plan.ops_per_episode);
    let next_episode = AtomicU64::new(0);
    let completed_ops = AtomicU64::new(0);
    let should_stop = AtomicBool::new(false);
    let differences = Mutex::new(Vec::new());
    let stats = Mutex::new(DifferentialStats::default());

    std::thread::scope(|scope| {
        for _ in 0..plan.pairs {
            scope.spawn(|| {
                loop {
                    let episode = next_episode.fetch_add(1, Ordering::Relaxed);
                    if episode >= episode_count || should_stop.load(Ordering::Relaxed) {
                        return;
                    }

                    let seed = plan.seed.wrapping_add(episode);
                    let remaining_ops = plan.ops - episode * plan.ops_per_episode;
                    let op_count = remaining_ops.min(plan.ops_per_episode);
                    match run_episode(&plan, seed, op_count) {
                        Ok(episode_stats) => {
                            stats.lock().expect("the lock is not poisoned").add(&episode_stats)
                        }
                        Err(difference) => {
                            let description = difference.to_string();
                            report_progress(&description);
                            should_stop.store(true, Ordering::Relaxed);
                            differences.lock().expect("the lock is not poisoned").push(description);
                            return;
                        }
                    }

                    let total_ops = completed_ops.fetch_add(op_count, Ordering::Relaxed) + op_count;
                    report_progress(&format!(
                        "seed {seed}: {op_count} replies matched; {total_ops} in {:.0?}",
                        start.elapsed()
                    ));
                }
            });
        }
    });

    DifferentialReport {
        ops: completed_ops.into_inner(),
        seeds: next_episode.into_inner().min(episode_count),
        elapsed: start.elapsed(),
        stats: stats.into_inner().expect("the lock is not poisoned"),
        differences: differences.into_inner().expect("the lock is not poisoned"),
    }
}

/// Runs one episode. Returns its statistics, or a description of the difference.
fn run_episode(
    plan: &DifferentialPlan,
    seed: u64,
    op_count: u64,
) -> anyhow::Result<DifferentialStats> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| anyhow!("seed {seed}: no runtime: {error}"))?;
    let ops =
        OpGenerator::new(seed).take(usize::try_from(op_count).expect("an episode fits in memory"));

    runtime.block_on(async {
        let pair = MemberPair::start(plan.implementations);
        let result = pair.run(&ops).await.map_err(|error| anyhow!("seed {seed}: {error}"))?;
        let Some(difference) = result.difference else { return Ok(result.stats) };
        drop(pair);

        let mut description = format!("seed {seed}: DIFFERENCE at {difference}");
        let failing_ops = &ops[..ops.len().min(difference.op_index + 1)];
        match shrink(plan.implementations, failing_ops, plan.shrink_time).await {
            Ok(Some((minimal_ops, difference))) => {
                let _ = writeln!(description, "shrunk to {} operations:", minimal_ops.len());
                for op in minimal_ops.iter().take(PRINTED_OPS_MAX) {
                    let _ = writeln!(description, "  {op}");
                }
                let _ = write!(description, "  {difference}");
            }
            Ok(None) => description.push_str("not reproducible on a fresh pair of members\n"),
            Err(error) => description.push_str(&error.to_string()),
        }
        Err(anyhow!(description))
    })
}
