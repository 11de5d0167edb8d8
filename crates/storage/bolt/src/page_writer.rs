//! Writes the pages of one commit. Adjacent pages are written with one call, and space is allocated
//! first.

use std::io::{self, ErrorKind};

use crate::checksums::page_checksum;
use crate::error::{Error, Result};
use crate::page::{NodeElement, NodeKind, Page, encode_node};
use crate::pager::Pager;

/// Number of bytes buffered before a write: enough to amortize the system call without using much
/// memory.
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// Number of disk requests between two syncs, since a WAL sync waits for all requests queued before
/// it. With 350 scattered pages per commit, the p99 of WAL syncs was 7 ms. With a sync after every
/// 32 requests it is 2.5 ms (ext4 on a virtual disk).
const REQUESTS_PER_SYNC: usize = 32;
/// A run of pages counts as one request for each started multiple of this size. A sync thus covers
/// about 4 MiB at most, which takes 34 ms at 125 MB/s.
const REQUEST_BYTES_MAX: usize = 128 << 10;
/// Step by which a large file grows (bbolt's `DefaultAllocSize`).
const GROWTH_STEP_BYTES: u64 = 16 << 20;
/// Limits the growth step to a fraction of the file's length, so that a shrunk file stays small.
const GROWTH_STEP_DIVISOR: u64 = 16;
/// Minimum length of a file in bytes (bbolt's smallest mmap size).
const FILE_BYTES_MIN: u64 = 32 << 10;

/// The checksums of consecutive pages.
pub(crate) struct PageRunChecksums {
    pub(crate) first_page: u64,
    pub(crate) checksums: Vec<u32>,
}

/// Writer for the pages of one commit.
pub(crate) struct PageWriter<'a> {
    pager: &'a Pager,
    /// Length of the file, allocated space included.
    file_len: &'a mut u64,
    /// Set when a write fails, because the content of the file is then unknown.
    is_stopped: &'a mut bool,
    /// Adjacent pages that have not been written yet, starting at `first_page`.
    buf: Vec<u8>,
    first_page: u64,
    /// Number of disk requests since the last sync. `None` if syncs are disabled.
    unsynced_requests: Option<usize>,
    /// The checksums of all pages written so far.
    pub(crate) checksums: Vec<PageRunChecksums>,
}

impl<'a> PageWriter<'a> {
    /// Creates a writer. With `should_sync`, large commits sync periodically to keep WAL syncs
    /// fast.
    pub(crate) fn new(
        pager: &'a Pager,
        file_len: &'a mut u64,
        is_stopped: &'a mut bool,
        should_sync: bool,
    ) -> Self {
        Self {
            pager,
            file_len,
            is_stopped,
            buf: Vec::new(),
            first_page: 0,
            unsynced_requests: should_sync.then_some(0),
            checksums: Vec::new(),
        }
    }

    /// Buffers a node of `page_count` pages at page `id`. Returns it for caching if it is a branch.
    pub(crate) fn write_node(
        &mut self,
        kind: NodeKind,
        id: u64,
        page_count: u64,
        elements: &[NodeElement],
    ) -> Result<Option<Page>> {
        let page_size = self.pager.page_size;
        let next_page = self.first_page + (self.buf.len() / page_size) as u64;
        if next_page != id || self.buf.len() >= WRITE_BUFFER_BYTES {
            self.flush()?;
            self.first_page = id;
        }

        let start = self.buf.len();
        let overflow = u32::try_from(page_count - 1).expect("a node is shorter than 4 GiB");
        encode_node(kind, id, overflow, elements, &mut self.buf);
        self.buf.resize(start + page_count as usize * page_size, 0);
        if kind == NodeKind::Leaf {
            return Ok(None);
        }

        let bytes = bytes::Bytes::copy_from_slice(&self.buf[start..]);
        // A malformed branch panics here, before it can reach the file.
        Ok(Some(Page::parse(id, bytes).expect("a page just encoded is well formed")))
    }

    /// Writes the buffered pages and records their checksums.
    pub(crate) fn flush(&mut self) -> Result<()> {
        if self.buf.is_empty() {
            return Ok(());
        }

        let offset = self.pager.offset(self.first_page);
        self.grow_file(offset + self.buf.len() as u64)?;
        // A file written by bbolt is sparse, so the write itself can also run out of space.
        if let Err(source) = self.pager.file.write_at(offset, &self.buf) {
            let operation = format!("write of {} bytes at offset {offset}", self.buf.len());
            return Err(self.handle_write_error(operation, *self.file_len, source));
        }

        let checksums: Vec<u32> = (self.first_page..)
            .zip(self.buf.chunks_exact(self.pager.page_size))
            .map(|(id, page)| page_checksum(id, page))
            .collect();
        for (id, checksum) in (self.first_page..).zip(&checksums) {
            self.pager.checksums.set(id, *checksum);
        }
        self.checksums.push(PageRunChecksums { first_page: self.first_page, checksums });

        let request_count = self.buf.len().div_ceil(REQUEST_BYTES_MAX);
        self.buf.clear();
        self.count_requests_and_maybe_sync(request_count)
    }

    /// Syncs after every [`REQUESTS_PER_SYNC`] requests.
    fn count_requests_and_maybe_sync(&mut self, request_count: usize) -> Result<()> {
        let Some(unsynced_requests) = &mut self.unsynced_requests else { return Ok(()) };
        *unsynced_requests += request_count;
        if *unsynced_requests < REQUESTS_PER_SYNC {
            return Ok(());
        }

        *unsynced_requests = 0;
        self.pager.file.sync().map_err(|source| {
            *self.is_stopped = true;
            self.pager.disk_error("sync", source)
        })
    }

    /// Preallocates the file to at least `end` bytes, rounding up so that it rarely has to grow.
    fn grow_file(&mut self, end: u64) -> Result<()> {
        if end <= *self.file_len {
            return Ok(());
        }

        let page_size = self.pager.page_size as u64;
        let len = if end < GROWTH_STEP_BYTES {
            end.next_power_of_two().max(FILE_BYTES_MIN)
        } else {
            let step_bytes = GROWTH_STEP_BYTES.min(end / GROWTH_STEP_DIVISOR);
            (end + step_bytes).next_multiple_of(page_size)
        };

        self.pager.file.allocate(len).map_err(|source| {
            self.handle_write_error(format!("allocation of {len} bytes"), len, source)
        })?;
        *self.file_len = len;
        Ok(())
    }

    /// Converts an I/O error, and stops the writer unless the disk is merely full.
    fn handle_write_error(
        &mut self,
        operation: String,
        required_len: u64,
        source: io::Error,
    ) -> Error {
        match source.kind() {
            // Only free pages were written, so the commit may be retried.
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
                Error::Full { path: self.pager.path.clone(), bytes: required_len, source }
            }
            _ => {
                *self.is_stopped = true;
                self.pager.disk_error(operation, source)
            }
        }
    }
}
