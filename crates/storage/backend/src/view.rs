//! Read view of the `key` bucket: a snapshot of the file and the overlay.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstay_bolt::{Cursor, Reader};
use mainstay_types::Revision;

use crate::batch::KeyRow;
use crate::bucket::Bucket;
use crate::codec::{decode_revision, encode_revision, revision_key};
use crate::overlay::Overlay;
use crate::store::{BackendError, Meta, read_meta};

/// A view of the `key` bucket. Every row appended before its creation is in the snapshot or in the
/// overlay. Later rows may appear in the overlay, so callers must limit their reads to a known
/// revision.
#[derive(Clone)]
pub struct BackendView {
    pub(crate) reader: Reader,
    pub(crate) keys: mainstay_bolt::Bucket,
    pub(crate) overlay: Overlay,
}

impl BackendView {
    /// Returns the encoded `KeyValue` that was put at exactly this revision.
    ///
    /// # Errors
    /// When the disk fails or a page is damaged.
    pub fn value(&self, revision: Revision) -> Result<Option<Bytes>, BackendError> {
        if let Some(value) = self.overlay.value(revision) {
            return Ok(Some(value));
        }
        Ok(self.keys.get(&revision_key(revision))?)
    }

    /// Returns the values of many revisions, in the order of `revisions`. Adjacent rows of the file
    /// are read together.
    ///
    /// # Errors
    /// When the disk fails or a page is damaged.
    pub fn values(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>, BackendError> {
        let mut found = vec![None; revisions.len()];
        let overlay_from = self.overlay.first();
        let mut in_file = Vec::with_capacity(revisions.len());
        for (at, revision) in revisions.iter().enumerate() {
            if overlay_from.is_some_and(|first| *revision >= first) {
                found[at] = self.overlay.value(*revision);
            }
            if found[at].is_none() {
                in_file.push((revision_key(*revision), at));
            }
        }
        in_file.sort_unstable();
        let (keys, positions): (Vec<_>, Vec<_>) = in_file.into_iter().unzip();
        for (value, at) in self.keys.get_many(&keys)?.into_iter().zip(positions) {
            found[at] = value;
        }
        Ok(found)
    }

    /// Returns the rows of the `key` bucket from `from` on, in order, while `main <= until`.
    ///
    /// # Errors
    /// When the disk fails or a page is damaged.
    pub fn rows(&self, from: Revision, until: i64) -> Result<Rows, BackendError> {
        let mut cursor = self.keys.cursor();
        let next = cursor.seek(&encode_revision(from, false))?;
        Ok(Rows {
            view: self.clone(),
            cursor,
            next,
            until,
            last: from,
            fresh: true,
            buffer: VecDeque::new(),
        })
    }

    /// Calls `visit(revision, tombstone, value)` for every row with `main <= until`, in order. The
    /// whole bucket is read, in large pieces.
    ///
    /// # Errors
    /// When the disk fails, a page is damaged, or a key is not a revision.
    pub fn for_each_row(
        &self,
        until: i64,
        visit: &mut dyn FnMut(Revision, bool, &[u8]),
    ) -> Result<(), BackendError> {
        let mut next = Revision::default();
        let mut bad = None;
        self.keys.for_each_row(&mut |key, value| match decode_revision(key) {
            Ok((revision, tombstone)) if revision.main <= until => {
                next = Revision::new(revision.main, revision.sub.saturating_add(1));
                visit(revision, tombstone, value);
            }
            Ok(_) => {}
            Err(error) => bad = Some(error),
        })?;
        if let Some(error) = bad {
            return Err(error.into());
        }
        let mut in_overlay = self.rows(next, until)?;
        while let Some(row) = in_overlay.next()? {
            visit(row.revision, row.tombstone, &row.value);
        }
        Ok(())
    }

    /// Returns the `meta` bucket of the committed state.
    ///
    /// # Errors
    /// When the disk fails or a row is malformed.
    pub fn meta(&self) -> Result<Meta, BackendError> {
        read_meta(&self.reader)
    }

    /// Returns the rows of a bucket in the committed state, in order.
    ///
    /// # Errors
    /// When the disk fails or a page is damaged.
    pub fn rows_of(&self, bucket: Bucket) -> Result<Vec<(Bytes, Bytes)>, BackendError> {
        if self.reader.bucket(bucket.name())?.is_none() {
            return Ok(Vec::new());
        }
        let mut cursor = self.reader.cursor(bucket.name())?;
        let mut rows = Vec::new();
        let mut next = cursor.first()?;
        while let Some(row) = next {
            rows.push(row);
            next = cursor.next()?;
        }
        Ok(rows)
    }

    /// Returns the committed state, for the other buckets, hashes and copies.
    pub fn reader(&self) -> &Reader {
        &self.reader
    }
}

/// Iterator over rows in ascending order; see [`BackendView::rows`].
pub struct Rows {
    view: BackendView,
    cursor: Cursor,
    next: Option<(Bytes, Bytes)>,
    until: i64,
    /// The revision of the last returned row, or the start.
    last: Revision,
    /// Whether no row was returned yet.
    fresh: bool,
    buffer: VecDeque<KeyRow>,
}

/// Maximum number of overlay rows copied at once, so that no lock is held while they are used.
const OVERLAY_ROWS: usize = 256;

impl Rows {
    /// Returns the next row.
    ///
    /// # Errors
    /// When the disk fails, a page is damaged, or a key is not a revision.
    #[expect(clippy::should_implement_trait, reason = "it can fail at every step")]
    pub fn next(&mut self) -> Result<Option<KeyRow>, BackendError> {
        let row = match self.next.take() {
            Some((key, value)) => {
                let (revision, tombstone) = decode_revision(&key)?;
                self.next = self.cursor.next()?;
                Some(KeyRow { revision, tombstone, value })
            }
            None => self.next_in_overlay(),
        };
        let Some(row) = row.filter(|row| row.revision.main <= self.until) else { return Ok(None) };
        self.last = row.revision;
        self.fresh = false;
        Ok(Some(row))
    }

    fn next_in_overlay(&mut self) -> Option<KeyRow> {
        if self.buffer.is_empty() {
            let from = match self.fresh {
                true => self.last,
                false => Revision::new(self.last.main, self.last.sub + 1),
            };
            for chunk in self.view.overlay.chunks_from(from) {
                self.buffer.extend(chunk.rows_from(from, OVERLAY_ROWS));
                if !self.buffer.is_empty() {
                    break;
                }
            }
        }
        self.buffer.pop_front()
    }
}
