//! Set of rows to delete, ordered by revision.
//!
//! A compaction can delete millions of rows. Nearly all of them are puts, and the first change of
//! their revision. For those the set uses bitmaps of 4,096 revisions. Later changes within a
//! revision use bitmaps of 64, and tombstones a tree.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_types::Revision;

const BLOCK_BITS: u32 = 12;
const WORDS: usize = (1 << BLOCK_BITS) / 64;
/// Weight of a bitmap of first changes.
const BLOCK_WEIGHT: usize = 14;

type Block = Box<[u64; WORDS]>;

/// An ordered set of rows, each with a flag for tombstones.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowsToDelete {
    first_changes: BTreeMap<i64, Block>,
    /// Bitmaps of later changes, by revision and by the number of the change divided by 64.
    later_changes: BTreeMap<(i64, i64), u64>,
    tombstones: BTreeSet<Revision>,
}

impl RowsToDelete {
    pub(crate) fn insert(&mut self, row: Revision, tombstone: bool) {
        if tombstone {
            self.tombstones.insert(row);
        } else if row.sub != 0 {
            *self.later_changes.entry((row.main, row.sub >> 6)).or_default() |= 1 << (row.sub & 63);
        } else {
            let (block, bit) = locate(row.main);
            let block = self.first_changes.entry(block).or_insert_with(|| Box::new([0; WORDS]));
            block[bit / 64] |= 1 << (bit % 64);
        }
    }

    /// Removes and returns the row with the lowest revision.
    pub(crate) fn pop_first(&mut self) -> Option<(Revision, bool)> {
        let first = self.lowest_first_change().map(|main| Revision::new(main, 0));
        let second = self.lowest_later_change();
        let tombstone = self.tombstones.first().copied();
        let lowest = [first, second, tombstone].into_iter().flatten().min()?;
        if first == Some(lowest) {
            self.remove_first_change(lowest.main);
        } else if second == Some(lowest) {
            self.remove_later_change(lowest);
        } else {
            self.tombstones.pop_first();
            return Some((lowest, true));
        }
        Some((lowest, false))
    }

    fn lowest_first_change(&self) -> Option<i64> {
        let (block, words) = self.first_changes.first_key_value()?;
        let at = words.iter().position(|word| *word != 0).expect("an empty block goes");
        Some((block << BLOCK_BITS) + at as i64 * 64 + i64::from(words[at].trailing_zeros()))
    }

    fn remove_first_change(&mut self, main: i64) {
        let (block, bit) = locate(main);
        let words = self.first_changes.get_mut(&block).expect("it has the bit");
        words[bit / 64] &= !(1 << (bit % 64));
        if words[bit / 64..].iter().all(|word| *word == 0) {
            // Rows are removed in order, so the words before this one are empty.
            self.first_changes.remove(&block);
        }
    }

    fn lowest_later_change(&self) -> Option<Revision> {
        let ((main, high), bits) = self.later_changes.first_key_value()?;
        Some(Revision::new(*main, (high << 6) + i64::from(bits.trailing_zeros())))
    }

    fn remove_later_change(&mut self, row: Revision) {
        let mut entry = self.later_changes.first_entry().expect("it has the bit");
        *entry.get_mut() &= !(1 << (row.sub & 63));
        if *entry.get() == 0 {
            entry.remove();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.first_changes.is_empty() && self.later_changes.is_empty() && self.tombstones.is_empty()
    }

    /// Returns the size of the set in units of some 40 bytes.
    pub(crate) fn weight(&self) -> usize {
        self.tombstones.len() + self.later_changes.len() + self.first_changes.len() * BLOCK_WEIGHT
    }
}

fn locate(main: i64) -> (i64, usize) {
    (main >> BLOCK_BITS, (main & ((1 << BLOCK_BITS) - 1)) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares random insertions and removals with a `BTreeSet`.
    #[test]
    fn rows_are_removed_in_order() {
        let mut state = 7u64;
        let mut rng = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % below
        };
        let mut gone = RowsToDelete::default();
        let mut model = BTreeSet::new();
        for round in 0..200_000 {
            if rng(5) < 3 {
                let main = rng(if round % 1000 < 500 { 9_000 } else { 1 << 40 }) as i64 + 1;
                let row = Revision::new(main, if rng(3) == 0 { rng(200) as i64 } else { 0 });
                let tombstone = rng(9) == 0;
                gone.insert(row, tombstone);
                model.insert((row, tombstone));
            } else {
                assert_eq!(gone.pop_first(), model.pop_first());
            }
            assert_eq!(gone.is_empty(), model.is_empty());
        }
        while let Some(row) = model.pop_first() {
            assert_eq!(gone.pop_first(), Some(row));
        }
        assert!(gone.is_empty() && gone.weight() == 0);
    }

    #[test]
    fn millions_take_little() {
        let mut gone = RowsToDelete::default();
        (1..=2_000_000).for_each(|main| gone.insert(Revision::new(main, 0), false));
        assert!(gone.weight() < 7000, "{}", gone.weight());
    }
}
