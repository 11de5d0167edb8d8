//! Set of rows to delete, ordered by revision.
//!
//! A compaction can delete millions of rows. Nearly all of them are *first puts*, that is, puts
//! with sub revision 0. The set stores those in bitmap blocks of 4,096 main revisions each. The
//! *later puts* of a transaction are stored in 64-bit bitmaps, and tombstones in a tree.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_types::Revision;

/// Number of low bits of a main revision that select its bit within a block.
const BLOCK_BITS: u32 = 12;
const WORDS_PER_BLOCK: usize = (1 << BLOCK_BITS) / 64;
/// Size of one bitmap block, in the units of [`RowsToDelete::memory_units`].
const BLOCK_MEMORY_UNITS: usize = 14;

type BitmapBlock = Box<[u64; WORDS_PER_BLOCK]>;

/// An ordered set of rows, each with a flag for tombstones.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowsToDelete {
    /// Bitmaps of the puts with sub revision 0, keyed by block number.
    first_puts: BTreeMap<i64, BitmapBlock>,
    /// Bitmaps of the other puts, keyed by main revision and by sub revision divided by 64.
    later_puts: BTreeMap<(i64, i64), u64>,
    tombstones: BTreeSet<Revision>,
}

impl RowsToDelete {
    pub(crate) fn insert(&mut self, row: Revision, tombstone: bool) {
        if tombstone {
            self.tombstones.insert(row);
        } else if row.sub != 0 {
            *self.later_puts.entry((row.main, row.sub >> 6)).or_default() |= 1 << (row.sub & 63);
        } else {
            let (block, bit) = locate_bit(row.main);
            let words =
                self.first_puts.entry(block).or_insert_with(|| Box::new([0; WORDS_PER_BLOCK]));
            words[bit / 64] |= 1 << (bit % 64);
        }
    }

    /// Removes the row with the lowest revision. Returns its revision and whether it is a
    /// tombstone.
    pub(crate) fn pop_first(&mut self) -> Option<(Revision, bool)> {
        let first_put = self.lowest_put_with_zero_sub().map(|main| Revision::new(main, 0));
        let later_put = self.lowest_put_with_nonzero_sub();
        let tombstone = self.tombstones.first().copied();
        let lowest_row = [first_put, later_put, tombstone].into_iter().flatten().min()?;

        if first_put == Some(lowest_row) {
            self.remove_put_with_zero_sub(lowest_row.main);
        } else if later_put == Some(lowest_row) {
            self.remove_put_with_nonzero_sub(lowest_row);
        } else {
            self.tombstones.pop_first();
            return Some((lowest_row, true));
        }
        Some((lowest_row, false))
    }

    fn lowest_put_with_zero_sub(&self) -> Option<i64> {
        let (block, words) = self.first_puts.first_key_value()?;
        let word_index =
            words.iter().position(|word| *word != 0).expect("empty blocks are removed");
        Some(
            (block << BLOCK_BITS)
                + word_index as i64 * 64
                + i64::from(words[word_index].trailing_zeros()),
        )
    }

    fn remove_put_with_zero_sub(&mut self, main: i64) {
        let (block, bit) = locate_bit(main);
        let words = self.first_puts.get_mut(&block).expect("the row is in the set");
        words[bit / 64] &= !(1 << (bit % 64));
        if words[bit / 64..].iter().all(|word| *word == 0) {
            // Rows are removed in order, so the words before this one are empty.
            self.first_puts.remove(&block);
        }
    }

    fn lowest_put_with_nonzero_sub(&self) -> Option<Revision> {
        let ((main, word_index), bits) = self.later_puts.first_key_value()?;
        Some(Revision::new(*main, (word_index << 6) + i64::from(bits.trailing_zeros())))
    }

    fn remove_put_with_nonzero_sub(&mut self, row: Revision) {
        let mut entry = self.later_puts.first_entry().expect("the row is in the set");
        *entry.get_mut() &= !(1 << (row.sub & 63));
        if *entry.get() == 0 {
            entry.remove();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.first_puts.is_empty() && self.later_puts.is_empty() && self.tombstones.is_empty()
    }

    /// Returns the memory used by the set, in units of about 40 bytes.
    pub(crate) fn memory_units(&self) -> usize {
        self.tombstones.len() + self.later_puts.len() + self.first_puts.len() * BLOCK_MEMORY_UNITS
    }
}

/// Returns the block number of a main revision and its bit index within that block.
fn locate_bit(main: i64) -> (i64, usize) {
    (main >> BLOCK_BITS, (main & ((1 << BLOCK_BITS) - 1)) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares random insertions and removals with a `BTreeSet`.
    #[test]
    fn rows_to_delete_are_popped_in_revision_order() {
        let mut rng_state = 7u64;
        let mut random_below = |bound: u64| {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng_state >> 33) % bound
        };
        let mut rows = RowsToDelete::default();
        let mut model = BTreeSet::new();

        for iteration in 0..200_000 {
            if random_below(5) < 3 {
                let main =
                    random_below(if iteration % 1000 < 500 { 9_000 } else { 1 << 40 }) as i64 + 1;
                let row = Revision::new(
                    main,
                    if random_below(3) == 0 { random_below(200) as i64 } else { 0 },
                );
                let tombstone = random_below(9) == 0;
                rows.insert(row, tombstone);
                model.insert((row, tombstone));
            } else {
                assert_eq!(rows.pop_first(), model.pop_first());
            }
            assert_eq!(rows.is_empty(), model.is_empty());
        }

        while let Some(row) = model.pop_first() {
            assert_eq!(rows.pop_first(), Some(row));
        }
        assert!(rows.is_empty() && rows.memory_units() == 0);
    }

    #[test]
    fn two_million_consecutive_rows_use_little_memory() {
        let mut rows = RowsToDelete::default();
        for main in 1..=2_000_000 {
            rows.insert(Revision::new(main, 0), false);
        }
        assert!(rows.memory_units() < 7000, "{}", rows.memory_units());
    }
}
