//! Hashes of the most recent compactions (upstream's `hashStorage`), which members compare after
//! the rows have been deleted (semantics 13.3).
//!
//! Each hash is computed in the background, from the view in which the compaction was applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_mvcc::{KvHash, MvccError, View};
use mainstay_sync::queue::{Inbox, Receiver, Sender, bounded};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::threads::part::{NextTurn, Part};

/// Maximum number of stored hashes (upstream's `hashStorageMaxSize`).
const HASHES_MAX: usize = 10;
/// Maximum number of compactions waiting to be hashed, each of which pins a view. Compactions
/// beyond this limit are not hashed.
const PENDING_JOBS_MAX: usize = HASHES_MAX;

#[derive(Clone, Copy)]
enum HashState {
    Computing,
    Hash(KvHash),
}

/// The stored hashes, keyed by compaction revision.
pub(crate) struct CompactionHashes {
    inner: Arc<SharedCompactionHashes>,
    jobs: Sender<HashJob>,
}

/// The arguments of [`CompactionHashes::compute`], and the store generation they belong to.
struct HashJob {
    generation: u64,
    view: Arc<View>,
    previous_revision: i64,
    revision: i64,
}

/// The [`Part`] that computes compaction hashes on its own thread.
pub(crate) struct CompactionHasher {
    inner: Arc<SharedCompactionHashes>,
    jobs: Receiver<HashJob>,
}

impl Part for CompactionHasher {
    fn turn(&mut self) -> NextTurn {
        if let Some(HashJob { generation, view, previous_revision, revision }) =
            self.jobs.try_recv()
        {
            self.inner.finish_job(
                generation,
                revision,
                view.hash_compaction(previous_revision, revision),
            );
        }
        NextTurn::OnInput(None)
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.jobs
    }
}

#[derive(Default)]
struct SharedCompactionHashes {
    table: Mutex<CompactionHashTable>,
    table_changed: Notify,
}

#[derive(Default)]
struct CompactionHashTable {
    by_revision: BTreeMap<i64, HashState>,
    /// Number of computations under way.
    pending_jobs: usize,
    /// Incremented whenever a snapshot replaces the store. Hashes of older generations are dropped.
    generation: u64,
}

impl CompactionHashes {
    /// Creates an empty table and the hasher that fills it.
    pub(crate) fn new() -> (CompactionHashes, CompactionHasher) {
        let inner = Arc::<SharedCompactionHashes>::default();
        let (sender, jobs) = bounded(PENDING_JOBS_MAX);
        (
            CompactionHashes { inner: Arc::clone(&inner), jobs: sender },
            CompactionHasher { inner, jobs },
        )
    }

    /// Hashes the compaction at `revision` in the background. `view` must include that compaction,
    /// and `previous_revision` is the revision of the one before it.
    pub(crate) fn compute(&self, view: Arc<View>, previous_revision: i64, revision: i64) {
        let generation = {
            let mut table = self.inner.table.lock();
            if table.pending_jobs >= PENDING_JOBS_MAX {
                tracing::info!(
                    revision,
                    "compactions are too frequent; the hash of this one is not stored"
                );
                return;
            }

            table.pending_jobs += 1;
            table.by_revision.insert(revision, HashState::Computing);
            // The oldest hash is removed now, not after the new one is computed. A request that
            // comes after the compaction must not find the old hash.
            table.evict_oldest();
            table.generation
        };

        if self.jobs.try_send(HashJob { generation, view, previous_revision, revision }).is_err() {
            self.inner.store_result(generation, revision, None);
        }
    }

    /// Returns whether the compaction at `revision` is still being hashed. While it is, the job's
    /// view keeps its pages pinned.
    pub(crate) fn is_computing(&self, revision: i64) -> bool {
        matches!(self.inner.table.lock().by_revision.get(&revision), Some(HashState::Computing))
    }

    /// Discards all hashes, including those in progress, after a snapshot has replaced the store.
    pub(crate) fn clear(&self) {
        let mut table = self.inner.table.lock();
        table.generation += 1;
        table.by_revision.clear();
        drop(table);
        self.inner.table_changed.notify_waiters();
    }

    /// Waits until the compaction at `revision` is no longer being hashed.
    pub(crate) async fn wait_until_computed(&self, revision: i64) {
        loop {
            let table_changed = self.inner.table_changed.notified();
            if !self.is_computing(revision) {
                return;
            }
            table_changed.await;
        }
    }

    /// Returns the hash of the compaction at exactly `revision`, if it has been computed.
    pub(crate) fn get(&self, revision: i64) -> Option<KvHash> {
        match self.inner.table.lock().by_revision.get(&revision)? {
            HashState::Hash(hash) => Some(*hash),
            HashState::Computing => None,
        }
    }

    /// Returns all computed hashes, oldest first.
    pub(crate) fn computed_hashes(&self) -> Vec<KvHash> {
        let table = self.inner.table.lock();
        let computed_hash = |state: &HashState| match state {
            HashState::Hash(hash) => Some(*hash),
            HashState::Computing => None,
        };
        table.by_revision.values().filter_map(computed_hash).collect()
    }
}

impl SharedCompactionHashes {
    fn finish_job(&self, generation: u64, revision: i64, result: Result<KvHash, MvccError>) {
        let hash = match result {
            Ok(hash) => hash,
            Err(error) => {
                tracing::warn!(%error, revision, "failed to hash a compaction");
                self.store_result(generation, revision, None);
                return;
            }
        };

        let is_stored = self.store_result(generation, revision, Some(hash));
        if is_stored {
            tracing::info!(
                hash = hash.hash,
                revision,
                "compact-revision" = hash.compact_revision,
                "storing new hash"
            );
        } else {
            tracing::info!(revision, "dropped the hash of a compaction: the store was replaced");
        }
    }

    /// Records the result of a job and wakes the waiters. Drops the hash and returns `false` if the
    /// store has been replaced since `generation`.
    fn store_result(&self, generation: u64, revision: i64, hash: Option<KvHash>) -> bool {
        let mut table = self.table.lock();
        table.pending_jobs -= 1;
        let is_current = table.generation == generation;
        if is_current {
            match hash {
                Some(hash) => table.by_revision.insert(revision, HashState::Hash(hash)),
                None => table.by_revision.remove(&revision),
            };
            table.evict_oldest();
        }
        drop(table);

        self.table_changed.notify_waiters();
        is_current
    }
}

impl CompactionHashTable {
    fn evict_oldest(&mut self) {
        while self.by_revision.len() > HASHES_MAX {
            self.by_revision.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: KvHash = KvHash { hash: 7, revision: 5, compact_revision: 4 };

    /// Marks revision 5 as being hashed without queuing a job, and returns the store generation.
    fn start_fake_job(hashes: &CompactionHashes) -> u64 {
        let mut table = hashes.inner.table.lock();
        table.pending_jobs += 1;
        table.by_revision.insert(5, HashState::Computing);
        table.generation
    }

    /// If the wait blocked, each retried request would occupy a thread of the read pool.
    #[test]
    fn waiting_for_compaction_hash_does_not_block_thread() {
        let (hashes, _) = CompactionHashes::new();
        let generation = start_fake_job(&hashes);
        assert_eq!(hashes.get(5), None);

        let mut wait_future = std::pin::pin!(hashes.wait_until_computed(5));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(wait_future.as_mut().poll(&mut context).is_pending());

        hashes.inner.finish_job(generation, 5, Ok(HASH));
        assert!(wait_future.poll(&mut context).is_ready());
    }

    #[test]
    fn compaction_hash_of_replaced_store_is_dropped() {
        let (hashes, _) = CompactionHashes::new();
        let old_generation = start_fake_job(&hashes);
        hashes.clear();
        assert_eq!(hashes.get(5), None);

        // Hash the same compaction again in the new store.
        let new_generation = start_fake_job(&hashes);
        hashes.inner.finish_job(old_generation, 5, Ok(KvHash { hash: 8, ..HASH }));
        assert!(hashes.is_computing(5));

        hashes.inner.finish_job(new_generation, 5, Ok(HASH));
        assert_eq!(hashes.get(5), Some(HASH));
    }
}
