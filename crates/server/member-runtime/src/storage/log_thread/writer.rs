//! Writes batches to the WAL, with metrics and the state of the disk.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_env::{Clock, Disk};
use mainstay_events::Events;
use mainstay_failpoints::fail_point;
use mainstay_raft::{Entry, HardState, Mark, Message, Snapshot};
use mainstay_types::Index;
use mainstay_types::limits::{KEPT_LOG_FREE_BYTES_MIN, LOG_RESERVE_BYTES};
use mainstay_wal::{SnapshotMark, Step, Wal, WalError, snap};

use super::progress::{SLOW_SYNC, SyncProgress};
use crate::archive::ArchiveLink;
use crate::hooks::{self, Hooks};
use crate::stats::Stats;
use crate::storage::space_monitor::{DiskUser, SpaceMonitor};

/// Time between two attempts to prepare a segment on a full disk.
const SEGMENT_RETRY: Duration = Duration::from_secs(1);
/// Most bytes of a record beside the entry's own.
const RECORD_OVERHEAD_BYTES: u64 = 256;

/// Entries and hard state that must be durable before raft learns of `mark`.
#[derive(Default)]
pub(crate) struct Persist {
    /// Snapshot that replaces the log, stored before everything else.
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) must_sync: bool,
    pub(crate) mark: Mark,
    /// Messages that may leave once this persist and all before it are durable.
    pub(crate) then_send: Vec<Message>,
}

impl Persist {
    /// Returns the most bytes that this persist can take in the log.
    pub(super) fn bytes(&self) -> u64 {
        let entry = |entry: &Entry| entry.data.len() as u64 + RECORD_OVERHEAD_BYTES;
        // One record of hard state before the entries, and one after them.
        2 * RECORD_OVERHEAD_BYTES + self.entries.iter().map(entry).sum::<u64>()
    }
}

/// Several persists, merged into one write. [`LogWriter::save`] takes out what the WAL has
/// accepted, so that a batch can be saved again after a full disk.
#[derive(Default)]
pub(super) struct PersistBatch {
    snapshot: Option<Box<Snapshot>>,
    hard_state: Option<HardState>,
    entries: Vec<Entry>,
    pub(super) must_sync: bool,
    /// Record of this member's own snapshot, written last.
    pub(super) record: Option<SnapshotMark>,
    /// Index up to which segments are released once the batch is durable.
    release_to: Option<Index>,
    pub(super) then_send: Vec<Message>,
    pub(super) mark: Option<Mark>,
    /// Number of merged persists.
    pub(super) count: usize,
    /// Sum of their [`Persist::bytes`].
    pub(super) bytes: u64,
}

impl PersistBatch {
    pub(super) fn add(&mut self, persist: Persist) {
        self.bytes += persist.bytes();
        self.hard_state = persist.hard_state.or(self.hard_state.take());
        if self.entries.is_empty() {
            self.entries = persist.entries;
        } else {
            self.entries.extend(persist.entries);
        }
        // A persist with a snapshot comes first, so no other snapshot was merged before it.
        self.snapshot = persist.snapshot.or(self.snapshot.take());
        self.then_send.extend(persist.then_send);
        self.must_sync |= persist.must_sync;
        self.mark = Some(persist.mark);
        self.count += 1;
    }
}

/// The WAL, with its metrics and the state of its disk.
pub(crate) struct LogWriter {
    wal: Wal,
    max_wals: usize,
    /// Says which further segments the archive needs.
    pub(crate) archive: Option<Arc<ArchiveLink>>,
    /// The oldest entry that a follower needs, or `u64::MAX`.
    pub(super) kept_from: Arc<AtomicU64>,
    disk: Arc<dyn Disk>,
    snap_dir: PathBuf,
    pub(super) clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    space: SpaceMonitor,
    hooks: Arc<dyn Hooks>,
    /// When to retry a segment that did not fit.
    retry_at: Duration,
    /// Index of the newest snapshot that a leader has sent since the start.
    received: Index,
    /// Whether a write has failed. Any later write would leave a gap.
    failed: bool,
    pub(super) progress: Arc<SyncProgress>,
}

impl LogWriter {
    /// Creates a writer for `wal`, with the state of its disk, the directory of `.snap` files, and
    /// the number of segments to keep.
    pub(crate) fn new(
        mut wal: Wal,
        (space, snap_dir, max_wals): (SpaceMonitor, PathBuf, usize),
        disk: Arc<dyn Disk>,
        clock: &Arc<dyn Clock>,
        stats: &Arc<Stats>,
        hooks: Arc<dyn Hooks>,
    ) -> LogWriter {
        let reserve = space.clone();
        wal.when_full(Box::new(move |_| reserve.release_reserve(DiskUser::Log)));
        let mut writer = LogWriter {
            wal,
            max_wals,
            archive: None,
            kept_from: Arc::new(AtomicU64::new(u64::MAX)),
            disk,
            snap_dir,
            clock: Arc::clone(clock),
            stats: Arc::clone(stats),
            space,
            hooks,
            retry_at: Duration::ZERO,
            received: Index(0),
            failed: false,
            progress: Arc::default(),
        };
        writer.observe_syncs();
        writer
    }

    /// Makes a batch durable.
    ///
    /// # Errors
    /// After an error that [allows a retry](WalError::may_retry), the batch must be saved again
    /// before any other. Every other error is final.
    pub(super) fn save(&mut self, batch: &mut PersistBatch) -> Result<(), WalError> {
        if self.failed {
            return Err(WalError::Stopped);
        }
        self.wal.grow_only(self.space.is_log_short());
        let saved = self.timed(|writer| writer.save_all(batch));
        match &saved {
            Ok(()) if self.space.set_log_waiting(false) => {
                mainstay_events::emit!(
                    self.stats.cluster_events,
                    Disk,
                    info,
                    "there is space for the log again: the waiting entries are on the disk"
                );
            }
            Err(error) if error.may_retry() => {
                // The next attempt has to sync the records that wait in the WAL.
                batch.must_sync = true;
                self.report_full_disk(error);
            }
            done => self.failed = done.is_err(),
        }
        saved
    }

    fn save_all(&mut self, batch: &mut PersistBatch) -> Result<(), WalError> {
        if let Some(snapshot) = &batch.snapshot {
            fail_point!("raftBeforeSaveSnap");
            self.save_snap_file(snapshot)?;
        }
        let received = batch.snapshot.take();
        if let Some(snapshot) = &received {
            batch.release_to = Some(snapshot.index);
            self.received = snapshot.index;
            self.record_received(snapshot, batch.hard_state)?;
            fail_point!("raftAfterSaveSnap");
        }
        fail_point!("raftBeforeSave");
        let entries = std::mem::take(&mut batch.entries);
        self.wal.save(batch.hard_state.take().as_ref(), &entries, batch.must_sync)?;
        fail_point!("raftAfterSave");
        // A late committer may bring an older snapshot, and etcd starts from the last record.
        if let Some(mark) = batch.record.take()
            && (mark.index > self.received || self.hooks.skips(hooks::Step::DropLateSnapshotRecord))
        {
            batch.release_to = batch.release_to.max(Some(mark.index));
            self.record_own(&mark)?;
        }
        if let Some(index) = batch.release_to {
            self.release_to(index)?;
        }
        if received.is_some() {
            fail_point!("raftAfterWALRelease");
        }
        Ok(())
    }

    fn save_snap_file(&self, snapshot: &Snapshot) -> Result<(), WalError> {
        // The file lies beside the db.
        while let Err(error) = snap::save(&*self.disk, &self.snap_dir, snapshot) {
            if !error.may_retry() || !self.space.release_reserve(DiskUser::Db) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records a leader's snapshot, which replaces the log so far. The db and the `.snap` file are
    /// on the disk already.
    fn record_received(
        &mut self,
        snapshot: &Snapshot,
        hard_state: Option<HardState>,
    ) -> Result<(), WalError> {
        let mark = SnapshotMark {
            index: snapshot.index,
            term: snapshot.term,
            conf_state: Some(snapshot.conf_state.clone()),
        };
        if self.hooks.skips(hooks::Step::CommitReceivedSnapshot) {
            return self.wal.save_snapshot(&mark);
        }
        self.wal.save_received(&mark, hard_state)?;
        tracing::info!(
            snapshot.index = snapshot.index.0,
            snapshot.term = snapshot.term.0,
            "saved a snapshot from the leader"
        );
        Ok(())
    }

    fn record_own(&mut self, mark: &SnapshotMark) -> Result<(), WalError> {
        let state = self.wal.hard_state();
        if state.commit < mark.index {
            // Applied entries are committed. If the log did not say so, the next start after a
            // crash would skip this snapshot (disk.md 2.5).
            let state = HardState { commit: mark.index, ..state };
            self.wal.save(Some(&state), &[], false)?;
        }
        fail_point!("raftBeforeWALSaveSnaphot");
        self.wal.save_snapshot(mark)
    }

    fn release_to(&mut self, index: Index) -> Result<(), WalError> {
        self.wal.release_to(index)?;
        if self.max_wals > 0 {
            let has_room = self.space.free() >= KEPT_LOG_FREE_BYTES_MIN;
            let for_followers = (Index(self.kept_from.load(Ordering::Relaxed)), usize::MAX);
            let for_archive = self.archive.as_ref().map(|archive| archive.kept_log());
            let mut keep = self.max_wals;
            for (needed, most) in for_archive.into_iter().chain([for_followers]) {
                if has_room {
                    keep = keep.max(self.wal.segments_from(needed)?.min(most));
                }
            }
            self.wal.purge(keep)?;
        }
        Ok(())
    }

    fn report_full_disk(&self, error: &WalError) {
        if self.space.set_log_waiting(true) {
            mainstay_events::emit!(
                self.stats.cluster_events,
                Disk,
                warn,
                error = %error,
                "free-bytes" = self.space.free(),
                "no space on the disk for the log: nothing is acknowledged until there is"
            );
        }
    }

    /// Runs `work`, which writes, and warns if the disk was slow.
    fn timed<T>(&mut self, work: impl FnOnce(&mut LogWriter) -> T) -> T {
        let begun = self.clock.now();
        self.progress.begin(begun);
        self.stats.log_delays.begin(begun);
        let done = work(self);
        let ended = self.clock.now();
        let took = ended.saturating_sub(begun);
        self.stats.log_delays.end(begun, took);
        if self.progress.end(ended, took) {
            warn_of_slow_sync(&self.stats.cluster_events, took, self.wal.dir());
        }
        done
    }

    /// Starts to measure the writes of the log.
    fn observe_syncs(&mut self) {
        let clock = Arc::clone(&self.clock);
        let stats = Arc::clone(&self.stats);
        let mut begun = Duration::ZERO;
        self.wal.observe(Box::new(move |step| {
            let now = clock.now();
            let took = now.saturating_sub(std::mem::replace(&mut begun, now));
            match step {
                Step::Write => {}
                Step::Sync(bytes) => {
                    fail_point!("walBeforeSync");
                    stats.wal_write.observe(took);
                    stats.wal_write_bytes.inc_by(i64::try_from(bytes).unwrap_or(i64::MAX));
                }
                Step::Done => {
                    fail_point!("walAfterSync");
                    stats.wal_fsync.observe(took);
                }
            }
        }));
    }

    /// Returns when the next segment should be prepared, if there is none.
    pub(super) fn segment_due(&self) -> Option<Duration> {
        (!self.wal.has_prepared_segment()).then_some(self.retry_at)
    }

    fn wants_segment(&self) -> bool {
        self.segment_due().is_some_and(|due| due <= self.clock.now())
    }

    /// Writes the commit index at a clean stop, if no entry has carried it to the disk.
    pub(super) fn end(&mut self) -> Result<(), WalError> {
        self.wal.save(None, &[], true)
    }

    pub(super) fn prepare_next(&mut self) {
        self.wal.grow_only(self.space.is_log_short());
        if !self.wants_segment() {
            return;
        }
        let Err(error) = self.timed(|writer| writer.wal.prepare_next()) else { return };
        // Not fatal: the switch to the next segment tries again, and reports a failure.
        self.retry_at = self.clock.now() + SEGMENT_RETRY;
        if !error.is_full() {
            tracing::warn!(error = %error, "failed to prepare the next WAL segment");
        } else if self.wal.spare_bytes() < LOG_RESERVE_BYTES {
            self.space.check_room_of_log();
        }
    }
}

/// Logs etcd's warning, because alerts search for its text and fields. The path is an addition.
pub(crate) fn warn_of_slow_sync(events: &Events, took: Duration, path: &Path) {
    mainstay_events::emit!(
        events,
        Stall,
        warn,
        took = ?took,
        "expected-duration" = ?SLOW_SYNC,
        path = %path.display(),
        "slow fdatasync"
    );
}
