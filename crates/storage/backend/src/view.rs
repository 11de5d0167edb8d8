//! Read view of the `key` bucket, which combines a snapshot of the file with the uncommitted rows
//! in memory (the [`Overlay`]).

use std::collections::VecDeque;

use bytes::Bytes;
use mainstay_bolt::{BoltReader, BucketCursor};
use mainstay_types::Revision;

use crate::batch::KeyRow;
use crate::bucket::Bucket;
use crate::codec::{decode_revision, encode_revision, revision_key};
use crate::overlay::Overlay;
use crate::store::{BackendError, BackendMeta, read_meta};

/// A read view of the `key` bucket that contains every row appended before its creation, whether
/// committed or not. Rows appended later may also be visible, so callers must limit their reads to
/// a known revision.
#[derive(Clone)]
pub struct BackendView {
    pub(crate) reader: BoltReader,
    pub(crate) key_bucket: mainstay_bolt::BucketReader,
    pub(crate) overlay: Overlay,
}

impl BackendView {
    /// Returns the encoded `KeyValue` that was put at exactly this revision.
    ///
    /// # Errors
    /// Fails on an I/O error or a damaged page.
    pub fn value(&self, revision: Revision) -> Result<Option<Bytes>, BackendError> {
        if let Some(value) = self.overlay.value(revision) {
            return Ok(Some(value));
        }
        Ok(self.key_bucket.get(&revision_key(revision))?)
    }

    /// Returns the values of many revisions, in the order of `revisions`. Adjacent rows of the file
    /// are read together.
    ///
    /// # Errors
    /// Fails on an I/O error or a damaged page.
    pub fn values(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>, BackendError> {
        let mut values = vec![None; revisions.len()];
        let first_uncommitted_revision = self.overlay.first_revision();
        let mut file_lookups = Vec::with_capacity(revisions.len());
        for (position, revision) in revisions.iter().enumerate() {
            if first_uncommitted_revision.is_some_and(|start| *revision >= start) {
                values[position] = self.overlay.value(*revision);
            }
            if values[position].is_none() {
                file_lookups.push((revision_key(*revision), position));
            }
        }

        file_lookups.sort_unstable();
        let (row_keys, positions): (Vec<_>, Vec<_>) = file_lookups.into_iter().unzip();
        for (value, position) in self.key_bucket.get_many(&row_keys)?.into_iter().zip(positions) {
            values[position] = value;
        }
        Ok(values)
    }

    /// Iterates over the `key` bucket from `start` through main revision `max_revision`.
    ///
    /// # Errors
    /// Fails on an I/O error or a damaged page.
    pub fn rows(&self, start: Revision, max_revision: i64) -> Result<KeyRowIter, BackendError> {
        let mut cursor = self.key_bucket.cursor();
        let next_file_row = cursor.seek(&encode_revision(start, false))?;
        Ok(KeyRowIter {
            view: self.clone(),
            cursor,
            next_file_row,
            max_revision,
            position: start,
            is_at_start: true,
            uncommitted_rows: VecDeque::new(),
        })
    }

    /// Calls `visit(revision, is_tombstone, value)` in order for every row through main revision
    /// `max_revision`. Always scans the whole bucket, using large reads.
    ///
    /// # Errors
    /// Fails on an I/O error, a damaged page, or a key that is not a revision.
    pub fn for_each_row(
        &self,
        max_revision: i64,
        visit: &mut dyn FnMut(Revision, bool, &[u8]),
    ) -> Result<(), BackendError> {
        let mut next_revision = Revision::default();
        let mut decode_error = None;
        self.key_bucket.for_each_row(&mut |key, value| match decode_revision(key) {
            Ok((revision, is_tombstone)) if revision.main <= max_revision => {
                next_revision = Revision::new(revision.main, revision.sub.saturating_add(1));
                visit(revision, is_tombstone, value);
            }
            Ok(_) => {}
            Err(error) => decode_error = Some(error),
        })?;
        if let Some(error) = decode_error {
            return Err(error.into());
        }

        let mut uncommitted_rows = self.rows(next_revision, max_revision)?;
        while let Some(row) = uncommitted_rows.next()? {
            visit(row.revision, row.tombstone, &row.value);
        }
        Ok(())
    }

    /// Returns the `meta` bucket of the committed state.
    ///
    /// # Errors
    /// Fails on an I/O error or a malformed row.
    pub fn meta(&self) -> Result<BackendMeta, BackendError> {
        read_meta(&self.reader)
    }

    /// Returns the rows of a bucket in the committed state, in order.
    ///
    /// # Errors
    /// Fails on an I/O error or a damaged page.
    pub fn read_bucket(&self, bucket: Bucket) -> Result<Vec<(Bytes, Bytes)>, BackendError> {
        if self.reader.bucket(bucket.name())?.is_none() {
            return Ok(Vec::new());
        }

        let mut cursor = self.reader.cursor(bucket.name())?;
        let mut rows = Vec::new();
        let mut next_row = cursor.first()?;
        while let Some(row) = next_row {
            rows.push(row);
            next_row = cursor.next()?;
        }
        Ok(rows)
    }

    /// Returns a reader of the committed state, to access other buckets or hash or copy the file.
    pub fn reader(&self) -> &BoltReader {
        &self.reader
    }
}

/// A fallible iterator over the `key` bucket in revision order. See [`BackendView::rows`].
pub struct KeyRowIter {
    view: BackendView,
    cursor: BucketCursor,
    /// The cursor's current row. Once this is `None`, iteration continues with uncommitted rows.
    next_file_row: Option<(Bytes, Bytes)>,
    max_revision: i64,
    /// The revision of the last returned row, or the starting revision if `is_at_start` is set.
    position: Revision,
    /// Whether no row has been returned yet.
    is_at_start: bool,
    uncommitted_rows: VecDeque<KeyRow>,
}

/// Maximum number of uncommitted rows that an iterator copies at a time. The copy avoids holding a
/// lock between calls to `next`.
const BUFFERED_ROWS_MAX: usize = 256;

impl KeyRowIter {
    /// Returns the next row, or `None` at the end of the range.
    ///
    /// # Errors
    /// Fails on an I/O error, a damaged page, or a key that is not a revision.
    #[expect(clippy::should_implement_trait, reason = "returns a Result, unlike Iterator::next")]
    pub fn next(&mut self) -> Result<Option<KeyRow>, BackendError> {
        let row = match self.next_file_row.take() {
            Some((key, value)) => {
                let (revision, is_tombstone) = decode_revision(&key)?;
                self.next_file_row = self.cursor.next()?;
                Some(KeyRow { revision, tombstone: is_tombstone, value })
            }
            None => self.next_uncommitted_row(),
        };
        let Some(row) = row.filter(|row| row.revision.main <= self.max_revision) else {
            return Ok(None);
        };

        self.position = row.revision;
        self.is_at_start = false;
        Ok(Some(row))
    }

    fn next_uncommitted_row(&mut self) -> Option<KeyRow> {
        if self.uncommitted_rows.is_empty() {
            let start = if self.is_at_start {
                self.position
            } else {
                Revision::new(self.position.main, self.position.sub + 1)
            };
            for chunk in self.view.overlay.chunks_from(start) {
                self.uncommitted_rows.extend(chunk.rows_from(start, BUFFERED_ROWS_MAX));
                if !self.uncommitted_rows.is_empty() {
                    break;
                }
            }
        }

        self.uncommitted_rows.pop_front()
    }
}
