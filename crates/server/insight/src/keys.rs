//! Reports built from the key index of a member or a snapshot, without reading the database.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use mainstay_mvcc::{KeyIndex, KeySummary};
use mainstay_proto::mainstaypb::{self as pb, keys_request::Order};
use mainstay_types::KeyRange;

use crate::page::{PageSelection, SelectedPage, row_limit};
use crate::tally::PrefixUsageTally;

/// Maximum number of keys visited per report row. The remaining keys of the row are counted from
/// the sizes that the index stores per subtree, which is cheaper.
const WALKED_KEYS_MAX: usize = 32;

/// Returns the `key` and `range_end` that select all keys with `prefix`.
pub fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    let start = if prefix.is_empty() { b"\0" } else { prefix };
    let last_index = prefix.iter().rposition(|byte| *byte < 0xff);
    let end = last_index.map_or_else(
        || vec![0],
        |last_index| [&prefix[..last_index], &[prefix[last_index] + 1]].concat(),
    );
    (Bytes::copy_from_slice(start), end.into())
}

/// Returns the total size in bytes of the live keys under `prefix`. This visits only two paths
/// through the index.
pub fn live_bytes(index: &KeyIndex, prefix: &[u8]) -> u64 {
    let (start, end) = prefix_range(prefix);
    crate::contain_panic(|| index.sizes(&KeyRange::from_wire(start, end)).live_bytes).unwrap_or(0)
}

/// Reports the space used under a prefix, by subdirectory or by key group.
pub fn report_usage(index: &KeyIndex, request: &pb::UsageRequest) -> pb::UsageResponse {
    let mut tally = PrefixUsageTally::new(request.clone());
    let (start, end) = prefix_range(&request.prefix);
    let mut remaining_range = KeyRange::from_wire(start, end);

    // Each iteration visits keys one by one until it reaches a report row with many keys. It adds
    // the rest of that row from the index's per-subtree sizes, and continues after the row.
    loop {
        let mut current_row_name = Vec::new();
        let mut visited_key_count = 0;
        let mut first_unvisited_key = None;
        index.walk_summaries(&remaining_range, &mut |key, summary| {
            let (name, covers_prefix) = tally.row_for_key(key);
            if name != current_row_name {
                current_row_name.clear();
                current_row_name.extend_from_slice(name);
                visited_key_count = 0;
            }
            visited_key_count += 1;
            if covers_prefix && visited_key_count > WALKED_KEYS_MAX {
                first_unvisited_key = Some(Bytes::copy_from_slice(key));
                return Break(());
            }
            tally.add(key, summary.sizes);
            Continue(())
        });
        let Some(key) = first_unvisited_key else { return tally.finish() };

        // A key group can be wider than the requested prefix. Count only the keys under that
        // prefix, because the caller may lack permission to read the others.
        let row_prefix: &[u8] = if current_row_name.len() < request.prefix.len() {
            &request.prefix
        } else {
            &current_row_name
        };
        let (_, end) = prefix_range(row_prefix);
        tally.add(&key, index.sizes(&KeyRange::from_wire(key.clone(), end.clone())));
        if *end == [0] {
            return tally.finish();
        }
        remaining_range.start = end;
    }
}

/// Builds the response to a [`pb::KeysRequest`].
pub struct KeySelection {
    request: pb::KeysRequest,
    page: PageSelection<KeySummary>,
}

impl KeySelection {
    /// Creates an empty selection for `request`.
    pub fn new(request: pb::KeysRequest) -> KeySelection {
        KeySelection { page: PageSelection::new(request.after.clone(), request.limit), request }
    }

    /// Counts a key under the prefix if it matches the request, and keeps it if it is on the page.
    pub fn add(&mut self, key: &[u8], summary: KeySummary) {
        let KeySummary { sizes, version, revision } = summary;
        // Version 0 marks a deleted key.
        let rank = match (self.request.order(), version) {
            (Order::Deletion, 0) | (Order::Change, _) => -revision,
            (Order::Deletion, _) | (_, 0) => return,
            (Order::Name, _) => 0,
            (Order::Size, _) => -sizes.live_bytes.cast_signed(),
            (Order::Version, _) => -version,
        };

        // Compare lengths first: a search preprocesses the whole needle, which can be megabytes.
        let needle = &self.request.contains;
        if needle.len() > key.len()
            || !needle.is_empty() && memchr::memmem::find(key, needle).is_none()
        {
            return;
        }

        let suffix = key.get(self.request.prefix.len()..).unwrap_or_default();
        if !self.request.top_level || !suffix.contains(&b'/') {
            self.page.add(rank, key, summary);
        }
    }

    /// Returns the selected keys in the requested order, with the total number of matches.
    pub fn finish(self) -> pb::KeysResponse {
        let to_row = |key, KeySummary { sizes, version, revision }| pb::KeyRow {
            key,
            live_bytes: sizes.live_bytes,
            history_bytes: sizes.stored_bytes - sizes.live_bytes,
            version,
            mod_revision: revision,
        };
        let SelectedPage { rows, count, skipped, next } = self.page.finish(to_row);
        pb::KeysResponse { rows, count, skipped, next }
    }
}

/// Finds the keys under a prefix that match the request.
pub fn find_keys(index: &KeyIndex, request: &pb::KeysRequest) -> pb::KeysResponse {
    let mut selection = KeySelection::new(request.clone());
    let (start, end) = prefix_range(&request.prefix);
    index.walk_summaries(&KeyRange::from_wire(start, end), &mut |key, summary| {
        selection.add(key, summary);
        Continue(())
    });
    selection.finish()
}

/// Lists the revisions of a key that survive a compaction at `compact_revision`, newest first.
pub fn list_key_history(
    index: &KeyIndex,
    compact_revision: i64,
    request: &pb::HistoryRequest,
) -> pb::HistoryResponse {
    // The index keeps older revisions until the compaction reaches this key, so stop after the
    // first revision at or below the compaction point.
    let mut has_reached_compaction = false;
    let retained_revisions = index.revisions(&request.key).take_while(|summary| {
        let is_retained = !has_reached_compaction;
        has_reached_compaction = summary.revision <= compact_revision;
        is_retained
    });

    let mut requested_revisions = retained_revisions
        .skip_while(|summary| request.max_revision > 0 && summary.revision > request.max_revision);

    let to_proto = |summary: KeySummary| pb::KeyRevision {
        revision: summary.revision,
        bytes: summary.sizes.live_bytes,
        is_deletion: summary.version == 0,
    };
    let revisions =
        requested_revisions.by_ref().take(row_limit(request.limit)).map(to_proto).collect();
    pb::HistoryResponse { revisions, more: requested_revisions.next().is_some(), compact_revision }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Preprocessing the search string once per key would take hours.
    #[test]
    fn key_search_skips_keys_shorter_than_search_string() {
        let needle = vec![b'k'; 2 << 20].into();
        let mut selection =
            KeySelection::new(pb::KeysRequest { contains: needle, ..Default::default() });
        for _ in 0..1_000_000 {
            selection.add(b"k", KeySummary { sizes: Default::default(), version: 1, revision: 2 });
        }
        assert_eq!(selection.finish().count, 0);
    }
}
