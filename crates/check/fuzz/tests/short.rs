//! Short runs of every target with a fixed seed, and of all inputs that once failed.

use mainstay_fuzz::TARGETS;
use mainstay_fuzz::runner::{regressions, run};

#[test]
fn a_short_run_of_every_target_is_clean() {
    TARGETS.iter().for_each(|target| run(target, 7, 150));
}

#[test]
fn inputs_that_once_failed_are_clean() {
    for target in TARGETS {
        for (path, input) in regressions(target) {
            eprintln!("{}", path.display());
            (target.run)(&input);
        }
    }
}
