//! Schedules the requests of an open loop at a fixed rate.
//!
//! Tokio's timers round up to a millisecond, which is longer than most requests take. This module
//! uses a timerfd instead, which is accurate to a few microseconds.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Minimum interval of the timer. At higher rates, each timer tick starts several requests.
const WAKE_INTERVAL_MIN: Duration = Duration::from_micros(200);

/// A queue of evenly spaced start times, from which idle clients take the next one.
///
/// If no client is idle, a request waits, and its latency includes this wait.
pub(crate) struct RequestSchedule {
    /// Gains one permit for each request that becomes due.
    due_permits: Semaphore,
    /// Number of requests that clients have claimed, whether or not they are due yet.
    claimed_count: AtomicU64,
    total_count: u64,
    start: Instant,
    interval: Duration,
}

impl RequestSchedule {
    /// Starts a task that releases `rate` requests per second until `end`.
    pub(crate) fn start(rate: f64, end: Instant) -> Result<Arc<RequestSchedule>, std::io::Error> {
        let interval = Duration::from_secs_f64(1.0 / rate);
        let timer = TimerFd::new(
            ClockId::CLOCK_MONOTONIC,
            TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK,
        )?;
        let wake_interval = TimeSpec::from_duration(interval.max(WAKE_INTERVAL_MIN));

        let start = Instant::now();
        let total_count = count_due_requests(end - start, interval);
        let schedule = RequestSchedule {
            due_permits: Semaphore::new(0),
            claimed_count: AtomicU64::new(0),
            total_count,
            start,
            interval,
        };

        timer.set(Expiration::Interval(wake_interval), TimerSetTimeFlags::empty())?;
        #[expect(deprecated, reason = "the replacement is unsafe, and an OwnedFd stays open")]
        let timer = AsyncFd::new(OwnedFd::from(timer))?;

        let schedule = Arc::new(schedule);
        tokio::spawn(release_due_requests(Arc::clone(&schedule), timer));
        Ok(schedule)
    }

    /// Returns the number of requests that are scheduled up to and including `time`.
    pub(crate) fn count_due_at(&self, time: Instant) -> u64 {
        count_due_requests(time - self.start, self.interval).min(self.total_count)
    }

    /// Waits for the next start time and returns it, or `None` if the schedule is exhausted.
    pub(crate) async fn next(&self) -> Option<Instant> {
        let request_number = self.claimed_count.fetch_add(1, Ordering::Relaxed);
        if request_number >= self.total_count {
            return None;
        }

        // The semaphore is fair, so clients get their permits in the order of their request
        // numbers.
        self.due_permits.acquire().await.ok()?.forget();
        Some(self.start + start_offset(self.interval, request_number))
    }
}

async fn release_due_requests(schedule: Arc<RequestSchedule>, timer: AsyncFd<OwnedFd>) {
    let mut released_count = 0;
    // A probe drops its references when it is stopped, long before its schedule is exhausted.
    while released_count < schedule.total_count && Arc::strong_count(&schedule) > 1 {
        let due_count = schedule.count_due_at(Instant::now());
        schedule.due_permits.add_permits((due_count - released_count) as usize);
        released_count = due_count;

        let Ok(mut ready_guard) = timer.readable().await else { return };
        let mut expirations = [0; 8];
        // The read only clears the timer's readiness. The clock determines which requests are due.
        let _ = ready_guard.try_io(|fd| Ok(nix::unistd::read(fd.get_ref(), &mut expirations)?));
    }
}

/// Returns the number of requests that are due after `elapsed`. The first is due immediately.
fn count_due_requests(elapsed: Duration, interval: Duration) -> u64 {
    (elapsed.as_nanos() / interval.as_nanos().max(1)) as u64 + 1
}

fn start_offset(interval: Duration, request_number: u64) -> Duration {
    Duration::from_nanos((interval.as_nanos() * u128::from(request_number)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_request_is_due_immediately_and_one_more_per_interval() {
        let interval = Duration::from_millis(2);
        assert_eq!(count_due_requests(Duration::ZERO, interval), 1);
        assert_eq!(count_due_requests(Duration::from_micros(1999), interval), 1);
        assert_eq!(count_due_requests(Duration::from_millis(2), interval), 2);
        assert_eq!(count_due_requests(Duration::from_secs(1), interval), 501);
        assert_eq!(start_offset(interval, 500), Duration::from_secs(1));
    }

    #[tokio::test]
    async fn schedule_yields_each_start_time_once_in_order() {
        let started_at = Instant::now();
        let schedule = RequestSchedule::start(1000.0, started_at + Duration::from_millis(50))
            .expect("failed to create the timer");

        let mut previous_start = None;
        let mut request_count = 0;
        while let Some(scheduled_at) = schedule.next().await {
            assert!(scheduled_at <= Instant::now(), "a request was released early");
            assert!(
                previous_start
                    .is_none_or(|previous| scheduled_at - previous == Duration::from_millis(1))
            );
            previous_start = Some(scheduled_at);
            request_count += 1;
        }

        let schedule_duration =
            Duration::from_millis(50).saturating_sub(schedule.start - started_at);
        assert_eq!(request_count, schedule_duration.as_millis() + 1);
    }
}
