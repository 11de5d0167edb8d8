//! Sums key sizes by prefix, keeping one page of prefixes.

use mainstay_mvcc::KeySizes;
use mainstay_proto::mainstaypb as pb;

use crate::page::{PageSelection, SelectedPage};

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

/// Builds the response to a [`pb::UsageRequest`] from keys that are added in ascending order.
pub struct PrefixUsageTally {
    request: pb::UsageRequest,
    total: KeySizes,
    page: PageSelection<KeySizes>,
    /// Name of the row to which the most recently added key belongs.
    current_row_name: Vec<u8>,
    /// The rows that later keys may add to, by the length of their names, which are prefixes of
    /// `current_row_name`. The keys of the group `/a/` lie on both sides of the group `/a/b/`.
    open_rows: Vec<(usize, KeySizes)>,
}

impl PrefixUsageTally {
    /// Creates an empty tally for `request`.
    pub fn new(request: pb::UsageRequest) -> PrefixUsageTally {
        PrefixUsageTally {
            page: PageSelection::new(request.after.clone(), request.limit),
            request,
            total: KeySizes::default(),
            current_row_name: Vec::new(),
            open_rows: Vec::new(),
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
            self.close_rows_unless(|open_name| name.starts_with(open_name));
            self.current_row_name.clear();
            self.current_row_name.extend_from_slice(name);
        }

        match self.open_rows.last_mut() {
            Some((name_len, row_sizes)) if *name_len == name.len() => *row_sizes += sizes,
            _ => self.open_rows.push((name.len(), sizes)),
        }
        self.total += sizes;
    }

    /// Moves the innermost open rows to the page, up to the first for which `stays_open` holds.
    fn close_rows_unless(&mut self, stays_open: impl Fn(&[u8]) -> bool) {
        while let Some(&(name_len, sizes)) = self.open_rows.last() {
            let name = &self.current_row_name[..name_len];
            if stays_open(name) {
                break;
            }
            self.page.add(-sizes.stored_bytes.cast_signed(), name, sizes);
            self.open_rows.pop();
        }
    }

    /// Returns the total, and the requested page of rows, largest first.
    pub fn finish(mut self) -> pb::UsageResponse {
        self.close_rows_unless(|_| false);

        let to_row = |prefix, sizes: KeySizes| pb::UsageRow {
            prefix,
            keys: sizes.keys,
            live_bytes: sizes.live_bytes,
            history_bytes: sizes.stored_bytes - sizes.live_bytes,
        };
        let SelectedPage { rows, count, skipped, next } = self.page.finish(to_row);
        let total = Some(to_row(self.request.prefix, self.total));
        pb::UsageResponse { total, rows, count, skipped, next }
    }
}
