//! Deletes the rows of a compaction, in slices between which entries are applied.

use std::time::Duration;

use mainstay_apply::Compaction;
use mainstay_backend::Batch;
use mainstay_failpoints::fail_point;
use mainstay_mvcc::COMPACTION_SLICE_ROWS;

use super::{Applier, ApplyResults};
use crate::request::ProposalResult;

/// Time for each deleted row, as a multiple of what its commit takes. The log has the disk alone
/// for the rest of the time.
const COMMIT_TIME_FACTOR: u32 = 2;
/// Most time for each deleted row, so that a compaction goes on soon after a commit that has hung.
const ROW_TIME_MAX: Duration = Duration::from_micros(500);
/// Rows that a compaction deletes at least for each row that clients write meanwhile. At a lower
/// rate it would still run when the next one comes, and the db would grow for ever.
const DELETIONS_PER_PUT: u64 = 2;
/// Time between two checks whether a compaction is hashed.
const HASH_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A compaction whose rows are being deleted.
pub(super) struct RunningCompaction {
    begun: Duration,
    /// Revision of the compaction that must be hashed before any row is deleted. The hash reads a
    /// view that holds the freed pages, so the file would grow by everything written meanwhile.
    /// Later compactions are not waited for, or deletion might never begin.
    hashing_revision: Option<i64>,
    deleted: u64,
    /// Keys that were put since the compaction began.
    pub(super) puts: u64,
    /// How long slices that deleted nothing have held the index.
    index_time: Duration,
    /// Clients that wait for the end (`physical`), with their replies.
    pub(super) waiting: Vec<(u64, ProposalResult)>,
}

impl Applier {
    /// Records a compaction that was just applied, and begins to delete its rows.
    pub(super) fn compaction_applied(
        &mut self,
        compaction: Compaction,
        id: u64,
        answer: ProposalResult,
        turn: &mut ApplyResults,
    ) {
        turn.compacted = Some(compaction.revision);
        // The rows of the compaction are not deleted yet.
        let before = std::mem::replace(&mut self.compacted, compaction.revision);
        self.shared.hashes.compute(self.machine.view(), before, compaction.revision);
        self.begin_compaction(Some(compaction.revision));
        match &mut self.compaction {
            Some(running) if compaction.physical => running.waiting.push((id, answer)),
            _ => turn.replies.push((id, answer)),
        }
    }

    /// Starts to delete the rows of a compaction. `hashed` is its revision if it was applied just
    /// now.
    pub(super) fn begin_compaction(&mut self, hashed: Option<i64>) {
        let now = self.shared.clock.now();
        self.shared.committer.set_compacting(true);
        self.slice_due = Some(now);
        self.compaction.get_or_insert(RunningCompaction {
            begun: now,
            hashing_revision: hashed,
            deleted: 0,
            puts: 0,
            index_time: Duration::ZERO,
            waiting: Vec::new(),
        });
    }

    /// Runs one slice of a compaction when it is due. Entries are applied between two slices.
    pub(super) fn compact_when_due(&mut self) {
        let now = self.shared.clock.now();
        if self.slice_due.is_none_or(|due| due > now) {
            return;
        }
        let hashed = self.compaction.as_ref().and_then(|running| running.hashing_revision);
        if hashed.is_some_and(|revision| self.shared.hashes.is_computing(revision)) {
            self.slice_due = Some(now + HASH_CHECK_INTERVAL);
            return;
        }
        fail_point!("compactAfterAcquiredBatchTxLock");
        let limit = self.shared.options.compaction_batch;
        let Some((batch, slice)) = self.machine.compaction_slice(limit) else {
            self.slice_due = None;
            self.shared.committer.set_compacting(false);
            return;
        };
        self.append_slice(batch, slice.finished);
        let took = self.shared.clock.now().saturating_sub(now);
        if let Some(running) = &mut self.compaction {
            running.deleted += slice.deleted as u64;
            if slice.deleted == 0 && !slice.finished {
                running.index_time += took;
            } else {
                self.shared.stats.compaction_pause_ms.observe_value(millis(took));
            }
        }
        if slice.finished {
            self.end_compaction(slice.revision);
        } else if slice.deleted == 0 || self.is_compaction_urgent() {
            // Entries still get half of the time.
            self.slice_due = Some(now + 2 * took);
        } else {
            self.slice_due = Some(now + self.slice_interval(slice.deleted));
        }
    }

    /// Returns whether the compaction falls behind the writes, or a client with a timeout waits.
    fn is_compaction_urgent(&self) -> bool {
        let lags = |running: &RunningCompaction| running.deleted < DELETIONS_PER_PUT * running.puts;
        self.compaction.as_ref().is_some_and(lags) || self.shared.committer.has_waiting_defrag()
    }

    /// Returns the time from the start of a slice to the start of the next: its share of
    /// `--compaction-sleep-interval`, but at least the time for its deleted rows.
    fn slice_interval(&self, deleted: usize) -> Duration {
        let options = &self.shared.options;
        let slices = options.compaction_batch.div_ceil(COMPACTION_SLICE_ROWS).max(1);
        let share = options.compaction_pause / u32::try_from(slices).unwrap_or(u32::MAX);
        let row_time = (COMMIT_TIME_FACTOR * self.shared.committer.time_per_op()).min(ROW_TIME_MAX);
        share.max(row_time * deleted as u32)
    }

    fn append_slice(&self, batch: Batch, is_last: bool) {
        if is_last {
            fail_point!("compactBeforeSetFinishedCompact");
        }
        if !is_last {
            fail_point!("compactBeforeCommitBatch");
        }
        self.shared.backend.append(batch);
        self.shared.committer.report_pending(&self.shared.backend);
        if is_last {
            fail_point!("compactAfterSetFinishedCompact");
        }
        if !is_last {
            fail_point!("compactAfterCommitBatch");
        }
    }

    fn end_compaction(&mut self, revision: i64) {
        self.slice_due = None;
        self.shared.committer.set_compacting(false);
        // New views no longer hold the compacted rows.
        self.shared.view.store(self.machine.view());
        let Some(running) = self.compaction.take() else { return };
        let took = self.shared.clock.now().saturating_sub(running.begun);
        let stats = &self.shared.stats;
        stats.compaction_keys.inc_by(running.deleted);
        stats.compaction_total_ms.observe_value(millis(took));
        stats.index_compaction_pause_ms.observe_value(millis(running.index_time));
        let wall = self.shared.clock.wall().as_secs();
        stats.compaction_last.set(i64::try_from(wall).unwrap_or(i64::MAX));
        let size = self.shared.backend.size();
        let in_use = self.shared.backend.size_in_use();
        mainstay_events::emit!(
            self.shared.options.events,
            Compaction,
            info,
            "compact-revision" = revision,
            took = ?took,
            "number-of-keys-compacted" = running.deleted,
            "current-db-size-bytes" = size,
            "current-db-size" = mainstay_types::format_bytes(size),
            "current-db-size-in-use-bytes" = in_use,
            "current-db-size-in-use" = mainstay_types::format_bytes(in_use),
            "finished scheduled compaction"
        );
        self.shared.pending_proposals.complete_all(running.waiting);
    }
}

fn millis(took: Duration) -> f64 {
    took.as_secs_f64() * 1e3
}
