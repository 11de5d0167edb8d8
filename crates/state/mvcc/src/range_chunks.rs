//! Reads large range responses in chunks. The index knows the length of each row, so the length of
//! the whole response is known before any value is read.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::range_request::SortTarget;
use mainstay_types::KeyRange;
use mainstay_types::limits::RANGE_CHUNK_KEYS_MAX;
use prost::encoding::encoded_len_varint;

use crate::error::MvccError;
use crate::index::WalkStep;
use crate::item::{KeyChange, KeyState};
use crate::range::{
    RangePlan, RangeReply, filter_and_sort, prune_to_limit, read_key_values, resolve_past_revision,
};
use crate::view::View;

/// A cursor that reads the key-value pairs of a range response in chunks.
pub struct RangeChunks {
    view: Arc<View>,
    /// The unread part of the range, which starts at the next key.
    range: KeyRange,
    /// The main revision that is read.
    read_revision: i64,
    keys_only: bool,
    remaining_keys: usize,
    remaining_bytes: usize,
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

impl RangeChunks {
    /// Returns the response without its `kvs`, and a cursor that reads them. Returns `None` if
    /// the request sorts by value or only counts, or if the length of a row is unknown.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future.
    pub fn plan(
        view: Arc<View>,
        request: &pb::RangeRequest,
    ) -> Result<Option<(RangeReply, RangeChunks)>, MvccError> {
        let read_revision =
            resolve_past_revision(request.revision, view.revision, view.compact_revision)?
                .unwrap_or(view.revision);
        let plan = RangePlan::from_request(request);
        if request.sort_target() == SortTarget::Value || request.count_only {
            return Ok(None);
        }

        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let count = view.index.count_at(&range, read_revision);
        let limit = plan.limit.unwrap_or(usize::MAX);
        let keys_only = plan.is_index_only;

        let mut sorted_keys = (!plan.is_plain_scan).then(|| {
            Vec::with_capacity(count.min(plan.fetched_keys_max).min(plan.buffered_keys_max))
        });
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
            if key_count < plan.fetched_keys_max { WalkStep::Continue } else { WalkStep::Stop }
        });

        let Some(mut remaining_bytes) = total_bytes else { return Ok(None) };
        let mut matching_key_count = count;
        if let Some(sorted_keys) = &mut sorted_keys {
            filter_and_sort(request, sorted_keys);
            matching_key_count = sorted_keys.len();
            sorted_keys.truncate(limit);
            remaining_bytes = sorted_keys.iter().map(|(key, _)| key.field_len).sum();
        }

        let reply = RangeReply {
            kvs: Vec::new(),
            more: matching_key_count > limit,
            count: count as i64,
            revision: view.revision,
        };
        let chunks = RangeChunks {
            view,
            range,
            read_revision,
            keys_only,
            remaining_keys: matching_key_count.min(limit),
            remaining_bytes,
            sorted_keys: sorted_keys.map(Vec::into_iter),
        };
        Ok(Some((reply, chunks)))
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
        let has_revision = (view.compact_revision..=view.revision).contains(&self.read_revision);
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
        let keys_max = self.remaining_keys.min(RANGE_CHUNK_KEYS_MAX);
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
            self.remaining_bytes -= chunk_bytes;
            self.remaining_keys = sorted_keys.len();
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

        self.remaining_bytes = self.remaining_bytes.saturating_sub(chunk_bytes);
        self.remaining_keys -= chunk_keys.len();
        match next_key {
            Some(next_key) => self.range.start = next_key,
            None => self.remaining_keys = 0,
        }
        read_key_values(&*self.view, self.keys_only, &chunk_keys)
    }
}

/// Returns the length of a `KeyValue` with the tag and the length that precede it in a response.
fn field_len(key: &[u8], put: KeyChange, keys_only: bool) -> Option<usize> {
    let len = if keys_only { put.row_len_without_value(key) } else { put.row_len(key)? };
    Some(1 + encoded_len_varint(len as u64) + len)
}
