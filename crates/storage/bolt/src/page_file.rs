//! Access to individual pages of a file that may be damaged, for inspection and repair.
//!
//! Pages are decoded by the same code as in a [`Reader`](crate::Reader). Unlike a reader, this
//! module does not verify page checksums, and lets its caller look into invalid pages.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, File, OpenMode};

use crate::error::{Error, Result};
use crate::meta;
pub use crate::meta::{Meta, MetaSlot, NO_FREELIST, StoredMeta};
pub use crate::page::{BRANCH, DEPTH_MAX, FREELIST, Header, LEAF, META, PageError};
use crate::page::{
    BUCKET_HEADER, BucketHeader, ELEMENT, FLAG_BUCKET, HEADER, Kind, PageView, read_freelist,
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
pub struct Node {
    /// The decoded header.
    pub header: Header,
    /// All bytes, including the header.
    pub bytes: Vec<u8>,
}

/// An element of a leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    /// Whether the value describes a bucket.
    pub is_bucket: bool,
    /// The key, or the name of the bucket.
    pub key: &'a [u8],
    /// The value.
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
        /// The input for [`Node::inline`].
        page: &'a [u8],
        /// The bucket's sequence number.
        sequence: u64,
    },
}

impl Header {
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

fn disk_error(path: &Path, doing: &str, source: io::Error) -> Error {
    Error::Disk { path: path.to_owned(), doing: doing.to_owned(), source }
}

impl PageFile {
    /// Opens a file, even if it has no valid meta page. Fails only if the disk does.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<PageFile> {
        let file = disk.open(path, OpenMode::Read).map_err(|e| disk_error(path, "open", e))?;
        let len = file.len().map_err(|e| disk_error(path, "stat", e))?;
        let metas = meta::read_both(&*file).map_err(|e| disk_error(path, "read metas", e))?;
        let page_size = metas[0].or(metas[1]).map_or(FALLBACK_PAGE_SIZE, |meta| meta.page_size);

        Ok(PageFile { path: path.to_owned(), file, len, page_size: page_size.into(), metas })
    }

    /// Returns the valid metas, the current one first.
    pub fn valid_metas(&self) -> Vec<Meta> {
        let mut metas: Vec<Meta> = self.metas.into_iter().flatten().collect();
        metas.sort_by_key(|meta| std::cmp::Reverse(meta.txid));
        metas
    }

    /// Returns the number of pages in the current meta, limited to the length of the file.
    pub fn high_water(&self) -> u64 {
        let declared = self.valid_metas().first().map_or(u64::MAX, |meta| meta.high_water);
        declared.min(self.len / self.page_size)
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
    pub fn header(&self, id: u64) -> Result<Option<Header>> {
        let offset = id.saturating_mul(self.page_size).min(self.len);
        Ok(Header::read(&self.read(offset, HEADER as u64)?))
    }

    /// Reads a page with its overflow pages. The outer error is a failure of the disk, and the
    /// inner one an unusable header.
    pub fn node(&self, id: u64) -> Result<std::result::Result<Node, PageError>> {
        let Some(header) = self.header(id)? else { return Ok(Err(PageError::BeyondFile)) };
        if header.id != id {
            return Ok(Err(PageError::Id { expected: id, found: header.id }));
        }

        let offset = id * self.page_size;
        let len = (u64::from(header.overflow) + 1) * self.page_size;
        if offset + len > self.len || len > NODE_BYTES_MAX {
            return Ok(Err(PageError::Overflow(header.overflow)));
        }
        Ok(Ok(Node { header, bytes: self.read(offset, len)? }))
    }
}

impl Node {
    /// Parses the inline page in a bucket's value. Returns `None` unless it is a leaf.
    pub fn inline(bytes: &[u8]) -> Option<Node> {
        let header = Header::read(bytes).filter(|header| header.flags == LEAF)?;
        Some(Node { header, bytes: bytes.to_vec() })
    }

    fn element(&self, i: usize) -> Option<PageView<'_>> {
        let kind = if self.header.flags == LEAF { Kind::Leaf } else { Kind::Branch };
        PageView::for_element(&self.bytes, kind, i)
    }

    /// Returns element `i` of a leaf, or `None` if it lies outside the page.
    pub fn row(&self, i: usize) -> Option<Row<'_>> {
        let view = self.element(i)?;
        let is_bucket = view.flags(i) & FLAG_BUCKET != 0;
        Some(Row { is_bucket, key: view.key(i), value: view.value(i) })
    }

    /// Returns element `i` of a branch: the smallest key of a child, and its page.
    pub fn child(&self, i: usize) -> Option<(&[u8], u64)> {
        self.element(i).map(|view| (view.key(i), view.child(i)))
    }

    /// Returns whether the last element ends on the last page, which confirms the number of pages.
    pub fn fills_its_pages(&self, page_size: usize) -> bool {
        let Some(last) = usize::from(self.header.count).checked_sub(1) else { return false };
        self.element(last).is_some_and(|view| {
            view.value_range(last).end.next_multiple_of(page_size) == self.bytes.len()
        })
    }

    /// Returns the number of bytes that the header, elements, keys and values occupy.
    pub fn bytes_used(&self) -> u64 {
        let data = |i| self.element(i).map_or(0, |view| view.key(i).len() + view.value(i).len());
        let elements: usize = (0..usize::from(self.header.count)).map(|i| ELEMENT + data(i)).sum();
        (HEADER + elements) as u64
    }

    /// Describes why the elements cannot be read as a branch or leaf. A reader also rejects
    /// unknown element flags, but those do not prevent rows from being recovered.
    pub fn fault(&self) -> Option<String> {
        PageView::check_layout(&self.bytes, self.header).err().map(|error| error.to_string())
    }

    /// Returns the page ids on a free list page.
    pub fn free_ids(&self) -> Vec<u64> {
        let (_, ids) = read_freelist(self.header, &self.bytes);
        ids
    }
}

impl Row<'_> {
    /// Parses the value of a bucket element. Returns `None` if it is too short.
    pub fn bucket(&self) -> Option<BucketValue<'_>> {
        let (header, inline) = self.value.split_at_checked(BUCKET_HEADER)?;
        let BucketHeader { root, sequence } = BucketHeader::read(header);
        Some(match root {
            0 => BucketValue::Inline { page: inline, sequence },
            page => BucketValue::Root { page, sequence },
        })
    }
}
