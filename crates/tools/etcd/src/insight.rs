//! The thread `insight`, which ends a period once per second (docs/design/insight.md).

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use mainstay_config::Config;
use mainstay_env_os::{ProcessTimes, RunQueueWaits};
use mainstay_events::{ClusterEvent, EventKind};
use mainstay_insight::{Insight, Settings, bucket_of, contained, now};
use mainstay_member_runtime::{DiskState, Handle};
use mainstay_proto::mainstaypb::{self as pb, delay::Kind};
use mainstay_types::{MemberId, Term};

const PERIOD: Duration = Duration::from_secs(1);
/// Least time between two sums of the groups, and between two writes of the file.
const MINUTE: Duration = Duration::from_secs(60);
/// A shorter loss of time within a period is not kept.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// Time for which the end of the process waits for the file.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// The file is written only on a disk with this many free bytes, and read only up to this size.
const FILE_ROOM_BYTES: u64 = 32 << 20;

/// Returns the member's counts, events and runtime settings.
pub(crate) fn new(config: &Config) -> Arc<Insight> {
    Arc::new(Insight::new(Settings::new(config), config.insight))
}

/// The running thread.
pub(crate) struct Collector {
    /// Dropping it ends the thread.
    stop: Sender<()>,
    ended: Receiver<()>,
}

impl Collector {
    pub(crate) fn start(insight: Arc<Insight>, handle: Handle) -> io::Result<Collector> {
        let (stop, stopped) = mpsc::channel();
        let (alive, ended) = mpsc::channel::<()>();
        std::thread::Builder::new().name("insight".into()).spawn(move || {
            contained(|| load(&insight, &file_of(&handle)));
            let run = || Thread::new(Arc::clone(&insight), handle.clone()).run(&stopped);
            while contained(run).is_none()
                && stopped.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout)
            {}
            drop(alive);
        })?;
        Ok(Collector { stop, ended })
    }

    /// Waits a bounded time for the file for the next start.
    pub(crate) fn finish(self) {
        drop(self.stop);
        let _ = self.ended.recv_timeout(FINISH_TIMEOUT);
    }
}

fn file_of(handle: &Handle) -> PathBuf {
    handle.options().layout().insight()
}

/// Takes over the past of the last process.
fn load(insight: &Insight, path: &Path) {
    if std::fs::metadata(path).is_ok_and(|found| found.len() < FILE_ROOM_BYTES)
        && let Some((bytes, mut past)) = std::fs::read(path).ok().zip(insight.past())
    {
        past.load(&bytes);
    }
}

/// The totals at the end of the last period.
struct Thread {
    insight: Arc<Insight>,
    handle: Handle,
    path: PathBuf,
    ended: Instant,
    times: ProcessTimes,
    waits: RunQueueWaits,
    syncs: Vec<u64>,
    leader: (MemberId, Term),
    /// Time of the last sum of the groups, and the applied index then.
    summed: Option<(Instant, u64)>,
}

impl Thread {
    fn new(insight: Arc<Insight>, handle: Handle) -> Thread {
        let path = file_of(&handle);
        let ended = Instant::now();
        let times = ProcessTimes::read();
        let syncs = handle.stats().wal_fsync.counts();
        Thread {
            insight,
            handle,
            path,
            ended,
            times,
            waits: RunQueueWaits::default(),
            syncs,
            leader: Default::default(),
            summed: None,
        }
    }

    fn run(mut self, stopped: &Receiver<()>) {
        let mut saved = None::<Instant>;
        loop {
            let asleep = Instant::now();
            let is_last = stopped.recv_timeout(PERIOD) != Err(RecvTimeoutError::Timeout);
            self.insight.settings.expire(now());
            self.note_leader();
            let (state, delays) = self.measure(asleep.elapsed().saturating_sub(PERIOD));
            // If a report keeps the past, the requests count in the next period.
            let file = self.insight.past().and_then(|mut past| {
                past.close_period(state, delays);
                (is_last || saved.is_none_or(|at| at.elapsed() >= MINUTE) && past.take_incident())
                    .then(|| past.save(now()))
            });
            if let Some(bytes) = file {
                saved = Some(Instant::now());
                // The member needs nothing of this file.
                let _ = self.save(&bytes);
            }
            if is_last {
                return;
            }
        }
    }

    /// Every member words this event alike, so that a report can drop the copies.
    fn note_leader(&mut self) {
        let status = self.handle.raft_status();
        if status.leader != MemberId::NONE && (status.leader, status.term) != self.leader {
            self.leader = (status.leader, status.term);
            let text = format!("{} leads in term {}", status.leader, status.term);
            self.insight.events.record(ClusterEvent {
                kind: EventKind::Election,
                subject: Some(status.leader),
                text,
                detail: String::new(),
            });
        }
    }

    /// Returns the member's state and its delays since the last call. The thread has woken `late`.
    fn measure(&mut self, late: Duration) -> (pb::Period, Vec<pb::Delay>) {
        let length = std::mem::replace(&mut self.ended, Instant::now()).elapsed();
        let before = std::mem::replace(&mut self.times, ProcessTimes::read());
        let cpu = self.times.cpu.saturating_sub(before.cpu);
        let throttled = self.times.throttled.saturating_sub(before.throttled);
        // Reading all threads would be a large part of an idle member's work.
        let wait = if cpu >= length / 100 { self.waits.longest() } else { Duration::ZERO };
        let [disk, apply] = self.handle.delays(length);
        let end = now();
        let backend = self.handle.backend();
        let start = end - length.as_millis() as i64;
        let delays = [
            (Kind::Disk, disk),
            (Kind::Apply, apply),
            (Kind::Throttled, throttled),
            (Kind::CpuWait, wait),
            (Kind::Paused, late),
        ];
        let delay = |(kind, time): (Kind, Duration)| pb::Delay {
            kind: kind.into(),
            start,
            end,
            micros: time.min(length).as_micros() as u64,
        };
        let state = pb::Period {
            start,
            end,
            revision: self.handle.view().revision(),
            db_bytes: backend.size(),
            db_bytes_in_use: backend.size_in_use(),
            resident_bytes: self.times.resident_bytes,
            watchers: self.handle.stats().watchers.get().cast_unsigned(),
            is_leader: self.handle.leads(),
            cpu_micros: cpu.as_micros() as u64,
            throttled_micros: throttled.as_micros() as u64,
            ..pb::Period::default()
        };
        let state = pb::Period { syncs: self.new_syncs(), sizes: self.sizes_if_due(), ..state };
        (state, delays.into_iter().filter(|(_, time)| *time >= DELAY_MIN).map(delay).collect())
    }

    fn new_syncs(&mut self) -> Vec<u64> {
        let before = std::mem::replace(&mut self.syncs, self.handle.stats().wal_fsync.counts());
        // The first bucket of the metric ends at a millisecond, and the others double too.
        let mut buckets = vec![0; bucket_of(1000)];
        buckets.extend(self.syncs.iter().zip(before).map(|(now, before)| now - before));
        buckets.truncate(buckets.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1));
        buckets
    }

    fn sizes_if_due(&mut self) -> Vec<pb::UsageRow> {
        let applied = self.handle.raft_status().applied.0;
        if self.summed.is_some_and(|(at, index)| at.elapsed() < MINUTE || index == applied)
            || !self.insight.counts_requests()
        {
            return Vec::new();
        }
        self.summed = Some((Instant::now(), applied));
        let index = self.handle.view().key_index().clone();
        mainstay_insight::usage(
            &index,
            &pb::UsageRequest { by_group: true, limit: 32, ..Default::default() },
        )
        .rows
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        let has_room = self.handle.disk_state() == DiskState::HasRoom
            && self.handle.disk_space().0 >= FILE_ROOM_BYTES;
        if !has_room || !self.insight.counts_requests() {
            return Ok(());
        }
        let new = self.path.with_extension("new");
        mainstay_env_os::create_private_file(&new)?.write_all(bytes)?;
        std::fs::rename(new, &self.path)
    }
}
