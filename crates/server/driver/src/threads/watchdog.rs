//! Finds threads that have work and make no progress (docs/design/stuck-threads.md).
//!
//! The watchdog reads only atomics of the other threads, so no lock of theirs can stall it. The
//! logger has such a lock, so another thread logs the reports. Time is counted in samples, so a
//! pause of the whole process makes no thread look stuck.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mainstay_env_os::{ThreadProbe, ThreadState};
use parking_lot::Mutex;

use crate::stats::StuckThreads;

/// Time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Samples without progress after which a thread is stuck.
const STUCK_SAMPLES: u64 = 5;
/// Samples in which all stuck threads sleep, after which they count as deadlocked.
const DEADLOCK_SAMPLES: u64 = 25;
/// Samples between two warnings about one thread.
const WARN_SAMPLES: u64 = 30;
/// Most reports that wait for the logger.
pub(crate) const REPORTS_WAITING_MAX: usize = 256;

/// Progress of one thread, which the thread records and the watchdog reads.
pub(crate) struct Activity {
    pub(crate) name: String,
    /// Tells apart activities whose threads have one name.
    id: u64,
    /// Whether the thread exists to write to the disk, so that any wait may be one for the disk.
    writes_disk: bool,
    probe: ThreadProbe,
    turns: AtomicU64,
    /// Whether the last turn only waited for another part.
    is_blocked: AtomicBool,
    /// Time from which the thread has work, in milliseconds of the member's clock.
    due_ms: AtomicU64,
    /// Whether the thread was woken for input, and has not gone to sleep since.
    woken: Arc<AtomicBool>,
}

impl Activity {
    /// Records the start of a turn. The turn of a blocked part does not count.
    pub(crate) fn begin_turn(&self, is_blocked: bool) {
        self.due_ms.store(0, Ordering::Relaxed);
        self.is_blocked.store(is_blocked, Ordering::Relaxed);
        self.turns.fetch_add(u64::from(!is_blocked), Ordering::Relaxed);
    }

    /// Records that the thread has no work until input comes, or until `deadline`.
    pub(crate) fn rest_until(&self, deadline: Option<Duration>) {
        self.due_ms.store(deadline.map_or(u64::MAX, millis), Ordering::Relaxed);
    }

    fn has_work(&self, now: Duration) -> bool {
        self.due_ms.load(Ordering::Relaxed) <= millis(now) || self.woken.load(Ordering::Relaxed)
    }

    /// Returns whether the thread may go on without a restart: it computes, or waits for a disk.
    fn may_go_on(&self) -> bool {
        match self.probe.state() {
            Some(ThreadState::Working) | None => true,
            Some(ThreadState::Held) => self.writes_disk,
            Some(ThreadState::Sleeping) => false,
        }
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
    pub(crate) fn add_current(&self, woken: Arc<AtomicBool>, writes_disk: bool) -> Arc<Activity> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let activity = Arc::new(Activity {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            name: std::thread::current().name().unwrap_or("unnamed").to_owned(),
            writes_disk,
            probe: ThreadProbe::of_current(),
            turns: AtomicU64::new(0),
            is_blocked: AtomicBool::new(false),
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
    Deadlock { threads: String },
}

impl Report {
    pub(crate) fn log(&self) {
        match self {
            Report::Stuck { thread, took } => {
                tracing::warn!(thread, ?took, "a thread has work and makes no progress")
            }
            Report::Recovered { thread, took } => {
                tracing::info!(thread, ?took, "a stuck thread makes progress again")
            }
            Report::Deadlock { threads } => tracing::error!(
                threads,
                "stuck threads neither compute nor wait for the disk; restart the member"
            ),
        }
    }
}

/// Results of the earlier samples.
#[derive(Default)]
pub(crate) struct Watchdog {
    /// Turns of each activity, and the samples since they last grew or its thread had no work.
    seen: BTreeMap<u64, (u64, u64)>,
    /// Samples in a row in which threads were stuck, and none of them might go on.
    sleeping_for: u64,
    /// Lines for the log, which the caller takes.
    pub(crate) reports: Vec<Report>,
}

impl Watchdog {
    /// Takes a sample. `is_log_writing` tells that some thread writes the log,
    /// perhaps under raft's lock.
    pub(crate) fn sample(
        &mut self,
        threads: &[Arc<Activity>],
        now: Duration,
        is_log_writing: bool,
    ) -> StuckThreads {
        let stuck: Vec<_> = threads.iter().filter(|thread| self.is_stuck(thread, now)).collect();
        // A blocked part may wait for a full disk, so only the other threads tell of a deadlock.
        let causes: Vec<_> =
            stuck.iter().filter(|thread| !thread.is_blocked.load(Ordering::Relaxed)).collect();
        let all_sleep = !causes.is_empty() && !causes.iter().any(|thread| thread.may_go_on());
        self.sleeping_for = if all_sleep && !is_log_writing { self.sleeping_for + 1 } else { 0 };
        let names: Vec<String> = stuck.iter().map(|thread| thread.name.clone()).collect();
        if self.sleeping_for == DEADLOCK_SAMPLES {
            self.reports.push(Report::Deadlock { threads: names.join(", ") });
        }
        StuckThreads { names, is_deadlock: self.sleeping_for >= DEADLOCK_SAMPLES }
    }

    fn is_stuck(&mut self, activity: &Activity, now: Duration) -> bool {
        let (turns, thread) = (activity.turns.load(Ordering::Relaxed), activity.name.clone());
        let (seen_turns, samples) = self.seen.entry(activity.id).or_default();
        let has_moved = std::mem::replace(seen_turns, turns) != turns;
        let took = SAMPLE_INTERVAL * u32::try_from(*samples + 1).unwrap_or(u32::MAX);
        if has_moved || !activity.has_work(now) {
            if std::mem::take(samples) >= STUCK_SAMPLES {
                self.reports.push(Report::Recovered { thread, took });
            }
            return false;
        }
        *samples += 1;
        if *samples % WARN_SAMPLES == STUCK_SAMPLES {
            self.reports.push(Report::Stuck { thread, took });
        }
        *samples >= STUCK_SAMPLES
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use mainstay_testing::until;

    use super::*;

    /// Returns the activity of a thread that sleeps until the sender is dropped.
    fn sleeping(name: &str) -> (Arc<Activity>, mpsc::Sender<()>) {
        let ((report, reported), (release, released)) = (mpsc::channel(), mpsc::channel());
        let thread = std::thread::Builder::new().name(name.to_owned());
        let sleep = move || {
            let _ = report.send(WatchedThreads::default().add_current(Arc::default(), false));
            let _ = released.recv();
        };
        thread.spawn(sleep).expect("a thread");
        let activity: Arc<Activity> = reported.recv().expect("it reports");
        until("the thread sleeps", || !activity.may_go_on());
        (activity, release)
    }

    fn after(samples: u64, threads: &[Arc<Activity>], is_log_writing: bool) -> StuckThreads {
        let mut watchdog = Watchdog::default();
        let sample = |n| watchdog.sample(threads, Duration::from_secs(n), is_log_writing);
        (0..samples).map(sample).last().expect("a sample")
    }

    #[test]
    fn only_a_thread_with_work_is_stuck() {
        let (apply, _release) = sleeping("apply");
        let names = |samples| after(samples, std::slice::from_ref(&apply), false).names;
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
        let ((one, _first), (other, _second)) = (sleeping("peer"), sleeping("peer"));
        assert_eq!(after(STUCK_SAMPLES - 1, &[one, other], false).names, [""; 0]);
    }

    #[test]
    fn a_blocked_part_is_stuck_and_neither_makes_nor_hides_a_deadlock() {
        let ((apply, _first), (committer, _second)) = (sleeping("apply"), sleeping("committer"));
        apply.begin_turn(true);
        assert_eq!(apply.turns.load(Ordering::Relaxed), 0);
        let threads = [apply, committer];
        let alone = after(100, &threads[..1], false);
        assert!(alone.names == ["apply"] && !alone.is_deadlock);
        assert!(after(100, &threads, false).is_deadlock);
    }

    /// A restart would begin a slow entry again, and does not mend a disk.
    #[test]
    fn a_thread_that_computes_or_a_slow_disk_is_no_deadlock() {
        let (consensus, _release) = sleeping("consensus");
        let computing = WatchedThreads::default().add_current(Arc::default(), false);
        let threads = [consensus, computing];
        assert!(!after(20, &threads[..1], false).is_deadlock);
        assert!(after(100, &threads[..1], false).is_deadlock);
        assert!(!after(100, &threads[..1], true).is_deadlock);
        assert!(!after(100, &threads, false).is_deadlock);
    }
}
