//! Writes the pages of one commit. Adjacent pages are written with one call, and space is allocated
//! first.

use std::io::{self, ErrorKind};

use crate::checksums::page_checksum;
use crate::error::{Error, Result};
use crate::page::{Elem, Kind, Page, encode};
use crate::pager::Pager;

/// Number of bytes that are collected before a write. Large enough that the call's cost is
/// negligible, and small enough for the memory.
const WRITE_BYTES: usize = 1 << 20;
/// Number of separate writes between two syncs. Each separate run of pages is one disk request, and
/// a sync of the log waits for all requests before it. With 350 pages per commit, the p99 of log
/// syncs was 7 ms. With a sync after every 32 writes it is 2.5 ms (ext4 on a virtual disk).
const SYNC_RUNS: u32 = 32;
/// Step by which a large file grows (bbolt, `DefaultAllocSize`).
const GROW_BYTES: u64 = 16 << 20;
/// Divisor that limits the step to a part of the file's length, so that a shrunk file stays small.
const GROW_PART: u64 = 16;
/// Minimum length of a file in bytes (bbolt's smallest map).
const LENGTH_MIN: u64 = 32 << 10;

/// Writer for the pages of one commit.
pub(crate) struct Output<'a> {
    pager: &'a Pager,
    /// Length of the file, allocated space included.
    file_len: &'a mut u64,
    /// Set when a write fails, because the content of the file is then unknown.
    stopped: &'a mut bool,
    /// Adjacent pages that are not written yet, from page `first` on.
    buf: Vec<u8>,
    first: u64,
    /// Number of writes since the last sync. `None` if syncs are disabled.
    unsynced: Option<u32>,
    /// Checksums of the written pages: first page, and one checksum per page.
    pub(crate) sums: Vec<(u64, Vec<u32>)>,
}

impl<'a> Output<'a> {
    /// Creates the writer. With `syncs`, long commits sync in between, so that log syncs wait less.
    pub(crate) fn new(
        pager: &'a Pager,
        (file_len, stopped): (&'a mut u64, &'a mut bool),
        syncs: bool,
    ) -> Self {
        let buf = Vec::new();
        let sums = Vec::new();
        let unsynced = syncs.then_some(0);
        Self { pager, file_len, stopped, buf, first: 0, unsynced, sums }
    }

    /// Encodes a node into `pages` pages from `id` on. Returns a branch, for the cache.
    pub(crate) fn node(
        &mut self,
        kind: Kind,
        id: u64,
        pages: u64,
        elems: &[Elem],
    ) -> Result<Option<Page>> {
        let size = self.pager.page_size;
        let next = self.first + (self.buf.len() / size) as u64;
        if next != id || self.buf.len() >= WRITE_BYTES {
            self.flush()?;
            self.first = id;
        }
        let start = self.buf.len();
        let overflow = u32::try_from(pages - 1).expect("a node is shorter than 4 GiB");
        encode(kind, id, overflow, elems, &mut self.buf);
        self.buf.resize(start + pages as usize * size, 0);
        if kind == Kind::Leaf {
            return Ok(None);
        }
        let bytes = bytes::Bytes::copy_from_slice(&self.buf[start..]);
        // Parsing fails here rather than after the branch has reached the file.
        Ok(Some(Page::parse(id, bytes).expect("a page just encoded is well formed")))
    }

    /// Writes the collected pages.
    pub(crate) fn flush(&mut self) -> Result<()> {
        if self.buf.is_empty() {
            return Ok(());
        }
        let at = self.pager.offset(self.first);
        self.grow(at + self.buf.len() as u64)?;
        // A file of bbolt has holes, so a write may need space too.
        if let Err(source) = self.pager.file.write_at(at, &self.buf) {
            let doing = format!("write of {} bytes at offset {at}", self.buf.len());
            return Err(self.failure(doing, *self.file_len, source));
        }
        let pages = self.buf.chunks_exact(self.pager.page_size);
        let sums: Vec<u32> =
            (self.first..).zip(pages).map(|(id, page)| page_checksum(id, page)).collect();
        (self.first..).zip(&sums).for_each(|(id, sum)| self.pager.checksums.set(id, *sum));
        self.sums.push((self.first, sums));
        self.buf.clear();
        self.sync_some()
    }

    /// Syncs after every [`SYNC_RUNS`] writes.
    fn sync_some(&mut self) -> Result<()> {
        let Some(runs) = &mut self.unsynced else { return Ok(()) };
        *runs += 1;
        if *runs < SYNC_RUNS {
            return Ok(());
        }
        *runs = 0;
        self.pager.file.sync().map_err(|source| {
            *self.stopped = true;
            self.pager.disk_error("sync", source)
        })
    }

    /// Allocates space up to `end`, in steps, before anything is written there.
    fn grow(&mut self, end: u64) -> Result<()> {
        if end <= *self.file_len {
            return Ok(());
        }
        let size = self.pager.page_size as u64;
        let len = match end {
            small if small < GROW_BYTES => small.next_power_of_two().max(LENGTH_MIN),
            large => (large + GROW_BYTES.min(large / GROW_PART)).next_multiple_of(size),
        };
        let allocated = self.pager.file.allocate(len);
        allocated
            .map_err(|source| self.failure(format!("allocation of {len} bytes"), len, source))?;
        *self.file_len = len;
        Ok(())
    }

    /// Returns the error of a failed call, in a file that needs `bytes`.
    fn failure(&mut self, doing: String, bytes: u64, source: io::Error) -> Error {
        match source.kind() {
            // Only free pages were written, so the commit may be retried.
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
                Error::Full { path: self.pager.path.clone(), bytes, source }
            }
            _ => {
                *self.stopped = true;
                self.pager.disk_error(doing, source)
            }
        }
    }
}
