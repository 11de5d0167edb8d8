//! Waits for conditions that a command has to show, with a pause between two commands.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

/// Timeout of every wait. Keys are exchanged in minutes, and the only purpose is to end a hang.
const PATIENCE: Duration = Duration::from_secs(900);
/// First pause between two looks. A long wait looks less often.
const PAUSE: Duration = Duration::from_millis(500);

/// Looks until `holds` accepts the value, and returns it. The panic's message has the last value.
///
/// # Panics
/// No value is accepted for 15 minutes.
#[track_caller]
pub fn eventually<T: Debug>(
    what: &str,
    mut look: impl FnMut() -> T,
    holds: impl Fn(&T) -> bool,
) -> T {
    let begun = Instant::now();
    loop {
        let seen = look();
        if holds(&seen) {
            return seen;
        }
        assert!(begun.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}; last: {seen:?}");
        thread::sleep((begun.elapsed() / 10).clamp(PAUSE, PAUSE * 4));
    }
}
