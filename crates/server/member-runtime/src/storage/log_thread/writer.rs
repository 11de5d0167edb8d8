//! Writes batches to the WAL, records metrics, and handles a full disk.
//!
//! # Invariants
//!
//! - A received snapshot is first in its batch. It is written before all entries of the batch, so
//!   entries of an earlier request would wrongly continue the snapshot.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_env::{Clock, Disk};
use mainstay_events::EventSink;
use mainstay_failpoints::fail_point;
use mainstay_raft::{Entry, HardState, Message, Snapshot, WriteId};
use mainstay_types::Index;
use mainstay_types::limits::{KEPT_LOG_FREE_BYTES_MIN, LOG_RESERVE_BYTES};
use mainstay_wal::{SnapshotRecord, Wal, WalError, WritePhase, snap};

use super::progress::{SLOW_SYNC_THRESHOLD, SyncProgress};
use crate::archive::ArchiveLink;
use crate::hooks::{self, RuntimeHooks};
use crate::stats::Stats;
use crate::storage::space_monitor::{DiskUser, SpaceMonitor};

/// Delay before preparing a segment is retried after a failure.
const SEGMENT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A write requested by Raft. Once it is durable, `write_id` is reported back.
#[derive(Default)]
pub(crate) struct PersistRequest {
    /// Snapshot that replaces the log, stored before everything else.
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) must_sync: bool,
    pub(crate) write_id: WriteId,
    /// Messages to send once this write and all earlier ones are durable.
    pub(crate) then_send: Vec<Message>,
}

impl PersistRequest {
    /// Returns the memory that this request holds while it is queued, in bytes.
    pub(super) fn memory_bytes(&self) -> u64 {
        let entry_bytes: u64 = self.entries.iter().map(Entry::memory_bytes).sum();
        entry_bytes + (size_of::<Self>() + size_of_val(&*self.then_send)) as u64
    }
}

/// Several requests merged into one write.
///
/// [`LogWriter::save`] removes whatever the WAL has accepted, so that the batch can be retried on a
/// full disk without duplicating records.
#[derive(Default)]
pub(super) struct PersistBatch {
    snapshot: Option<Box<Snapshot>>,
    hard_state: Option<HardState>,
    entries: Vec<Entry>,
    pub(super) must_sync: bool,
    /// Record of this member's own snapshot, written last.
    pub(super) local_snapshot: Option<SnapshotRecord>,
    /// Index up to which segments are released once the batch is durable.
    release_index: Option<Index>,
    pub(super) then_send: Vec<Message>,
    pub(super) last_write_id: Option<WriteId>,
    /// Number of merged requests.
    pub(super) count: usize,
    /// Sum of [`PersistRequest::memory_bytes`] over the merged requests.
    pub(super) bytes: u64,
}

impl PersistBatch {
    pub(super) fn add(&mut self, request: PersistRequest) {
        self.bytes += request.memory_bytes();
        if let Some(snapshot) = request.snapshot {
            assert!(
                self.count == 0,
                "a received snapshot must be first in its batch: snapshot {} follows {} requests",
                snapshot.index,
                self.count
            );
            self.snapshot = Some(snapshot);
        }

        self.hard_state = request.hard_state.or(self.hard_state.take());
        if self.entries.is_empty() {
            self.entries = request.entries;
        } else {
            self.entries.extend(request.entries);
        }

        self.then_send.extend(request.then_send);
        self.must_sync |= request.must_sync;
        self.last_write_id = Some(request.write_id);
        self.count += 1;
    }
}

/// Where a [`LogWriter`] stores its files, and how many it keeps.
pub(crate) struct LogStorage {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) space: SpaceMonitor,
    pub(crate) snap_dir: PathBuf,
    /// Number of WAL segments to keep; 0 keeps all.
    pub(crate) max_wals: usize,
}

/// Owns the WAL, measures its writes, and reports a full disk to the [`SpaceMonitor`].
pub(crate) struct LogWriter {
    wal: Wal,
    max_wals: usize,
    /// Reports which additional segments must be kept for the archive.
    pub(crate) archive: Option<Arc<ArchiveLink>>,
    /// Index of the oldest entry that a follower needs, or `u64::MAX`.
    pub(super) oldest_needed_index: Arc<AtomicU64>,
    disk: Arc<dyn Disk>,
    snap_dir: PathBuf,
    pub(super) clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    space: SpaceMonitor,
    hooks: Arc<dyn RuntimeHooks>,
    /// When to retry preparing the next segment after a failure.
    segment_retry_at: Duration,
    /// Index of the newest snapshot received from a leader since startup.
    received_snapshot_index: Index,
    /// Whether a write has failed. Any later write would leave a gap.
    has_failed: bool,
    pub(super) progress: Arc<SyncProgress>,
}

impl LogWriter {
    pub(crate) fn new(
        mut wal: Wal,
        storage: LogStorage,
        clock: &Arc<dyn Clock>,
        stats: &Arc<Stats>,
        hooks: Arc<dyn RuntimeHooks>,
    ) -> LogWriter {
        let LogStorage { disk, space, snap_dir, max_wals } = storage;
        let space_monitor = space.clone();
        wal.set_disk_full_handler(Box::new(move |_| space_monitor.release_reserve(DiskUser::Log)));

        let mut writer = LogWriter {
            wal,
            max_wals,
            archive: None,
            oldest_needed_index: Arc::new(AtomicU64::new(u64::MAX)),
            disk,
            snap_dir,
            clock: Arc::clone(clock),
            stats: Arc::clone(stats),
            space,
            hooks,
            segment_retry_at: Duration::ZERO,
            received_snapshot_index: Index(0),
            has_failed: false,
            progress: Arc::default(),
        };
        writer.observe_syncs();
        writer
    }

    /// Makes a batch durable.
    ///
    /// # Errors
    /// After an error that [allows a retry](WalError::may_retry), the batch must be saved again
    /// before any other. All other errors are fatal.
    pub(super) fn save(&mut self, batch: &mut PersistBatch) -> Result<(), WalError> {
        if self.has_failed {
            return Err(WalError::Stopped);
        }

        self.wal.set_grow_only(self.space.is_wal_low_on_space());
        let result = self.measure_write(|writer| writer.write_batch(batch));
        match &result {
            Ok(()) => {
                let was_waiting = self.space.set_log_waiting(false);
                if was_waiting {
                    mainstay_events::emit!(
                        self.stats.cluster_events,
                        Disk,
                        info,
                        "there is space for the log again: the waiting entries are on the disk"
                    );
                }
            }
            Err(error) if error.may_retry() => {
                // The next attempt must sync the records that are still buffered in the WAL.
                batch.must_sync = true;
                self.report_full_disk(error);
            }
            Err(_) => self.has_failed = true,
        }
        result
    }

    fn write_batch(&mut self, batch: &mut PersistBatch) -> Result<(), WalError> {
        if let Some(snapshot) = &batch.snapshot {
            fail_point!("raftBeforeSaveSnap");
            self.save_snap_file(snapshot)?;
        }
        let received_snapshot = batch.snapshot.take();
        if let Some(snapshot) = &received_snapshot {
            batch.release_index = Some(snapshot.index);
            self.received_snapshot_index = snapshot.index;
            self.record_received_snapshot(snapshot, batch.hard_state)?;
            fail_point!("raftAfterSaveSnap");
        }

        fail_point!("raftBeforeSave");
        let entries = std::mem::take(&mut batch.entries);
        let save_start = self.clock.now();
        self.wal.save(batch.hard_state.take().as_ref(), &entries, batch.must_sync)?;
        if !entries.is_empty() {
            self.wal.record_save_time(self.clock.now().saturating_sub(save_start));
        }
        fail_point!("raftAfterSave");

        // A slow committer may deliver a snapshot older than the received one. Skip it, because
        // etcd starts from the last snapshot record rather than the one with the highest index.
        if let Some(snapshot_record) = batch.local_snapshot.take()
            && (snapshot_record.index > self.received_snapshot_index
                || self.hooks.has_planted_bug(hooks::SafetyStep::DropLateSnapshotRecord))
        {
            batch.release_index = batch.release_index.max(Some(snapshot_record.index));
            self.record_local_snapshot(&snapshot_record)?;
        }

        if let Some(index) = batch.release_index {
            self.release_segments(index)?;
        }
        if received_snapshot.is_some() {
            fail_point!("raftAfterWALRelease");
        }
        Ok(())
    }

    fn save_snap_file(&self, snapshot: &Snapshot) -> Result<(), WalError> {
        // The `.snap` file is on the database's file system, so the reserve can make space for it.
        while let Err(error) = snap::save(&*self.disk, &self.snap_dir, snapshot) {
            if !error.may_retry() || !self.space.release_reserve(DiskUser::Db) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records a leader's snapshot, which replaces all earlier entries. Its database and `.snap`
    /// file must already be durable.
    fn record_received_snapshot(
        &mut self,
        snapshot: &Snapshot,
        hard_state: Option<HardState>,
    ) -> Result<(), WalError> {
        let snapshot_record = SnapshotRecord {
            index: snapshot.index,
            term: snapshot.term,
            conf_state: Some(snapshot.conf_state.clone()),
        };
        if self.hooks.has_planted_bug(hooks::SafetyStep::CommitReceivedSnapshot) {
            return self.wal.save_snapshot(&snapshot_record);
        }

        self.wal.save_received_snapshot(&snapshot_record, hard_state)?;
        tracing::info!(
            snapshot.index = snapshot.index.0,
            snapshot.term = snapshot.term.0,
            "saved a snapshot from the leader"
        );
        Ok(())
    }

    fn record_local_snapshot(&mut self, snapshot_record: &SnapshotRecord) -> Result<(), WalError> {
        let hard_state = self.wal.hard_state();
        if hard_state.commit < snapshot_record.index {
            // Applied entries are committed. Unless the log records that, startup after a crash
            // would skip this snapshot (disk.md 2.5).
            let hard_state = HardState { commit: snapshot_record.index, ..hard_state };
            self.wal.save(Some(&hard_state), &[], false)?;
        }

        fail_point!("raftBeforeWALSaveSnaphot");
        self.wal.save_snapshot(snapshot_record)
    }

    /// Releases the segments before `index` and purges old ones. Segments that the archive or a
    /// follower needs are kept as long as there is enough free space.
    fn release_segments(&mut self, index: Index) -> Result<(), WalError> {
        self.wal.release_segments_before(index)?;
        if self.max_wals == 0 {
            return Ok(());
        }

        let has_free_space = self.space.free_bytes() >= KEPT_LOG_FREE_BYTES_MIN;
        let follower_index = Index(self.oldest_needed_index.load(Ordering::Relaxed));
        let archive_retention = self.archive.as_ref().map(|archive| archive.log_retention());
        let mut segments_to_keep = self.max_wals;
        if has_free_space {
            if let Some(retention) = archive_retention {
                let archive_segments = self
                    .wal
                    .count_segments_from(retention.first_index)?
                    .min(retention.max_segments);
                segments_to_keep = segments_to_keep.max(archive_segments);
            }
            segments_to_keep = segments_to_keep.max(self.wal.count_segments_from(follower_index)?);
        }

        self.wal.purge(segments_to_keep)?;
        Ok(())
    }

    fn report_full_disk(&self, error: &WalError) {
        if self.space.set_log_waiting(true) {
            mainstay_events::emit!(
                self.stats.cluster_events,
                Disk,
                warn,
                error = %error,
                "free-bytes" = self.space.free_bytes(),
                "no space on the disk for the log: nothing is acknowledged until there is"
            );
        }
    }

    /// Runs `write`, records its duration, and warns if the disk was slow.
    fn measure_write<T>(&mut self, write: impl FnOnce(&mut LogWriter) -> T) -> T {
        let start = self.clock.now();
        self.progress.begin_write(start);
        self.stats.log_delays.begin(start);

        let result = write(self);

        let end = self.clock.now();
        let elapsed = end.saturating_sub(start);
        self.stats.log_delays.end(start, elapsed);
        if self.progress.end_write(end, elapsed) {
            warn_about_slow_sync(&self.stats.cluster_events, elapsed, self.wal.dir());
        }
        result
    }

    /// Installs an observer that records the WAL's write and sync metrics.
    fn observe_syncs(&mut self) {
        let clock = Arc::clone(&self.clock);
        let stats = Arc::clone(&self.stats);
        let mut phase_start = Duration::ZERO;
        self.wal.set_observer(Box::new(move |phase| {
            let now = clock.now();
            let elapsed = now.saturating_sub(phase_start);
            phase_start = now;

            match phase {
                WritePhase::Write => {}
                WritePhase::Sync(bytes) => {
                    fail_point!("walBeforeSync");
                    stats.wal_write.observe(elapsed);
                    stats.wal_write_bytes.inc_by(i64::try_from(bytes).unwrap_or(i64::MAX));
                }
                WritePhase::Done => {
                    fail_point!("walAfterSync");
                    stats.wal_fsync.observe(elapsed);
                }
            }
        }));
    }

    /// Returns when to prepare the next segment, or `None` if one is already prepared.
    pub(super) fn segment_preallocation_time(&self) -> Option<Duration> {
        (!self.wal.has_prepared_segment()).then_some(self.segment_retry_at)
    }

    fn should_preallocate_segment(&self) -> bool {
        self.segment_preallocation_time().is_some_and(|due| due <= self.clock.now())
    }

    /// Syncs the WAL, so that the latest commit index is durable even if no entry came after it.
    pub(super) fn sync_at_shutdown(&mut self) -> Result<(), WalError> {
        self.wal.save(None, &[], true)
    }

    /// Preallocates the next segment if that is due, so that a later write need not wait for it.
    pub(super) fn prepare_next_segment(&mut self) {
        self.wal.set_grow_only(self.space.is_wal_low_on_space());
        if !self.should_preallocate_segment() {
            return;
        }

        let Err(error) = self.measure_write(|writer| writer.wal.prepare_next_segment()) else {
            return;
        };
        // This is not fatal, because switching to the next segment retries and reports any failure.
        self.segment_retry_at = self.clock.now() + SEGMENT_RETRY_INTERVAL;
        if !error.is_disk_full() {
            tracing::warn!(error = %error, "failed to prepare the next WAL segment");
        } else if self.wal.spare_bytes() < LOG_RESERVE_BYTES {
            self.space.check_log_headroom();
        }
    }
}

/// Logs etcd's "slow fdatasync" warning with an added path. Alert rules match its text and fields.
pub(crate) fn warn_about_slow_sync(events: &EventSink, elapsed: Duration, path: &Path) {
    mainstay_events::emit!(
        events,
        Stall,
        warn,
        took = ?elapsed,
        "expected-duration" = ?SLOW_SYNC_THRESHOLD,
        path = %path.display(),
        "slow fdatasync"
    );
}
