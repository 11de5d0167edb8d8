//! Fills a cold page cache with large reads.
//!
//! The file is ordered by time of writing, so a list reads its pages in random order. A cloud volume
//! limits the number of requests, and reading a page costs about as much as reading dozens.
//! The first read in each *region* of the file therefore fetches the whole region.
//!
//! No region is fetched twice. If the file is larger than memory, the waste is thus limited to one
//! pass over it, which upstream etcd makes at every startup.

use std::ops::Range;
use std::sync::Once;

use mainstay_env::File;

/// Size of a region in bytes. At 125 MB/s, one delays a sync of the log by 4 ms.
pub const PREFETCH_REGION_BYTES: u64 = 512 << 10;

/// The regions that have not been read since the file was opened.
pub(crate) struct ColdRegions {
    /// One thread fetches a region, and others wait until it has given the hint. Simultaneous
    /// hints would divide the pages between them, which splits one read of the disk into many.
    fetches: Vec<Once>,
}

impl ColdRegions {
    pub(crate) fn new(file_len: u64) -> ColdRegions {
        let region_count = file_len.div_ceil(PREFETCH_REGION_BYTES);
        ColdRegions { fetches: (0..region_count).map(|_| Once::new()).collect() }
    }

    /// Starts reading the cold regions that overlap a range of bytes. Returns whether there were any.
    pub(crate) fn prefetch(&self, file: &dyn File, range: Range<u64>) -> bool {
        let mut was_cold = false;
        for region in range.start / PREFETCH_REGION_BYTES..range.end.div_ceil(PREFETCH_REGION_BYTES)
        {
            let Some(fetch) = self.fetches.get(region as usize) else { break };
            if !fetch.is_completed() && file.may_wait() {
                fetch.call_once(|| {
                    file.prefetch(region * PREFETCH_REGION_BYTES, PREFETCH_REGION_BYTES);
                });
                was_cold = true;
            }
        }
        was_cold
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicU64, Ordering};

    use mainstay_env::{Disk as _, LockKind, OpenMode};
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

    /// An empty, read-only file that counts its hints.
    struct HintCounter {
        may_wait: bool,
        hint_count: AtomicU64,
    }

    impl File for HintCounter {
        fn may_wait(&self) -> bool {
            self.may_wait
        }

        fn prefetch(&self, _offset: u64, _len: u64) {
            self.hint_count.fetch_add(1, Ordering::Relaxed);
            // Let another reader reach this region, even on one CPU.
            std::thread::yield_now();
        }

        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn read_at(&self, _offset: u64, _buf: &mut [u8]) -> io::Result<usize> {
            Ok(0)
        }

        fn write_at(&self, _offset: u64, _buf: &[u8]) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn set_len(&self, _len: u64) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn allocate(&self, _len: u64) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }

        fn try_lock(&self, _kind: LockKind) -> io::Result<bool> {
            Ok(true)
        }
    }

    #[test]
    fn simultaneous_readers_fetch_each_region_once() {
        const REGION_COUNT: u64 = 1_000;
        const READER_COUNT: usize = 4;
        let file = HintCounter { may_wait: true, hint_count: AtomicU64::new(0) };
        let regions = ColdRegions::new(REGION_COUNT * PREFETCH_REGION_BYTES);

        let start = Barrier::new(READER_COUNT);
        std::thread::scope(|scope| {
            for _ in 0..READER_COUNT {
                scope.spawn(|| {
                    start.wait();
                    regions.prefetch(&file, 0..u64::MAX);
                });
            }
        });
        assert_eq!(file.hint_count.into_inner(), REGION_COUNT);
    }

    #[test]
    fn thread_that_must_not_wait_leaves_region_cold() {
        let mut file = HintCounter { may_wait: false, hint_count: AtomicU64::new(0) };
        let regions = ColdRegions::new(PREFETCH_REGION_BYTES);
        assert!(!regions.prefetch(&file, 0..1));

        file.may_wait = true;
        assert!(regions.prefetch(&file, 0..1));
        assert_eq!(file.hint_count.into_inner(), 1);
    }
}
