//! Snapshots of the file, and lookups in them.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mainstay_env::{Disk, File, OpenMode};

use crate::Cursor;
use crate::checksums::PageChecksums;
use crate::error::{Error, Result};
use crate::meta::{self, Meta, NO_FREELIST};
use crate::page::{BucketHeader, DEPTH_MAX, FLAG_BUCKET, Kind, Page};
use crate::pager::{Pager, Pins};

/// The shared state of all clones of a [`Reader`]. Dropping it unregisters the snapshot.
struct Snapshot {
    pager: Arc<Pager>,
    meta: Meta,
    /// Number of pages in use, metas included.
    pages_used: u64,
    /// The root page of the top-level tree, where every lookup starts.
    root: OnceLock<Page>,
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        let mut readers = self.pager.readers.lock();
        if let Some(pins) = readers.get_mut(&self.meta.txid) {
            pins.count -= 1;
            if pins.count == 0 {
                readers.remove(&self.meta.txid);
            }
        }
    }
}

/// An immutable snapshot of the file. Clones are cheap. When the last one is dropped, the pages
/// that only this snapshot uses may be overwritten.
#[derive(Clone)]
pub struct Reader(Arc<Snapshot>);

impl Reader {
    /// Creates a snapshot of `meta` and registers it, so that its pages are not reused.
    pub(crate) fn new(pager: Arc<Pager>, meta: Meta, pages_used: u64) -> Self {
        let none = Pins { count: 0, high_water: meta.high_water };
        pager.readers.lock().entry(meta.txid).or_insert(none).count += 1;
        Self(Arc::new(Snapshot { pager, meta, pages_used, root: OnceLock::new() }))
    }

    /// Returns the number of open snapshots of this file, including the one that the writer holds.
    pub fn open_snapshots(&self) -> usize {
        self.0.pager.readers.lock().values().map(|pins| pins.count).sum()
    }

    /// Opens a file for reading, without a lock. Only for files without a writer (`etcdutl`). Bytes
    /// after the last page (the SHA-256 of a snapshot file) are ignored. Free pages are not
    /// counted, so [`Reader::in_use`] returns the whole size.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self> {
        let file = disk.open(path, OpenMode::Read).map_err(|source| Error::Disk {
            path: path.to_owned(),
            doing: "open".into(),
            source,
        })?;
        let meta = meta::read_current(&*file, path)?;
        Ok(Self::from_file(path, file, meta, PageChecksums::default()))
    }

    /// Creates a snapshot of a file without a writer.
    pub(crate) fn from_file(
        path: &Path,
        file: Box<dyn File>,
        meta: Meta,
        sums: PageChecksums,
    ) -> Self {
        let pager = Pager::new(path.to_owned(), file, meta.page_size as usize, sums);
        Self::new(Arc::new(pager), meta, meta.high_water)
    }

    pub(crate) fn pager(&self) -> &Pager {
        &self.0.pager
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.0.meta
    }

    pub(crate) fn pages_used(&self) -> u64 {
        self.0.pages_used
    }

    /// Returns the id of the transaction that created this state.
    #[must_use]
    pub fn txid(&self) -> u64 {
        self.0.meta.txid
    }

    /// Returns whether the file has a list of its free pages, which etcd does not store.
    #[must_use]
    pub fn has_stored_freelist(&self) -> bool {
        self.0.meta.freelist != NO_FREELIST
    }

    /// Returns the page size in bytes.
    #[must_use]
    pub fn page_size(&self) -> usize {
        self.0.pager.page_size
    }

    /// Returns the high water mark in bytes, which etcd reports as the db's size.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.pager().offset(self.0.meta.high_water)
    }

    /// Returns the size in bytes of the pages that this snapshot uses, both metas included.
    #[must_use]
    pub fn in_use(&self) -> u64 {
        self.pager().offset(self.0.pages_used)
    }

    /// Returns the names of the top-level buckets in byte order.
    pub fn buckets(&self) -> Result<Vec<Bytes>> {
        self.root_bucket()?.buckets()
    }

    /// Returns the top-level bucket `name`.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>> {
        self.root_bucket()?.bucket(name)
    }

    /// Returns the value of `key` in the top-level bucket `bucket`, or `None` when either is
    /// missing.
    pub fn get(&self, bucket: &[u8], key: &[u8]) -> Result<Option<Bytes>> {
        match self.bucket(bucket)? {
            Some(bucket) => bucket.get(key),
            None => Ok(None),
        }
    }

    /// Returns a cursor over the top-level bucket `bucket`. A missing bucket has no rows.
    pub fn cursor(&self, bucket: &[u8]) -> Result<Cursor> {
        Ok(match self.bucket(bucket)? {
            Some(bucket) => bucket.cursor(),
            None => Cursor::new(self.clone(), None),
        })
    }

    /// Returns the snapshot as a file image, with the bytes of bbolt's `WriteTo` (disk.md 4.4).
    #[must_use]
    pub fn file_image(&self) -> FileImage {
        let meta = *self.meta();
        let before = Meta { txid: meta.txid.wrapping_sub(1), ..meta };
        FileImage { reader: self.clone(), metas: [meta.page(0), before.page(1)].concat() }
    }

    /// Returns the top-level tree as a bucket.
    pub(crate) fn root_bucket(&self) -> Result<Bucket> {
        let page = match self.0.root.get() {
            Some(page) => page.clone(),
            None => {
                let page = self.pager().page(self.0.meta.root, self.0.meta.high_water)?;
                self.0.root.get_or_init(|| page).clone()
            }
        };
        Ok(Bucket { reader: self.clone(), root: page, sequence: self.0.meta.sequence })
    }
}

/// A bucket of a snapshot.
#[derive(Clone)]
pub struct Bucket {
    reader: Reader,
    root: Page,
    sequence: u64,
}

impl Bucket {
    pub(crate) fn pager(&self) -> &Pager {
        self.reader.pager()
    }

    pub(crate) fn reader(&self) -> &Reader {
        &self.reader
    }

    pub(crate) fn high_water(&self) -> u64 {
        self.reader.meta().high_water
    }

    pub(crate) fn root(&self) -> &Page {
        &self.root
    }

    /// Returns the bucket's sequence number, which is 0 in etcd.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the value of `key`, or `None` when the key is missing or names a nested bucket.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(match self.find(key)? {
            Some((0, value)) => Some(value),
            _ => None,
        })
    }

    /// Returns a cursor over the bucket's rows.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        Cursor::new(self.reader.clone(), Some(self.root.clone()))
    }

    /// Returns the nested bucket `name`.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>> {
        let Some((FLAG_BUCKET, value)) = self.find(name)? else { return Ok(None) };
        let header = BucketHeader::read(&value);
        let root = match header.root {
            0 => Page::parse_inline(&value)
                .map_err(|expected| self.reader.pager().damage_error(self.root.id, expected))?,
            id => self.reader.pager().page(id, self.reader.meta().high_water)?,
        };
        Ok(Some(Self { reader: self.reader.clone(), root, sequence: header.sequence }))
    }

    /// Returns the names of the nested buckets in byte order.
    pub fn buckets(&self) -> Result<Vec<Bytes>> {
        let mut names = Vec::new();
        let mut cursor = self.cursor();
        let mut at = cursor.first_element()?;
        while let Some((flags, name, _)) = at {
            if flags == FLAG_BUCKET {
                names.push(name);
            }
            at = cursor.next_element()?;
        }
        Ok(names)
    }

    /// Returns the flags and value of an element.
    fn find(&self, key: &[u8]) -> Result<Option<(u32, Bytes)>> {
        find(self.reader.pager(), self.reader.meta().high_water, &self.root, key)
    }
}

/// Returns the flags and value of the element `key` in the tree below `root`.
pub(crate) fn find(
    pager: &Pager,
    high_water: u64,
    root: &Page,
    key: &[u8],
) -> Result<Option<(u32, Bytes)>> {
    let mut page = root.clone();
    for _ in 0..DEPTH_MAX {
        let view = page.view();
        match view.kind {
            Kind::Branch => page = pager.child(&page, view.child_for(key), high_water)?,
            Kind::Leaf => {
                return Ok(view.search(key).ok().map(|i| (view.flags(i), page.value(i))));
            }
        }
    }
    Err(pager.damage_error(root.id, format!("a tree at most {DEPTH_MAX} pages deep")))
}

/// A snapshot as a file image: see [`Reader::file_image`].
pub struct FileImage {
    reader: Reader,
    metas: Vec<u8>,
}

impl FileImage {
    /// Returns the length in bytes, which equals [`Reader::size`].
    #[must_use]
    pub fn len(&self) -> u64 {
        self.reader.size()
    }

    /// Always `false`: the image contains at least the two meta pages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fills `buf` from offset `at` and returns the number of bytes, which is smaller only at the
    /// end. A writer's free pages are zeros. Pages that any snapshot uses are verified first.
    /// After an error, the content of `buf` must not be used.
    pub fn read_at(&self, at: u64, buf: &mut [u8]) -> Result<usize> {
        let len = self.len();
        let n = buf.len().min(usize::try_from(len.saturating_sub(at)).unwrap_or(usize::MAX));
        let buf = &mut buf[..n];
        let metas = self.metas.len();
        let head = match usize::try_from(at) {
            Ok(at) if at < metas => n.min(metas - at),
            _ => 0,
        };
        if head > 0 {
            let at = at as usize;
            buf[..head].copy_from_slice(&self.metas[at..at + head]);
        }
        self.pages(at + head as u64, &mut buf[head..])?;
        Ok(n)
    }

    /// Reads whole pages directly into `buf`, and partial pages at its ends through a buffer.
    fn pages(&self, mut at: u64, mut buf: &mut [u8]) -> Result<()> {
        let pager = self.reader.pager();
        let size = pager.page_size;
        // Free pages have deleted values, also after a defragmentation in place. Only a writer counts
        // free pages, and has a checksum for all others but those of bbolt's stored freelist.
        let meta = self.reader.meta();
        let clears = self.reader.pages_used() < meta.high_water && meta.freelist == NO_FREELIST;
        while !buf.is_empty() {
            let id = at / size as u64;
            let skip = (at % size as u64) as usize;
            let whole = if skip == 0 { buf.len() / size * size } else { 0 };
            let n = if whole > 0 {
                pager.read_stable(id, &mut buf[..whole], clears)?;
                whole
            } else {
                let mut page = vec![0; size];
                pager.read_stable(id, &mut page, clears)?;
                let n = buf.len().min(size - skip);
                buf[..n].copy_from_slice(&page[skip..skip + n]);
                n
            };
            at += n as u64;
            buf = &mut buf[n..];
        }
        Ok(())
    }
}
