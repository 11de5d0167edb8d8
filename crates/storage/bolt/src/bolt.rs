//! The writer of a db file: opens the file and commits transactions.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mainstay_env::{Disk, File, LockKind, OpenMode};

use crate::batch::{BucketOps, Change, Op};
use crate::checksum_file::{
    self, ChecksumFile, ChecksumLocation, ChecksumState, DbIdentity, Lineage, LoadedChecksums,
    Record,
};
use crate::checksums::UNKNOWN;
use crate::error::{Error, Result, text};
use crate::freelist::FreeList;
use crate::meta::{self, Meta, NO_FREELIST};
use crate::output::Output;
use crate::page::{FLAG_BUCKET, FREELIST, Header, Kind, Page, encode};
use crate::pager::{OnDamage, Pager};
use crate::reader::find;
use crate::shrink::{LEFT_BEHIND_BYTES, Pass};
use crate::tx::{BucketChange, Tx};
use crate::walk::{Walk, freelist_pages};
use crate::{Reader, WriteBatch};

/// Options for opening a file.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Page size for a new file, in bytes: a power of two from 1024 to 65,536. An existing file
    /// keeps its page size.
    pub page_size: usize,
    /// Disables syncs (etcd's `--unsafe-no-fsync`). A power cut may then destroy the file.
    pub no_sync: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { page_size: 4096, no_sync: false }
    }
}

/// An open db file with its single writer, and the source of its [`Reader`]s. The file stays open
/// and locked until the `Bolt` and the last of its readers are dropped.
pub struct Bolt {
    pub(crate) pager: Arc<Pager>,
    pub(crate) free: FreeList,
    /// Snapshot of the last committed state, which keeps that state's pages from being reused.
    pub(crate) current: Reader,
    /// Length of the file.
    pub(crate) file_len: u64,
    /// Pages of a free list that another program stored. The file names them until the first commit
    /// is durable.
    stored_freelist: Option<(u64, u64)>,
    no_sync: bool,
    /// Whether a write or sync failed.
    pub(crate) stopped: bool,
    /// The pass that shrinks the file, if one is active.
    pub(crate) pass: Option<Pass>,
    /// The error of a page that could not be read, which ended the last pass.
    pub(crate) shrink_error: Option<Error>,
    /// High water mark of the previous meta, to which a crash may fall back. `None` until this
    /// writer has committed.
    pub(crate) high_water_before: Option<u64>,
    /// Whether the file has an unused end that should be cut off.
    pub(crate) has_unused_end: bool,
    /// Identifies the two metas in the file.
    identity: DbIdentity,
    lineage: Lineage,
    checksum_file: Option<ChecksumFile>,
    checksum_state: ChecksumState,
}

impl Bolt {
    /// Opens `path`, or creates it with bbolt's four initial pages. Takes the exclusive lock
    /// ([`Error::Locked`] when another process has it). Reads every page in use, to find the free
    /// ones.
    pub fn open(disk: &dyn Disk, path: &Path, options: Options) -> Result<Self> {
        Self::open_visiting(disk, path, options, b"", &mut |_, _| {})
    }

    /// Opens a file like [`Bolt::open`], and calls `visit(key, value)` for every row of the
    /// top-level `bucket`, in key order and in the same pass over the file. A missing bucket has no
    /// rows. If a damaged page makes the call fail, some rows may already have been visited.
    pub fn open_visiting(
        disk: &dyn Disk,
        path: &Path,
        options: Options,
        bucket: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Self> {
        Self::open_with_checksums(disk, path, options, None, bucket, visit)
    }

    /// Opens a file like [`Bolt::open_visiting`], and verifies every page with the checksums stored
    /// at `sums`. Commits update the stored checksums.
    ///
    /// Without checksums, or with those of another file or state, pages are accepted unverified.
    /// [`Bolt::checksum_state`] returns the outcome. A failure to read or write checksums never
    /// makes this call fail.
    pub fn open_with_checksums(
        disk: &dyn Disk,
        path: &Path,
        options: Options,
        sums: Option<ChecksumLocation>,
        bucket: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Self> {
        let mut opened = OpenedFile::open(disk, path, options, sums)?;
        let OpenedFile { pager, meta, loaded, .. } = &mut opened;
        let mut walk =
            Walk::new(pager, *meta, false).with_missing_checksums(loaded.mismatched.take());
        walk.run(bucket, visit)?;
        let mut free = FreeList::default();
        walk.unreached(|first, pages| {
            free.add(first, pages);
            pager.checksums.clear(first, pages);
        });
        loaded.state = loaded.state.clone().with_differing(walk.differing());
        Self::with_free_list(opened, free, options)
    }

    /// Opens a file without reading its pages, if its page checksums are valid and of `lineage`.
    /// They tell which pages are free. Otherwise returns `None`.
    pub fn resume(
        disk: &dyn Disk,
        path: &Path,
        options: Options,
        sums: ChecksumLocation,
        lineage: Lineage,
    ) -> Result<Option<Self>> {
        let opened = OpenedFile::open(disk, path, options, Some(sums))?;
        // The pages of a stored free list are in use, and have no checksums.
        if opened.loaded.lineage != Some(lineage) || opened.meta.freelist != NO_FREELIST {
            return Ok(None);
        }
        let mut free = FreeList::default();
        let mut first = 2;
        let end = opened.meta.high_water;
        for used in (2..end).filter(|id| opened.pager.checksums.get(*id) != UNKNOWN).chain([end]) {
            if first < used {
                free.add(first, used - first);
            }
            first = used + 1;
        }
        Self::with_free_list(opened, free, options).map(Some)
    }

    fn with_free_list(opened: OpenedFile, free: FreeList, options: Options) -> Result<Self> {
        let OpenedFile { pager, meta, file_len, identity, checksum_file, loaded, seed } = opened;
        let stored_freelist = match meta.freelist {
            NO_FREELIST => None,
            id => Some((id, freelist_pages(&pager, &meta)?)),
        };
        let current = Reader::new(pager.clone(), meta, meta.high_water - free.pages());
        let mut bolt = Self {
            lineage: loaded
                .lineage
                .unwrap_or_else(|| Lineage::beginning_at(&meta, &pager.checksums, seed)),
            has_unused_end: file_len > current.size() + LEFT_BEHIND_BYTES,
            pager,
            free,
            current,
            file_len,
            stored_freelist,
            no_sync: options.no_sync,
            stopped: false,
            pass: None,
            shrink_error: None,
            high_water_before: None,
            identity,
            checksum_file,
            checksum_state: loaded.state,
        };
        bolt.refresh_checksum_file();
        Ok(bolt)
    }

    /// Returns the lineage of the db.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Returns the state of the page checksums found at open.
    #[must_use]
    pub fn checksum_state(&self) -> &ChecksumState {
        &self.checksum_state
    }

    /// Returns, once, the last error while page checksums were stored. The db itself is not
    /// affected.
    pub fn take_checksum_error(&mut self) -> Option<String> {
        self.checksum_file.as_mut()?.failure()
    }

    /// Stores the page checksums again, if that has failed. Returns whether they are stored now.
    pub fn retry_checksums(&mut self) -> bool {
        // After a failed sync, the table may not describe the file.
        let Some(file) = self.checksum_file.as_mut().filter(|_| !self.stopped) else { return true };
        file.has_failed = false;
        self.refresh_checksum_file();
        self.take_checksum_error();
        self.checksum_file.as_ref().is_none_or(|file| !file.has_failed)
    }

    /// Sets the callback for damaged pages. Only the first call has an effect.
    pub fn on_damage(&self, callback: OnDamage) {
        // An error means that a callback is already set.
        let _ = self.pager.on_damage.set(callback);
    }

    /// Rewrites the checksum file when it is due.
    fn refresh_checksum_file(&mut self) {
        let pages = self.current.meta().high_water;
        let Some(file) = self.checksum_file.as_mut().filter(|file| file.needs_rewrite(pages))
        else {
            return;
        };
        let mut table: Vec<u32> = (0..pages).map(|id| self.pager.checksums.get(id)).collect();
        // Older snapshots may still use some of them.
        for (first, count) in self.free.runs() {
            table
                .iter_mut()
                .skip(first as usize)
                .take(count as usize)
                .for_each(|sum| *sum = UNKNOWN);
        }
        file.write(Record::new(self.identity, self.lineage), &table);
    }

    /// Returns a snapshot of the last committed state. The snapshot's pages are not reused until
    /// its last clone is dropped.
    #[must_use]
    pub fn reader(&self) -> Reader {
        self.current.clone()
    }

    /// Returns every run of pages that the current state does not use: (first page, pages).
    pub(crate) fn free_runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.free.runs()
    }

    /// Commits the batch as one transaction, which is durable on return. A batch that changes
    /// nothing writes nothing.
    ///
    /// On an error, readers see none of the changes. After [`Error::Disk`] on a write or a sync,
    /// the file may or may not contain the transaction, and every later commit returns
    /// [`Error::Stopped`]. After any other error the file is unchanged.
    pub fn commit(&mut self, batch: WriteBatch) -> Result<()> {
        self.commit_moving(batch, 0)
    }

    /// Commits like [`Bolt::commit`]. While the file is being shrunk, also moves about `bytes` of
    /// pages. An empty batch then still writes a meta page if that lowers the end of the file.
    pub fn commit_moving(&mut self, batch: WriteBatch, bytes: u64) -> Result<()> {
        if self.stopped {
            return Err(Error::Stopped { path: self.pager.path.clone() });
        }
        if let Some(Err(source)) = self.checksum_file.as_mut().map(ChecksumFile::remove_outdated) {
            return Err(self
                .pager
                .disk_error("remove page sums that do not belong to this file", source));
        }
        // Before any page is written, so that the table has the pages of one state.
        self.refresh_checksum_file();
        let mut changes = batch.into_sorted()?;
        let live = self.pager.readers.lock().clone();
        let pager = self.pager.clone();
        self.free.release(&live, |first, pages| pager.evict(first, pages));
        let touched = self.plan_moves(&mut changes, bytes);
        let base = *self.current.meta();
        let mut tx = Tx {
            pager: &pager,
            base,
            free: &mut self.free,
            out: Output::new(&pager, (&mut self.file_len, &mut self.stopped), !self.no_sync),
            high_water: base.high_water,
            low: self.pass.is_some(),
            written: Vec::new(),
            freed: Vec::new(),
            branches: Vec::new(),
            bucket: Bytes::new(),
        };
        let built = build(&mut tx, &self.current, &changes, touched);
        let Tx { out, high_water, written, mut freed, branches, .. } = tx;
        let sums = out.sums;
        self.free.return_unused_run();
        let root = match built {
            Ok(Some(root)) => root,
            Ok(None) if bytes > 0 && self.would_lower_end() => base.root,
            other => {
                self.release_pages(&written, base.high_water);
                other?;
                self.truncate()?;
                return Ok(());
            }
        };
        freed.extend(self.stored_freelist);
        let end = self.lowered_end(high_water);
        let txid = base.txid + 1;
        let sequence = chain(base.sequence, &sums);
        let next = Meta { root, sequence, freelist: NO_FREELIST, high_water: end, txid, ..base };
        self.make_durable(&next, &sums, &freed)?;
        self.stored_freelist = None;
        if end < high_water {
            self.free.cut(end);
            self.has_unused_end = true;
        }
        self.high_water_before = Some(base.high_water);
        self.free.committed(next.txid, &live, &written, &freed);
        for page in branches {
            pager.cache_new_branch(page);
        }
        self.current = Reader::new(pager, next, end - self.free.pages());
        self.truncate()?;
        Ok(())
    }

    /// Makes all writes durable, for a file opened with `no_sync`.
    pub fn sync(&mut self) -> Result<()> {
        self.pager.file.sync().map_err(|source| {
            self.stopped = true;
            self.pager.disk_error("sync", source)
        })
    }

    /// Frees the pages of a failed transaction.
    fn release_pages(&mut self, written: &[(u64, u64)], high_water: u64) {
        for &(first, pages) in written {
            self.pager.checksums.clear(first, pages);
            if first < high_water {
                self.free.add(first, pages);
            }
        }
    }

    /// Syncs the data, writes the meta page that refers to it, and syncs again. The checksums of
    /// the data are stored first.
    pub(crate) fn make_durable(
        &mut self,
        meta: &Meta,
        sums: &[(u64, Vec<u32>)],
        freed: &[(u64, u64)],
    ) -> Result<()> {
        let before = Some(self.current.meta()).filter(|_| !self.identity.is_overwritten_next());
        let identity = DbIdentity::new(meta, before);
        if let Some(checksum_file) = &mut self.checksum_file {
            let mut record = Record::new(identity, self.lineage);
            sums.iter().for_each(|(first, sums)| record.add_run(*first, sums));
            freed.iter().for_each(|(first, pages)| record.add_freed(*first, *pages));
            checksum_file.append(record);
        }
        if !self.no_sync {
            self.sync()?;
        }
        let at = self.pager.offset(meta.slot());
        if let Err(source) = self.pager.file.write_at(at, &meta.page(meta.slot())) {
            self.stopped = true;
            return Err(self
                .pager
                .disk_error(format!("write of meta page {}", meta.slot()), source));
        }
        if !self.no_sync {
            self.sync()?;
        }
        self.identity = identity;
        Ok(())
    }
}

/// A locked file whose free pages are not known yet.
struct OpenedFile {
    pager: Arc<Pager>,
    meta: Meta,
    file_len: u64,
    identity: DbIdentity,
    checksum_file: Option<ChecksumFile>,
    /// The pager has taken its valid checksums.
    loaded: LoadedChecksums,
    /// See [`ChecksumLocation::seed`].
    seed: u64,
}

impl OpenedFile {
    fn open(
        disk: &dyn Disk,
        path: &Path,
        options: Options,
        sums: Option<ChecksumLocation>,
    ) -> Result<Self> {
        let fail = |doing: &str, source| Error::Disk {
            path: path.to_owned(),
            doing: doing.to_owned(),
            source,
        };
        let found = disk.metadata(path).map_err(|e| fail("look for the file", e))?;
        let file = match found {
            Some(found) if found.len > 0 => {
                let file = disk.open(path, OpenMode::ReadWrite).map_err(|e| fail("open", e))?;
                lock(&*file, path)?;
                // A killed process may have left its last meta page in the cache alone. The next
                // commit overwrites pages of the state before it.
                if !options.no_sync {
                    meta::rewrite(&*file, &meta::read_current(&*file, path)?)
                        .map_err(|e| fail("write the meta page", e))?;
                    file.sync().map_err(|e| fail("sync", e))?;
                }
                file
            }
            _ => create(disk, path, options)?,
        };
        let meta = meta::read_current(&*file, path)?;
        let file_len = file.len().map_err(|e| fail("length", e))?;
        let identity = DbIdentity::new(&meta, meta::read_other(&*file, &meta).as_ref());
        let page_size = meta.page_size as usize;
        let mut loaded = checksum_file::load_checksums(sums.as_ref(), &meta, identity, path)?;
        let seed = sums.as_ref().map_or(0, |at| at.seed);
        let checksum_file = sums.map(|at| ChecksumFile::new(at, page_size, loaded.append_at));
        let pager = Arc::new(Pager::new(
            path.to_owned(),
            file,
            page_size,
            std::mem::take(&mut loaded.sums),
        ));
        Ok(Self { pager, meta, file_len, identity, checksum_file, loaded, seed })
    }
}

/// Builds and writes the pages of a transaction. Returns the new root, or `None` when nothing
/// changed.
fn build(
    tx: &mut Tx<'_>,
    current: &Reader,
    changes: &BTreeMap<Bytes, BucketOps>,
    touched: Vec<Bytes>,
) -> Result<Option<u64>> {
    let mut top = BucketOps::default();
    let root = tx.pager.page(tx.base.root, tx.base.high_water)?;
    for (name, ops) in changes {
        let value = match find(current.pager(), tx.base.high_water, &root, name)? {
            Some((FLAG_BUCKET, value)) => Some(value),
            Some(_) => return Err(Error::Incompatible { bucket: text(name) }),
            None => None,
        };
        match tx.bucket(name, ops, value)? {
            BucketChange::Unchanged => {}
            BucketChange::Value(value) => {
                top.ops.push(Op { key: name.clone(), change: Change::Put(value) });
            }
            BucketChange::Deleted => top.ops.push(Op { key: name.clone(), change: Change::Delete }),
        }
    }
    top.touch(touched);
    if top.ops.is_empty() {
        return Ok(None);
    }
    let root = tx.top(&top.ops)?;
    tx.out.flush()?;
    check_freed(tx)?;
    Ok(Some(root))
}

/// Adds the checksums of a transaction's pages to those of all before. Two dbs with different rows
/// then have different meta pages, whatever their shape. Never 0.
fn chain(before: u64, sums: &[(u64, Vec<u32>)]) -> u64 {
    let sums = sums.iter().flat_map(|(_, sums)| sums);
    let all = sums.fold(0, |all, sum| crc32c::crc32c_append(all, &sum.to_le_bytes()));
    (before.rotate_left(33) ^ (u64::from(all) << 1)) | 1
}

/// Checks that no page was freed twice. Such a page had two references, so the file was damaged
/// after it was opened.
fn check_freed(tx: &mut Tx<'_>) -> Result<()> {
    tx.freed.sort_unstable();
    for pair in tx.freed.windows(2) {
        if pair[0].0 + pair[0].1 > pair[1].0 {
            return Err(tx
                .pager
                .damage_error(pair[1].0, "one reference to the page, there are more"));
        }
    }
    Ok(())
}

fn lock(file: &dyn File, path: &Path) -> Result<()> {
    match file.try_lock(LockKind::Flock) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::Locked { path: path.to_owned() }),
        Err(source) => Err(Error::Disk { path: path.to_owned(), doing: "lock".into(), source }),
    }
}

/// Creates a file with bbolt's four initial pages (disk.md 4.2). The file has a temporary name
/// until it is durable, so that a power cut leaves a complete file or none.
fn create(disk: &dyn Disk, path: &Path, options: Options) -> Result<Box<dyn File>> {
    let size = options.page_size;
    assert!(size.is_power_of_two() && (1024..=1 << 16).contains(&size), "page size {size}");
    // etcd removes `db.tmp.*` at startup.
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp.new");
    let temporary = PathBuf::from(temporary);
    let made = (|| -> io::Result<Box<dyn File>> {
        if disk.metadata(&temporary)?.is_some() {
            disk.remove_file(&temporary)?;
        }
        let file = disk.open(&temporary, OpenMode::CreateNew)?;
        file.write_at(0, &initial_pages(size))?;
        file.sync()?;
        Ok(file)
    })();
    let fail = |source| Error::Disk { path: path.to_owned(), doing: "create".into(), source };
    let file = made.map_err(|source| {
        // Best effort: the next start also removes the file.
        let _ = disk.remove_file(&temporary);
        fail(source)
    })?;
    lock(&*file, path)?;
    disk.rename(&temporary, path).map_err(fail)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    disk.sync_dir(parent.unwrap_or(Path::new("."))).map_err(fail)?;
    Ok(file)
}

fn initial_pages(page_size: usize) -> Vec<u8> {
    let meta = Meta {
        page_size: page_size as u32,
        root: 3,
        sequence: 0,
        freelist: 2,
        high_water: 4,
        txid: 0,
    };
    let mut out = meta.page(0);
    out.extend(Meta { txid: 1, ..meta }.page(1));
    Header { id: 2, flags: FREELIST, count: 0, overflow: 0 }.write(&mut out);
    out.resize(3 * page_size, 0);
    encode(Kind::Leaf, 3, 0, &[], &mut out);
    out.resize(4 * page_size, 0);
    out
}

const _: () = {
    const fn sendable<T: Send + Sync>() {}
    sendable::<Reader>();
    sendable::<Bolt>();
    sendable::<Page>();
};
