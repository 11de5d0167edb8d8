//! HashKV: a hash of the key-value history that is equal on all members (disk.md 7.2).

use mainstay_backend::revision_key;
use mainstay_types::Revision;

use crate::error::MvccError;
use crate::view::View;

/// Result of a HashKV request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C.
    pub hash: u32,
    /// The compacted revision at the time of the hash, or -1.
    pub compact_revision: i64,
    /// The last revision that the hash covers.
    pub revision: i64,
}

impl View {
    /// Hashes every row up to `revision` (0: the current one), except those that a finished
    /// compaction would have deleted. Reads the whole history, so it must not run on a thread that
    /// serves requests.
    ///
    /// # Errors
    /// When the revision is compacted or in the future, or the disk fails.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, MvccError> {
        let compacted = self.compacted;
        if revision > 0 && revision < compacted {
            return Err(MvccError::Compacted);
        }
        if revision > self.revision {
            return Err(MvccError::FutureRevision);
        }
        let until = if revision == 0 { self.revision } else { revision };
        let mut keep = self.revisions_kept_at(until);
        if keep.is_empty() {
            // In this case etcd hashes all existing rows. The existing rows depend on the progress
            // of a compaction, which differs between members and after a restart. The rows that a
            // finished compaction leaves do not.
            keep = self.revisions_kept_at(compacted);
        }
        let hash = self.hash_rows(compacted, until, &keep)?;
        Ok(HashKv { hash, compact_revision: compacted, revision: until })
    }

    /// Returns the hash that etcd stores for a compaction at `revision` (`scheduleCompaction`). The
    /// hash equals the result of [`View::hash_kv`] before the compaction, with `before` as the
    /// compacted revision. The view must be taken after the compaction was applied and before its
    /// rows are deleted. Rows that the compaction at `before` deletes do not matter.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn hash_compaction(&self, before: i64, revision: i64) -> Result<HashKv, MvccError> {
        let mut keep = self.revisions_kept_at(revision);
        if keep.is_empty() && !self.has_tombstone_at(revision)? {
            // As in `hash_kv`. But a compaction keeps a deletion at exactly its revision, so the
            // set is then not empty.
            keep = self.revisions_kept_at(before);
        }
        let hash = self.hash_rows(before, revision, &keep)?;
        Ok(HashKv { hash, compact_revision: before, revision })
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

    /// Hashes the rows up to `until`. Of the rows up to `compacted`, only those in `keep` count.
    fn hash_rows(&self, compacted: i64, until: i64, keep: &[Revision]) -> Result<u32, MvccError> {
        let mut hash = crc32c::crc32c(b"key");
        let mut kept = keep.iter().peekable();
        self.rows().for_each_row(until, &mut |at, tombstone, value| {
            while kept.next_if(|k| **k < at).is_some() {}
            let is_kept = kept.peek().is_some_and(|k| **k == at);
            if (at.main <= compacted && !is_kept) || (at.main == compacted && tombstone) {
                return;
            }
            hash = crc32c::crc32c_append(hash, &revision_key(at));
            if tombstone {
                hash = crc32c::crc32c_append(hash, b"t");
            }
            hash = crc32c::crc32c_append(hash, value);
        })?;
        Ok(hash)
    }
}
