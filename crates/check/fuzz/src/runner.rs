//! A minimal fuzzer, which lets `cargo test` run the targets without libFuzzer.

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

use crate::FuzzTarget;
use crate::mutate::mutate;

/// Runs `target` on its seed inputs and then on `mutation_count` mutated inputs. Inputs that
/// produce a new outcome are kept for further mutation.
///
/// # Panics
/// Panics if the target does, with the failing input in the message.
pub fn run_mutations(target: &FuzzTarget, seed: u64, mutation_count: usize) {
    let run_input = |input: &[u8]| {
        let outcome = catch_unwind(|| (target.run_input)(input));
        outcome.unwrap_or_else(|_| panic!("{} fails on {input:02x?}", target.name))
    };

    let mut rng = SimRng::new(seed);
    let mut inputs = (target.seed_inputs)();
    let mut known_outcomes: BTreeSet<u64> = inputs.iter().map(|input| run_input(input)).collect();

    for _ in 0..mutation_count {
        let mut input = inputs[rng.below(inputs.len() as u64) as usize].clone();
        let other_input = &inputs[rng.below(inputs.len() as u64) as usize];
        mutate(&mut input, other_input, &mut rng);
        if known_outcomes.insert(run_input(&input)) {
            inputs.push(input);
        }
    }
}

/// Returns the directory of regression inputs, each of which once exposed a bug.
pub fn corpus_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Reads the inputs in `corpus/TARGET/`, sorted by path. A missing directory counts as empty.
///
/// # Panics
/// Panics if a file cannot be read.
pub fn read_regression_inputs(target: &FuzzTarget) -> Vec<(PathBuf, Vec<u8>)> {
    let Ok(entries) = std::fs::read_dir(corpus_dir().join(target.name)) else { return Vec::new() };
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.expect("the corpus directory is readable").path()).collect();
    paths.sort();

    let read_input = |path: PathBuf| {
        let bytes =
            std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        (path, bytes)
    };
    paths.into_iter().map(read_input).collect()
}
