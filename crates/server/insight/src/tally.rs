//! Sums of sizes by prefix, of which only the largest are kept.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_mvcc::Sizes;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{INSIGHT_KEY_BYTES_MAX, INSIGHT_ROWS_MAX};

/// Returns the group of a key: its first two directories, or three if the second has a dot, as
/// the API group of a custom resource has. A key with fewer directories has them all.
pub fn group_of(key: &[u8]) -> &[u8] {
    split_group(key).0
}

/// Returns the group, and whether every key below it has the same one.
fn split_group(key: &[u8]) -> (&[u8], bool) {
    let mut end = usize::from(key.starts_with(b"/"));
    let mut left = 2;
    for level in 0.. {
        let Some(length) = key[end..].iter().position(|byte| *byte == b'/') else { break };
        left += usize::from(level == 1 && key[end..end + length].contains(&b'.'));
        (end, left) = (end + length + 1, left - 1);
        if left == 0 {
            return (&key[..end], true);
        }
    }
    (&key[..end], false)
}

/// Returns the limit of a request, in which 0 is the highest.
pub(crate) fn row_limit(limit: u32) -> usize {
    Some(limit as usize).filter(|it| (1..INSIGHT_ROWS_MAX).contains(it)).unwrap_or(INSIGHT_ROWS_MAX)
}

/// Returns the part of a key that a row has.
pub(crate) fn row_name(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(INSIGHT_KEY_BYTES_MAX)])
}

/// The response to a [`pb::UsageRequest`], while keys are added in their order.
pub struct Tally {
    request: pb::UsageRequest,
    total: Sizes,
    rows: BTreeMap<Bytes, Sizes>,
    /// The name of the last keys, and their sum.
    run: (Vec<u8>, Sizes),
    /// Size of the largest row that was dropped.
    dropped_bytes: u64,
}

impl Tally {
    /// Begins without keys.
    pub fn new(request: pb::UsageRequest) -> Tally {
        Tally {
            request,
            total: Sizes::default(),
            rows: BTreeMap::new(),
            run: Default::default(),
            dropped_bytes: 0,
        }
    }

    /// Returns the name of a key's row, and whether the row has all keys that begin with that name.
    pub(crate) fn row_of<'k>(&self, key: &'k [u8]) -> (&'k [u8], bool) {
        if self.request.by_group {
            return split_group(key);
        }
        let start = self.request.prefix.len().min(key.len());
        let slash = key[start..].iter().position(|byte| *byte == b'/');
        slash.map_or((key, false), |at| (&key[..=start + at], true))
    }

    /// Adds the sizes of a key, or of several keys of its row.
    pub fn add(&mut self, key: &[u8], sizes: Sizes) {
        let (name, _) = self.row_of(key);
        if name != self.run.0 {
            self.end_run();
            self.run.0.clear();
            self.run.0.extend_from_slice(name);
        }
        self.run.1 += sizes;
        self.total += sizes;
    }

    fn end_run(&mut self) {
        let sizes = std::mem::take(&mut self.run.1);
        // Only a group can get further keys later.
        let may_grow = || self.request.by_group && self.rows.contains_key(&self.run.0[..]);
        if sizes.stored_bytes > self.dropped_bytes || may_grow() {
            *self.rows.entry(row_name(&self.run.0)).or_default() += sizes;
        }
        if self.rows.len() > 2 * INSIGHT_ROWS_MAX {
            let mut all = self.largest_first();
            self.dropped_bytes = all.split_off(INSIGHT_ROWS_MAX)[0].1.stored_bytes;
            self.rows = all.into_iter().collect();
        }
    }

    fn largest_first(&mut self) -> Vec<(Bytes, Sizes)> {
        let mut all = Vec::from_iter(std::mem::take(&mut self.rows));
        all.sort_by_key(|(_, sizes)| Reverse(sizes.stored_bytes));
        all
    }

    /// Returns the exact total, and the largest rows.
    pub fn finish(mut self) -> pb::UsageResponse {
        self.end_run();
        let row = |(prefix, sizes): (Bytes, Sizes)| pb::UsageRow {
            prefix,
            keys: sizes.keys,
            live_bytes: sizes.live_bytes,
            history_bytes: sizes.stored_bytes - sizes.live_bytes,
        };
        let rows =
            self.largest_first().into_iter().take(row_limit(self.request.limit)).map(row).collect();
        pb::UsageResponse { total: Some(row((self.request.prefix, self.total))), rows }
    }
}
