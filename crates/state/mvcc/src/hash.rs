//! HashKV: a hash of the key-value history that is equal on all members (disk.md 7.2).

use mainstay_backend::revision_key;
use mainstay_types::{Crc32cHasher, Revision};

use crate::error::MvccError;
use crate::view::View;

/// Result of a HashKV request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The CRC-32C of the hashed rows.
    pub hash: u32,
    /// The compacted revision at the time of the hash, or -1.
    pub compact_revision: i64,
    /// The last revision that the hash covers.
    pub revision: i64,
}

impl View {
    /// Hashes every row up to `revision` (0 means the current one), except those that a finished
    /// compaction would have deleted. Reads the whole history, so it must not run on a thread that
    /// serves requests.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or if the disk fails.
    pub fn hash_kv(&self, revision: i64) -> Result<KvHash, MvccError> {
        let compact_revision = self.compact_revision;
        if revision > 0 && revision < compact_revision {
            return Err(MvccError::Compacted);
        }
        if revision > self.revision {
            return Err(MvccError::FutureRevision);
        }

        let last_revision = if revision == 0 { self.revision } else { revision };
        let mut kept_revisions = self.revisions_kept_at(last_revision);
        if kept_revisions.is_empty() {
            // If no key exists, etcd hashes all rows in the file. Those depend on the progress
            // of the compaction, which differs between members and across restarts. To get a
            // stable hash, use only the rows that remain once the compaction has finished.
            kept_revisions = self.revisions_kept_at(compact_revision);
        }

        let hash = self.hash_rows(compact_revision, last_revision, &kept_revisions)?;
        Ok(KvHash { hash, compact_revision, revision: last_revision })
    }

    /// Returns the hash that etcd stores for a compaction at `revision` (`scheduleCompaction`).
    ///
    /// It equals the result of [`View::hash_kv`] before the compaction, with `prev_compaction`
    /// as the compacted revision. The view must be taken after the compaction was applied and
    /// before its rows are deleted. The previous compaction does not need to have finished.
    ///
    /// # Errors
    /// Fails if the rows cannot be read from disk.
    pub fn hash_compaction(
        &self,
        prev_compaction: i64,
        revision: i64,
    ) -> Result<KvHash, MvccError> {
        let mut kept_revisions = self.revisions_kept_at(revision);
        if kept_revisions.is_empty() && !self.has_tombstone_at(revision)? {
            // If a compaction keeps no rows, etcd hashes all rows, as explained in `hash_kv`. A
            // tombstone at exactly `revision` counts as a kept row here.
            kept_revisions = self.revisions_kept_at(prev_compaction);
        }

        let hash = self.hash_rows(prev_compaction, revision, &kept_revisions)?;
        Ok(KvHash { hash, compact_revision: prev_compaction, revision })
    }

    fn has_tombstone_at(&self, revision: i64) -> Result<bool, MvccError> {
        let mut rows = self.rows().rows(Revision::new(revision, 0), revision)?;
        while let Some(row) = rows.next()? {
            if row.tombstone {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Hashes the rows up to `last_revision`. Rows up to `compact_revision` are included only
    /// if they are in `kept_revisions`, which must be sorted.
    fn hash_rows(
        &self,
        compact_revision: i64,
        last_revision: i64,
        kept_revisions: &[Revision],
    ) -> Result<u32, MvccError> {
        let mut hasher = Crc32cHasher::default();
        hasher.update(b"key");
        let mut remaining_revisions = kept_revisions.iter().peekable();
        self.rows().for_each_row(last_revision, &mut |revision, tombstone, value| {
            while remaining_revisions.next_if(|kept_revision| **kept_revision < revision).is_some()
            {
            }
            let is_kept =
                remaining_revisions.peek().is_some_and(|kept_revision| **kept_revision == revision);
            if (revision.main <= compact_revision && !is_kept)
                || (revision.main == compact_revision && tombstone)
            {
                return;
            }

            hasher.update(&revision_key(revision));
            if tombstone {
                hasher.update(b"t");
            }
            hasher.update(value);
        })?;
        Ok(hasher.checksum())
    }
}
