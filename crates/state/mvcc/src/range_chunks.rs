//! Reads large range responses in chunks. The index knows the length of each row, so the length of
//! the whole response is known before any value is read.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::range_request::SortTarget;
use mainstay_types::KeyRange;
use mainstay_types::limits::RANGE_PIECE_KEYS_MAX;
use prost::encoding::encoded_len_varint;

use crate::error::MvccError;
use crate::index::WalkStep;
use crate::item::{KeyChange, KeyState};
use crate::range::{
    RangePlan, RangeReply, filter_and_sort, prune_to_limit, read_key_values, resolve_past_revision,
};
use crate::view::View;

/// A cursor that reads the key-value pairs of a range response in chunks.
// RENAME RangePieces=RangeChunks
pub struct RangePieces {
    view: Arc<View>,
    /// The unread part of the range, which starts at the next key.
    range: KeyRange,
    /// The main revision that is read.
    read_revision: i64,
    keys_only: bool,
    // RENAME keys_left=remaining_keys
    keys_left: usize,
    // RENAME bytes_left=remaining_bytes
    bytes_left: usize,
    /// The unread keys of a request that sorts or filters.
    sorted_keys: Option<std::vec::IntoIter<(SortedKey, KeyState)>>,
}

/// An unread key of a request that sorts or filters.
struct SortedKey {
    /// Empty unless the request is keys-only, because otherwise the row supplies the key.
    key: Bytes,
    /// Length of the key's `kvs` field in the response.
    field_len: usize,
}

impl RangePieces {
    /// Returns the response without its `kvs`, and a cursor that reads them. Returns `None` if
    /// the request sorts by value or only counts, or if the length of a row is unknown.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future.
    pub fn plan(
        view: Arc<View>,
        request: &pb::RangeRequest,
    ) -> Result<Option<(RangeReply, RangePieces)>, MvccError> {
        let read_revision = resolve_past_revision(request.revision, view.revision, view.compacted)?
            .unwrap_or(view.revision);
        let plan = RangePlan::of(request);
        if request.sort_target() == SortTarget::Value || request.count_only {
            return Ok(None);
        }

        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let count = view.index.count_at(&range, read_revision);
        let limit = plan.limit.unwrap_or(usize::MAX);
        let keys_only = plan.from_index;

        let mut sorted_keys = (!plan.is_plain)
            .then(|| Vec::with_capacity(count.min(plan.fetch).min(plan.listed_max)));
        let mut key_count = 0;
        // Becomes `None` if the length of any row is unknown.
        let mut total_bytes = Some(0);
        view.index.walk_puts(&range, Some(read_revision), &mut |key, put| {
            let len = field_len(key, put, keys_only);
            key_count += 1;
            total_bytes = total_bytes.zip(len).map(|(sum, len)| sum + len);
            let Some(sorted_keys) = &mut sorted_keys else {
                return if key_count < limit { WalkStep::Continue } else { WalkStep::Stop };
            };
            let key = if keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
            sorted_keys.push((SortedKey { key, field_len: len.unwrap_or(0) }, put.key_state()));
            prune_to_limit(request, &plan, sorted_keys);
            if key_count < plan.fetch { WalkStep::Continue } else { WalkStep::Stop }
        });

        let Some(mut remaining_bytes) = total_bytes else { return Ok(None) };
        let mut matching_keys = count;
        if let Some(sorted_keys) = &mut sorted_keys {
            filter_and_sort(request, sorted_keys);
            matching_keys = sorted_keys.len();
            sorted_keys.truncate(limit);
            remaining_bytes = sorted_keys.iter().map(|(key, _)| key.field_len).sum();
        }

        let reply = RangeReply {
            kvs: Vec::new(),
            more: matching_keys > limit,
            count: count as i64,
            revision: view.revision,
        };
        let chunks = RangePieces {
            view,
            range,
            read_revision,
            keys_only,
            keys_left: matching_keys.min(limit),
            bytes_left: remaining_bytes,
            sorted_keys: sorted_keys.map(Vec::into_iter),
        };
        Ok(Some((reply, chunks)))
    }

    /// Returns the number of unread keys.
    // RENAME keys_left=remaining_keys
    pub fn keys_left(&self) -> usize {
        self.keys_left
    }

    /// Returns the length of the unread `KeyValue`s, as fields of a `RangeResponse`.
    // RENAME bytes_left=remaining_bytes
    pub fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    /// Switches to a newer view, so that the old one stops pinning database pages. Returns
    /// `false` and keeps the old view if the revision being read has been compacted.
    // RENAME move_to=switch_view
    pub fn move_to(&mut self, view: Arc<View>) -> bool {
        let has_revision = (view.compacted..=view.revision).contains(&self.read_revision);
        if has_revision {
            self.view = view;
        }
        has_revision
    }

    /// Returns the next chunk of encoded `KeyValue`s, which is empty only at the end. A chunk
    /// ends as soon as it reaches `bytes_max` bytes.
    ///
    /// # Errors
    /// Fails if a row is damaged or cannot be read.
    pub fn read(&mut self, bytes_max: usize) -> Result<Vec<Bytes>, MvccError> {
        let keys_max = self.keys_left.min(RANGE_PIECE_KEYS_MAX);
        let mut chunk_keys = Vec::new();
        let mut chunk_bytes = 0;

        if let Some(sorted_keys) = &mut self.sorted_keys {
            for (SortedKey { key, field_len }, state) in sorted_keys.take(keys_max) {
                chunk_keys.push((key, state));
                chunk_bytes += field_len;
                if chunk_bytes >= bytes_max {
                    break;
                }
            }
            self.bytes_left -= chunk_bytes;
            self.keys_left = sorted_keys.len();
            return read_key_values(&*self.view, self.keys_only, &chunk_keys);
        }

        let mut next_key = None;
        self.view.index.walk_puts(&self.range, Some(self.read_revision), &mut |key, put| {
            if chunk_keys.len() == keys_max || chunk_bytes >= bytes_max.max(1) {
                next_key = Some(Bytes::copy_from_slice(key));
                return WalkStep::Stop;
            }
            chunk_bytes += field_len(key, put, self.keys_only).unwrap_or(0);
            let key = if self.keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
            chunk_keys.push((key, put.key_state()));
            WalkStep::Continue
        });

        self.bytes_left = self.bytes_left.saturating_sub(chunk_bytes);
        self.keys_left -= chunk_keys.len();
        match next_key {
            Some(next_key) => self.range.start = next_key,
            None => self.keys_left = 0,
        }
        read_key_values(&*self.view, self.keys_only, &chunk_keys)
    }
}

/// Returns the length of a `KeyValue` with the tag and the length that precede it in a response.
fn field_len(key: &[u8], put: KeyChange, keys_only: bool) -> Option<usize> {
    let len = if keys_only { put.len_without_value(key) } else { put.row_len(key)? };
    Some(1 + encoded_len_varint(len as u64) + len)
}
