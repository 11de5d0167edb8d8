//! Waits for a condition, always with a timeout.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

/// The interval at which a condition is checked.
pub const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A step that copies a whole database gets this many times the timeout of other steps.
pub const DATA_TIMEOUT_FACTOR: u32 = 12;

/// Repeats `observe` until `is_done` accepts an observation, or `timeout` has passed. Returns the
/// last observation in both cases. An error ends the wait at once.
pub fn poll_until<T>(
    timeout: Duration,
    mut observe: impl FnMut() -> Result<T>,
    is_done: impl Fn(&T) -> bool,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let observation = observe()?;
        if is_done(&observation) || start.elapsed() >= timeout {
            return Ok(observation);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Repeats `attempt` until it succeeds. After `timeout`, returns its last error.
pub fn retry<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let result = poll_until(timeout, || Ok(attempt()), Result::is_ok)?;
    result.with_context(|| format!("timed out after {timeout:?}"))
}

/// Like [`retry`], but the runtime keeps serving its connections between the attempts.
pub async fn retry_async<T>(timeout: Duration, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        let result = attempt().await;
        if result.is_ok() || start.elapsed() >= timeout {
            return result.with_context(|| format!("timed out after {timeout:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn poll_until_returns_first_accepted_observation_or_last_one() {
        let mut numbers = 0..;
        let mut observe = || numbers.next().context("the numbers do not end");
        assert_eq!(poll_until(Duration::MAX, &mut observe, |number| *number == 1).unwrap(), 1);
        assert_eq!(poll_until(Duration::ZERO, &mut observe, |_| false).unwrap(), 2);
    }

    #[test]
    fn error_ends_polling_at_once_but_retrying_only_at_timeout() {
        let fail = || -> Result<()> { bail!("down") };
        assert_eq!(poll_until(Duration::MAX, fail, |()| false).unwrap_err().to_string(), "down");

        let error = retry(Duration::ZERO, fail).unwrap_err();
        assert_eq!(format!("{error:#}"), "timed out after 0ns: down");
    }
}
