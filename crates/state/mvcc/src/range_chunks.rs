//! Reads large range responses in chunks. The index knows the length of each row, so the length of
//! the whole response is known before any value is read.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::Revision;
use mainstay_types::limits::RANGE_CHUNK_KEYS_MAX;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::error::MvccError;
use crate::index::WalkStep;
use crate::range::{RangeQuery, RangeReply, SelectedKey, count_range};
use crate::view::View;

/// A cursor that reads the key-value pairs of a range response in chunks.
pub struct RangeChunks {
    view: Arc<View>,
    /// If the response is in key order, the query's range starts at the next key.
    query: RangeQuery,
    is_truncated: bool,
    remaining_keys: usize,
    remaining_bytes: usize,
    /// The unread keys of a response that is not in key order.
    sorted_keys: Option<std::vec::IntoIter<SelectedKey>>,
}

impl RangeChunks {
    /// Returns the response without its `kvs`, and a cursor that reads them.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or if a row cannot be read.
    pub fn plan(
        view: Arc<View>,
        request: &pb::RangeRequest,
    ) -> Result<(RangeReply, RangeChunks), MvccError> {
        let reply = count_range(&*view, request)?;
        let query = RangeQuery::new(request, Revision::new(view.revision + 1, 0));
        let chunks = if request.count_only {
            RangeChunks::empty(view, query)
        } else {
            RangeChunks::new(view, query)?
        };
        Ok((RangeReply { more: chunks.is_truncated, ..reply }, chunks))
    }

    /// Selects and measures the pairs of `query`, whose point in the history `view` must contain.
    /// Allocates [`RangeQuery::sort_memory_bytes`].
    ///
    /// # Errors
    /// Fails if a row is damaged or cannot be read.
    pub fn new(view: Arc<View>, query: RangeQuery) -> Result<RangeChunks, MvccError> {
        let mut chunks = RangeChunks::empty(view, query);
        let view = &*chunks.view;
        let query = &chunks.query;

        let mut key_count = 0;
        if query.is_in_key_order() {
            query.try_walk_matches(&view.index, &mut |key, put| {
                key_count += 1;
                if key_count <= query.limit() {
                    chunks.remaining_bytes += query.field_len(view, key, put)?;
                }
                Ok(query.step_after(key_count))
            })?;
        } else {
            let mut keys = query.select_keys(view)?;
            key_count = keys.len();
            keys.truncate(query.limit());
            keys.shrink_to_fit();
            chunks.remaining_bytes = keys.iter().map(|key| key.field_len).sum();
            chunks.sorted_keys = Some(keys.into_iter());
        }

        chunks.is_truncated = key_count > query.limit();
        chunks.remaining_keys = key_count.min(query.limit());
        Ok(chunks)
    }

    fn empty(view: Arc<View>, query: RangeQuery) -> RangeChunks {
        RangeChunks {
            view,
            query,
            is_truncated: false,
            remaining_keys: 0,
            remaining_bytes: 0,
            sorted_keys: None,
        }
    }

    /// Returns whether the limit excluded further matching keys.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Returns the number of unread keys.
    pub fn remaining_keys(&self) -> usize {
        self.remaining_keys
    }

    /// Returns the length of the unread `KeyValue`s, as fields of a `RangeResponse`.
    pub fn remaining_bytes(&self) -> usize {
        self.remaining_bytes
    }

    /// Switches to a newer view, so that the old one stops pinning database pages. Returns
    /// `false` and keeps the old view if the revision being read has been compacted.
    pub fn switch_view(&mut self, view: Arc<View>) -> bool {
        let has_revision = view.can_serve(&self.query);
        if has_revision {
            self.view = view;
        }
        has_revision
    }

    /// Returns the first key after the chunks so far, provided that there is one. Returns `None` if
    /// the response is not in key order.
    pub fn next_key(&self) -> Option<Bytes> {
        self.query.is_in_key_order().then(|| self.query.key_range().start)
    }

    /// Appends the next chunk of `KeyValue`s to `out`, each as the protobuf field with this number,
    /// which must be below 16. A chunk ends as soon as it reaches `bytes_max` bytes, and is empty
    /// only at the end.
    ///
    /// # Errors
    /// Fails if a row is damaged or cannot be read. `out` then stays as it was, and the next call
    /// reads the same keys.
    pub fn encode(
        &mut self,
        field: u32,
        bytes_max: usize,
        out: &mut BytesMut,
    ) -> Result<(), MvccError> {
        let (keys, next_key) = self.select_chunk(bytes_max)?;

        // The rows arrive in the order of the file, and each goes straight to its place.
        let start = out.len();
        let mut offsets = Vec::with_capacity(keys.len());
        let mut end = start;
        for key in &keys {
            offsets.push(end);
            end += key.field_len;
        }
        out.resize(end, 0);
        let result = self.query.visit_selected(&*self.view, &keys, |i, kv| {
            let mut place = &mut out[offsets[i]..][..keys[i].field_len];
            encode_key(field, WireType::LengthDelimited, &mut place);
            encode_varint(kv.len() as u64, &mut place);
            place.copy_from_slice(kv);
        });
        result.inspect_err(|_| out.truncate(start))?;

        match (&mut self.sorted_keys, next_key) {
            (Some(sorted_keys), _) => drop(sorted_keys.nth(keys.len().saturating_sub(1))),
            (None, Some(next_key)) => self.query.advance_to(next_key),
            (None, None) => self.remaining_keys = keys.len(),
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(end - start);
        self.remaining_keys -= keys.len();
        Ok(())
    }

    /// Returns the keys of the next chunk. If they are in key order, also returns the key after them.
    fn select_chunk(
        &self,
        bytes_max: usize,
    ) -> Result<(Vec<SelectedKey>, Option<Bytes>), MvccError> {
        let keys_max = self.remaining_keys.min(RANGE_CHUNK_KEYS_MAX);
        let mut chunk_keys = Vec::new();
        let mut chunk_bytes = 0;
        let mut next_key = None;

        if let Some(sorted_keys) = &self.sorted_keys {
            for key in sorted_keys.as_slice().iter().take(keys_max) {
                chunk_bytes += key.field_len;
                chunk_keys.push(key.clone());
                if chunk_bytes >= bytes_max {
                    break;
                }
            }
        } else {
            self.query.try_walk_matches(&self.view.index, &mut |key, put| {
                if chunk_keys.len() == keys_max || chunk_bytes >= bytes_max.max(1) {
                    next_key = Some(Bytes::copy_from_slice(key));
                    return Ok(WalkStep::Stop);
                }
                let key = self.query.select_key(&*self.view, key, put)?;
                chunk_bytes += key.field_len;
                chunk_keys.push(key);
                Ok(WalkStep::Continue)
            })?;
        }
        Ok((chunk_keys, next_key))
    }
}
