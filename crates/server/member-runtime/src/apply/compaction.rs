//! Deletes compacted rows in small steps, so that entries can be applied in between.

use std::time::Duration;

use mainstay_apply::AppliedCompaction;
use mainstay_backend::Batch;
use mainstay_failpoints::fail_point;
use mainstay_mvcc::COMPACTION_STEP_ROWS;

use super::{Applier, ApplyResults};
use crate::request::ProposalResult;

/// Time allotted to each deleted row, as a multiple of the time needed to commit it. For the rest
/// of that time, the WAL has the disk to itself.
const COMMIT_TIME_FACTOR: u32 = 2;
/// Maximum time allotted to each deleted row, so that compaction resumes soon after a slow commit.
const ROW_TIME_MAX: Duration = Duration::from_micros(500);
/// Minimum number of rows to delete for each row that clients write during the compaction. At a
/// lower rate, the compaction would still be running when the next one starts, and the database
/// would keep growing.
const DELETIONS_PER_PUT: u64 = 2;
/// How often to check whether the compaction's hash has been computed.
const HASH_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A compaction whose rows are being deleted.
pub(super) struct RunningCompaction {
    start_time: Duration,
    /// Revision of the compaction that must be hashed before any row is deleted. Hashing reads a
    /// view that pins the freed pages, so deleting concurrently would grow the file by everything
    /// written in the meantime. Later compactions are not waited for, or deletion might never
    /// start.
    hashing_revision: Option<i64>,
    deleted_rows: u64,
    /// Number of puts since the compaction started.
    pub(super) put_count: u64,
    /// Total time spent in steps that only compacted the key index and deleted no rows.
    index_time: Duration,
    /// Replies to `physical` compaction requests, which are sent once all rows are deleted.
    pub(super) deferred_replies: Vec<(u64, ProposalResult)>,
}

impl Applier {
    /// Records a compaction that was just applied, and schedules the deletion of its rows.
    pub(super) fn on_compaction_applied(
        &mut self,
        compaction: AppliedCompaction,
        request_id: u64,
        result: ProposalResult,
        results: &mut ApplyResults,
    ) {
        results.compact_revision = Some(compaction.revision);

        // The current view still contains the compacted rows, which the hash covers.
        let previous_revision = std::mem::replace(&mut self.compact_revision, compaction.revision);
        self.shared.hashes.compute(
            self.state_machine.view(),
            previous_revision,
            compaction.revision,
        );
        self.begin_compaction(Some(compaction.revision));

        match &mut self.compaction {
            Some(progress) if compaction.physical => {
                progress.deferred_replies.push((request_id, result))
            }
            _ => results.replies.push((request_id, result)),
        }
    }

    /// Schedules the first step of a compaction. `hashing_revision` is the compaction's revision if
    /// it was just applied, or `None` if it is being resumed.
    pub(super) fn begin_compaction(&mut self, hashing_revision: Option<i64>) {
        let now = self.shared.clock.now();
        self.shared.committer.set_compacting(true);
        self.next_compaction_step_at = Some(now);
        self.compaction.get_or_insert(RunningCompaction {
            start_time: now,
            hashing_revision,
            deleted_rows: 0,
            put_count: 0,
            index_time: Duration::ZERO,
            deferred_replies: Vec::new(),
        });
    }

    /// Runs the next step of the current compaction if it is due.
    pub(super) fn run_compaction_step_if_due(&mut self) {
        let now = self.shared.clock.now();
        if self.next_compaction_step_at.is_none_or(|deadline| deadline > now) {
            return;
        }

        let hashing_revision =
            self.compaction.as_ref().and_then(|progress| progress.hashing_revision);
        if hashing_revision.is_some_and(|revision| self.shared.hashes.is_computing(revision)) {
            self.next_compaction_step_at = Some(now + HASH_CHECK_INTERVAL);
            return;
        }

        fail_point!("compactAfterAcquiredBatchTxLock");
        let max_rows = self.shared.options.compaction_batch;
        let Some((batch, step)) = self.state_machine.run_compaction_step(max_rows) else {
            self.next_compaction_step_at = None;
            self.shared.committer.set_compacting(false);
            return;
        };
        self.append_compaction_batch(batch, step.is_finished);
        // The old view pins the compacted rows, and the parts of the index that were replaced.
        self.shared.published.publish_batch(&self.state_machine);

        let elapsed = self.shared.clock.now().saturating_sub(now);
        if let Some(progress) = &mut self.compaction {
            progress.deleted_rows += step.deleted_rows as u64;
            if step.deleted_rows == 0 && !step.is_finished {
                progress.index_time += elapsed;
            } else {
                self.shared.stats.compaction_pause_ms.observe_value(to_millis(elapsed));
            }
        }

        if step.is_finished {
            self.finish_compaction(step.revision);
        } else if step.deleted_rows == 0 || self.is_compaction_urgent() {
            // Run as fast as possible while leaving half of the time for applying entries.
            self.next_compaction_step_at = Some(now + 2 * elapsed);
        } else {
            self.next_compaction_step_at =
                Some(now + self.compaction_step_interval(step.deleted_rows));
        }
    }

    /// Returns whether the compaction is falling behind the writes, or is holding up a
    /// defragmentation request that could time out.
    fn is_compaction_urgent(&self) -> bool {
        let is_lagging = |progress: &RunningCompaction| {
            progress.deleted_rows < DELETIONS_PER_PUT * progress.put_count
        };
        self.compaction.as_ref().is_some_and(is_lagging)
            || self.shared.committer.has_waiting_defrag()
    }

    /// Returns the time between the starts of two compaction steps: one step's share of
    /// `--compaction-sleep-interval`, but at least the time allotted to the rows that it deleted.
    fn compaction_step_interval(&self, deleted_rows: usize) -> Duration {
        let options = &self.shared.options;
        let steps_per_batch = options.compaction_batch.div_ceil(COMPACTION_STEP_ROWS).max(1);
        let pause_per_step =
            options.compaction_pause / u32::try_from(steps_per_batch).unwrap_or(u32::MAX);
        let time_per_row =
            (COMMIT_TIME_FACTOR * self.shared.committer.time_per_op()).min(ROW_TIME_MAX);
        pause_per_step.max(time_per_row * deleted_rows as u32)
    }

    fn append_compaction_batch(&self, batch: Batch, is_last: bool) {
        // No `else` here: with failpoints disabled, clippy would see two identical branches.
        if is_last {
            fail_point!("compactBeforeSetFinishedCompact");
        }
        if !is_last {
            fail_point!("compactBeforeCommitBatch");
        }

        self.shared.backend.append(batch);
        self.shared.committer.report_pending_rows(&self.shared.backend);

        if is_last {
            fail_point!("compactAfterSetFinishedCompact");
        }
        if !is_last {
            fail_point!("compactAfterCommitBatch");
        }
    }

    fn finish_compaction(&mut self, revision: i64) {
        self.next_compaction_step_at = None;
        self.shared.committer.set_compacting(false);

        let Some(progress) = self.compaction.take() else { return };
        let elapsed = self.shared.clock.now().saturating_sub(progress.start_time);
        let stats = &self.shared.stats;
        stats.compaction_keys.inc_by(progress.deleted_rows);
        stats.compaction_total_ms.observe_value(to_millis(elapsed));
        stats.index_compaction_pause_ms.observe_value(to_millis(progress.index_time));
        let unix_seconds = self.shared.clock.wall().as_secs();
        stats.compaction_last.set(i64::try_from(unix_seconds).unwrap_or(i64::MAX));

        let db_size = self.shared.backend.size();
        let db_size_in_use = self.shared.backend.size_in_use();
        mainstay_events::emit!(
            self.shared.options.events,
            Compaction,
            info,
            "compact-revision" = revision,
            took = ?elapsed,
            "number-of-keys-compacted" = progress.deleted_rows,
            "current-db-size-bytes" = db_size,
            "current-db-size" = mainstay_types::format_bytes(db_size),
            "current-db-size-in-use-bytes" = db_size_in_use,
            "current-db-size-in-use" = mainstay_types::format_bytes(db_size_in_use),
            "finished scheduled compaction"
        );

        self.shared.pending_proposals.complete_all(progress.deferred_replies);
    }
}

fn to_millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
