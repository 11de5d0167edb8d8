//! Finds threads that have work and make no progress (docs/design/stuck-threads.md).
//!
//! The watchdog reads only atomics of the other threads, so no lock of theirs can stall it. The
//! logger has such a lock, so another thread logs the reports. Time is counted in samples, so a
//! pause of the whole process makes no thread look stuck.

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
const LONG_SAMPLES: u64 = 60;
/// Samples between two warnings about one thread.
const WARN_SAMPLES: u64 = 30;
/// Most reports that wait for the logger.
pub(crate) const REPORTS_WAITING_MAX: usize = 256;

/// Progress of one thread, which the thread records and the watchdog reads.
pub(crate) struct Activity {
    pub(crate) name: String,
    /// Tells apart activities whose threads have one name.
    id: u64,
    turns: AtomicU64,
    /// Time from which the thread has work, in milliseconds of the member's clock.
    due_ms: AtomicU64,
    /// Whether the thread was woken for input, and has not gone to sleep since.
    woken: Arc<AtomicBool>,
}

impl Activity {
    /// Records the start of a turn. The turn of a blocked part does not count.
    pub(crate) fn begin_turn(&self, is_blocked: bool) {
        self.due_ms.store(0, Ordering::Relaxed);
        self.turns.fetch_add(u64::from(!is_blocked), Ordering::Relaxed);
    }

    /// Records that the thread has no work until input comes, or until `deadline`.
    pub(crate) fn rest_until(&self, deadline: Option<Duration>) {
        self.due_ms.store(deadline.map_or(u64::MAX, millis), Ordering::Relaxed);
    }

    fn has_work(&self, now: Duration) -> bool {
        self.due_ms.load(Ordering::Relaxed) <= millis(now) || self.woken.load(Ordering::Relaxed)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The threads that are watched.
#[derive(Default)]
pub(crate) struct WatchedThreads(Mutex<Vec<Weak<Activity>>>);

impl WatchedThreads {
    /// Watches the calling thread until the result is dropped.
    pub(crate) fn add_current(&self, woken: Arc<AtomicBool>) -> Arc<Activity> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let activity = Arc::new(Activity {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            name: std::thread::current().name().unwrap_or("unnamed").to_owned(),
            turns: AtomicU64::new(0),
            due_ms: AtomicU64::new(0),
            woken,
        });
        self.0.lock().push(Arc::downgrade(&activity));
        activity
    }

    /// Returns the threads that are still watched.
    pub(crate) fn all(&self) -> Vec<Arc<Activity>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

/// A line for the log.
#[derive(Debug)]
pub(crate) enum Report {
    Stuck { thread: String, took: Duration },
    Recovered { thread: String, took: Duration },
}

impl Report {
    pub(crate) fn log(&self, events: &mainstay_events::Events) {
        match self {
            Report::Stuck { thread, took } => {
                mainstay_events::emit!(
                    events,
                    Stall,
                    warn,
                    thread = thread,
                    took = ?took,
                    "a thread has work and makes no progress"
                )
            }
            Report::Recovered { thread, took } => {
                tracing::info!(thread, ?took, "a stuck thread is making progress again")
            }
        }
    }
}

/// Results of the earlier samples.
#[derive(Default)]
pub(crate) struct Watchdog {
    /// Turns of each activity, and the samples since they last grew or its thread had no work.
    seen: BTreeMap<u64, (u64, u64)>,
    /// Lines for the log, which the caller takes.
    pub(crate) reports: Vec<Report>,
}

impl Watchdog {
    /// Takes a sample.
    pub(crate) fn sample(&mut self, threads: &[Arc<Activity>], now: Duration) -> StuckThreads {
        let mut stuck = StuckThreads::default();
        for thread in threads {
            let samples = self.samples_without_progress(thread, now);
            stuck.names.extend((samples >= STUCK_SAMPLES).then(|| thread.name.clone()));
            stuck.is_long |= samples >= LONG_SAMPLES;
        }
        stuck
    }

    fn samples_without_progress(&mut self, activity: &Activity, now: Duration) -> u64 {
        let turns = activity.turns.load(Ordering::Relaxed);
        let thread = activity.name.clone();
        let (seen_turns, samples) = self.seen.entry(activity.id).or_default();
        let has_moved = std::mem::replace(seen_turns, turns) != turns;
        let took = SAMPLE_INTERVAL * u32::try_from(*samples + 1).unwrap_or(u32::MAX);
        if has_moved || !activity.has_work(now) {
            if std::mem::take(samples) >= STUCK_SAMPLES {
                self.reports.push(Report::Recovered { thread, took });
            }
            return 0;
        }
        *samples += 1;
        if *samples % WARN_SAMPLES == STUCK_SAMPLES {
            self.reports.push(Report::Stuck { thread, took });
        }
        *samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn activity(name: &str) -> Arc<Activity> {
        let watch = || WatchedThreads::default().add_current(Arc::default());
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(watch);
        thread.expect("a thread").join().expect("no panic")
    }

    fn after(samples: u64, threads: &[Arc<Activity>]) -> StuckThreads {
        let mut watchdog = Watchdog::default();
        let sample = |n| watchdog.sample(threads, Duration::from_secs(n));
        (0..samples).map(sample).last().expect("a sample")
    }

    #[test]
    fn only_a_thread_with_work_is_stuck() {
        let apply = activity("apply");
        let names = |samples| after(samples, std::slice::from_ref(&apply)).names;
        assert_eq!(names(STUCK_SAMPLES - 1), [""; 0]);
        assert_eq!(names(STUCK_SAMPLES), ["apply"]);
        apply.rest_until(None);
        assert_eq!(names(100), [""; 0]);
        apply.rest_until(Some(Duration::from_secs(50)));
        assert_eq!((names(50).len(), names(60).len()), (0, 1), "its deadline has passed");
        apply.rest_until(None);
        apply.woken.store(true, Ordering::Relaxed);
        assert_eq!(names(10), ["apply"], "it was woken for input");
    }

    #[test]
    fn activities_of_one_name_are_counted_apart() {
        assert_eq!(after(STUCK_SAMPLES - 1, &[activity("peer"), activity("peer")]).names, [""; 0]);
    }

    #[test]
    fn a_blocked_part_is_stuck_and_fails_liveness_after_a_minute() {
        let threads = [activity("apply")];
        threads[0].begin_turn(true);
        let before = after(LONG_SAMPLES - 1, &threads);
        assert!(before.names == ["apply"] && !before.is_long);
        assert!(after(LONG_SAMPLES, &threads).is_long);
    }
}
