//! Fills a cold page cache with large reads.
//!
//! The file is ordered by time of writing, so a list reads its pages in random order. A cloud volume
//! limits the number of requests, and reading a page costs about as much as reading dozens.
//! The first read in each *region* of the file therefore fetches the whole region.
//!
//! No region is fetched twice. If the file is larger than memory, the waste is thus limited to one
//! pass over it, which upstream etcd makes at every startup.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_env::File;

/// Size of a region in bytes. At 125 MB/s, one delays a sync of the log by 4 ms.
pub const PREFETCH_REGION_BYTES: u64 = 512 << 10;

/// The regions that have not been read since the file was opened.
pub(crate) struct ColdRegions {
    is_cold: Vec<AtomicBool>,
}

impl ColdRegions {
    pub(crate) fn new(file_len: u64) -> ColdRegions {
        let region_count = file_len.div_ceil(PREFETCH_REGION_BYTES);
        ColdRegions { is_cold: (0..region_count).map(|_| AtomicBool::new(true)).collect() }
    }

    /// Starts reading the cold regions that overlap a range of bytes. Returns whether there were any.
    pub(crate) fn prefetch(&self, file: &dyn File, range: Range<u64>) -> bool {
        let mut was_cold = false;
        for region in range.start / PREFETCH_REGION_BYTES..range.end.div_ceil(PREFETCH_REGION_BYTES)
        {
            let Some(is_cold) = self.is_cold.get(region as usize) else { break };
            if is_cold.load(Ordering::Relaxed)
                && file.prefetch(region * PREFETCH_REGION_BYTES, PREFETCH_REGION_BYTES)
            {
                is_cold.store(false, Ordering::Relaxed);
                was_cold = true;
            }
        }
        was_cold
    }
}

#[cfg(test)]
mod tests {
    use mainstay_env::{Disk as _, OpenMode};
    use mainstay_env_sim::SimDisk;

    use super::*;

    #[test]
    fn region_is_fetched_once_and_only_if_it_existed_at_startup() {
        const REGION: u64 = PREFETCH_REGION_BYTES;
        let file = SimDisk::new(1).open("/db".as_ref(), OpenMode::CreateNew).unwrap();
        let regions = ColdRegions::new(2 * REGION + 1);

        assert!(regions.prefetch(&*file, REGION - 1..REGION + 1));
        assert!(!regions.prefetch(&*file, 0..2 * REGION));
        assert!(regions.prefetch(&*file, 2 * REGION..2 * REGION + 1));
        assert!(!regions.prefetch(&*file, 0..u64::MAX));
    }
}
