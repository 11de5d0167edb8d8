//! Detects threads that have work but make no progress (docs/design/elections.md).
//!
//! The watchdog reads only atomics, so a lock held by a stuck thread cannot block it. Logging
//! takes such a lock, so a separate thread logs the reports. Time is measured in samples, so
//! pausing the whole process does not make any thread look stuck.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::stats::StuckThreads;

/// Time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Samples without progress after which a thread is stuck.
const STUCK_SAMPLES: u64 = 5;
/// Samples without progress after which the member fails liveness probes.
const LIVENESS_FAILURE_SAMPLES: u64 = 60;
/// Samples between two warnings about one thread.
const WARN_INTERVAL_SAMPLES: u64 = 30;
/// Maximum number of reports queued for the logging thread.
pub(crate) const QUEUED_REPORTS_MAX: usize = 256;

/// Progress of one thread, which the thread records and the watchdog reads.
pub(crate) struct ThreadActivity {
    pub(crate) name: String,
    /// Distinguishes threads that have the same name.
    id: u64,
    progress_count: AtomicU64,
    /// When the thread next has work, in milliseconds on the member's clock.
    work_due_at_ms: AtomicU64,
    /// Whether the thread was woken for input, and has not gone to sleep since.
    wakeup_flag: Arc<AtomicBool>,
}

impl ThreadActivity {
    /// Records the start of a unit of work, which counts as progress unless the thread is blocked.
    pub(crate) fn record_work_start(&self, is_blocked: bool) {
        self.work_due_at_ms.store(0, Ordering::Relaxed);
        self.progress_count.fetch_add(u64::from(!is_blocked), Ordering::Relaxed);
    }

    /// Records that the thread is idle until input arrives or `deadline` passes.
    pub(crate) fn mark_idle_until(&self, deadline: Option<Duration>) {
        self.work_due_at_ms.store(deadline.map_or(u64::MAX, saturating_millis), Ordering::Relaxed);
    }

    fn has_work(&self, now: Duration) -> bool {
        self.work_due_at_ms.load(Ordering::Relaxed) <= saturating_millis(now)
            || self.wakeup_flag.load(Ordering::Relaxed)
    }
}

fn saturating_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The registry of threads that the watchdog monitors.
#[derive(Default)]
pub(crate) struct WatchedThreads(Mutex<Vec<Weak<ThreadActivity>>>);

impl WatchedThreads {
    /// Monitors the calling thread until the returned value is dropped.
    pub(crate) fn register_current_thread(
        &self,
        wakeup_flag: Arc<AtomicBool>,
    ) -> Arc<ThreadActivity> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let activity = Arc::new(ThreadActivity {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            name: std::thread::current().name().unwrap_or("unnamed").to_owned(),
            progress_count: AtomicU64::new(0),
            work_due_at_ms: AtomicU64::new(0),
            wakeup_flag,
        });
        self.0.lock().push(Arc::downgrade(&activity));
        activity
    }

    /// Returns the activity of every thread that is still registered.
    pub(crate) fn activities(&self) -> Vec<Arc<ThreadActivity>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

/// A finding of the watchdog that should be logged.
#[derive(Debug)]
pub(crate) enum WatchdogReport {
    Stuck { thread: String, duration: Duration },
    Recovered { thread: String, duration: Duration },
}

impl WatchdogReport {
    pub(crate) fn log(&self, events: &mainstay_events::EventSink) {
        match self {
            WatchdogReport::Stuck { thread, duration } => {
                mainstay_events::emit!(
                    events,
                    Stall,
                    warn,
                    thread = thread,
                    took = ?duration,
                    "a thread has work and makes no progress"
                )
            }
            WatchdogReport::Recovered { thread, duration } => {
                tracing::info!(thread, took = ?duration, "a stuck thread is making progress again")
            }
        }
    }
}

/// The progress of one thread as of the last sample.
#[derive(Default)]
struct SampledProgress {
    progress_count: u64,
    /// Number of consecutive samples in which the thread had work but made no progress.
    stalled_samples: u64,
}

/// Detects stuck threads by comparing consecutive samples.
#[derive(Default)]
pub(crate) struct Watchdog {
    /// The progress of each thread, keyed by activity ID.
    progress: BTreeMap<u64, SampledProgress>,
    /// Reports for the caller to drain and log.
    pub(crate) reports: Vec<WatchdogReport>,
}

impl Watchdog {
    /// Samples all `threads` and returns the ones that are stuck.
    pub(crate) fn sample(
        &mut self,
        threads: &[Arc<ThreadActivity>],
        now: Duration,
    ) -> StuckThreads {
        let mut stuck_threads = StuckThreads::default();
        for thread in threads {
            let stalled_samples = self.sample_thread(thread, now);
            if stalled_samples >= STUCK_SAMPLES {
                stuck_threads.names.push(thread.name.clone());
            }
            stuck_threads.fails_liveness |= stalled_samples >= LIVENESS_FAILURE_SAMPLES;
        }
        stuck_threads
    }

    /// Samples one thread, and returns for how many samples it has made no progress.
    fn sample_thread(&mut self, activity: &ThreadActivity, now: Duration) -> u64 {
        let progress_count = activity.progress_count.load(Ordering::Relaxed);
        let thread = activity.name.clone();
        let SampledProgress { progress_count: previous_count, stalled_samples } =
            self.progress.entry(activity.id).or_default();
        let has_progressed = std::mem::replace(previous_count, progress_count) != progress_count;
        let duration = SAMPLE_INTERVAL * u32::try_from(*stalled_samples + 1).unwrap_or(u32::MAX);

        if has_progressed || !activity.has_work(now) {
            if std::mem::take(stalled_samples) >= STUCK_SAMPLES {
                self.reports.push(WatchdogReport::Recovered { thread, duration });
            }
            return 0;
        }

        *stalled_samples += 1;
        if *stalled_samples % WARN_INTERVAL_SAMPLES == STUCK_SAMPLES {
            self.reports.push(WatchdogReport::Stuck { thread, duration });
        }
        *stalled_samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register_thread(name: &str) -> Arc<ThreadActivity> {
        let register = || WatchedThreads::default().register_current_thread(Arc::default());
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(register);
        thread.expect("thread starts").join().expect("thread does not panic")
    }

    /// Takes one sample per second with a new watchdog, and returns the last result.
    fn run_watchdog(sample_count: u64, threads: &[Arc<ThreadActivity>]) -> StuckThreads {
        let mut watchdog = Watchdog::default();
        let mut last_result = None;
        for second in 0..sample_count {
            last_result = Some(watchdog.sample(threads, Duration::from_secs(second)));
        }
        last_result.expect("at least one sample was taken")
    }

    #[test]
    fn watchdog_reports_only_threads_with_pending_work() {
        let applier = register_thread("apply");
        let stuck_threads_after =
            |sample_count| run_watchdog(sample_count, std::slice::from_ref(&applier)).names;
        assert_eq!(stuck_threads_after(STUCK_SAMPLES - 1), [""; 0]);
        assert_eq!(stuck_threads_after(STUCK_SAMPLES), ["apply"]);

        applier.mark_idle_until(None);
        assert_eq!(stuck_threads_after(100), [""; 0]);

        applier.mark_idle_until(Some(Duration::from_secs(50)));
        assert_eq!(stuck_threads_after(50).len(), 0, "the deadline has not passed yet");
        assert_eq!(stuck_threads_after(60).len(), 1, "the deadline has passed");

        applier.mark_idle_until(None);
        applier.wakeup_flag.store(true, Ordering::Relaxed);
        assert_eq!(stuck_threads_after(10), ["apply"], "the thread was woken for input");
    }

    #[test]
    fn watchdog_tracks_threads_with_same_name_separately() {
        assert_eq!(
            run_watchdog(STUCK_SAMPLES - 1, &[register_thread("peer"), register_thread("peer")])
                .names,
            [""; 0]
        );
    }

    #[test]
    fn blocked_thread_fails_liveness_check_after_one_minute() {
        let threads = [register_thread("apply")];
        threads[0].record_work_start(true);
        let stuck_threads = run_watchdog(LIVENESS_FAILURE_SAMPLES - 1, &threads);
        assert!(stuck_threads.names == ["apply"] && !stuck_threads.fails_liveness);
        assert!(run_watchdog(LIVENESS_FAILURE_SAMPLES, &threads).fails_liveness);
    }
}
