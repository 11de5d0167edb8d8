//! Access to individual pages of a file that may be damaged, for inspection and repair.
//!
//! Pages are decoded by the same code as in a [`BoltReader`](crate::BoltReader). Unlike a reader,
//! this module does not verify page checksums, and allows invalid pages to be inspected.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, File, OpenMode};

use crate::error::{Error, Result};
use crate::meta;
pub use crate::meta::{BoltMeta, MetaSlot, NO_FREELIST, StoredMeta};
pub use crate::page::{BRANCH, DEPTH_MAX, FREELIST, LEAF, META, PageError, PageHeader};
use crate::page::{
    BUCKET_HEADER_BYTES, BucketHeader, ELEMENT_BYTES, FLAG_BUCKET, NodeKind, PAGE_HEADER_BYTES,
    PageView, read_freelist,
};

/// Page size that is assumed if neither meta page is valid.
const FALLBACK_PAGE_SIZE: u32 = 4096;
/// Maximum length of a node with its overflow pages: twice bbolt's largest value.
const NODE_BYTES_MAX: u64 = 1 << 32;

/// A database file, open for reading.
pub struct PageFile {
    /// Path of the file.
    pub path: PathBuf,
    file: Box<dyn File>,
    /// Length of the file in bytes.
    pub len: u64,
    /// Size of a page in bytes.
    pub page_size: u64,
    /// Meta pages 0 and 1.
    pub metas: [MetaSlot; 2],
}

/// A page with its overflow pages. Its elements have not been validated.
#[non_exhaustive]
pub struct RawPage {
    /// The decoded header.
    pub header: PageHeader,
    /// All bytes, including the header.
    pub bytes: Vec<u8>,
}

/// An element of a leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawRow<'a> {
    /// Whether the value describes a bucket.
    pub is_bucket: bool,
    /// The key, or the name of the bucket.
    pub key: &'a [u8],
    /// The row's value, or the encoded bucket if `is_bucket` is set.
    pub value: &'a [u8],
}

/// The location of a bucket's rows.
pub enum BucketValue<'a> {
    /// The bucket has its own tree.
    Root {
        /// The root page.
        page: u64,
        /// The bucket's sequence number.
        sequence: u64,
    },
    /// The bucket is a single page within the value.
    Inline {
        /// The encoded leaf, which can be passed to [`RawPage::parse_inline`].
        page: &'a [u8],
        /// The bucket's sequence number.
        sequence: u64,
    },
}

impl PageHeader {
    /// Returns bbolt's name for the type of the page.
    pub fn kind(&self) -> String {
        match self.flags {
            BRANCH => "branch".to_owned(),
            LEAF => "leaf".to_owned(),
            META => "meta".to_owned(),
            FREELIST => "freelist".to_owned(),
            other => format!("unknown<{other:02x}>"),
        }
    }
}

fn disk_error(path: &Path, operation: &str, source: io::Error) -> Error {
    Error::Disk { path: path.to_owned(), operation: operation.to_owned(), source }
}

impl PageFile {
    /// Opens a file, even if it has no valid meta page.
    ///
    /// # Errors
    /// Fails only on an I/O error.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<PageFile> {
        let file = disk.open(path, OpenMode::Read).map_err(|e| disk_error(path, "open", e))?;
        let len = file.len().map_err(|e| disk_error(path, "stat", e))?;
        let metas = meta::read_both_metas(&*file).map_err(|e| disk_error(path, "read metas", e))?;
        let page_size = metas[0].or(metas[1]).map_or(FALLBACK_PAGE_SIZE, |meta| meta.page_size);

        Ok(PageFile { path: path.to_owned(), file, len, page_size: page_size.into(), metas })
    }

    /// Returns the valid meta pages, the current one first.
    pub fn valid_metas(&self) -> Vec<BoltMeta> {
        let mut metas: Vec<BoltMeta> = self.metas.into_iter().flatten().collect();
        metas.sort_by_key(|meta| std::cmp::Reverse(meta.txid));
        metas
    }

    /// Returns the number of pages in the current meta, limited to the length of the file.
    pub fn high_water(&self) -> u64 {
        let declared_pages = self.valid_metas().first().map_or(u64::MAX, |meta| meta.high_water);
        declared_pages.min(self.len / self.page_size)
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    fn read(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len.min(self.len.saturating_sub(offset)) as usize];
        self.file
            .read_exact_at(offset, &mut bytes)
            .map_err(|e| disk_error(&self.path, &format!("read at offset {offset}"), e))?;
        Ok(bytes)
    }

    /// Returns the header of a page, if the file is long enough.
    ///
    /// # Errors
    /// Fails only on an I/O error.
    pub fn read_header(&self, id: u64) -> Result<Option<PageHeader>> {
        let offset = id.saturating_mul(self.page_size).min(self.len);
        Ok(PageHeader::read(&self.read(offset, PAGE_HEADER_BYTES as u64)?))
    }

    /// Reads a page with its overflow pages.
    ///
    /// # Errors
    /// The outer error is an I/O failure. The inner error means that the header is unusable.
    pub fn read_page(&self, id: u64) -> Result<std::result::Result<RawPage, PageError>> {
        let Some(header) = self.read_header(id)? else { return Ok(Err(PageError::BeyondFile)) };
        if header.id != id {
            return Ok(Err(PageError::IdMismatch { expected: id, found: header.id }));
        }

        let offset = id * self.page_size;
        let len = (u64::from(header.overflow) + 1) * self.page_size;
        if offset + len > self.len || len > NODE_BYTES_MAX {
            return Ok(Err(PageError::Overflow(header.overflow)));
        }
        Ok(Ok(RawPage { header, bytes: self.read(offset, len)? }))
    }
}

impl RawPage {
    /// Parses the inline page in a bucket's value. Returns `None` unless it is a leaf.
    pub fn parse_inline(bytes: &[u8]) -> Option<RawPage> {
        let header = PageHeader::read(bytes).filter(|header| header.flags == LEAF)?;
        Some(RawPage { header, bytes: bytes.to_vec() })
    }

    fn element(&self, i: usize) -> Option<PageView<'_>> {
        let kind = if self.header.flags == LEAF { NodeKind::Leaf } else { NodeKind::Branch };
        PageView::for_element(&self.bytes, kind, i)
    }

    /// Returns element `i` of a leaf, or `None` if it is out of bounds.
    pub fn row(&self, i: usize) -> Option<RawRow<'_>> {
        let view = self.element(i)?;
        let is_bucket = view.flags(i) & FLAG_BUCKET != 0;
        Some(RawRow { is_bucket, key: view.key(i), value: view.value(i) })
    }

    /// Returns element `i` of a branch: the smallest key of a child, and its page.
    pub fn child(&self, i: usize) -> Option<(&[u8], u64)> {
        self.element(i).map(|view| (view.key(i), view.child(i)))
    }

    /// Returns whether the last element ends on the last page, which confirms the overflow count.
    pub fn ends_on_last_page(&self, page_size: usize) -> bool {
        let Some(last_index) = usize::from(self.header.count).checked_sub(1) else { return false };
        self.element(last_index).is_some_and(|view| {
            view.value_range(last_index).end.next_multiple_of(page_size) == self.bytes.len()
        })
    }

    /// Returns the number of bytes that the header, elements, keys and values occupy.
    pub fn bytes_used(&self) -> u64 {
        let data_len =
            |i| self.element(i).map_or(0, |view| view.key(i).len() + view.value(i).len());
        let element_bytes: usize =
            (0..usize::from(self.header.count)).map(|i| ELEMENT_BYTES + data_len(i)).sum();
        (PAGE_HEADER_BYTES + element_bytes) as u64
    }

    /// Describes why the elements cannot be read as a branch or leaf. A reader also rejects
    /// unknown element flags, but those do not prevent rows from being recovered.
    pub fn layout_error(&self) -> Option<String> {
        PageView::check_layout(&self.bytes, self.header).err().map(|error| error.to_string())
    }

    /// Returns the page ids on a free list page.
    pub fn free_page_ids(&self) -> Vec<u64> {
        let (_, ids) = read_freelist(self.header, &self.bytes);
        ids
    }
}

impl RawRow<'_> {
    /// Parses the value of a bucket element. Returns `None` if it is too short.
    pub fn bucket(&self) -> Option<BucketValue<'_>> {
        let (header, inline_page) = self.value.split_at_checked(BUCKET_HEADER_BYTES)?;
        let BucketHeader { root, sequence } = BucketHeader::read(header);
        Some(match root {
            0 => BucketValue::Inline { page: inline_page, sequence },
            page => BucketValue::Root { page, sequence },
        })
    }
}
