//! The link between a member and its archive (docs/design/backup-and-restore.md).
//!
//! The archiver reads entries from the WAL on disk, so no member thread ever waits for it. The
//! applier only publishes checkpoints, and the log thread only retains additional segments.
//!
//! An [`ArchiveCheckpoint`] records which log index and revision had been applied at a given time.
//! A *timeline* is one continuous history in the archive, and a *base* is a snapshot in it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use arc_swap::ArcSwap;
use mainstay_archive::{ArchiveCheckpoint, ArchiveKeeper, Archiver};
use mainstay_metrics::MetricsTable;
use mainstay_types::limits::{ARCHIVE_CHECKPOINTS_MAX, WAL_SEGMENT_BYTES};
use mainstay_types::{Index, Term};
use parking_lot::Mutex;

mainstay_metrics::declare! {
    /// Metrics of the archive.
    #[derive(Debug)]
    pub struct ArchiveStats {
        /// 1 on the member that writes the archive.
        active: Gauge = "mainstay_archive_active",
        /// 1 while another timeline keeps `--latest` from restoring this cluster.
        conflict: Gauge = "mainstay_archive_conflict",
        /// Number of the timeline with this member's history; 0 while there is none.
        timeline: Gauge = "mainstay_archive_timeline",
        /// Total number of failed attempts to write or maintain the archive.
        errors: Counter = "mainstay_archive_errors_total",
        /// Unix time at which the newest base was stored; 0 if there is none.
        base: Gauge = "mainstay_archive_base_timestamp_seconds",
        /// Unix time at which the oldest base was stored; 0 if there is none.
        oldest_base: Gauge = "mainstay_archive_oldest_base_timestamp_seconds",
        /// Unix time of the last successful `etcdctl archive verify`; 0 if none, or if one failed since.
        verified: Gauge = "mainstay_archive_verified_timestamp_seconds",
    }
    others {}
}

/// State shared between the member's threads and the archive's threads.
#[derive(Debug)]
pub struct ArchiveLink {
    /// `--archive-log-megabytes`, in segments.
    segments_max: usize,
    /// The applier's latest checkpoint, and the term of the entry at its index.
    pub(crate) applied: ArcSwap<(ArchiveCheckpoint, Term)>,
    /// Queues superseded checkpoints for the archiver: the last one from each millisecond.
    checkpoint_sender: SyncSender<ArchiveCheckpoint>,
    pub(crate) checkpoint_receiver: Mutex<Receiver<ArchiveCheckpoint>>,
    /// The first log index that the archiver still needs. Zero until the archiver has a
    /// position, so that the whole log is retained.
    first_needed_index: AtomicU64,
    /// This member has applied every write that was acknowledged before this Unix time.
    pub(crate) confirmed_until_ms: AtomicU64,
    /// The time up to which the timeline contains all writes.
    complete_until: Mutex<TimelinePoint>,
    /// The latest time to which a restore from the timeline is known to work.
    restorable_max: Mutex<TimelinePoint>,
    /// The `mainstay_archive_*` metrics.
    pub stats: ArchiveStats,
}

/// The WAL segments that must be retained for the archive.
pub(crate) struct ArchiveLogRetention {
    /// The first log index that the archiver still needs.
    pub(crate) first_index: Index,
    /// Maximum number of segments to retain for that purpose.
    pub(crate) max_segments: usize,
}

/// A point in time on a specific timeline.
#[derive(Clone, Copy, Debug, Default)]
struct TimelinePoint {
    timeline_id: u64,
    unix_ms: u64,
}

impl ArchiveLink {
    /// Creates a link that retains at most `log_bytes` of the WAL for the archive.
    pub fn new(log_bytes: u64) -> ArchiveLink {
        let (sender, receiver) = sync_channel(ARCHIVE_CHECKPOINTS_MAX / 2);
        ArchiveLink {
            segments_max: usize::try_from(log_bytes / WAL_SEGMENT_BYTES).unwrap_or(usize::MAX),
            applied: ArcSwap::default(),
            checkpoint_sender: sender,
            checkpoint_receiver: Mutex::new(receiver),
            first_needed_index: AtomicU64::new(0),
            confirmed_until_ms: AtomicU64::new(0),
            complete_until: Mutex::default(),
            restorable_max: Mutex::default(),
            stats: ArchiveStats::default(),
        }
    }

    /// Publishes an archive checkpoint after a batch of entries has been applied. Never blocks.
    pub(crate) fn publish(&self, index: Index, term: Term, revision: i64, wall_time: Duration) {
        let unix_ms = wall_time.as_millis() as u64;
        let new_checkpoint =
            ArchiveCheckpoint { index: index.0, revision, time: unix_ms, complete_until: 0 };
        let (old_checkpoint, _) = **self.applied.load();
        if new_checkpoint.index == old_checkpoint.index {
            return;
        }

        if old_checkpoint.index != 0 && old_checkpoint.time != new_checkpoint.time {
            // The new applied index is not published yet, so no finished linearizable read can have
            // needed the new entries. The old checkpoint thus has all writes up to the last read.
            let complete_until = self.confirmed_until_ms.load(Ordering::SeqCst);
            // If the archiver hangs and the queue is full, the checkpoint is dropped. Its
            // entries then get the timestamp of a later checkpoint.
            let _ = self
                .checkpoint_sender
                .try_send(ArchiveCheckpoint { complete_until, ..old_checkpoint });
        }

        self.applied.store(Arc::new((new_checkpoint, term)));
    }

    pub(crate) fn log_retention(&self) -> ArchiveLogRetention {
        ArchiveLogRetention {
            first_index: Index(self.first_needed_index.load(Ordering::Relaxed)),
            max_segments: self.segments_max,
        }
    }

    /// Records the success of a linearizable read that began at the Unix time `started_at`.
    pub fn record_linearizable_read(&self, started_at: Duration) {
        self.confirmed_until_ms.store(started_at.as_millis() as u64, Ordering::SeqCst);
    }

    /// Updates the log retention and the metrics from the archiver's current state.
    pub fn update(&self, archiver: &Archiver) {
        let position = archiver.position();
        if let Some(position) = position {
            self.first_needed_index.store(position.first_required_index().0, Ordering::Relaxed);
            *self.complete_until.lock() = TimelinePoint {
                timeline_id: position.timeline_id,
                unix_ms: position.complete_until,
            };
        }

        self.stats.active.set(archiver.is_writing().into());
        self.stats.timeline.set(position.map_or(0, |position| position.timeline).into());
    }

    /// Updates the metrics from the most recent listing of the archive store.
    pub fn update_base_snapshot_metrics(&self, keeper: &ArchiveKeeper) {
        self.stats.conflict.set(keeper.has_conflict().into());

        let timeline_id = keeper.timeline_id();
        let unix_ms = keeper.restorable_time_limit();
        *self.restorable_max.lock() = TimelinePoint { timeline_id, unix_ms };

        if let Some(health) = keeper.listed_health() {
            let to_seconds = |millis: u64| (millis / 1000).cast_signed();
            self.stats.base.set(to_seconds(health.newest_base));
            self.stats.oldest_base.set(to_seconds(health.oldest_base));
            self.stats.verified.set(to_seconds(health.verified_at));
        }
    }

    /// Adds the metrics to a scrape. The restorable time advances only on success, so the
    /// reported lag also grows while an archive thread hangs.
    pub fn report(&self, table: &mut MetricsTable, wall_time: Duration) {
        self.stats.report(table);

        let complete_until = *self.complete_until.lock();
        let restorable_max = *self.restorable_max.lock();
        let restorable_until = if complete_until.timeline_id == restorable_max.timeline_id {
            Duration::from_millis(complete_until.unix_ms.min(restorable_max.unix_ms))
        } else {
            Duration::ZERO
        };

        table.gauge(
            "mainstay_archive_restorable_timestamp_seconds",
            "Unix time up to which all acknowledged writes are known to be restorable; 0 if none.",
            restorable_until.as_secs_f64(),
        );
        table.gauge(
            "mainstay_archive_lag_seconds",
            "Age of mainstay_archive_restorable_timestamp_seconds by this member's clock.",
            wall_time.saturating_sub(restorable_until).as_secs_f64(),
        );
    }
}
