//! Schedule of an open loop: the intended start of each request.
//!
//! The runtime's timers round up to a millisecond, which is longer than most replies take. A kernel
//! timer is exact to a few microseconds.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Minimum time between two wake-ups. Requests due within it start together.
const WAKE_MIN: Duration = Duration::from_micros(200);

/// Queue of start times at a fixed rate, which idle clients take.
///
/// If no client is idle, a request waits, and its latency includes this wait.
pub(crate) struct RequestSchedule {
    due: Semaphore,
    started: AtomicU64,
    last: u64,
    start: Instant,
    step: Duration,
}

impl RequestSchedule {
    /// Starts a task that releases `rate` requests per second until `end`.
    pub(crate) fn start(rate: f64, end: Instant) -> Result<Arc<RequestSchedule>, std::io::Error> {
        let step = Duration::from_secs_f64(1.0 / rate);
        let timer = TimerFd::new(
            ClockId::CLOCK_MONOTONIC,
            TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK,
        )?;
        let wake = TimeSpec::from_duration(step.max(WAKE_MIN));
        let start = Instant::now();
        let last = released_by(end - start, step);
        let schedule = RequestSchedule {
            due: Semaphore::new(0),
            started: AtomicU64::new(0),
            last,
            start,
            step,
        };
        timer.set(Expiration::Interval(wake), TimerSetTimeFlags::empty())?;
        #[expect(deprecated, reason = "its successor is unsafe; an OwnedFd stays open while held")]
        let timer = AsyncFd::new(OwnedFd::from(timer))?;
        let schedule = Arc::new(schedule);
        tokio::spawn(release(Arc::clone(&schedule), timer));
        Ok(schedule)
    }

    /// Waits for the next start time and returns it, or `None` after the last.
    pub(crate) async fn next(&self) -> Option<Instant> {
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        if number >= self.last {
            return None;
        }
        // The semaphore is fair, so start times are released in the order of their numbers.
        self.due.acquire().await.ok()?.forget();
        Some(self.start + offset(self.step, number))
    }
}

async fn release(schedule: Arc<RequestSchedule>, timer: AsyncFd<OwnedFd>) {
    let mut released = 0;
    while released < schedule.last {
        let now = released_by(schedule.start.elapsed(), schedule.step).min(schedule.last);
        schedule.due.add_permits((now - released) as usize);
        released = now;
        let Ok(mut ready) = timer.readable().await else { return };
        let mut count = [0; 8];
        // The timer's count is not needed: the clock decides which requests are due.
        let _ = ready.try_io(|fd| Ok(nix::unistd::read(fd.get_ref(), &mut count)?));
    }
}

/// Returns the number of requests due after `passed`. The first is due at once.
fn released_by(passed: Duration, step: Duration) -> u64 {
    (passed.as_nanos() / step.as_nanos().max(1)) as u64 + 1
}

fn offset(step: Duration, number: u64) -> Duration {
    Duration::from_nanos((step.as_nanos() * u128::from(number)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_what_is_due() {
        let step = Duration::from_millis(2);
        assert_eq!(released_by(Duration::ZERO, step), 1);
        assert_eq!(released_by(Duration::from_micros(1999), step), 1);
        assert_eq!(released_by(Duration::from_millis(2), step), 2);
        assert_eq!(released_by(Duration::from_secs(1), step), 501);
        assert_eq!(offset(step, 500), Duration::from_secs(1));
    }

    #[tokio::test]
    async fn hands_out_every_intended_time_once_and_in_order() {
        let begun = Instant::now();
        let schedule =
            RequestSchedule::start(1000.0, begun + Duration::from_millis(50)).expect("a timer");
        let mut last = None;
        let mut count = 0;
        while let Some(due) = schedule.next().await {
            assert!(due <= Instant::now(), "handed out before its time");
            assert!(last.is_none_or(|l| due - l == Duration::from_millis(1)));
            last = Some(due);
            count += 1;
        }
        let left = Duration::from_millis(50).saturating_sub(schedule.start - begun);
        assert_eq!(count, left.as_millis() + 1);
    }
}
