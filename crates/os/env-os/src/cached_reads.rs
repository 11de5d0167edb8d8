//! Reads that fail instead of waiting for the disk, for the threads that many clients share.
//!
//! Such a thread calls [`never_wait_for_disk`] once. Its reads of an [`OsFile`](crate::OsFile) then
//! succeed only from the page cache, and it passes the others to a thread that may wait.
//!
//! Some file systems cannot tell whether a read would wait, including tmpfs, overlayfs, ZFS and
//! NFS. Their reads are not affected.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::ops::Range;

use mainstay_page_cache::{CacheCall, count_cached_pages};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

/// An offset that no file reaches.
const UNREACHED_OFFSET: u64 = 1 << 62;
/// Counting the cached pages in a gap of this size takes about as long as a system call.
const COUNTED_GAP_BYTES_MAX: u64 = 128 << 10;

thread_local! {
    static MAY_WAIT: Cell<bool> = const { Cell::new(true) };
}

/// Makes the calling thread's reads fail with `WouldBlock` if they would wait for the disk.
pub fn never_wait_for_disk() {
    MAY_WAIT.set(false);
}

/// Runs `work` as if the calling thread had called [`never_wait_for_disk`].
pub fn without_waiting_for_disk<T>(work: impl FnOnce() -> T) -> T {
    /// Restores the setting even if `work` panics.
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            MAY_WAIT.set(self.0);
        }
    }

    let _restore = Restore(MAY_WAIT.replace(false));
    work()
}

/// Returns `false` if the calling thread has called [`never_wait_for_disk`].
pub fn may_wait_for_disk() -> bool {
    MAY_WAIT.get()
}

/// Does the one-time work for [`never_wait_for_disk`], which takes longer in a large process.
pub fn prepare_cached_reads() {
    for call in CacheCall::ALL {
        call.is_harmless();
    }
}

/// Returns whether the sandbox, the kernel and the file system support [`read_cached`].
pub(crate) fn supports_cached_reads(file: &File) -> bool {
    CacheCall::Preadv2.is_harmless()
        && matches!(
            read_without_waiting(file, UNREACHED_OFFSET, &mut [0]),
            Ok(_) | Err(Errno::AGAIN)
        )
}

/// Reads like `pread`, but fails with `WouldBlock` unless the whole range is in the page cache.
pub(crate) fn read_cached(file: &File, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
    // Recent kernels start to fetch a missing page even with `RWF_NOWAIT`, and that waits when the
    // device's queue is full. Those kernels all have `cachestat`.
    if has_missing_page(file, offset, buf.len() as u64) {
        return Err(io::ErrorKind::WouldBlock.into());
    }

    // A cached page may still be on its way from the disk, or behind XFS's lock on the file.
    // Linux 5.9 and 5.10 report such a page as the end of the file, so only a read that may wait can
    // tell an end or an error from a miss.
    match read_without_waiting(file, offset, buf) {
        Ok(0) | Err(_) => Err(io::ErrorKind::WouldBlock.into()),
        Ok(len) => Ok(len),
    }
}

/// Returns whether two ranges in ascending order are close enough to be checked together.
pub(crate) fn are_neighbors(range: &Range<u64>, next_range: &Range<u64>) -> bool {
    next_range.start.saturating_sub(range.end) <= COUNTED_GAP_BYTES_MAX
}

/// Returns whether all pages from the first of `ranges` to the last are cached, as far as the kernel
/// tells. It may wrongly return `false`.
pub(crate) fn is_span_cached(file: &File, ranges: &[Range<u64>]) -> bool {
    let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return true };
    !has_low_count(file, pages_of(first.start..last.end))
}

/// Returns whether the kernel reports that a page of the range is not cached.
fn has_missing_page(file: &File, offset: u64, len: u64) -> bool {
    // The kernel skips pages if it is preempted while it counts, so a low count is only a suspicion.
    let mut pages = pages_of(offset..offset + len);
    has_low_count(file, pages.clone()) && pages.any(|page| has_low_count(file, page..page + 1))
}

/// Returns the numbers of the kernel's pages that overlap a range of bytes.
fn pages_of(bytes: Range<u64>) -> Range<u64> {
    let page_bytes = rustix::param::page_size() as u64;
    bytes.start / page_bytes..bytes.end.div_ceil(page_bytes)
}

fn has_low_count(file: &File, pages: Range<u64>) -> bool {
    let page_bytes = rustix::param::page_size() as u64;
    let page_count = pages.end - pages.start;
    count_cached_pages(file, pages.start * page_bytes, page_count * page_bytes)
        .is_some_and(|cached_count| cached_count < page_count)
}

/// Reads like `pread` with `RWF_NOWAIT`. The caller must have checked that the pages are cached.
pub(crate) fn read_without_waiting(
    file: &File,
    offset: u64,
    buf: &mut [u8],
) -> Result<usize, Errno> {
    preadv2(file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT)
}
