//! The newest batches, kept only while some watcher lags.
//!
//! They let a watcher that has almost caught up become synced without another history read, even
//! if new revisions arrive quickly.

use std::collections::VecDeque;

use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_RECENT_BYTES_MAX,
    WATCH_RECENT_REVISIONS_MAX,
};

use crate::event::SharedBatch;

/// Batches of consecutive revisions, up to the newest.
#[derive(Default)]
pub(crate) struct RecentBatches {
    batches: VecDeque<SharedBatch>,
    bytes: usize,
}

impl RecentBatches {
    /// Returns the first available revision.
    pub(crate) fn oldest_revision(&self) -> Option<i64> {
        self.batches.front().map(|shared_batch| shared_batch.batch.revision)
    }

    /// Adds the newest batch, and evicts the oldest ones if a limit is exceeded.
    pub(crate) fn push(&mut self, shared_batch: SharedBatch) {
        if let Some(last_batch) = self.batches.back() {
            assert_eq!(
                last_batch.batch.revision + 1,
                shared_batch.batch.revision,
                "revisions are consecutive"
            );
        }
        self.bytes += shared_batch.memory_bytes();
        self.batches.push_back(shared_batch);
        self.trim();
    }

    /// Evicts the oldest batches until the count and size are within their limits.
    fn trim(&mut self) {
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

    /// Passes a bounded slice of batches to `serve`, beginning at `start_revision`, which must
    /// be available. `prepare` reads a batch's previous values, which count toward the size.
    pub(crate) fn with_slice<P: ?Sized>(
        &mut self,
        start_revision: i64,
        host: &mut P,
        mut prepare: impl FnMut(&mut SharedBatch, &mut P),
        serve: impl FnOnce(&mut [SharedBatch], &mut P),
    ) {
        let oldest_revision = self.oldest_revision().expect("the start revision is available");
        let first_index = usize::try_from(start_revision - oldest_revision)
            .expect("the start revision is available");
        let batches = &mut self.batches.make_contiguous()[first_index..];

        let mut count = 0;
        let mut slice_bytes = 0;
        for shared_batch in batches.iter_mut().take(WATCH_CATCHUP_REVISIONS_MAX) {
            // The callbacks may grow the batch. Its new size is added back below.
            self.bytes -= shared_batch.memory_bytes();
            prepare(shared_batch, host);
            count += 1;
            slice_bytes += shared_batch.memory_bytes();
            if slice_bytes >= WATCH_CATCHUP_BYTES_MAX {
                break;
            }
        }

        serve(&mut batches[..count], host);
        self.bytes += batches[..count].iter().map(SharedBatch::memory_bytes).sum::<usize>();
        self.trim();
    }
}
