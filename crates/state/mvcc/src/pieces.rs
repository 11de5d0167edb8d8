//! Large range responses, which are read in pieces. The index has the length of each row, so the
//! length of the whole response is known before a value is read.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::range_request::SortTarget;
use mainstay_types::KeyRange;
use mainstay_types::limits::RANGE_PIECE_KEYS_MAX;
use prost::encoding::encoded_len_varint;

use crate::error::MvccError;
use crate::index::Step;
use crate::item::{Change, KeyState};
use crate::range::{RangePlan, RangeReply, filter_and_sort, pairs, past_revision, prune};
use crate::view::View;

/// The unread keys of a range response.
pub struct RangePieces {
    view: Arc<View>,
    /// Begins at the next key.
    range: KeyRange,
    /// The main revision that is read.
    at: i64,
    keys_only: bool,
    keys_left: usize,
    bytes_left: usize,
    /// The unread keys of a request that sorts or filters.
    sorted: Option<std::vec::IntoIter<SortedKey>>,
}

/// The key if no values are read, the length of its field, and its state.
type SortedKey = ((Bytes, usize), KeyState);

impl RangePieces {
    /// Returns the response without its `kvs`, and the pieces that have them. Returns `None` for a
    /// request that sorts by value or only counts, and if the length of a row is unknown.
    ///
    /// # Errors
    /// When the revision is compacted or in the future.
    pub fn plan(
        view: Arc<View>,
        request: &pb::RangeRequest,
    ) -> Result<Option<(RangeReply, RangePieces)>, MvccError> {
        let at = past_revision(request.revision, view.revision, view.compacted)?
            .unwrap_or(view.revision);
        let plan = RangePlan::of(request);
        if request.sort_target() == SortTarget::Value || request.count_only {
            return Ok(None);
        }
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let count = view.index.count_at(&range, at);
        let limit = plan.limit.unwrap_or(usize::MAX);
        let keys_only = plan.from_index;
        let mut sorted = (!plan.is_plain)
            .then(|| Vec::with_capacity(count.min(plan.fetch).min(plan.listed_max)));
        let mut keys = 0;
        let mut bytes = Some(0);
        view.index.walk_puts(&range, Some(at), &mut |key, put| {
            let len = field_len(key, put, keys_only);
            (keys, bytes) = (keys + 1, bytes.zip(len).map(|(sum, more)| sum + more));
            let Some(sorted) = &mut sorted else {
                return if keys < limit { Step::Continue } else { Step::Stop };
            };
            let key = if keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
            sorted.push(((key, len.unwrap_or(0)), put.key_state()));
            prune(request, &plan, sorted);
            if keys < plan.fetch { Step::Continue } else { Step::Stop }
        });
        let (Some(mut bytes_left), mut found) = (bytes, count) else { return Ok(None) };
        if let Some(sorted) = &mut sorted {
            filter_and_sort(request, sorted);
            found = sorted.len();
            sorted.truncate(limit);
            bytes_left = sorted.iter().map(|((_, len), _)| len).sum();
        }
        let more = found > limit;
        let count = count as i64;
        let revision = view.revision;
        let keys_left = found.min(limit);
        let sorted = sorted.map(Vec::into_iter);
        let pieces = RangePieces { view, range, at, keys_only, keys_left, bytes_left, sorted };
        Ok(Some((RangeReply { kvs: Vec::new(), more, count, revision }, pieces)))
    }

    /// Returns the number of unread keys.
    pub fn keys_left(&self) -> usize {
        self.keys_left
    }

    /// Returns the length of the unread `KeyValue`s, as fields of a `RangeResponse`.
    pub fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    /// Continues in a newer view, so that the older one holds no pages of the db. Returns `false`
    /// and keeps the older view if a compaction has passed the revision that is read.
    pub fn move_to(&mut self, view: Arc<View>) -> bool {
        let has_revision = (view.compacted..=view.revision).contains(&self.at);
        if has_revision {
            self.view = view;
        }
        has_revision
    }

    /// Returns the next encoded `KeyValue`s: at least one if any is left, and no further one after
    /// `bytes_max` bytes.
    ///
    /// # Errors
    /// When the disk fails or a row is damaged.
    pub fn read(&mut self, bytes_max: usize) -> Result<Vec<Bytes>, MvccError> {
        let keys_max = self.keys_left.min(RANGE_PIECE_KEYS_MAX);
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        if let Some(sorted) = &mut self.sorted {
            for ((key, len), state) in sorted.take(keys_max) {
                found.push((key, state));
                bytes += len;
                if bytes >= bytes_max {
                    break;
                }
            }
            (self.bytes_left, self.keys_left) = (self.bytes_left - bytes, sorted.len());
            return pairs(&*self.view, self.keys_only, &found);
        }
        self.view.index.walk_puts(&self.range, Some(self.at), &mut |key, put| {
            if found.len() == keys_max || bytes >= bytes_max.max(1) {
                next = Some(Bytes::copy_from_slice(key));
                return Step::Stop;
            }
            bytes += field_len(key, put, self.keys_only).unwrap_or(0);
            let key = if self.keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
            found.push((key, put.key_state()));
            Step::Continue
        });
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.keys_left -= found.len();
        match next {
            Some(next) => self.range.start = next,
            None => self.keys_left = 0,
        }
        pairs(&*self.view, self.keys_only, &found)
    }
}

/// Returns the length of a `KeyValue` with the tag and the length that precede it in a response.
fn field_len(key: &[u8], put: Change, keys_only: bool) -> Option<usize> {
    let len = if keys_only { put.len_without_value(key) } else { put.row_len(key)? };
    Some(1 + encoded_len_varint(len as u64) + len)
}
