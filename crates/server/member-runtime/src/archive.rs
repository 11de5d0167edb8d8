//! The member's side of its archive (docs/design/archive.md).
//!
//! The archiver reads entries from the log on the disk, so no thread of the member waits for it.
//! The applier only publishes checkpoints, and the log thread only keeps more segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use arc_swap::ArcSwap;
use mainstay_archive::{Archiver, Checkpoint, Keeper};
use mainstay_metrics::Table;
use mainstay_types::limits::{ARCHIVE_CHECKPOINTS_MAX, WAL_SEGMENT_BYTES};
use mainstay_types::{Index, Term};
use parking_lot::Mutex;

mainstay_metrics::declare! {
    /// Metrics of the archive.
    #[derive(Debug)]
    pub struct ArchiveStats {
        /// 1 on the member that writes the archive.
        active: Gauge = "mainstay_archive_active",
        /// 1 while another cluster writes to the same URL.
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

/// What the threads of a member share with those of its archive.
#[derive(Debug)]
pub struct ArchiveLink {
    /// `--archive-log-megabytes`, in segments.
    segments_max: usize,
    pub(crate) applied: ArcSwap<(Checkpoint, Term)>,
    /// The last checkpoint of each earlier millisecond.
    pub(crate) earlier: (SyncSender<Checkpoint>, Mutex<Receiver<Checkpoint>>),
    /// The first index that the log keeps. All of it is kept until the archiver has a position.
    needed: AtomicU64,
    /// This member has applied every write that was acknowledged before this time.
    pub(crate) confirmed: AtomicU64,
    /// A timeline's id, and the time up to which it has all writes.
    complete_until: Mutex<(u64, u64)>,
    /// A timeline's id, and the time beyond which no restore from it is known to work.
    restorable_max: Mutex<(u64, u64)>,
    /// The metrics.
    pub stats: ArchiveStats,
}

impl ArchiveLink {
    /// Makes a link that keeps at most `log_bytes` of the log for the archive.
    pub fn new(log_bytes: u64) -> ArchiveLink {
        let (sender, receiver) = sync_channel(ARCHIVE_CHECKPOINTS_MAX / 2);
        ArchiveLink {
            segments_max: usize::try_from(log_bytes / WAL_SEGMENT_BYTES).unwrap_or(usize::MAX),
            applied: ArcSwap::default(),
            earlier: (sender, Mutex::new(receiver)),
            needed: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            complete_until: Mutex::default(),
            restorable_max: Mutex::default(),
            stats: ArchiveStats::default(),
        }
    }

    /// Publishes the state behind a turn of the applier. Never blocks.
    pub(crate) fn publish(&self, (index, term): (Index, Term), revision: i64, wall: Duration) {
        let time = wall.as_millis() as u64;
        let new = Checkpoint { index: index.0, revision, time, complete_until: 0 };
        let (before, _) = **self.applied.load();
        if new.index == before.index {
            return;
        }
        if before.index != 0 && before.time != new.time {
            // No confirmation that has ended waited for the new entries.
            let complete_until = self.confirmed.load(Ordering::SeqCst);
            // While the archiver hangs, the entries get the time of a later checkpoint.
            let _ = self.earlier.0.try_send(Checkpoint { complete_until, ..before });
        }
        self.applied.store(Arc::new((new, term)));
    }

    /// Returns the first index that the log should keep, and the most segments for that.
    pub(crate) fn kept_log(&self) -> (Index, usize) {
        (Index(self.needed.load(Ordering::Relaxed)), self.segments_max)
    }

    /// Notes that a linearizable read has succeeded, which began at this time of day.
    pub fn confirm(&self, begun: Duration) {
        self.confirmed.store(begun.as_millis() as u64, Ordering::SeqCst);
    }

    /// Takes over the state of the archiver.
    pub fn update(&self, archiver: &Archiver) {
        let position = archiver.position();
        if let Some(position) = position {
            self.needed.store(position.needed().0, Ordering::Relaxed);
            *self.complete_until.lock() = (position.timeline_id, position.complete_until);
        }
        self.stats.active.set(archiver.is_writing().into());
        self.stats.timeline.set(position.map_or(0, |position| position.timeline).into());
        self.stats.conflict.set(archiver.has_conflict().into());
    }

    /// Takes over what the keeper has seen.
    pub fn update_bases(&self, keeper: &Keeper) {
        *self.restorable_max.lock() = keeper.restorable_max();
        if let Some(listing) = keeper.listing() {
            let seconds = |millis: u64| (millis / 1000).cast_signed();
            let health = listing.health();
            self.stats.base.set(seconds(health.newest_base));
            self.stats.oldest_base.set(seconds(health.oldest_base));
            self.stats.verified.set(seconds(health.verified));
        }
    }

    /// Adds the metrics to a scrape. Only success moves the restorable time, so it also grows old
    /// while a thread of the archive hangs.
    pub fn report(&self, table: &mut Table, wall: Duration) {
        self.stats.report(table);
        let (written, complete_until) = *self.complete_until.lock();
        let (listed, max) = *self.restorable_max.lock();
        let until =
            Duration::from_millis(if written == listed { complete_until.min(max) } else { 0 });
        table.gauge(
            "mainstay_archive_restorable_timestamp_seconds",
            "Unix time up to which all acknowledged writes are known to be restorable; 0 if none.",
            until.as_secs_f64(),
        );
        table.gauge(
            "mainstay_archive_lag_seconds",
            "Age of mainstay_archive_restorable_timestamp_seconds by this member's clock.",
            wall.saturating_sub(until).as_secs_f64(),
        );
    }
}
