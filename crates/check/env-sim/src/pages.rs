//! Sparse file contents, stored in copy-on-write pages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub(crate) const PAGE_BYTES: u64 = 4096;

pub(crate) type Page = [u8; PAGE_BYTES as usize];

/// The bytes of a file. Missing pages read as zeros. Clones share a page until one of them
/// writes to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    len: u64,
    pages: BTreeMap<u64, Arc<Page>>,
}

impl Pages {
    pub(crate) fn from_bytes(bytes: &[u8]) -> Pages {
        let mut pages = Pages::default();
        pages.write(0, bytes);
        pages
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Reads up to the end of the file, and returns the number of bytes read.
    pub(crate) fn read(&self, offset: u64, buf: &mut [u8]) -> usize {
        let read_len = (buf.len() as u64).min(self.len.saturating_sub(offset)) as usize;
        for PageSpan { page_number, offset_in_page, buf_range } in
            split_into_pages(offset, read_len)
        {
            match self.pages.get(&page_number) {
                Some(bytes) => buf[buf_range.clone()]
                    .copy_from_slice(&bytes[offset_in_page..][..buf_range.len()]),
                None => buf[buf_range].fill(0),
            }
        }
        read_len
    }

    /// Writes `bytes`, extending the file if necessary. If the write consists of whole pages,
    /// returns them so that the caller can share them instead of copying.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> Option<Vec<Arc<Page>>> {
        self.len = self.len.max(offset + bytes.len() as u64);

        if offset.is_multiple_of(PAGE_BYTES) && (bytes.len() as u64).is_multiple_of(PAGE_BYTES) {
            let (pages, _) = bytes.as_chunks();
            let pages: Vec<Arc<Page>> = pages.iter().map(|page| Arc::new(*page)).collect();
            self.pages.extend((offset / PAGE_BYTES..).zip(pages.iter().cloned()));
            return Some(pages);
        }

        for PageSpan { page_number, offset_in_page, buf_range } in
            split_into_pages(offset, bytes.len())
        {
            let page =
                self.pages.entry(page_number).or_insert_with(|| Arc::new([0; PAGE_BYTES as usize]));
            Arc::make_mut(page)[offset_in_page..][..buf_range.len()]
                .copy_from_slice(&bytes[buf_range]);
        }
        None
    }

    /// Writes whole pages starting at `first_page`, extending the file if necessary.
    pub(crate) fn write_pages(&mut self, first_page: u64, pages: Vec<Arc<Page>>) {
        self.len = self.len.max((first_page + pages.len() as u64) * PAGE_BYTES);
        self.pages.extend((first_page..).zip(pages));
    }

    /// Truncates the file, or extends it with zeros.
    pub(crate) fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.pages.split_off(&len.div_ceil(PAGE_BYTES));
            let offset_in_page = (len % PAGE_BYTES) as usize;
            if offset_in_page > 0
                && let Some(page) = self.pages.get_mut(&(len / PAGE_BYTES))
            {
                Arc::make_mut(page)[offset_in_page..].fill(0);
            }
        }
        self.len = len;
    }

    /// Returns the entire file, with holes filled with zeros.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len as usize];
        self.read(0, &mut bytes);
        bytes
    }
}

/// The part of a read or write that falls within one page.
struct PageSpan {
    page_number: u64,
    offset_in_page: usize,
    /// The corresponding bytes of the caller's buffer.
    buf_range: Range<usize>,
}

/// Splits an access of `len` bytes at page boundaries.
fn split_into_pages(offset: u64, len: usize) -> impl Iterator<Item = PageSpan> {
    let mut consumed_len = 0;
    std::iter::from_fn(move || {
        if consumed_len == len {
            return None;
        }

        let position = offset + consumed_len as u64;
        let offset_in_page = (position % PAGE_BYTES) as usize;
        let buf_range = consumed_len..len.min(consumed_len + PAGE_BYTES as usize - offset_in_page);
        consumed_len = buf_range.end;
        Some(PageSpan { page_number: position / PAGE_BYTES, offset_in_page, buf_range })
    })
}
