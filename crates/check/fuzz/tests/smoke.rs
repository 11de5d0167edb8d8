//! Runs every fuzz target briefly with a fixed seed, and replays the regression corpus.

use mainstay_fuzz::TARGETS;
use mainstay_fuzz::runner::{read_regression_inputs, run_mutations};

#[test]
fn fuzz_targets_pass_on_mutated_seeds() {
    for target in TARGETS {
        run_mutations(target, 7, 150);
    }
}

#[test]
fn fuzz_targets_pass_on_regression_corpus() {
    for target in TARGETS {
        for (path, input) in read_regression_inputs(target) {
            eprintln!("{}", path.display());
            (target.run_input)(&input);
        }
    }
}
