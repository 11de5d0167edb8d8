//! Checks the protocols with loom. `.ci/sync-bugs` shows that each check finds a planted bug.

mod combining_lock;
mod mailbox;
mod publication;
mod queue;
mod waiter_counts;

/// How often a schedule may interrupt a thread that could have continued.
const PREEMPTIONS_MAX: usize = 3;
const SOAK_PREEMPTIONS_MAX: usize = 5;

/// Runs `scenario` under each schedule. Fails if it panics, or if a thread sleeps forever.
fn check(scenario: impl Fn() + Send + Sync + 'static) {
    // This crate does without mainstay-testing, so that a planted bug compiles in seconds.
    let is_soak = std::env::var_os("MAINSTAY_SOAK").is_some();

    let mut model = loom::model::Builder::new();
    model.preemption_bound.get_or_insert(if is_soak {
        SOAK_PREEMPTIONS_MAX
    } else {
        PREEMPTIONS_MAX
    });
    model.check(scenario);
}
