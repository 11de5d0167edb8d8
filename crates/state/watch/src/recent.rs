//! A cache of the most recent event batches, which are kept only while some watcher lags.
//!
//! They let a watcher that has almost caught up become synced without another history read, even
//! if new revisions arrive quickly.

use std::collections::VecDeque;

use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_RECENT_BYTES_MAX,
    WATCH_RECENT_REVISIONS_MAX,
};

use crate::event::{NeedsHistory, SharedEventBatch};

/// Batches of consecutive revisions, up to the newest.
#[derive(Default)]
pub(crate) struct RecentBatches {
    batches: VecDeque<SharedEventBatch>,
    bytes: usize,
}

impl RecentBatches {
    /// Returns the first available revision.
    pub(crate) fn oldest_revision(&self) -> Option<i64> {
        self.batches.front().map(|shared_batch| shared_batch.batch.revision)
    }

    /// Adds the newest batch, and evicts the oldest ones if a limit is exceeded.
    pub(crate) fn push(&mut self, shared_batch: SharedEventBatch) {
        if let Some(last_batch) = self.batches.back() {
            assert_eq!(
                last_batch.batch.revision + 1,
                shared_batch.batch.revision,
                "revisions are consecutive"
            );
        }
        self.bytes += shared_batch.memory_bytes();
        self.batches.push_back(shared_batch);
        self.evict_excess_batches();
    }

    /// Evicts the oldest batches until the count and size are within their limits.
    fn evict_excess_batches(&mut self) {
        while self.batches.len() > WATCH_RECENT_REVISIONS_MAX || self.bytes > WATCH_RECENT_BYTES_MAX
        {
            let Some(oldest_batch) = self.batches.pop_front() else { break };
            self.bytes -= oldest_batch.memory_bytes();
        }
    }

    /// Drops all batches and frees the queue's memory.
    pub(crate) fn clear(&mut self) {
        if !self.batches.is_empty() {
            *self = RecentBatches::default();
        }
    }

    /// Passes a bounded chunk of batches to `serve`, beginning at `start_revision`, which must be
    /// in the cache. `prepare` is called first for each batch to read its previous values, because
    /// they count toward the size limit of the chunk. A batch for which that fails gets a chunk of
    /// its own, so that it does not hold up the earlier ones.
    pub(crate) fn with_chunk<Host: ?Sized>(
        &mut self,
        start_revision: i64,
        host: &mut Host,
        mut prepare: impl FnMut(&mut SharedEventBatch, &mut Host) -> Result<(), NeedsHistory>,
        serve: impl FnOnce(&mut [SharedEventBatch], &mut Host),
    ) {
        let oldest_revision = self.oldest_revision().expect("the start revision is available");
        let first_index = usize::try_from(start_revision - oldest_revision)
            .expect("the start revision is available");
        let batches = &mut self.batches.make_contiguous()[first_index..];

        let mut batch_count = 0;
        let mut chunk_bytes = 0;
        for shared_batch in batches.iter_mut().take(WATCH_CATCHUP_REVISIONS_MAX) {
            // The callbacks may grow the batch. Its new size is added back below.
            self.bytes -= shared_batch.memory_bytes();
            let has_failed = prepare(shared_batch, host).is_err();
            if has_failed && batch_count > 0 {
                self.bytes += shared_batch.memory_bytes();
                break;
            }
            batch_count += 1;
            chunk_bytes += shared_batch.memory_bytes();
            if has_failed || chunk_bytes >= WATCH_CATCHUP_BYTES_MAX {
                break;
            }
        }

        serve(&mut batches[..batch_count], host);
        self.bytes +=
            batches[..batch_count].iter().map(SharedEventBatch::memory_bytes).sum::<usize>();
        self.evict_excess_batches();
    }
}
