//! Sums key sizes by prefix, keeping only the largest prefixes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_mvcc::KeySizes;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{INSIGHT_KEY_BYTES_MAX, INSIGHT_ROWS_MAX};

/// Returns the group of a key, which is its first two directories. If the second contains a dot,
/// like the API group of a custom resource, the third is included too. A key with fewer directories
/// is grouped by all of them.
pub fn key_group(key: &[u8]) -> &[u8] {
    let (group, _) = parse_key_group(key);
    group
}

/// Returns the group of a key, and whether every key with that prefix is in the same group.
fn parse_key_group(key: &[u8]) -> (&[u8], bool) {
    let mut end = usize::from(key.starts_with(b"/"));
    let mut remaining_levels = 2;
    for level in 0.. {
        let Some(length) = key[end..].iter().position(|byte| *byte == b'/') else { break };
        if level == 1 && key[end..end + length].contains(&b'.') {
            remaining_levels += 1;
        }

        end += length + 1;
        remaining_levels -= 1;
        if remaining_levels == 0 {
            return (&key[..end], true);
        }
    }
    (&key[..end], false)
}

/// Caps a request's row limit at the maximum. A limit of 0 also means the maximum.
pub(crate) fn row_limit(limit: u32) -> usize {
    if limit == 0 { INSIGHT_ROWS_MAX } else { (limit as usize).min(INSIGHT_ROWS_MAX) }
}

/// Copies a key, truncated to the maximum length of a row name.
pub(crate) fn row_name(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(INSIGHT_KEY_BYTES_MAX)])
}

/// Builds the response to a [`pb::UsageRequest`] from keys that are added in ascending order.
pub struct PrefixUsageTally {
    request: pb::UsageRequest,
    total: KeySizes,
    rows: BTreeMap<Bytes, KeySizes>,
    /// Name of the row to which the most recently added key belongs.
    current_row_name: Vec<u8>,
    /// Sizes accumulated for the current row that have not been moved to `rows` yet.
    current_sizes: KeySizes,
    /// Size of the largest row that was dropped.
    largest_dropped_row_bytes: u64,
}

impl PrefixUsageTally {
    /// Creates an empty tally for `request`.
    pub fn new(request: pb::UsageRequest) -> PrefixUsageTally {
        PrefixUsageTally {
            request,
            total: KeySizes::default(),
            rows: BTreeMap::new(),
            current_row_name: Vec::new(),
            current_sizes: KeySizes::default(),
            largest_dropped_row_bytes: 0,
        }
    }

    /// Returns the name of a key's row, and whether the row covers all keys with that prefix.
    pub(crate) fn row_for_key<'k>(&self, key: &'k [u8]) -> (&'k [u8], bool) {
        if self.request.by_group {
            return parse_key_group(key);
        }
        let start = self.request.prefix.len().min(key.len());
        let slash_offset = key[start..].iter().position(|byte| *byte == b'/');
        slash_offset.map_or((key, false), |offset| (&key[..=start + offset], true))
    }

    /// Adds the sizes of `key`, or the combined sizes of several keys in the same row as `key`.
    pub fn add(&mut self, key: &[u8], sizes: KeySizes) {
        let (name, _) = self.row_for_key(key);
        if name != self.current_row_name {
            self.flush_current_row();
            self.current_row_name.clear();
            self.current_row_name.extend_from_slice(name);
        }
        self.current_sizes += sizes;
        self.total += sizes;
    }

    fn flush_current_row(&mut self) {
        let sizes = std::mem::take(&mut self.current_sizes);
        // Skip rows that are too small to be reported, unless they add to an existing row. That
        // happens only with key groups, whose keys need not be contiguous.
        let is_existing_group_row =
            || self.request.by_group && self.rows.contains_key(&self.current_row_name[..]);
        if sizes.stored_bytes > self.largest_dropped_row_bytes || is_existing_group_row() {
            *self.rows.entry(row_name(&self.current_row_name)).or_default() += sizes;
        }

        if self.rows.len() > 2 * INSIGHT_ROWS_MAX {
            let mut sorted_rows = self.take_rows_largest_first();
            let dropped_rows = sorted_rows.split_off(INSIGHT_ROWS_MAX);
            let (_, largest_dropped_sizes) = &dropped_rows[0];
            self.largest_dropped_row_bytes = largest_dropped_sizes.stored_bytes;
            self.rows = sorted_rows.into_iter().collect();
        }
    }

    fn take_rows_largest_first(&mut self) -> Vec<(Bytes, KeySizes)> {
        let mut sorted_rows = Vec::from_iter(std::mem::take(&mut self.rows));
        sorted_rows.sort_by_key(|(_, sizes)| Reverse(sizes.stored_bytes));
        sorted_rows
    }

    /// Returns the exact total, and the largest rows.
    pub fn finish(mut self) -> pb::UsageResponse {
        self.flush_current_row();

        let to_row = |(prefix, sizes): (Bytes, KeySizes)| pb::UsageRow {
            prefix,
            keys: sizes.keys,
            live_bytes: sizes.live_bytes,
            history_bytes: sizes.stored_bytes - sizes.live_bytes,
        };
        let rows = self
            .take_rows_largest_first()
            .into_iter()
            .take(row_limit(self.request.limit))
            .map(to_row)
            .collect();
        pb::UsageResponse { total: Some(to_row((self.request.prefix, self.total))), rows }
    }
}
