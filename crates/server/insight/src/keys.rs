//! Reports from the key index of a member or a snapshot. None of them reads the db.

use std::collections::BinaryHeap;
use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use mainstay_mvcc::{KeyIndex, KeySummary};
use mainstay_proto::mainstaypb::{self as pb, keys_request::Order};
use mainstay_types::KeyRange;

use crate::tally::{Tally, row_limit, row_name};

/// Keys of one row that are walked. The sums in the index are cheaper for the rest.
const WALKED_KEYS_MAX: usize = 32;

/// Returns `key` and `range_end` of a request for all keys with a prefix.
pub fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    let start = if prefix.is_empty() { b"\0" } else { prefix };
    let last = prefix.iter().rposition(|byte| *byte < 0xff);
    let end = last.map_or_else(|| vec![0], |last| [&prefix[..last], &[prefix[last] + 1]].concat());
    (Bytes::copy_from_slice(start), end.into())
}

/// Returns the size of the live keys below a prefix, from two paths of the index.
pub fn live_bytes(index: &KeyIndex, prefix: &[u8]) -> u64 {
    let (start, end) = prefix_range(prefix);
    crate::contained(|| index.sizes(&KeyRange::from_wire(start, end)).live_bytes).unwrap_or(0)
}

/// Returns the sizes below a prefix.
pub fn usage(index: &KeyIndex, request: &pb::UsageRequest) -> pb::UsageResponse {
    let mut tally = Tally::new(request.clone());
    let (start, end) = prefix_range(&request.prefix);
    let mut rest = KeyRange::from_wire(start, end);
    loop {
        let mut row = Vec::new();
        let mut walked = 0;
        let mut large = None;
        index.summaries(&rest, &mut |key, summary| {
            let (name, is_whole) = tally.row_of(key);
            if name != row {
                row.clear();
                row.extend_from_slice(name);
                walked = 0;
            }
            walked += 1;
            if is_whole && walked > WALKED_KEYS_MAX {
                large = Some(Bytes::copy_from_slice(key));
                return Break(());
            }
            tally.add(key, summary.sizes);
            Continue(())
        });
        let Some(key) = large else { return tally.finish() };
        // A group may be shorter than the prefix, behind which the caller may read nothing.
        let end =
            prefix_range(if row.len() < request.prefix.len() { &request.prefix } else { &row }).1;
        tally.add(&key, index.sizes(&KeyRange::from_wire(key.clone(), end.clone())));
        if *end == [0] {
            return tally.finish();
        }
        rest.start = end;
    }
}

/// The response to a [`pb::KeysRequest`], while keys are added in their order.
pub struct KeySelection {
    request: pb::KeysRequest,
    /// Rank, number, key, live and history bytes, version and revision. The worst is on top.
    best: BinaryHeap<(i64, u64, Bytes, u64, u64, i64, i64)>,
    count: u64,
}

impl KeySelection {
    /// Begins without keys.
    pub fn new(request: pb::KeysRequest) -> KeySelection {
        KeySelection { request, best: BinaryHeap::new(), count: 0 }
    }

    /// Keeps a key if it matches, and is among the first in the wanted order.
    pub fn add(&mut self, key: &[u8], KeySummary { sizes, version, revision }: KeySummary) {
        let rank = match (self.request.order(), version) {
            (Order::Deletion, 0) | (Order::Change, _) => -revision,
            (Order::Deletion, _) | (_, 0) => return,
            (Order::Name, _) => 0,
            (Order::Size, _) => -sizes.live_bytes.cast_signed(),
            (Order::Version, _) => -version,
        };
        // A search reads all of `part` first, which may be megabytes long.
        let part = &self.request.contains;
        if part.len() > key.len() || !part.is_empty() && memchr::memmem::find(key, part).is_none() {
            return;
        }
        self.count += 1;
        if self.best.len() == row_limit(self.request.limit) {
            if self.best.peek().is_some_and(|worst| worst.0 <= rank) {
                return;
            }
            self.best.pop();
        }
        let history_bytes = sizes.stored_bytes - sizes.live_bytes;
        self.best.push((
            rank,
            self.count,
            row_name(key),
            sizes.live_bytes,
            history_bytes,
            version,
            revision,
        ));
    }

    /// Returns the keys in the wanted order.
    pub fn finish(self) -> pb::KeysResponse {
        let row = |(_, _, key, live_bytes, history_bytes, version, mod_revision)| pb::KeyRow {
            key,
            live_bytes,
            history_bytes,
            version,
            mod_revision,
        };
        pb::KeysResponse {
            rows: self.best.into_sorted_vec().into_iter().map(row).collect(),
            count: self.count,
        }
    }
}

/// Finds keys below a prefix.
pub fn keys(index: &KeyIndex, request: &pb::KeysRequest) -> pb::KeysResponse {
    let mut selection = KeySelection::new(request.clone());
    let (start, end) = prefix_range(&request.prefix);
    index.summaries(&KeyRange::from_wire(start, end), &mut |key, summary| {
        selection.add(key, summary);
        Continue(())
    });
    selection.finish()
}

/// Lists the revisions of a key that a compaction at `compacted` has left.
pub fn history(
    index: &KeyIndex,
    compacted: i64,
    request: &pb::HistoryRequest,
) -> pb::HistoryResponse {
    // The index has older revisions until the compaction has got to the key.
    let mut is_past = false;
    let mut kept = index
        .revisions(&request.key)
        .take_while(|it| !std::mem::replace(&mut is_past, it.revision <= compacted));
    let message = |it: KeySummary| pb::KeyRevision {
        revision: it.revision,
        bytes: it.sizes.live_bytes,
        is_deletion: it.version == 0,
    };
    let revisions = kept.by_ref().take(row_limit(request.limit)).map(message).collect();
    pb::HistoryResponse { revisions, more: kept.next().is_some(), compact_revision: compacted }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading the text once for each key would take hours.
    #[test]
    fn a_search_for_a_long_text_is_quick_among_short_keys() {
        let contains = vec![b'k'; 2 << 20].into();
        let mut selection = KeySelection::new(pb::KeysRequest { contains, ..Default::default() });
        for _ in 0..1_000_000 {
            selection.add(b"k", KeySummary { sizes: Default::default(), version: 1, revision: 2 });
        }
        assert_eq!(selection.finish().count, 0);
    }
}
