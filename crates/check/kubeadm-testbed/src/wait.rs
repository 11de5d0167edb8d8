//! Polls until a condition holds.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

/// Timeout of every wait. It is generous because a key rotation can take minutes.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Initial delay between polls. The delay grows as the wait goes on.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Calls `poll` until its result satisfies `predicate`, and returns that result.
///
/// # Panics
/// Panics after 15 minutes, with `description` and the last result in the message.
#[track_caller]
pub fn eventually<T: Debug>(
    description: &str,
    mut poll: impl FnMut() -> T,
    predicate: impl Fn(&T) -> bool,
) -> T {
    let start = Instant::now();
    loop {
        let value = poll();
        if predicate(&value) {
            return value;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?} waiting for {description}; last value: {value:?}"
        );
        thread::sleep((start.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MIN_POLL_INTERVAL * 4));
    }
}
