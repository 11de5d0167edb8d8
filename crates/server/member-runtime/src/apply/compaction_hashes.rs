//! Hashes of the last compactions (etcd, `hashStorage`), which members compare after the rows are
//! deleted (semantics 13.3).
//!
//! A compaction is hashed in the background, from the view of the moment when it was applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_mvcc::{HashKv, MvccError, View};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver, Sender, bounded};

/// Most hashes that are kept (etcd, `hashStorageMaxSize`).
const HASHES_MAX: usize = 10;
/// Most compactions that wait for their hash, each with a pinned view. Further compactions get
/// no hash.
const COMPUTATIONS_MAX: usize = HASHES_MAX;

#[derive(Clone, Copy)]
enum HashState {
    /// Being computed.
    Computing,
    Hash(HashKv),
}

/// Hashes by the revision of the compaction.
pub(crate) struct CompactionHashes {
    inner: Arc<Inner>,
    jobs: Sender<HashJob>,
}

/// Arguments of [`CompactionHashes::compute`], with the store of that time.
struct HashJob {
    store: u64,
    view: Arc<View>,
    before: i64,
    revision: i64,
}

/// The part of the thread that computes the hashes.
pub(crate) struct HashPart {
    inner: Arc<Inner>,
    jobs: Receiver<HashJob>,
}

impl Part for HashPart {
    fn turn(&mut self) -> NextTurn {
        if let Some(HashJob { store, view, before, revision }) = self.jobs.try_recv() {
            self.inner.finish(store, revision, view.hash_compaction(before, revision));
        }
        NextTurn::OnInput(None)
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.jobs
    }
}

#[derive(Default)]
struct Inner {
    table: Mutex<Table>,
    done: Notify,
}

#[derive(Default)]
struct Table {
    known: BTreeMap<i64, HashState>,
    /// Number of computations under way.
    running: usize,
    /// How often another member's store has replaced this one. Hashes of earlier stores are dropped.
    store: u64,
}

impl CompactionHashes {
    /// Creates an empty table, with the part that fills it.
    pub(crate) fn new() -> (CompactionHashes, HashPart) {
        let inner = Arc::<Inner>::default();
        let (sender, jobs) = bounded(COMPUTATIONS_MAX);
        (CompactionHashes { inner: Arc::clone(&inner), jobs: sender }, HashPart { inner, jobs })
    }

    /// Hashes the compaction at `revision` in the background. `view` shows the compaction, and
    /// `before` is the revision that was compacted until then.
    pub(crate) fn compute(&self, view: Arc<View>, before: i64, revision: i64) {
        let store = {
            let mut table = self.inner.table.lock();
            if table.running >= COMPUTATIONS_MAX {
                tracing::info!(
                    revision,
                    "compactions are too frequent; the hash of this one is not stored"
                );
                return;
            }
            table.running += 1;
            table.known.insert(revision, HashState::Computing);
            // The oldest hash is removed now, not after the new one is computed. A request that
            // comes after the compaction must not find the old hash.
            table.evict_oldest();
            table.store
        };
        if self.jobs.try_send(HashJob { store, view, before, revision }).is_err() {
            self.inner.end(store, revision, None);
        }
    }

    /// Returns whether the compaction at `revision` is still being hashed, with a view that holds
    /// every page of that time.
    pub(crate) fn is_computing(&self, revision: i64) -> bool {
        matches!(self.inner.table.lock().known.get(&revision), Some(HashState::Computing))
    }

    /// Removes all hashes, also those being computed, because another member's store has replaced
    /// this one.
    pub(crate) fn clear(&self) {
        let mut table = self.inner.table.lock();
        table.store += 1;
        table.known.clear();
        drop(table);
        self.inner.done.notify_waiters();
    }

    /// Waits until the compaction at `revision` is not being hashed.
    pub(crate) async fn until_computed(&self, revision: i64) {
        loop {
            let done = self.inner.done.notified();
            if !self.is_computing(revision) {
                return;
            }
            done.await;
        }
    }

    /// Returns the hash of the compaction at exactly `revision`, if it is finished.
    pub(crate) fn get(&self, revision: i64) -> Option<HashKv> {
        match self.inner.table.lock().known.get(&revision)? {
            HashState::Hash(hash) => Some(*hash),
            HashState::Computing => None,
        }
    }

    /// Returns all finished hashes, the oldest first.
    pub(crate) fn all(&self) -> Vec<HashKv> {
        let table = self.inner.table.lock();
        let hash = |known: &HashState| match known {
            HashState::Hash(hash) => Some(*hash),
            HashState::Computing => None,
        };
        table.known.values().filter_map(hash).collect()
    }
}

impl Inner {
    fn finish(&self, store: u64, revision: i64, result: Result<HashKv, MvccError>) {
        match result {
            Ok(hash) if self.end(store, revision, Some(hash)) => {
                tracing::info!(
                    hash = hash.hash,
                    revision,
                    "compact-revision" = hash.compact_revision,
                    "storing new hash"
                );
            }
            Ok(_) => {
                tracing::info!(
                    revision,
                    "dropped the hash of a compaction: the store was replaced"
                );
            }
            Err(error) => {
                tracing::warn!(%error, revision, "failed to hash a compaction");
                self.end(store, revision, None);
            }
        }
    }

    /// Ends a computation. Returns `false` if another store has replaced `store`: then the hash is
    /// dropped.
    fn end(&self, store: u64, revision: i64, hash: Option<HashKv>) -> bool {
        let mut table = self.table.lock();
        table.running -= 1;
        let is_current = table.store == store;
        if is_current {
            match hash {
                Some(hash) => table.known.insert(revision, HashState::Hash(hash)),
                None => table.known.remove(&revision),
            };
            table.evict_oldest();
        }
        drop(table);
        self.done.notify_waiters();
        is_current
    }
}

impl Table {
    fn evict_oldest(&mut self) {
        while self.known.len() > HASHES_MAX {
            self.known.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: HashKv = HashKv { hash: 7, revision: 5, compact_revision: 4 };

    /// Begins to hash the compaction at revision 5, without a thread.
    fn begin(hashes: &CompactionHashes) -> u64 {
        let mut table = hashes.inner.table.lock();
        table.running += 1;
        table.known.insert(5, HashState::Computing);
        table.store
    }

    /// Otherwise each repeated request would take a thread of the read pool.
    #[test]
    fn a_request_waits_for_a_hash_without_a_thread() {
        let (hashes, _) = CompactionHashes::new();
        let store = begin(&hashes);
        assert_eq!(hashes.get(5), None);
        let mut waiting = std::pin::pin!(hashes.until_computed(5));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(waiting.as_mut().poll(&mut context).is_pending());
        hashes.inner.finish(store, 5, Ok(HASH));
        assert!(waiting.poll(&mut context).is_ready());
    }

    #[test]
    fn a_hash_of_a_replaced_store_is_dropped() {
        let (hashes, _) = CompactionHashes::new();
        let before = begin(&hashes);
        hashes.clear();
        assert_eq!(hashes.get(5), None);
        // The same compaction, in the store that has taken its place.
        let after = begin(&hashes);
        hashes.inner.finish(before, 5, Ok(HashKv { hash: 8, ..HASH }));
        assert!(hashes.is_computing(5));
        hashes.inner.finish(after, 5, Ok(HASH));
        assert_eq!(hashes.get(5), Some(HASH));
    }
}
