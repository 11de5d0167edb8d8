//! Waits for conditions by polling.
//!
//! A wait checks its condition every few milliseconds. Spinning would take CPU time from the
//! program under test, because tests run concurrently.

use std::thread;
use std::time::{Duration, Instant};

/// Timeout of every wait. The only purpose is to end a hang, so the value suffices even on a slow
/// and busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);

/// Shortest and longest interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(3);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Waits until `holds` returns true. The panic's message names the condition `what`.
///
/// # Panics
/// The condition is still false after [`TIMEOUT`].
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    until_some(what, || holds().then_some(()));
}

/// Waits until `look` returns a value, and returns it. The panic's message names the condition
/// `what`.
///
/// # Panics
/// There is no value after [`TIMEOUT`].
#[track_caller]
pub fn until_some<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        pause_since(begun);
    }
}

/// Sleeps between two checks of a wait that began at `begun`. A check may be expensive, so a long
/// wait checks less often.
pub fn pause_since(begun: Instant) {
    thread::sleep((begun.elapsed() / 10).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
}

/// Sleeps for a moment between two checks of a condition.
pub fn pause() {
    thread::sleep(POLL_INTERVAL);
}
