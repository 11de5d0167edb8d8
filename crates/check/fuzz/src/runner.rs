//! Runs a target on many inputs, and reports failures.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

use crate::Target;
use crate::mutate::mutate;

/// Maximum number of inputs kept for further mutations.
const KEPT_MAX: usize = 4096;
/// Time after which an input counts as hung.
const SLOW: Duration = Duration::from_secs(4);

/// Limit of a run.
#[derive(Clone, Copy, Debug)]
pub enum Budget {
    /// Number of inputs. With a limit of this kind, a seed always gives the same run.
    Inputs(u64),
    /// Duration of the run.
    Time(Duration),
}

/// Result of a run.
#[derive(Debug)]
pub struct Summary {
    /// Number of inputs.
    pub inputs: u64,
    /// Number of kinds of outcome.
    pub kinds: usize,
    /// Longest time for one input.
    pub slowest: Duration,
}

/// Input that failed.
#[derive(Debug)]
pub struct Failure {
    /// The input.
    pub input: Vec<u8>,
    /// Message of the panic, or that the input took too long.
    pub why: String,
}

/// Runs `target` on its initial inputs, then on mutations, until the budget is used up or an input
/// fails. `watch` is called with each input before it runs, so that the input is not lost if the
/// process dies.
///
/// # Errors
/// The first input that panics or is slow.
pub fn run(
    target: &Target,
    seed: u64,
    budget: Budget,
    watch: &mut dyn FnMut(&[u8]),
) -> Result<Summary, Box<Failure>> {
    let started = Instant::now();
    let mut rng = SimRng::new(seed);
    let mut seen = BTreeSet::new();
    let mut kept = (target.seeds)();
    let mut summary = Summary { inputs: 0, kinds: 0, slowest: Duration::ZERO };
    for seed in &kept {
        watch(seed);
        seen.insert(run_input(target, seed, &mut summary)?);
    }
    while !used(budget, summary.inputs, started) {
        let mut input = pick(&kept, &mut rng).to_vec();
        let other = pick(&kept, &mut rng);
        mutate(&mut input, other, &mut rng);
        watch(&input);
        if seen.insert(run_input(target, &input, &mut summary)?) {
            if kept.len() < KEPT_MAX {
                kept.push(input);
            } else {
                let at = rng.below(KEPT_MAX as u64) as usize;
                kept[at] = input;
            }
        }
    }
    summary.kinds = seen.len();
    Ok(summary)
}

fn used(budget: Budget, inputs: u64, started: Instant) -> bool {
    match budget {
        Budget::Inputs(most) => inputs >= most,
        Budget::Time(most) => started.elapsed() >= most,
    }
}

fn pick<'k>(kept: &'k [Vec<u8>], rng: &mut SimRng) -> &'k [u8] {
    // Recently found inputs lead to new kinds more often.
    let back = if rng.one_in(2) { kept.len().min(32) } else { kept.len() };
    &kept[kept.len() - 1 - rng.below(back as u64) as usize]
}

/// Runs one input.
///
/// # Errors
/// The input panics or is slow.
pub fn run_input(
    target: &Target,
    input: &[u8],
    summary: &mut Summary,
) -> Result<u64, Box<Failure>> {
    let started = Instant::now();
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    let took = started.elapsed();
    summary.inputs += 1;
    summary.slowest = summary.slowest.max(took);
    let fail = |why: String| Box::new(Failure { input: input.to_vec(), why });
    match outcome {
        Ok(_) if took > SLOW => Err(fail(format!("it took {took:?}"))),
        Ok(kind) => Ok(kind),
        Err(panic) => Err(fail(message(&*panic))),
    }
}

fn message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

/// Returns the folder of inputs that once failed.
pub fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Returns the inputs in `corpus/TARGET/`, sorted by name; none if the folder is missing.
///
/// # Panics
/// A file cannot be read.
pub fn regressions(target: &Target) -> Vec<(PathBuf, Vec<u8>)> {
    let Ok(entries) = std::fs::read_dir(corpus().join(target.name)) else { return Vec::new() };
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.expect("a listed file is there").path()).collect();
    paths.sort();
    let read = |path: PathBuf| {
        let bytes = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        (path, bytes)
    };
    paths.into_iter().map(read).collect()
}
