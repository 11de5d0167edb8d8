//! The member's side of its archive (docs/design/archive.md).
//!
//! The archiver reads entries from the log on the disk, so no thread of the member waits for it.
//! The applier only publishes checkpoints, and the log thread only keeps more segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use mainstay_archive::{Archiver, Checkpoint};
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
        /// 1 while another history is written to the same URL.
        conflict: Gauge = "mainstay_archive_conflict",
        /// Number of the timeline with this member's history; 0 while there is none.
        timeline: Gauge = "mainstay_archive_timeline",
        /// Attempts to write the archive or to keep it in order that have failed.
        errors: Counter = "mainstay_archive_errors_total",
        /// When the newest base was stored, since 1970; 0 without one.
        base: Gauge = "mainstay_archive_base_timestamp_seconds",
        /// When `etcdutl archive verify` last succeeded, since 1970; 0 if it never has.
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
    archived: AtomicU64,
    /// Milliseconds since 1970 before which everything is archived.
    complete_until: AtomicU64,
    /// `--archive-fence`: monotonic time and time of day from which no request is served.
    pub(crate) fence: ArcSwapOption<(Duration, Duration)>,
    /// Whether leases wait, because a lone member does not accept clients yet.
    pub(crate) holds_leases: AtomicBool,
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
            archived: AtomicU64::new(0),
            complete_until: AtomicU64::new(0),
            fence: ArcSwapOption::empty(),
            holds_leases: AtomicBool::new(false),
            stats: ArchiveStats::default(),
        }
    }

    /// Publishes the state behind a turn of the applier. Never blocks.
    pub(crate) fn publish(&self, (index, term): (Index, Term), revision: i64, wall: Duration) {
        let new = Checkpoint { index: index.0, revision, time: wall.as_millis() as u64 };
        let (before, _) = **self.applied.load();
        if new.index == before.index {
            return;
        }
        if before.index == 0 {
            self.complete_until.store(new.time, Ordering::Relaxed);
        } else if before.time != new.time {
            // While the archiver hangs, the entries get the time of a later checkpoint.
            let _ = self.earlier.0.try_send(before);
        }
        self.applied.store(Arc::new((new, term)));
    }

    /// Returns the first index that the log should keep, and the most segments for that.
    pub(crate) fn kept_log(&self) -> (Index, usize) {
        (Index(self.needed.load(Ordering::Relaxed)), self.segments_max)
    }

    /// Keeps the leases of a lone member from counting down until `Handle::start_leases`. Nobody
    /// could renew them. Call before the member starts.
    pub fn hold_leases(&self, holds: bool) {
        self.holds_leases.store(holds, Ordering::Relaxed);
    }

    /// Makes the member refuse requests from a monotonic time on, and from a time of day on. The
    /// monotonic clock stands still while a machine sleeps.
    pub fn fence_at(&self, now: Duration, wall: Duration) {
        self.fence.store(Some(Arc::new((now, wall))));
    }

    /// Takes over the state of the archiver, whose step began at the time of day `begun`.
    pub fn update(&self, archiver: &Archiver, begun: Duration) {
        let position = archiver.position();
        if let Some(position) = position {
            self.needed.store(position.needed().0, Ordering::Relaxed);
            self.archived.store(position.archived().0, Ordering::Relaxed);
        }
        let until = archiver.oldest_unarchived().unwrap_or(begun.as_millis() as u64);
        self.complete_until.store(until, Ordering::Relaxed);
        self.stats.active.set(archiver.is_writing().into());
        self.stats.timeline.set(position.map_or(0, |position| position.timeline).into());
        self.stats.conflict.set(archiver.has_conflict().into());
    }

    /// Adds the metrics to a scrape. The lag also grows while the archiver hangs.
    pub fn report(&self, table: &mut Table, wall: Duration) {
        self.stats.report(table);
        let is_complete = self.applied.load().0.index <= self.archived.load(Ordering::Relaxed);
        let until = Duration::from_millis(self.complete_until.load(Ordering::Relaxed));
        table.gauge(
            "mainstay_archive_lag_seconds",
            "Age of the oldest entry that this member does not know to be archived.",
            if is_complete { 0.0 } else { wall.saturating_sub(until).as_secs_f64() },
        );
    }
}
