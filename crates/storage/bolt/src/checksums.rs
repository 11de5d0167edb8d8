//! The in-memory table of page checksums, which the bbolt file format does not provide.
//!
//! The writer and all snapshots share one table, because a page is never overwritten while a live
//! snapshot uses it. An entry follows the life cycle of its page:
//!
//! - *Unknown* while the page is free. The entry is cleared after the page's last reader and before
//!   the page can be overwritten.
//! - *Known* from the moment the page's bytes are in the file, before any snapshot uses the page.
//!
//! A page in use therefore always has the checksum of its content, in every snapshot. Exports and
//! scrubs also read pages outside their own snapshot. If the entry of such a page changes during
//! the read, the page was overwritten concurrently, and a mismatch does not indicate damage.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use mainstay_types::{crc32c, crc32c_append};

/// The entry of a page without a known checksum.
pub(crate) const NO_CHECKSUM: u32 = 0;

/// Number of entries in the first chunk. Each further chunk has twice as many.
const FIRST_CHUNK_ENTRIES: u64 = 1 << 10;
/// Number of chunks. They cover over 2^41 pages, and higher page ids never get a checksum.
const CHUNK_COUNT: usize = 32;

/// Returns the checksum of a page, never [`NO_CHECKSUM`]. The page id is included, so that a page
/// written to the wrong place is detected.
pub(crate) fn page_checksum(id: u64, page: &[u8]) -> u32 {
    crc32c_append(crc32c(&id.to_le_bytes()), page).max(1)
}

/// Lock-free table of checksums by page id.
#[derive(Default)]
pub(crate) struct PageChecksums {
    chunks: [OnceLock<Box<[AtomicU32]>>; CHUNK_COUNT],
}

/// The position of a page's entry in [`PageChecksums`].
struct EntryPosition {
    chunk_index: usize,
    chunk_len: u64,
    entry_index: usize,
}

impl PageChecksums {
    /// Returns the position of a page's entry, or `None` if the id is beyond the table.
    fn locate(id: u64) -> Option<EntryPosition> {
        // Offset the id, so that the chunk of length `n` holds exactly the values in `n..2 * n`.
        let shifted_id = id.checked_add(FIRST_CHUNK_ENTRIES)?;
        let chunk_len = 1 << shifted_id.ilog2();
        let chunk_index = (chunk_len / FIRST_CHUNK_ENTRIES).ilog2() as usize;
        let entry_index = (shifted_id - chunk_len) as usize;
        (chunk_index < CHUNK_COUNT).then_some(EntryPosition { chunk_index, chunk_len, entry_index })
    }

    /// Returns the checksum of a page, or [`NO_CHECKSUM`].
    pub(crate) fn get(&self, id: u64) -> u32 {
        let Some(position) = Self::locate(id) else { return NO_CHECKSUM };
        let Some(chunk) = self.chunks[position.chunk_index].get() else { return NO_CHECKSUM };
        chunk[position.entry_index].load(Ordering::Acquire)
    }

    /// Sets the checksum of a written page.
    pub(crate) fn set(&self, id: u64, checksum: u32) {
        let Some(position) = Self::locate(id) else { return };
        let allocate_chunk =
            || (0..position.chunk_len).map(|_| AtomicU32::new(NO_CHECKSUM)).collect();
        let chunk = self.chunks[position.chunk_index].get_or_init(allocate_chunk);
        chunk[position.entry_index].store(checksum, Ordering::Release);
    }

    /// Clears the entries of pages that become free.
    pub(crate) fn clear(&self, first_page: u64, page_count: u64) {
        for id in first_page..first_page.saturating_add(page_count) {
            let Some(position) = Self::locate(id) else { return };
            if let Some(chunk) = self.chunks[position.chunk_index].get() {
                chunk[position.entry_index].store(NO_CHECKSUM, Ordering::Release);
            }
        }
    }
}

/// Formats a checksum mismatch for an error message.
pub(crate) fn describe_mismatch(expected: u32, actual: u32) -> String {
    format!("checksum {expected:08x} expected, {actual:08x} found")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_table_sets_and_clears_entries_across_chunks() {
        let checksums = PageChecksums::default();
        let ids = [0, 1, 2, 1023, 1024, 3071, 3072, 100_000, (1 << 20) + 1, u64::MAX, 1 << 60];
        let checksum_for = |id: u64| (id as u32).wrapping_mul(7) | 1;
        assert!(ids.iter().all(|id| checksums.get(*id) == NO_CHECKSUM));

        for id in ids {
            checksums.set(id, checksum_for(id));
        }
        for id in ids {
            let expected = if id < 1 << 40 { checksum_for(id) } else { NO_CHECKSUM };
            assert_eq!(checksums.get(id), expected, "page {id}");
        }

        checksums.clear(1023, 2);
        assert_eq!((checksums.get(1023), checksums.get(1024)), (NO_CHECKSUM, NO_CHECKSUM));
        assert_ne!(checksums.get(3071), NO_CHECKSUM);
    }

    #[test]
    fn page_checksum_depends_on_page_id_and_content() {
        let page = [7; 4096];
        assert_ne!(page_checksum(2, &page), page_checksum(3, &page));

        let mut damaged_page = page;
        damaged_page[4095] ^= 0x80;
        assert_ne!(page_checksum(2, &page), page_checksum(2, &damaged_page));
    }
}
