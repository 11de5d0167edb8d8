//! The `insight` thread, which samples the member's state every second (docs/design/insight.md).

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mainstay_config::Config;
use mainstay_env_os::{ProcessTimes, RunQueueWaits, threads};
use mainstay_events::{ClusterEvent, EventKind};
use mainstay_insight::{
    DynamicSettings, InsightCollector, contain_panic, latency_bucket_index, unix_now_ms,
};
use mainstay_member_runtime::{DiskState, MemberHandle};
use mainstay_proto::mainstaypb::{self as pb, delay::Kind};
use mainstay_types::{MemberId, Term};

const PERIOD: Duration = Duration::from_secs(1);
/// Minimum time between two measurements of the key groups' sizes.
const GROUP_SIZES_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum time between two writes of the history file, except at shutdown.
const SAVE_INTERVAL: Duration = Duration::from_mins(1);
/// Delays that add up to less than this within one period are not recorded.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// How long shutdown waits for the history file to be written.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// The size limit for loading the history file, and the free disk space required to write it.
const HISTORY_FILE_BYTES_MAX: u64 = 32 << 20;

/// Creates the shared state that holds the member's request counts, events and runtime settings.
pub(crate) fn new(config: &Config) -> Arc<InsightCollector> {
    Arc::new(InsightCollector::new(DynamicSettings::new(config), config.insight))
}

/// A handle to the `insight` thread.
pub(crate) struct InsightThread {
    /// Dropping this sender stops the thread.
    stop_tx: Sender<()>,
    /// Disconnects when the thread exits.
    exit_rx: Receiver<()>,
}

impl InsightThread {
    pub(crate) fn start(
        insight: Arc<InsightCollector>,
        handle: MemberHandle,
    ) -> io::Result<InsightThread> {
        let (stop_tx, stop_rx) = mpsc::channel();
        let (exit_tx, exit_rx) = mpsc::channel::<()>();
        threads::spawn("insight", move || {
            contain_panic(|| load_history(&insight, &history_path(&handle)));

            let run_sampler =
                || PeriodSampler::new(Arc::clone(&insight), handle.clone()).run(&stop_rx);
            // After a panic, wait for one period and restart, unless the member is stopping.
            while contain_panic(run_sampler).is_none() {
                if stop_rx.recv_timeout(PERIOD) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            drop(exit_tx);
        })?;
        Ok(InsightThread { stop_tx, exit_rx })
    }

    /// Stops the thread, and waits briefly for it to save the history for the next startup.
    pub(crate) fn finish(self) {
        drop(self.stop_tx);
        let _ = self.exit_rx.recv_timeout(FINISH_TIMEOUT);
    }
}

fn history_path(handle: &MemberHandle) -> PathBuf {
    handle.options().layout().insight_file()
}

/// Loads the history saved by the previous process.
fn load_history(insight: &InsightCollector, path: &Path) {
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.len() < HISTORY_FILE_BYTES_MAX)
        && let Some((bytes, mut history)) = std::fs::read(path).ok().zip(insight.lock_history())
    {
        history.load(&bytes);
    }
}

/// A write of the history file. It has a thread of its own, because the incident that causes it is
/// often a disk that hangs.
struct HistorySave {
    start_time: Instant,
    thread: JoinHandle<()>,
}

impl HistorySave {
    fn start(path: PathBuf, bytes: Vec<u8>) -> io::Result<HistorySave> {
        let thread = threads::spawn("insight-save", move || {
            // Errors are ignored, because the member does not depend on this file.
            let _ = write_history(&path, &bytes);
        })?;
        Ok(HistorySave { start_time: Instant::now(), thread })
    }

    fn allows_next_save(&self) -> bool {
        self.thread.is_finished() && self.start_time.elapsed() >= SAVE_INTERVAL
    }

    fn wait(self) {
        // If the thread panicked, the panic hook has already reported it.
        let _ = self.thread.join();
    }
}

/// Does not sync: losing the history is harmless, and a sync could delay those of the WAL.
fn write_history(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    mainstay_env_os::create_private_file(&temp_path)?.write_all(bytes)?;
    std::fs::rename(temp_path, path)
}

/// The state of the `insight` thread: the cumulative totals at the end of the previous period.
struct PeriodSampler {
    insight: Arc<InsightCollector>,
    handle: MemberHandle,
    path: PathBuf,
    period_start: Instant,
    total_paused_time: Duration,
    process_times: ProcessTimes,
    run_queue_waits: RunQueueWaits,
    fsync_counts: Vec<u64>,
    leader: (MemberId, Term),
    /// The time and applied index at which the sizes of the key groups were last measured.
    last_size_measurement: Option<(Instant, u64)>,
}

impl PeriodSampler {
    fn new(insight: Arc<InsightCollector>, handle: MemberHandle) -> PeriodSampler {
        let path = history_path(&handle);
        let period_start = Instant::now();
        let total_paused_time = handle.total_paused_time();
        let process_times = ProcessTimes::read();
        let fsync_counts = handle.stats().wal_fsync.counts();
        PeriodSampler {
            insight,
            handle,
            path,
            period_start,
            total_paused_time,
            process_times,
            run_queue_waits: RunQueueWaits::default(),
            fsync_counts,
            leader: Default::default(),
            last_size_measurement: None,
        }
    }

    fn run(mut self, stop_rx: &Receiver<()>) {
        let mut last_save = None::<HistorySave>;
        loop {
            let is_stopping = stop_rx.recv_timeout(PERIOD) != Err(RecvTimeoutError::Timeout);

            self.insight.settings.expire(unix_now_ms());
            self.record_leader_change();
            let (period, delays) = self.measure_period();

            // If a report has the history locked, the requests count toward the next period.
            let mut encoded_history = None;
            if let Some(mut history) = self.insight.lock_history() {
                history.close_period(period, delays);
                let may_save = last_save.as_ref().is_none_or(HistorySave::allows_next_save);
                if is_stopping || (may_save && history.take_incident()) {
                    encoded_history = Some(history.save(unix_now_ms()));
                }
            }

            if let Some(bytes) = encoded_history.filter(|_| self.should_save_history()) {
                // Only the save at shutdown can find the previous one unfinished.
                if let Some(previous_save) = last_save.take() {
                    previous_save.wait();
                }
                last_save = HistorySave::start(self.path.clone(), bytes).ok();
            }

            if is_stopping {
                if let Some(save) = last_save {
                    save.wait();
                }
                return;
            }
        }
    }

    /// Records an election event if the leader or term has changed. All members use the same
    /// message, so that reports can remove the duplicates.
    fn record_leader_change(&mut self) {
        let status = self.handle.raft_status();
        if status.leader != MemberId::NONE && (status.leader, status.term) != self.leader {
            self.leader = (status.leader, status.term);
            let message = format!("{} leads in term {}", status.leader, status.term);
            self.insight.events.record(ClusterEvent {
                kind: EventKind::Election,
                subject: Some(status.leader),
                text: message,
                detail: String::new(),
            });
        }
    }

    /// Returns the member's state and the delays since the previous call.
    fn measure_period(&mut self) -> (pb::Period, Vec<pb::Delay>) {
        let period_length = std::mem::replace(&mut self.period_start, Instant::now()).elapsed();
        // This thread cannot measure pauses itself, because it also waits for the disk.
        let paused_time = self.handle.total_paused_time().saturating_sub(self.total_paused_time);
        self.total_paused_time += paused_time;
        // Read these immediately, so that a pause and the delays it causes fall into one period.
        let recent_delays = self.handle.recent_delays(period_length);
        let end_ms = unix_now_ms();

        let previous_times = std::mem::replace(&mut self.process_times, ProcessTimes::read());
        let cpu_time = self.process_times.cpu.saturating_sub(previous_times.cpu);
        let throttled_time = self.process_times.throttled.saturating_sub(previous_times.throttled);
        // Skip this on an idle member, where reading every thread's statistics would be a
        // large share of its CPU usage.
        let cpu_wait = if cpu_time >= period_length / 100 {
            self.run_queue_waits.sample_longest_wait()
        } else {
            Duration::ZERO
        };

        let backend = self.handle.backend();
        let start_ms = end_ms - period_length.as_millis() as i64;
        let delays = [
            (Kind::Disk, recent_delays.disk),
            (Kind::Apply, recent_delays.apply),
            (Kind::Throttled, throttled_time),
            (Kind::CpuWait, cpu_wait),
            (Kind::Paused, paused_time),
        ];
        let to_proto = |(kind, duration): (Kind, Duration)| pb::Delay {
            kind: kind.into(),
            start: start_ms,
            end: end_ms,
            micros: duration.min(period_length).as_micros() as u64,
        };

        let period = pb::Period {
            start: start_ms,
            end: end_ms,
            revision: self.handle.revision(),
            db_bytes: backend.size(),
            db_bytes_in_use: backend.size_in_use(),
            resident_bytes: self.process_times.resident_bytes,
            watchers: self.handle.stats().watchers.get().cast_unsigned(),
            is_leader: self.handle.is_leader(),
            cpu_micros: cpu_time.as_micros() as u64,
            throttled_micros: throttled_time.as_micros() as u64,
            syncs: self.take_fsync_histogram(),
            sizes: self.measure_group_sizes_if_due(),
            ..pb::Period::default()
        };
        let significant_delays = delays
            .into_iter()
            .filter(|(_, duration)| *duration >= DELAY_MIN)
            .map(to_proto)
            .collect();
        (period, significant_delays)
    }

    /// Returns a latency histogram of the WAL syncs since the previous call.
    fn take_fsync_histogram(&mut self) -> Vec<u64> {
        let previous_counts =
            std::mem::replace(&mut self.fsync_counts, self.handle.stats().wal_fsync.counts());

        // Bucket bounds double in both histograms, but the metric's first bound is 1 ms.
        let mut buckets = vec![0; latency_bucket_index(1000)];
        for (count, previous_count) in self.fsync_counts.iter().zip(previous_counts) {
            buckets.push(count - previous_count);
        }

        while buckets.last() == Some(&0) {
            buckets.pop();
        }
        buckets
    }

    fn measure_group_sizes_if_due(&mut self) -> Vec<pb::UsageRow> {
        let applied_index = self.handle.raft_status().applied.0;
        let is_up_to_date = self.last_size_measurement.is_some_and(|(time, index)| {
            time.elapsed() < GROUP_SIZES_INTERVAL || index == applied_index
        });
        if is_up_to_date || !self.insight.counts_requests() {
            return Vec::new();
        }

        let Ok(key_index) = self.handle.view().map(|view| view.key_index().clone()) else {
            return Vec::new();
        };
        self.last_size_measurement = Some((Instant::now(), applied_index));
        let request = pb::UsageRequest { by_group: true, limit: 32, ..Default::default() };
        mainstay_insight::report_usage(&key_index, &request).rows
    }

    fn should_save_history(&self) -> bool {
        self.insight.counts_requests()
            && self.handle.disk_state() == DiskState::HasFreeSpace
            && self.handle.disk_free_bytes() >= HISTORY_FILE_BYTES_MAX
    }
}
