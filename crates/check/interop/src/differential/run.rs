//! Runs many seeds, on several pairs concurrently.

use std::fmt::{self, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};

use super::{Generator, Pair, Pairing, Tally, shrink};

/// Maximum number of operations printed for a difference.
const PRINTED_OPS_MAX: usize = 40;

/// Settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Implementations to compare.
    pub pairing: Pairing,
    /// Seed of the first episode. Each later episode uses the next number.
    pub seed: u64,
    /// Total number of operations.
    pub ops: u64,
    /// Number of operations for one pair of members.
    pub episode: u64,
    /// Number of concurrent pairs.
    pub pairs: u64,
    /// Time limit for shortening a list with a difference.
    pub shrink_time: Duration,
}

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Number of operations with a reply from both members.
    pub ops: u64,
    /// Number of seeds, from [`Plan::seed`] on.
    pub seeds: u64,
    /// Wall-clock time.
    pub took: Duration,
    /// Statistics of the replies.
    pub tally: Tally,
    /// Descriptions of all differences.
    pub differences: Vec<String>,
}

/// Formats the result on one line.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.took.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
        let rate = self.ops as f64 / seconds.max(0.001);
        write!(
            f,
            "{} operations over {} seeds in {seconds:.0} s ({rate:.0} ops/s): {} differences",
            self.ops,
            self.seeds,
            self.differences.len()
        )
    }
}

/// Runs the plan, and calls `progress` for each episode. Stops at the first difference. `None` when
/// the real etcd is missing.
///
/// # Panics
/// A member does not start.
pub fn run(plan: Plan, progress: fn(&str)) -> Option<Report> {
    // Record once that the real etcd is missing.
    drop(Pair::start(plan.pairing)?);
    let begin = Instant::now();
    let episodes = plan.ops.div_ceil(plan.episode);
    let next = AtomicU64::new(0);
    let done = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let differences = Mutex::new(Vec::new());
    let tally = Mutex::new(Tally::default());
    std::thread::scope(|scope| {
        for _ in 0..plan.pairs {
            scope.spawn(|| {
                loop {
                    let episode = next.fetch_add(1, Ordering::Relaxed);
                    if episode >= episodes || stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let seed = plan.seed.wrapping_add(episode);
                    let left = plan.ops - episode * plan.episode;
                    let ops = left.min(plan.episode);
                    match one(&plan, seed, ops) {
                        Ok(told) => tally.lock().expect("nobody panics holding it").add(&told),
                        Err(difference) => {
                            let text = difference.to_string();
                            progress(&text);
                            stop.store(true, Ordering::Relaxed);
                            differences.lock().expect("nobody panics holding it").push(text);
                            return;
                        }
                    }
                    let all = done.fetch_add(ops, Ordering::Relaxed) + ops;
                    progress(&format!(
                        "seed {seed}: {ops} the same; {all} in {:.0?}",
                        begin.elapsed()
                    ));
                }
            });
        }
    });
    Some(Report {
        ops: done.into_inner(),
        seeds: next.into_inner().min(episodes),
        took: begin.elapsed(),
        tally: tally.into_inner().expect("nobody panics holding it"),
        differences: differences.into_inner().expect("nobody panics holding it"),
    })
}

/// Runs one episode. Returns its statistics, or a description of the difference.
fn one(plan: &Plan, seed: u64, ops: u64) -> anyhow::Result<Tally> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| anyhow!("seed {seed}: no runtime: {error}"))?;
    let ops = Generator::new(seed).take(usize::try_from(ops).expect("fits in memory"));
    runtime.block_on(async {
        let pair = Pair::start(plan.pairing).context("the real etcd has gone missing")?;
        let verdict = pair.run(&ops).await.map_err(|error| anyhow!("seed {seed}: {error}"))?;
        let Some(difference) = verdict.difference else { return Ok(verdict.tally) };
        drop(pair);
        let mut text = format!("seed {seed}: DIFFERENCE at {difference}");
        let shown = &ops[..ops.len().min(difference.at + 1)];
        match shrink(plan.pairing, shown, plan.shrink_time).await {
            Ok(Some((fewer, difference))) => {
                let _ = writeln!(text, "cut down to {} operations:", fewer.len());
                for op in fewer.iter().take(PRINTED_OPS_MAX) {
                    let _ = writeln!(text, "  {op}");
                }
                let _ = write!(text, "  {difference}");
            }
            Ok(None) => text.push_str("it did not come again on a fresh pair\n"),
            Err(error) => text.push_str(&error.to_string()),
        }
        Err(anyhow!(text))
    })
}
