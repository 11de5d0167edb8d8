//! Range requests (semantics 2), on a view or inside a transaction.

use bytes::Bytes;
use mainstay_backend::{KeyValueRef, encode_key_value};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_types::{KeyRange, Revision};
use pb::range_request::{SortOrder, SortTarget};
use prost::encoding::encoded_len_varint;

use crate::change::KeyChange;
use crate::error::{MvccError, NOT_A_KEY_VALUE};
use crate::index::{KeyIndex, WalkStep};
use crate::value_order::sort_by_value;

/// Response to a range request, without its header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReply {
    /// The encoded `KeyValue`s.
    pub kvs: Vec<Bytes>,
    /// Whether the limit excluded further matching keys.
    pub more: bool,
    /// Number of keys in the range, regardless of limit and filters.
    pub count: i64,
    /// The store's current revision.
    pub revision: i64,
}

/// The store from which a range request reads.
pub(crate) trait RangeSource {
    fn index(&self) -> &KeyIndex;
    fn revision(&self) -> i64;
    fn compact_revision(&self) -> i64;

    /// Returns the encoded `KeyValue` that was put at exactly this revision.
    fn value(&self, revision: Revision) -> Result<Bytes, MvccError>;

    /// Calls `visit` with the position in `revisions` and the encoded `KeyValue` of each one that
    /// has a row, in no particular order.
    fn visit_existing_rows(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, &[u8]),
    ) -> Result<(), MvccError>;

    /// Like [`RangeSource::visit_existing_rows`], but fails if a row is missing, or if `visit`
    /// returns a problem with it.
    fn visit_rows(
        &self,
        revisions: &[Revision],
        mut visit: impl FnMut(usize, &[u8]) -> Result<(), &'static str>,
    ) -> Result<(), MvccError> {
        let mut results = vec![Err("missing"); revisions.len()];
        self.visit_existing_rows(revisions, &mut |i, row| results[i] = visit(i, row))?;
        for (result, &revision) in results.into_iter().zip(revisions) {
            result.map_err(|problem| MvccError::Row { revision, problem })?;
        }
        Ok(())
    }

    /// Like [`RangeSource::visit_rows`], but decodes the rows.
    fn visit_key_values(
        &self,
        revisions: &[Revision],
        mut visit: impl FnMut(usize, KeyValueRef<'_>),
    ) -> Result<(), MvccError> {
        self.visit_rows(revisions, |i, row| {
            visit(i, KeyValueRef::decode(row).ok_or(NOT_A_KEY_VALUE)?);
            Ok(())
        })
    }
}

/// Executes a range request against a view or a transaction.
pub(crate) fn execute_range(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
) -> Result<RangeReply, MvccError> {
    let mut reply = count_range(source, request)?;
    if request.count_only || reply.count == 0 {
        return Ok(reply);
    }

    let query = RangeQuery::new(request, Revision::new(reply.revision + 1, 0));
    let mut keys = query.select_keys(source)?;
    reply.more = keys.len() > query.limit();
    keys.truncate(query.limit());
    reply.kvs = query.read_key_values(source, &keys)?;
    Ok(reply)
}

/// Checks the requested revision, and returns a reply that has only its count and revision.
pub(crate) fn count_range(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
) -> Result<RangeReply, MvccError> {
    let revision = source.revision();
    let read_revision =
        resolve_past_revision(request.revision, revision, source.compact_revision())?;
    let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
    let count = match read_revision {
        None => source.index().count(&range),
        Some(read_revision) => source.index().count_at(&range, read_revision),
    };
    Ok(RangeReply { count: count as i64, revision, ..RangeReply::default() })
}

/// Returns the past revision to read at, or `None` for the current one.
fn resolve_past_revision(
    requested_revision: i64,
    current_revision: i64,
    compact_revision: i64,
) -> Result<Option<i64>, MvccError> {
    if requested_revision > current_revision {
        return Err(MvccError::FutureRevision);
    }
    if requested_revision <= 0 || requested_revision == current_revision {
        return Ok(None);
    }
    if requested_revision < compact_revision {
        return Err(MvccError::Compacted);
    }
    Ok(Some(requested_revision))
}

/// A key that belongs in a response.
#[derive(Clone)]
pub(crate) struct SelectedKey {
    /// Empty unless the range is keys-only. Otherwise the row supplies the key.
    key: Box<[u8]>,
    put: KeyChange,
    /// Length of the `KeyValue` in a response, with the tag and the length that precede it.
    pub(crate) field_len: usize,
}

/// A range request at a fixed point in the history, which may lie inside a transaction. It selects
/// the same key-value pairs in every view that contains this point.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeQuery {
    request: pb::RangeRequest,
    /// The first revision that the query does not see.
    pub(crate) before: Revision,
}

impl RangeQuery {
    /// Fixes `request` at the revision that it names, or else just before `next_revision`. The
    /// caller must have checked the requested revision, and must handle `count_only`.
    pub fn new(request: &pb::RangeRequest, next_revision: Revision) -> RangeQuery {
        let before = match request.revision {
            ..=0 => next_revision,
            revision => Revision::new(revision + 1, 0),
        };
        RangeQuery { request: request.clone(), before }
    }

    /// Returns how many of the `key_count` keys in the range may have to be examined, or `None` if
    /// selecting keys requires their values.
    pub fn examined_keys_max(&self, key_count: usize) -> Option<usize> {
        if self.request.sort_target() == SortTarget::Value {
            return None;
        }
        Some(if self.can_stop_at_limit() && !self.has_filters() {
            key_count.min(self.limit())
        } else {
            key_count
        })
    }

    /// Counts the matching keys, and returns the memory needed to sort them.
    pub fn sort_memory_bytes(&self, index: &KeyIndex) -> usize {
        if self.is_in_key_order() {
            return 0;
        }

        let mut key_count = 0;
        let mut total_bytes = 0;
        let mut largest_entry_bytes = 0;
        self.walk_matches(index, &mut |key, _| {
            // Sorting needs a second list.
            let entry_bytes =
                2 * size_of::<SelectedKey>() + if self.request.keys_only { key.len() } else { 0 };
            key_count += 1;
            total_bytes += entry_bytes;
            largest_entry_bytes = entry_bytes.max(largest_entry_bytes);
            self.step_after(key_count)
        });
        total_bytes.min(self.buffered_keys_max().saturating_mul(largest_entry_bytes))
    }

    /// Returns the maximum number of keys in the response.
    pub(crate) fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// Returns whether the response has the order of the index.
    pub(crate) fn is_in_key_order(&self) -> bool {
        self.request.sort_target() == SortTarget::Key && !self.is_descending()
    }

    /// Moves the start of the range forward to `key`.
    pub(crate) fn advance_to(&mut self, key: Bytes) {
        self.request.key = key;
    }

    /// A sort target without an order sorts in ascending order (semantics 2.6).
    fn is_descending(&self) -> bool {
        match self.request.sort_order() {
            SortOrder::Descend => true,
            SortOrder::Ascend | SortOrder::None => false,
        }
    }

    pub(crate) fn key_range(&self) -> KeyRange {
        KeyRange::from_wire(self.request.key.clone(), self.request.range_end.clone())
    }

    fn has_filters(&self) -> bool {
        self.request.min_mod_revision != 0
            || self.request.max_mod_revision != 0
            || self.request.min_create_revision != 0
            || self.request.max_create_revision != 0
    }

    /// Without a sort order or a filter, etcd sorts only the first keys of the range.
    fn can_stop_at_limit(&self) -> bool {
        self.is_in_key_order()
            || (self.request.sort_order() == SortOrder::None && !self.has_filters())
    }

    /// Returns whether to go on after `key_count` matches. One key beyond the limit reveals whether
    /// `more` must be set.
    pub(crate) fn step_after(&self, key_count: usize) -> WalkStep {
        if key_count > self.limit() && self.can_stop_at_limit() {
            WalkStep::Stop
        } else {
            WalkStep::Continue
        }
    }

    /// Returns the number of keys at which a sort drops those that the limit excludes.
    fn buffered_keys_max(&self) -> usize {
        self.limit().saturating_mul(2).saturating_add(1_024)
    }

    /// Visits the keys that pass the revision filters, in key order.
    fn walk_matches(&self, index: &KeyIndex, visit: &mut impl FnMut(&[u8], KeyChange) -> WalkStep) {
        let pb::RangeRequest {
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
            // Part of `self.key_range()` and `self.before`.
            key: _,
            range_end: _,
            revision: _,
            // These fields do not affect which keys match.
            limit: _,
            sort_order: _,
            sort_target: _,
            serializable: _,
            keys_only: _,
            count_only: _,
        } = self.request;

        let is_within = |value: i64, min: i64, max: i64| {
            (max == 0 || value <= max) && (min == 0 || value >= min)
        };
        index.walk_puts(&self.key_range(), self.before, &mut |key, put| {
            let is_match = is_within(put.revision().main, min_mod_revision, max_mod_revision)
                && is_within(put.create_revision, min_create_revision, max_create_revision);
            if is_match { visit(key, put) } else { WalkStep::Continue }
        });
    }

    /// Like [`RangeQuery::walk_matches`], but stops at the first error.
    pub(crate) fn try_walk_matches(
        &self,
        index: &KeyIndex,
        visit: &mut impl FnMut(&[u8], KeyChange) -> Result<WalkStep, MvccError>,
    ) -> Result<(), MvccError> {
        let mut result = Ok(());
        self.walk_matches(index, &mut |key, put| {
            visit(key, put).unwrap_or_else(|error| {
                result = Err(error);
                WalkStep::Stop
            })
        });
        result
    }

    /// Returns [`SelectedKey::field_len`]. Reads the row only if the index cannot tell.
    pub(crate) fn field_len(
        &self,
        source: &impl RangeSource,
        key: &[u8],
        put: KeyChange,
    ) -> Result<usize, MvccError> {
        let len = if self.request.keys_only {
            put.row_len_without_value(key)
        } else if let Some(row_len) = put.row_len(key) {
            row_len
        } else {
            source.value(put.revision())?.len()
        };
        Ok(field_len_for(len))
    }

    pub(crate) fn select_key(
        &self,
        source: &impl RangeSource,
        key: &[u8],
        put: KeyChange,
    ) -> Result<SelectedKey, MvccError> {
        let field_len = self.field_len(source, key, put)?;
        let key = if self.request.keys_only { key.into() } else { Box::default() };
        Ok(SelectedKey { key, put, field_len })
    }

    /// Returns the keys of the response in order. If the limit excludes any keys, some of those
    /// follow.
    pub(crate) fn select_keys(
        &self,
        source: &impl RangeSource,
    ) -> Result<Vec<SelectedKey>, MvccError> {
        let mut keys = Vec::new();
        self.try_walk_matches(source.index(), &mut |key, put| {
            keys.push(self.select_key(source, key, put)?);
            if keys.len() >= self.buffered_keys_max() {
                self.sort(source, &mut keys)?;
                keys.truncate(self.limit() + 1);
                if self.request.sort_target() == SortTarget::Key {
                    // Restore ascending order, which the next sort expects.
                    keys.reverse();
                }
            }
            Ok(self.step_after(keys.len()))
        })?;

        self.sort(source, &mut keys)?;
        Ok(keys)
    }

    /// Sorts by the requested target. Ties stay in key order. etcd's sort preserves that order only
    /// for up to twelve keys.
    fn sort(
        &self,
        source: &impl RangeSource,
        keys: &mut Vec<SelectedKey>,
    ) -> Result<(), MvccError> {
        let direction = if self.is_descending() { -1 } else { 1 };
        match self.request.sort_target() {
            SortTarget::Key if self.is_descending() => keys.reverse(),
            SortTarget::Key => {}
            SortTarget::Version => keys.sort_by_key(|key| direction * key.put.version()),
            SortTarget::Create => {
                keys.sort_by_key(|key| key.put.create_revision.saturating_mul(direction))
            }
            SortTarget::Mod => keys.sort_by_key(|key| direction * key.put.revision().main),
            SortTarget::Value => {
                let revisions = keys.iter().map(|key| key.put.revision());
                let positions = sort_by_value(source, revisions, self.is_descending())?;
                let take_key = |position: usize| SelectedKey {
                    key: std::mem::take(&mut keys[position].key),
                    ..keys[position]
                };
                *keys = positions.into_iter().map(take_key).collect();
            }
        }
        Ok(())
    }

    /// Calls `visit` with the position in `keys` and the encoded `KeyValue` of each one, in no
    /// particular order. The length of a `KeyValue` is the one that was measured.
    pub(crate) fn visit_selected(
        &self,
        source: &impl RangeSource,
        keys: &[SelectedKey],
        mut visit: impl FnMut(usize, &[u8]),
    ) -> Result<(), MvccError> {
        if self.request.keys_only {
            for (i, key) in keys.iter().enumerate() {
                visit(i, &encode_key_value(&key.put.key_value(&key.key)));
            }
            return Ok(());
        }

        let revisions: Vec<_> = keys.iter().map(|key| key.put.revision()).collect();
        source.visit_rows(&revisions, |i, row| {
            if field_len_for(row.len()) != keys[i].field_len {
                return Err("not as long as the index says");
            }
            visit(i, row);
            Ok(())
        })
    }

    /// Returns the encoded `KeyValue`s of `keys`, in the same order.
    fn read_key_values(
        &self,
        source: &impl RangeSource,
        keys: &[SelectedKey],
    ) -> Result<Vec<Bytes>, MvccError> {
        // A single row of the overlay is shared instead of copied.
        if let ([key], false) = (keys, self.request.keys_only) {
            return Ok(vec![source.value(key.put.revision())?]);
        }
        let mut kvs = vec![Bytes::new(); keys.len()];
        self.visit_selected(source, keys, |i, kv| kvs[i] = Bytes::copy_from_slice(kv))?;
        Ok(kvs)
    }
}

/// Returns the length of a `KeyValue` in a response, with the tag and the length that precede it.
fn field_len_for(kv_len: usize) -> usize {
    1 + encoded_len_varint(kv_len as u64) + kv_len
}

/// Decodes the row of a revision.
pub(crate) fn decode_row(revision: Revision, value: Bytes) -> Result<mvccpb::KeyValue, MvccError> {
    mvccpb::KeyValue::decode(value)
        .map_err(|_| MvccError::Row { revision, problem: NOT_A_KEY_VALUE })
}
