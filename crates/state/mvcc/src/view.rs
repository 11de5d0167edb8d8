//! Immutable snapshots of the key space, for readers.

use bytes::Bytes;
use mainstay_backend::BackendView;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::{KeyRange, Revision};

use crate::error::MvccError;
use crate::index::{KeyIndex, Step};
use crate::range::{self, RangeReply, RangeSource};

/// The key space at a revision, with its history back to the compacted revision. Reads take only
/// locks that writers hold briefly. Values are read from the disk.
#[derive(Clone)]
pub struct View {
    pub(crate) index: KeyIndex,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) rows: BackendView,
}

impl View {
    /// Returns the current revision of the view.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compacted revision, or -1.
    pub fn compact_revision(&self) -> i64 {
        self.compacted
    }

    /// Returns the number of live keys.
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Executes a range request.
    ///
    /// # Errors
    /// When the revision is compacted or in the future, or the disk fails.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<RangeReply, MvccError> {
        range::range(self, request)
    }

    /// Returns the number of live keys in the range.
    pub fn count(&self, range: &KeyRange) -> usize {
        self.index.count(range)
    }

    /// Returns the current `KeyValue` of a key.
    ///
    /// # Errors
    /// When the disk fails or the row is damaged.
    pub fn get(&self, key: &[u8]) -> Result<Option<mvccpb::KeyValue>, MvccError> {
        let Some(found) = self.index.get(key) else { return Ok(None) };
        range::decode(found.modified, self.value(found.modified)?).map(Some)
    }

    /// Returns the revisions and the version of a key from the index, without a disk access. Value
    /// and lease are empty.
    pub fn get_revisions(&self, key: &[u8]) -> Option<mvccpb::KeyValue> {
        self.index.get(key).map(crate::txn::revisions_of)
    }

    /// Whether `holds` is true for every key in the range; `None` when there is no key.
    ///
    /// # Errors
    /// When the disk fails or a row is damaged.
    pub fn all(
        &self,
        range: &KeyRange,
        holds: &mut dyn FnMut(&mvccpb::KeyValue) -> bool,
    ) -> Result<Option<bool>, MvccError> {
        range::all(self, range, holds)
    }

    /// Returns the encoded `KeyValue` of a key at main revision `at`, or `None` when the key did
    /// not exist or the revision is compacted.
    ///
    /// # Errors
    /// When the disk fails or the row is damaged.
    pub fn previous(&self, key: &[u8], at: i64) -> Result<Option<Bytes>, MvccError> {
        if at < self.compacted {
            return Ok(None);
        }
        let Some(found) = self.index.get_at(key, at) else { return Ok(None) };
        self.value(found.modified).map(range::without_page).map(Some)
    }

    /// Returns the key index. Unlike a view, a clone of it keeps no page of the db in use.
    pub fn key_index(&self) -> &KeyIndex {
        &self.index
    }

    /// Returns the view of the backend, for hashes and copies of the db.
    pub fn rows(&self) -> &BackendView {
        &self.rows
    }

    /// Returns the revisions that a compaction at `at` would keep of those up to `at`, in order, as
    /// hashes count them. A key whose newest change is a deletion has none.
    pub(crate) fn revisions_kept_at(&self, at: i64) -> Vec<Revision> {
        let mut keep = Vec::new();
        self.index.walk_items(b"", &mut |_, item| {
            keep.extend(item.revision_in_hash(at));
            Step::Continue
        });
        keep.sort_unstable();
        keep
    }
}

impl RangeSource for View {
    fn index(&self) -> &KeyIndex {
        &self.index
    }

    fn revision(&self) -> i64 {
        self.revision
    }

    fn compacted(&self) -> i64 {
        self.compacted
    }

    fn value(&self, revision: Revision) -> Result<Bytes, MvccError> {
        self.rows.value(revision)?.ok_or(MvccError::Row { revision, what: "missing" })
    }
    fn values(&self, revisions: &[Revision]) -> Result<Vec<Bytes>, MvccError> {
        range::require_all(revisions, self.rows.values(revisions)?)
    }
}
