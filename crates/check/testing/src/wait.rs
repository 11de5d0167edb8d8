//! Waits for conditions by polling.
//!
//! Conditions are checked every few milliseconds. Spinning would take CPU time away from the code
//! under test and from concurrent tests.

use std::thread;
use std::time::{Duration, Instant};

/// Timeout for every wait. It exists only to detect hangs, so it is long enough even for a slow,
/// busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(3);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Waits until `condition` returns true.
///
/// # Panics
/// Panics with `description` if the condition is still false after [`TIMEOUT`].
#[track_caller]
pub fn until(description: &str, mut condition: impl FnMut() -> bool) {
    until_some(description, || condition().then_some(()));
}

/// Calls `poll` repeatedly until it yields a value, and returns that value.
///
/// # Panics
/// Panics with `description` if there is still no value after [`TIMEOUT`].
#[track_caller]
pub fn until_some<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(start.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {description}");
        pause_with_backoff(start);
    }
}

/// Sleeps between two polls of a wait that began at `start`. Polling can be expensive, so the
/// interval grows with the time already spent waiting.
pub fn pause_with_backoff(start: Instant) {
    thread::sleep((start.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
}

/// Sleeps for a moment between two checks of a condition.
pub fn pause() {
    thread::sleep(POLL_INTERVAL_MIN);
}
