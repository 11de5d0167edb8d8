//! Page access: positioned reads, validation, and a cache of branch pages.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mainstay_env::File;
use parking_lot::{Mutex, RwLock};

use crate::checksums::{PageChecksums, UNKNOWN, describe_mismatch, page_checksum};
use crate::error::{Error, Result};
use crate::page::{HEADER, Header, Kind, Page, PageView};

/// Number of shards of the branch cache, so that reader threads do not contend for one lock.
const SHARDS: usize = 16;

/// A way to read bytes of the file: with the system's cache, or without it.
type ReadAt = fn(&(dyn File + 'static), u64, &mut [u8]) -> io::Result<()>;

/// Callback for damaged pages and bad sectors. Called on the thread that read the page, with the
/// error that the reader gets.
pub type OnDamage = Arc<dyn Fn(&Error) + Send + Sync>;

/// The file, and the state that its writer and all readers share.
pub(crate) struct Pager {
    pub(crate) path: PathBuf,
    pub(crate) file: Box<dyn File>,
    pub(crate) page_size: usize,
    /// Branch pages by id. A page is immutable while any reader can reach it. The writer evicts it
    /// when it becomes free, before it can be overwritten.
    branches: [RwLock<BTreeMap<u64, Page>>; SHARDS],
    pub(crate) readers: Mutex<Live>,
    /// Checksums of all pages that any snapshot uses.
    pub(crate) checksums: PageChecksums,
    pub(crate) on_damage: OnceLock<OnDamage>,
}

/// Live snapshots by transaction id.
pub(crate) type Live = BTreeMap<u64, Pins>;

/// The live snapshots of one transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pins {
    /// Number of snapshots.
    pub(crate) count: usize,
    /// Number of pages of the file in this state. The file is not cut below.
    pub(crate) high_water: u64,
}

impl Pager {
    pub(crate) fn new(
        path: PathBuf,
        file: Box<dyn File>,
        page_size: usize,
        sums: PageChecksums,
    ) -> Self {
        Self {
            path,
            file,
            page_size,
            branches: Default::default(),
            readers: Mutex::new(BTreeMap::new()),
            checksums: sums,
            on_damage: OnceLock::new(),
        }
    }

    fn shard(&self, id: u64) -> &RwLock<BTreeMap<u64, Page>> {
        &self.branches[(id % SHARDS as u64) as usize]
    }

    /// Caches a branch page that was just written.
    pub(crate) fn cache_new_branch(&self, page: Page) {
        assert!(page.kind == Kind::Branch, "only branch pages are kept");
        self.shard(page.id).write().insert(page.id, page);
    }

    /// Removes free pages from the cache and the checksums, before they can be overwritten.
    pub(crate) fn evict(&self, first: u64, pages: u64) {
        self.checksums.clear(first, pages);
        for id in first..first + pages {
            self.shard(id).write().remove(&id);
        }
    }

    /// Returns the byte offset of a page.
    pub(crate) fn offset(&self, id: u64) -> u64 {
        // Valid ids are below the high water mark, whose offset fits. An invalid id in an error
        // message may overflow.
        id.saturating_mul(self.page_size as u64)
    }

    /// Returns the error of a damaged page, and reports it to the callback.
    pub(crate) fn damage_error(&self, page: u64, expected: impl ToString) -> Error {
        let error = Error::Damaged {
            path: self.path.clone(),
            page,
            offset: self.offset(page),
            expected: expected.to_string(),
        };
        if let Some(callback) = self.on_damage.get() {
            callback(&error);
        }
        error
    }

    /// Returns the error of a failed disk call.
    pub(crate) fn disk_error(&self, doing: impl Into<String>, source: io::Error) -> Error {
        Error::Disk { path: self.path.clone(), doing: doing.into(), source }
    }

    /// Reads exactly `buf.len()` bytes from the start of page `id`.
    pub(crate) fn read_raw(&self, id: u64, buf: &mut [u8]) -> Result<()> {
        self.read_with(File::read_exact_at, id, buf)
    }

    fn read_with(&self, read: ReadAt, id: u64, buf: &mut [u8]) -> Result<()> {
        let at = self.offset(id);
        let Err(source) = read(&*self.file, at, buf) else { return Ok(()) };
        let error = self.disk_error(format!("read of {} bytes at offset {at}", buf.len()), source);
        if error.is_bad_sector() {
            self.report_bad_sector(read, id..id + buf.len().div_ceil(self.page_size) as u64);
        }
        Err(error)
    }

    /// Reports the first of these pages that is in use and cannot be read. A long read also covers
    /// free pages, which no start would find or repair.
    fn report_bad_sector(&self, read: ReadAt, pages: Range<u64>) {
        let Some(callback) = self.on_damage.get() else { return };
        let mut page = vec![0; self.page_size];
        let mut errors = pages.filter(|id| self.checksums.get(*id) != UNKNOWN).filter_map(|id| {
            let source = read(&*self.file, self.offset(id), &mut page).err()?;
            Some(self.disk_error(format!("read of page {id}"), source))
        });
        errors.find(Error::is_bad_sector).inspect(|error| callback(error));
    }

    /// Verifies the checksums of pages from `first` on. The caller's snapshot must use these pages.
    pub(crate) fn verify(&self, first: u64, bytes: &[u8]) -> Result<()> {
        for (id, page) in (first..).zip(bytes.chunks_exact(self.page_size)) {
            let expected = self.checksums.get(id);
            if expected == UNKNOWN {
                continue;
            }
            let found = page_checksum(id, page);
            if found != expected {
                return Err(self.damage_error(id, describe_mismatch(expected, found)));
            }
        }
        Ok(())
    }

    /// Reads whole pages from `first` on, some of which may be free. A page with a wrong checksum
    /// is damaged only if the writer has not overwritten it meanwhile. The pages must lie below the
    /// end of the caller's snapshot. With `clears`, pages without a checksum become zeros.
    pub(crate) fn read_stable(&self, first: u64, buf: &mut [u8], clears: bool) -> Result<()> {
        self.read_stable_with(File::read_exact_at, first, buf, clears)
    }

    /// Reads like [`Pager::read_stable`], from the disk. The system's cache would hide its damage.
    pub(crate) fn read_uncached(&self, first: u64, buf: &mut [u8]) -> Result<()> {
        self.read_stable_with(File::read_uncached_at, first, buf, false)
    }

    fn read_stable_with(
        &self,
        read: ReadAt,
        first: u64,
        buf: &mut [u8],
        clears: bool,
    ) -> Result<()> {
        let pages = (buf.len() / self.page_size) as u64;
        let before: Vec<u32> = (first..first + pages).map(|id| self.checksums.get(id)).collect();
        self.read_with(read, first, buf)?;
        let found = (first..).zip(buf.chunks_exact_mut(self.page_size));
        for ((id, page), expected) in found.zip(before) {
            if expected == UNKNOWN {
                if clears {
                    page.fill(0);
                }
                continue;
            }
            let is_wrong = |page: &[u8]| {
                page_checksum(id, page) != expected && self.checksums.get(id) == expected
            };
            if !is_wrong(page) {
                continue;
            }
            // During a stall, the page may have been used twice, and have its old bytes again.
            self.read_with(read, id, page)?;
            if is_wrong(page) {
                let found = page_checksum(id, page);
                return Err(self.damage_error(id, describe_mismatch(expected, found)));
            }
        }
        Ok(())
    }

    /// Checks that a node lies after the metas and below the high water mark.
    pub(crate) fn check_span(&self, id: u64, overflow: u32, high_water: u64) -> Result<()> {
        let end = id.saturating_add(u64::from(overflow));
        if id < 2 || end >= high_water {
            let expected = format!("pages 2 to {high_water} expected, {id} to {end} named");
            return Err(self.damage_error(id, expected));
        }
        Ok(())
    }

    /// Returns a branch page from the cache.
    pub(crate) fn cached(&self, id: u64) -> Option<Page> {
        self.shard(id).read().get(&id).cloned()
    }

    /// Returns the validated node `id`, from the cache if possible.
    pub(crate) fn page(&self, id: u64, high_water: u64) -> Result<Page> {
        if let Some(page) = self.cached(id) {
            return Ok(page);
        }
        let page = self.page_from_disk(id, high_water)?;
        self.cache_branch(&page);
        Ok(page)
    }

    fn cache_branch(&self, page: &Page) {
        if page.kind == Kind::Branch {
            self.shard(page.id).write().insert(page.id, page.clone());
        }
    }

    /// Reads and validates node `id`, without the cache.
    pub(crate) fn page_from_disk(&self, id: u64, high_water: u64) -> Result<Page> {
        self.check_span(id, 0, high_water)?;
        let mut buf = vec![0; self.page_size];
        self.read_raw(id, &mut buf)?;
        self.verify(id, &buf)?;
        self.read_overflow(id, high_water, &mut buf)?;
        Page::parse(id, Bytes::from(buf)).map_err(|expected| self.damage_error(id, expected))
    }

    /// Reads the overflow pages of the node whose first page is in `buf`.
    pub(crate) fn read_overflow(&self, id: u64, high_water: u64, buf: &mut Vec<u8>) -> Result<()> {
        let header = Header::read(&buf[..HEADER]).expect("a page is longer than its header");
        if header.overflow == 0 {
            return Ok(());
        }
        // The id and the length must be valid before memory is allocated. Other checks follow
        // later.
        if header.id != id {
            return Err(
                self.damage_error(id, format!("page id {id} expected, {} found", header.id))
            );
        }
        self.check_span(id, header.overflow, high_water)?;
        buf.resize(self.page_size * (header.overflow as usize + 1), 0);
        self.read_raw(id + 1, &mut buf[self.page_size..])?;
        self.verify(id + 1, &buf[self.page_size..])
    }

    /// Returns child `i` of a branch, checked against the branch's keys.
    pub(crate) fn child(&self, parent: &Page, i: usize, high_water: u64) -> Result<Page> {
        let id = parent.view().child(i);
        // A cached branch was checked when it was read, or was written by this process.
        if let Some(page) = self.cached(id) {
            return Ok(page);
        }
        let page = self.page_from_disk(id, high_water)?;
        self.check_keys_in_parent(&page.view(), id, &parent.view(), i)?;
        self.cache_branch(&page);
        Ok(page)
    }

    /// Checks a child against the neighbouring keys in the parent.
    pub(crate) fn check_keys_in_parent(
        &self,
        view: &PageView<'_>,
        id: u64,
        parent: &PageView<'_>,
        i: usize,
    ) -> Result<()> {
        view.check_keys_in_parent(parent, i).map_err(|expected| self.damage_error(id, expected))
    }
}
