//! Runs a target on mutations of its valid inputs, for the ordinary tests.

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

use crate::Target;
use crate::mutate::mutate;

/// Runs `target` on its valid inputs, and then on `count` mutations. An input with a new kind of
/// outcome is mutated further.
///
/// # Panics
/// The target panics. The message has the input.
pub fn run(target: &Target, seed: u64, count: usize) {
    let run = |input: &[u8]| {
        let outcome = catch_unwind(|| (target.run)(input));
        outcome.unwrap_or_else(|_| panic!("{} fails on {input:02x?}", target.name))
    };
    let mut rng = SimRng::new(seed);
    let mut kept = (target.seeds)();
    let mut seen: BTreeSet<u64> = kept.iter().map(|input| run(input)).collect();
    for _ in 0..count {
        let [input, other] = [(); 2].map(|()| &kept[rng.below(kept.len() as u64) as usize]);
        let mut input = input.clone();
        mutate(&mut input, other, &mut rng);
        if seen.insert(run(&input)) {
            kept.push(input);
        }
    }
}

/// Returns the directory of inputs that once failed.
pub fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Returns the inputs in `corpus/TARGET/`, sorted by name; none if the directory is missing.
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
