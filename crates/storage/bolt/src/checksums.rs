//! Page checksums in memory, because the file format has none.
//!
//! The writer and all snapshots share one table, because a page is never overwritten while a live
//! snapshot uses it. An entry follows the life of its page:
//!
//! - *Unknown* while the page is free. The entry is cleared after the page's last reader and before
//!   the page can be overwritten.
//! - *Known* from the moment the page's bytes are in the file, before any snapshot uses the page.
//!
//! A page in use therefore always has the checksum of its content, in every snapshot. Copies and
//! scrubs also read free pages. For them, a changed entry shows that the page was overwritten
//! meanwhile.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The entry of a page without a known checksum.
pub(crate) const UNKNOWN: u32 = 0;

/// Number of entries in the first chunk. Each further chunk has twice as many.
const FIRST_CHUNK_ENTRIES: u64 = 1 << 10;
/// Number of chunks. Pages beyond them (2^41) exist in no file and stay unknown.
const CHUNKS: usize = 32;

/// Returns the checksum of a page, never [`UNKNOWN`]. The page id is included, so that a page
/// written to the wrong place is detected.
pub(crate) fn page_checksum(id: u64, page: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&id.to_le_bytes()), page).max(1)
}

/// Lock-free table of checksums by page id.
#[derive(Default)]
pub(crate) struct PageChecksums {
    chunks: [OnceLock<Box<[AtomicU32]>>; CHUNKS],
}

impl PageChecksums {
    /// Returns the chunk of a page, the chunk's length, and the index in it.
    fn locate(id: u64) -> Option<(usize, u64, usize)> {
        let at = id.checked_add(FIRST_CHUNK_ENTRIES)?;
        let top = 1 << at.ilog2();
        let chunk = (top / FIRST_CHUNK_ENTRIES).ilog2() as usize;
        (chunk < CHUNKS).then_some((chunk, top, (at - top) as usize))
    }

    /// Returns the checksum of a page, or [`UNKNOWN`].
    pub(crate) fn get(&self, id: u64) -> u32 {
        let Some((chunk, _, at)) = Self::locate(id) else { return UNKNOWN };
        self.chunks[chunk].get().map_or(UNKNOWN, |sums| sums[at].load(Ordering::Acquire))
    }

    /// Sets the checksum of a written page.
    pub(crate) fn set(&self, id: u64, sum: u32) {
        let Some((chunk, len, at)) = Self::locate(id) else { return };
        let make = || (0..len).map(|_| AtomicU32::new(UNKNOWN)).collect();
        self.chunks[chunk].get_or_init(make)[at].store(sum, Ordering::Release);
    }

    /// Clears the entries of pages that become free.
    pub(crate) fn clear(&self, first: u64, pages: u64) {
        for id in first..first.saturating_add(pages) {
            let Some((chunk, _, at)) = Self::locate(id) else { return };
            if let Some(sums) = self.chunks[chunk].get() {
                sums[at].store(UNKNOWN, Ordering::Release);
            }
        }
    }
}

/// Describes a difference of checksums.
pub(crate) fn describe_mismatch(expected: u32, found: u32) -> String {
    format!("checksum {expected:08x} expected, {found:08x} found")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_page_has_its_own_place() {
        let sums = PageChecksums::default();
        let ids = [0, 1, 2, 1023, 1024, 3071, 3072, 100_000, (1 << 20) + 1, u64::MAX, 1 << 60];
        let entry = |id: u64| (id as u32).wrapping_mul(7) | 1;
        assert!(ids.iter().all(|id| sums.get(*id) == UNKNOWN));
        ids.iter().for_each(|id| sums.set(*id, entry(*id)));
        for id in ids {
            let expected = if id < 1 << 40 { entry(id) } else { UNKNOWN };
            assert_eq!(sums.get(id), expected, "page {id}");
        }
        sums.clear(1023, 2);
        assert_eq!((sums.get(1023), sums.get(1024)), (UNKNOWN, UNKNOWN));
        assert_ne!(sums.get(3071), UNKNOWN);
    }

    #[test]
    fn the_page_number_is_part_of_the_sum() {
        let page = [7; 4096];
        assert_ne!(page_checksum(2, &page), page_checksum(3, &page));
        let mut flipped = page;
        flipped[4095] ^= 0x80;
        assert_ne!(page_checksum(2, &page), page_checksum(2, &flipped));
    }
}
