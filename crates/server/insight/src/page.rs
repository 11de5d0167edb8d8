//! Selects one page of a sorted list, from rows that arrive in any order.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_proto::mainstaypb::ListPosition;
use mainstay_types::limits::{INSIGHT_PAGE_BYTES_MAX, INSIGHT_ROWS_MAX};

/// Caps a request's row limit at the maximum. A limit of 0 also means the maximum.
pub(crate) fn row_limit(limit: u32) -> usize {
    if limit == 0 { INSIGHT_ROWS_MAX } else { (limit as usize).min(INSIGHT_ROWS_MAX) }
}

/// Keeps the first rows after a position, and counts all others.
pub(crate) struct PageSelection<T> {
    after: Option<ListPosition>,
    limit: usize,
    /// The rows of the page so far, by rank and name.
    rows: BTreeMap<(i64, Bytes), T>,
    name_bytes: usize,
    /// The first row that did not fit. A shorter row behind it must not take its place.
    first_excess_row: Option<(i64, Bytes)>,
    count: u64,
    skipped: u64,
}

/// The result of a [`PageSelection`], with the fields that the responses share.
pub(crate) struct SelectedPage<R> {
    pub(crate) rows: Vec<R>,
    pub(crate) count: u64,
    pub(crate) skipped: u64,
    pub(crate) next: Option<ListPosition>,
}

impl<T> PageSelection<T> {
    pub(crate) fn new(after: Option<ListPosition>, limit: u32) -> PageSelection<T> {
        PageSelection {
            after,
            limit: row_limit(limit),
            rows: BTreeMap::new(),
            name_bytes: 0,
            first_excess_row: None,
            count: 0,
            skipped: 0,
        }
    }

    /// Adds a row, whose name must be unique. The lowest rank comes first.
    pub(crate) fn add(&mut self, rank: i64, name: &[u8], row: T) {
        self.count += 1;
        let position = (rank, name);
        if self.after.as_ref().is_some_and(|after| position <= (after.rank, &after.name[..])) {
            self.skipped += 1;
            return;
        }
        if self.first_excess_row.as_ref().is_some_and(|(rank, name)| position > (*rank, &name[..]))
        {
            return;
        }

        self.rows.insert((rank, Bytes::copy_from_slice(name)), row);
        self.name_bytes += name.len();
        while self.is_overfull()
            && let Some(((rank, name), _)) = self.rows.pop_last()
        {
            self.name_bytes -= name.len();
            self.first_excess_row = Some((rank, name));
        }
    }

    fn is_overfull(&self) -> bool {
        let row_count = self.rows.len();
        row_count > self.limit || (row_count > 1 && self.name_bytes > INSIGHT_PAGE_BYTES_MAX)
    }

    /// Returns the page. `build_row` receives the name and the value of each row.
    pub(crate) fn finish<R>(self, build_row: impl Fn(Bytes, T) -> R) -> SelectedPage<R> {
        let last_row = self.rows.keys().next_back().filter(|_| self.first_excess_row.is_some());
        let next = last_row.map(|(rank, name)| ListPosition { rank: *rank, name: name.clone() });
        let rows = self.rows.into_iter().map(|((_, name), row)| build_row(name, row)).collect();
        SelectedPage { rows, count: self.count, skipped: self.skipped, next }
    }
}
