//! The overlay: rows of the `key` bucket that are not committed to the file yet.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_types::Revision;
use parking_lot::RwLock;

use crate::batch::KeyRow;

/// Number of rows per chunk. More chunks make snapshots slower, and larger ones lookups.
const CHUNK_ROWS: usize = 1024;

/// Rows in ascending order. Only the newest chunk of an overlay grows, and existing rows never
/// change, so chunks can be read at any time.
#[derive(Debug)]
pub(crate) struct Chunk {
    first: Revision,
    rows: RwLock<Vec<KeyRow>>,
}

impl Chunk {
    /// Returns the value that was put at exactly this revision.
    fn value(&self, revision: Revision) -> Option<Bytes> {
        let rows = self.rows.read();
        let at = rows.binary_search_by_key(&revision, |row| row.revision).ok()?;
        Some(rows[at].value.clone())
    }

    /// Returns up to `max` rows from `from` on.
    pub(crate) fn rows_from(&self, from: Revision, max: usize) -> Vec<KeyRow> {
        let rows = self.rows.read();
        let at = rows.partition_point(|row| row.revision < from);
        rows[at..].iter().take(max).cloned().collect()
    }

    /// Calls `each` for all rows.
    pub(crate) fn for_each(&self, mut each: impl FnMut(&KeyRow)) {
        self.rows.read().iter().for_each(&mut each);
    }
}

/// A list of chunks, the oldest first. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overlay(Arc<Vec<Arc<Chunk>>>);

impl Overlay {
    /// Returns the value that was put at exactly this revision, if the overlay contains it.
    pub(crate) fn value(&self, revision: Revision) -> Option<Bytes> {
        let behind = self.0.partition_point(|chunk| chunk.first <= revision);
        self.0[..behind].last()?.value(revision)
    }

    /// Returns the oldest revision of the overlay.
    pub(crate) fn first(&self) -> Option<Revision> {
        self.0.first().map(|chunk| chunk.first)
    }

    /// Returns the chunks that may contain rows from `from` on, the oldest first.
    pub(crate) fn chunks_from(&self, from: Revision) -> &[Arc<Chunk>] {
        let behind = self.0.partition_point(|chunk| chunk.first <= from);
        &self.0[behind.saturating_sub(1)..]
    }

    /// Appends rows. With `open`, the newest chunk may grow.
    pub(crate) fn append(&mut self, rows: Vec<KeyRow>, open: bool) {
        let Some(first) = rows.first().map(|row| row.revision) else { return };
        if let Some(last) = self.0.last().filter(|_| open) {
            let mut held = last.rows.write();
            let newest = held.last().map(|row| row.revision);
            assert!(newest.is_none_or(|newest| newest < first), "revisions ascend");
            if held.len() < CHUNK_ROWS {
                held.extend(rows);
                return;
            }
        }
        let chunk = Arc::new(Chunk { first, rows: RwLock::new(rows) });
        Arc::make_mut(&mut self.0).push(chunk);
    }

    /// Returns the number of chunks.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Removes the oldest `count` chunks, whose rows are in the file.
    pub(crate) fn drop_oldest(&mut self, count: usize) {
        Arc::make_mut(&mut self.0).drain(..count);
    }

    /// Returns the oldest `count` chunks.
    pub(crate) fn oldest(&self, count: usize) -> &[Arc<Chunk>] {
        &self.0[..count]
    }
}
