//! The writer of a db file: opens the file and commits transactions.

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_types::crc32c_append;

use crate::batch::{BucketOps, KeyChange, KeyOp};
use crate::checksum_file::{
    self, ChecksumFile, ChecksumLocation, ChecksumRecord, ChecksumState, DbIdentity, Lineage,
    LoadedChecksums,
};
use crate::checksums::NO_CHECKSUM;
use crate::error::{Error, Result, lossy_string};
use crate::freelist::{FreeList, PageRun};
use crate::meta::{self, BoltMeta, NO_FREELIST};
use crate::page::{FLAG_BUCKET, FREELIST, NodeKind, Page, PageHeader, encode_node};
use crate::page_writer::{PageRunChecksums, PageWriter};
use crate::pager::{DamageCallback, Pager};
use crate::reader::{FoundElement, find_element};
use crate::shrink::{PREALLOCATED_BYTES_MAX, ShrinkPass};
use crate::tx::{BucketChange, WriteTx};
use crate::walk::{TreeWalk, read_freelist_page_count};
use crate::{BoltReader, WriteBatch};

/// Options for opening a file.
#[derive(Clone, Copy, Debug)]
pub struct BoltOptions {
    /// Page size for a new file, in bytes: a power of two from 1 KiB to 16 MiB. An existing file
    /// keeps its page size.
    pub page_size: usize,
    /// Disables syncs (etcd's `--unsafe-no-fsync`). A power cut may then destroy the file.
    pub no_sync: bool,
}

impl Default for BoltOptions {
    fn default() -> Self {
        Self { page_size: 4096, no_sync: false }
    }
}

/// An open db file with its single writer, and the source of its [`BoltReader`]s. The file stays
/// open and locked until the `Bolt` and the last of its readers are dropped.
pub struct Bolt {
    pub(crate) pager: Arc<Pager>,
    pub(crate) free_list: FreeList,
    /// Snapshot of the last committed state, which keeps that state's pages from being reused.
    pub(crate) current_snapshot: BoltReader,
    /// Length of the file in bytes.
    pub(crate) file_len: u64,
    /// The pages of a free list that upstream bbolt stored in the file. The meta page refers to
    /// them until the first commit is durable.
    stored_freelist: Option<PageRun>,
    no_sync: bool,
    /// Whether a write or sync failed.
    pub(crate) is_stopped: bool,
    /// The pass that shrinks the file, if one is active.
    pub(crate) shrink_pass: Option<ShrinkPass>,
    /// The read error that aborted the last shrink pass.
    pub(crate) shrink_error: Option<Error>,
    /// High water mark of the previous meta, to which a crash may fall back. `None` until this
    /// writer has committed.
    pub(crate) previous_high_water: Option<u64>,
    /// Whether the file has an unused tail that should be truncated.
    pub(crate) has_unused_tail: bool,
    /// Identifies the current state of the file by its two meta pages.
    identity: DbIdentity,
    lineage: Lineage,
    checksum_file: Option<ChecksumFile>,
    checksum_state: ChecksumState,
}

impl Bolt {
    /// Opens and exclusively locks `path`, creating it with bbolt's four initial pages if needed.
    /// Reads every page in use to determine which pages are free.
    ///
    /// # Errors
    /// Returns [`Error::Locked`] if another process holds the lock, [`Error::NotBolt`] if neither
    /// meta page is valid, [`Error::Damaged`] for an invalid page, and [`Error::Disk`] if I/O
    /// fails.
    ///
    /// # Panics
    /// Panics if the file must be created and `options.page_size` is invalid.
    pub fn open(disk: &dyn Disk, path: &Path, options: BoltOptions) -> Result<Self> {
        Self::open_and_scan_bucket(disk, path, options, b"", &mut |_, _| {})
    }

    /// Opens a file like [`Bolt::open`], and calls `visit(key, value)` for every row of the
    /// top-level `bucket`, in key order and in the same pass over the file. A missing bucket has no
    /// rows.
    ///
    /// # Errors
    /// Fails like [`Bolt::open`]. Some rows may have been visited before the failure.
    pub fn open_and_scan_bucket(
        disk: &dyn Disk,
        path: &Path,
        options: BoltOptions,
        bucket: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Self> {
        Self::open_with_checksums(disk, path, options, None, bucket, visit)
    }

    /// Opens a file like [`Bolt::open_and_scan_bucket`], and verifies every page against the
    /// checksums at `checksum_location`. Commits keep the stored checksums up to date.
    ///
    /// If the checksums are missing or belong to another file or state, pages are accepted
    /// unverified. [`Bolt::checksum_state`] reports which case applied.
    ///
    /// # Errors
    /// Fails like [`Bolt::open`], and returns [`Error::Damaged`] on a checksum mismatch or if the
    /// newest meta page is lost. Failing to read or write the checksum file is not an error.
    pub fn open_with_checksums(
        disk: &dyn Disk,
        path: &Path,
        options: BoltOptions,
        checksum_location: Option<ChecksumLocation>,
        bucket: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Self> {
        let mut opened_file = OpenedFile::open(disk, path, options, checksum_location)?;
        let OpenedFile { pager, meta, stored_checksums, .. } = &mut opened_file;
        let mut walk = TreeWalk::new(pager, *meta, false)
            .with_checksum_backfill(stored_checksums.discarded_checksums.take());
        walk.run(bucket, visit)?;

        let mut free_list = FreeList::default();
        walk.for_each_unreached_run(|first_page, page_count| {
            free_list.add(first_page, page_count);
            pager.checksums.clear(first_page, page_count);
        });
        stored_checksums.state =
            stored_checksums.state.clone().with_mismatch_count(walk.mismatch_count());
        Self::with_free_list(opened_file, free_list, options)
    }

    /// Opens a file without walking its tree, by deriving the free pages from the checksum file.
    ///
    /// Returns `None` if the checksums are invalid or have a different [`Lineage`], or if the file
    /// has a stored free list.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked, or if its meta pages are unusable.
    pub fn open_without_scan(
        disk: &dyn Disk,
        path: &Path,
        options: BoltOptions,
        checksum_location: ChecksumLocation,
        lineage: Lineage,
    ) -> Result<Option<Self>> {
        let opened_file = OpenedFile::open(disk, path, options, Some(checksum_location))?;
        // The pages of a stored free list have no checksums, so they would be mistaken for free
        // pages below.
        if opened_file.stored_checksums.lineage != Some(lineage)
            || opened_file.meta.freelist != NO_FREELIST
        {
            return Ok(None);
        }

        Self::with_free_list_from_checksums(opened_file, options).map(Some)
    }

    /// Opens this writer's file again under its new name, with the checksums that are in memory.
    pub(crate) fn reopen(
        self,
        disk: &dyn Disk,
        path: &Path,
        options: BoltOptions,
        checksum_location: Option<ChecksumLocation>,
    ) -> Result<Self> {
        assert!(self.stored_freelist.is_none(), "the first commit frees a stored free list");
        let checksums = self.committed_checksums();
        drop(self);

        let opened_file = OpenedFile::open(disk, path, options, checksum_location)?;
        for (id, checksum) in (0..).zip(checksums).filter(|(_, checksum)| *checksum != NO_CHECKSUM)
        {
            opened_file.pager.checksums.set(id, checksum);
        }
        Self::with_free_list_from_checksums(opened_file, options)
    }

    fn with_free_list_from_checksums(
        opened_file: OpenedFile,
        options: BoltOptions,
    ) -> Result<Self> {
        // Every gap between pages with a checksum is free. `high_water` closes the last gap.
        let mut free_list = FreeList::default();
        let high_water = opened_file.meta.high_water;
        let used_pages =
            (2..high_water).filter(|id| opened_file.pager.checksums.get(*id) != NO_CHECKSUM);
        let mut gap_start = 2;
        for used_page in used_pages.chain([high_water]) {
            if gap_start < used_page {
                free_list.add(gap_start, used_page - gap_start);
            }
            gap_start = used_page + 1;
        }
        Self::with_free_list(opened_file, free_list, options)
    }

    fn with_free_list(
        opened_file: OpenedFile,
        free_list: FreeList,
        options: BoltOptions,
    ) -> Result<Self> {
        let OpenedFile { pager, meta, file_len, identity, checksum_file, stored_checksums, seed } =
            opened_file;
        let stored_freelist = match meta.freelist {
            NO_FREELIST => None,
            first_page => Some(PageRun::new(first_page, read_freelist_page_count(&pager, &meta)?)),
        };
        let current_snapshot =
            BoltReader::new(pager.clone(), meta, meta.high_water - free_list.page_count());

        let mut bolt = Self {
            lineage: stored_checksums
                .lineage
                .unwrap_or_else(|| Lineage::from_db_state(&meta, &pager.checksums, seed)),
            has_unused_tail: file_len > current_snapshot.size() + PREALLOCATED_BYTES_MAX,
            pager,
            free_list,
            current_snapshot,
            file_len,
            stored_freelist,
            no_sync: options.no_sync,
            is_stopped: false,
            shrink_pass: None,
            shrink_error: None,
            previous_high_water: None,
            identity,
            checksum_file,
            checksum_state: stored_checksums.state,
        };
        bolt.refresh_checksum_file();
        Ok(bolt)
    }

    /// Returns the id of the unbroken series of commits that this writer continues.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Returns the state that the page checksums had when the file was opened.
    #[must_use]
    pub fn checksum_state(&self) -> &ChecksumState {
        &self.checksum_state
    }

    /// Returns and clears the last error from writing the checksum file. Such an error does not
    /// affect the db itself.
    pub fn take_checksum_error(&mut self) -> Option<String> {
        self.checksum_file.as_mut()?.take_error()
    }

    /// Retries writing the checksum file after a failure. Returns `false` if it failed again.
    pub fn retry_checksum_write(&mut self) -> bool {
        // After a failed sync, the checksums in memory may not match the db file, so they must
        // not be stored.
        if self.is_stopped {
            return true;
        }
        let Some(file) = &mut self.checksum_file else { return true };

        file.has_failed = false;
        self.refresh_checksum_file();
        self.take_checksum_error();
        self.checksum_file.as_ref().is_none_or(|file| !file.has_failed)
    }

    /// Writes the checksum file again, after the caller has removed it.
    pub fn recreate_checksum_file(&mut self) {
        if let Some(file) = &mut self.checksum_file {
            file.close();
        }
        if !self.is_stopped {
            self.refresh_checksum_file();
        }
    }

    /// Sets the callback for damaged pages. Only the first call has an effect.
    pub fn set_damage_callback(&self, callback: DamageCallback) {
        // An error means that a callback is already set.
        let _ = self.pager.damage_callback.set(callback);
    }

    /// Limits the memory for the locations of rows. A lookup without one reads the row's whole leaf.
    pub fn limit_row_locations(&self, bytes_max: usize) {
        self.pager.row_locations.set_bytes_max(bytes_max);
    }

    /// Rewrites the checksum file if it is missing, outdated or too large.
    fn refresh_checksum_file(&mut self) {
        let page_count = self.current_snapshot.meta().high_water;
        if let Some(mut file) = self.checksum_file.take_if(|file| file.needs_rewrite(page_count)) {
            file.write(
                ChecksumRecord::new(self.identity, self.lineage),
                &self.committed_checksums(),
            );
            self.checksum_file = Some(file);
        }
    }

    /// Returns the checksum of every page in the committed state, by page id.
    fn committed_checksums(&self) -> Vec<u32> {
        let page_count = self.current_snapshot.meta().high_water;
        let mut table: Vec<u32> = (0..page_count).map(|id| self.pager.checksums.get(id)).collect();
        // Pages that only older snapshots use still have checksums in memory. No snapshot
        // survives a restart, so record those pages as free.
        for run in self.free_list.runs() {
            for checksum in
                table.iter_mut().skip(run.first_page as usize).take(run.page_count as usize)
            {
                *checksum = NO_CHECKSUM;
            }
        }
        table
    }

    /// Returns a snapshot of the last committed state. The snapshot's pages are not reused until
    /// its last clone is dropped.
    #[must_use]
    pub fn reader(&self) -> BoltReader {
        self.current_snapshot.clone()
    }

    /// Returns the runs of pages that the current state does not use.
    pub(crate) fn free_runs(&self) -> impl Iterator<Item = PageRun> + '_ {
        self.free_list.runs()
    }

    /// Commits the batch as one transaction, which is durable on return. A batch that changes
    /// nothing writes nothing.
    ///
    /// # Errors
    /// Fails if the batch is invalid, a page is damaged, the disk is full, or I/O fails.
    ///
    /// After [`Error::Disk`] from a write, sync or truncation, the file may or may not contain the
    /// transaction, and every later commit returns [`Error::Stopped`]. After any other error the
    /// committed state is unchanged. Readers never see changes that are not durable.
    pub fn commit(&mut self, batch: WriteBatch) -> Result<()> {
        self.commit_and_shrink(batch, 0)
    }

    /// Commits like [`Bolt::commit`]. While the file is being shrunk, also moves about `move_bytes`
    /// of pages. Even an empty batch then writes a meta page if that lowers the high water mark.
    ///
    /// # Errors
    /// Fails like [`Bolt::commit`].
    #[expect(clippy::too_many_lines, reason = "the order of the commit steps belongs in one place")]
    pub fn commit_and_shrink(&mut self, batch: WriteBatch, move_bytes: u64) -> Result<()> {
        if self.is_stopped {
            return Err(Error::Stopped { path: self.pager.path.clone() });
        }

        if let Some(checksum_file) = &mut self.checksum_file
            && let Err(source) = checksum_file.remove_outdated_file()
        {
            return Err(self
                .pager
                .disk_error("remove page sums that do not belong to this file", source));
        }
        // Rewrite the checksum file before any page is written, while the checksums in memory
        // still describe a single committed state.
        self.refresh_checksum_file();

        let mut changes = batch.into_sorted()?;
        let live_snapshots = self.pager.readers.lock().clone();
        let pager = self.pager.clone();
        self.free_list
            .release(&live_snapshots, |first_page, page_count| pager.evict(first_page, page_count));
        let top_level_keys_to_move = self.plan_leaf_moves(&mut changes, move_bytes);

        let old_meta = *self.current_snapshot.meta();
        let mut tx = WriteTx {
            pager: &pager,
            old_meta,
            free_list: &mut self.free_list,
            writer: PageWriter::new(
                &pager,
                &mut self.file_len,
                &mut self.is_stopped,
                !self.no_sync,
            ),
            high_water: old_meta.high_water,
            prefer_low_pages: self.shrink_pass.is_some(),
            written_runs: Vec::new(),
            freed_runs: Vec::new(),
            branches: Vec::new(),
            bucket: Bytes::new(),
        };
        let write_result =
            write_changes(&mut tx, &self.current_snapshot, &changes, top_level_keys_to_move);
        let WriteTx { writer, high_water, written_runs, mut freed_runs, branches, .. } = tx;
        let checksums = writer.checksums;
        self.free_list.return_unallocated_pages();

        let root = match write_result {
            Ok(Some(root)) => root,
            Ok(None) if move_bytes > 0 && self.can_lower_high_water() => old_meta.root,
            // The transaction failed or changed nothing, so no meta page is written.
            result => {
                self.release_pages(&written_runs, old_meta.high_water);
                result?;
                self.truncate_unused_tail()?;
                return Ok(());
            }
        };

        freed_runs.extend(self.stored_freelist);
        let new_high_water = self.lowered_high_water(high_water);
        let txid = old_meta.txid + 1;
        let sequence = extend_commit_hash(old_meta.sequence, &checksums);
        let new_meta = BoltMeta {
            root,
            sequence,
            freelist: NO_FREELIST,
            high_water: new_high_water,
            txid,
            ..old_meta
        };
        let durable_result = self.make_durable(&new_meta, &checksums, &freed_runs);
        if matches!(durable_result, Err(Error::Full { .. })) {
            self.release_pages(&written_runs, old_meta.high_water);
        }
        durable_result?;

        // The transaction is durable. Update the in-memory state and publish it to readers.
        self.stored_freelist = None;
        if new_high_water < high_water {
            self.free_list.truncate(new_high_water);
            self.has_unused_tail = true;
        }
        self.previous_high_water = Some(old_meta.high_water);
        self.free_list.record_commit(new_meta.txid, &live_snapshots, &written_runs, &freed_runs);
        pager.retire(&freed_runs, new_meta.txid);
        for page in branches {
            pager.cache_new_branch(page);
        }
        self.current_snapshot =
            BoltReader::new(pager, new_meta, new_high_water - self.free_list.page_count());
        self.truncate_unused_tail()?;
        Ok(())
    }

    /// Makes all writes durable, for a file opened with `no_sync`.
    ///
    /// # Errors
    /// Returns [`Error::Disk`] if the sync fails. All later commits are then rejected.
    pub fn sync(&mut self) -> Result<()> {
        self.pager.file.sync().map_err(|source| {
            self.is_stopped = true;
            self.pager.disk_error("sync", source)
        })
    }

    /// Frees the pages of a failed transaction.
    fn release_pages(&mut self, written_runs: &[PageRun], high_water: u64) {
        for &PageRun { first_page, page_count } in written_runs {
            self.pager.checksums.clear(first_page, page_count);
            if first_page < high_water {
                self.free_list.add(first_page, page_count);
            }
        }
    }

    /// Syncs the data, writes the meta page that refers to it, and syncs again. The checksums of
    /// the data are stored first.
    pub(crate) fn make_durable(
        &mut self,
        meta: &BoltMeta,
        written_runs: &[PageRunChecksums],
        freed_runs: &[PageRun],
    ) -> Result<()> {
        let previous_meta = if self.identity.next_commit_overwrites_current_meta() {
            None
        } else {
            Some(self.current_snapshot.meta())
        };
        let identity = DbIdentity::new(meta, previous_meta);
        if let Some(checksum_file) = &mut self.checksum_file {
            let mut record = ChecksumRecord::new(identity, self.lineage);
            for run in written_runs {
                record.add_page_checksums(run.first_page, &run.checksums);
            }
            for &PageRun { first_page, page_count } in freed_runs {
                record.add_freed_pages(first_page, page_count);
            }
            checksum_file.append(record);
        }

        if !self.no_sync {
            self.sync()?;
        }

        self.write_meta_page(meta)?;
        if !self.no_sync {
            self.sync()?;
        }
        self.identity = identity;
        Ok(())
    }

    /// Returns [`Error::Full`] if the page was not written for lack of space, which even an
    /// overwrite needs on a copy-on-write file system. Any other failure stops the writer.
    fn write_meta_page(&mut self, meta: &BoltMeta) -> Result<()> {
        /// Length of the page header and of all fields. The rest of the page is unused.
        const META_BYTES: usize = 80;

        let file = &self.pager.file;
        let offset = self.pager.offset(meta.slot());
        let page = meta.encode_page(meta.slot());
        let Err(source) = file.write_at(offset, &page) else { return Ok(()) };

        // A partial write may have committed the transaction, whose pages must then not be reused.
        let mut stored_bytes = [0; META_BYTES];
        let can_retry = matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
            && file.read_exact_at(offset, &mut stored_bytes).is_ok()
            && !page.starts_with(&stored_bytes);
        if !can_retry {
            self.is_stopped = true;
            return Err(self
                .pager
                .disk_error(format!("write of meta page {}", meta.slot()), source));
        }

        if let Some(checksum_file) = &mut self.checksum_file {
            checksum_file.discard();
        }
        Err(Error::Full { path: self.pager.path.clone(), bytes: self.file_len, source })
    }
}

/// A locked file whose free pages are not known yet.
struct OpenedFile {
    pager: Arc<Pager>,
    meta: BoltMeta,
    file_len: u64,
    identity: DbIdentity,
    checksum_file: Option<ChecksumFile>,
    /// The result of reading the checksum file. Valid checksums have been moved to the pager.
    stored_checksums: LoadedChecksums,
    /// See [`ChecksumLocation::seed`].
    seed: u64,
}

impl OpenedFile {
    fn open(
        disk: &dyn Disk,
        path: &Path,
        options: BoltOptions,
        checksum_location: Option<ChecksumLocation>,
    ) -> Result<Self> {
        let to_disk_error = |operation: &str, source| Error::Disk {
            path: path.to_owned(),
            operation: operation.to_owned(),
            source,
        };

        let metadata = disk.metadata(path).map_err(|e| to_disk_error("look for the file", e))?;
        let file = match metadata {
            Some(metadata) if metadata.len > 0 => {
                let file =
                    disk.open(path, OpenMode::ReadWrite).map_err(|e| to_disk_error("open", e))?;
                lock_file(&*file, path)?;
                // A killed process may have left its last meta page only in the page cache. Make
                // it durable, because the next commit overwrites pages of the preceding state.
                if !options.no_sync {
                    meta::mark_page_dirty(&*file, &meta::read_current(&*file, path)?)
                        .map_err(|e| to_disk_error("write the meta page", e))?;
                    file.sync().map_err(|e| to_disk_error("sync", e))?;
                }
                file
            }
            _ => create_file(disk, path, options)?,
        };

        let meta = meta::read_current(&*file, path)?;
        let file_len = file.len().map_err(|e| to_disk_error("length", e))?;
        let identity = DbIdentity::new(&meta, meta::read_other_meta(&*file, &meta).as_ref());
        let page_size = meta.page_size as usize;

        let mut stored_checksums =
            checksum_file::load_checksums(checksum_location.as_ref(), &meta, identity, path)?;
        let seed = checksum_location.as_ref().map_or(0, |location| location.seed);
        let checksum_file = checksum_location
            .map(|location| ChecksumFile::new(location, page_size, stored_checksums.append_at));

        let pager = Arc::new(Pager::new(
            path.to_owned(),
            file,
            &meta,
            std::mem::take(&mut stored_checksums.checksums),
        ));
        Ok(Self { pager, meta, file_len, identity, checksum_file, stored_checksums, seed })
    }
}

/// Builds and writes the pages of a transaction. Returns the new root, or `None` when nothing
/// changed.
fn write_changes(
    tx: &mut WriteTx<'_>,
    current_snapshot: &BoltReader,
    changes: &BTreeMap<Bytes, BucketOps>,
    top_level_keys_to_move: Vec<Bytes>,
) -> Result<Option<u64>> {
    let mut top_level = BucketOps::default();
    let root = tx.pager.load_page(tx.old_meta.root, tx.old_meta.high_water)?;
    for (name, ops) in changes {
        let value =
            match find_element(current_snapshot.pager(), tx.old_meta.high_water, &root, name)? {
                Some(FoundElement { flags: FLAG_BUCKET, value }) => Some(value),
                Some(_) => return Err(Error::Incompatible { bucket: lossy_string(name) }),
                None => None,
            };
        match tx.apply_bucket_ops(name, ops, value)? {
            BucketChange::Unchanged => {}
            BucketChange::Value(value) => {
                top_level.ops.push(KeyOp { key: name.clone(), change: KeyChange::Put(value) });
            }
            BucketChange::Deleted => {
                top_level.ops.push(KeyOp { key: name.clone(), change: KeyChange::Delete })
            }
        }
    }

    top_level.force_leaf_rewrites(top_level_keys_to_move);
    if top_level.ops.is_empty() {
        return Ok(None);
    }

    let root = tx.apply_top_level_ops(&top_level.ops)?;
    tx.writer.flush()?;
    check_no_double_free(tx)?;
    Ok(Some(root))
}

/// Folds the checksums of a transaction's pages into the running hash of all earlier transactions.
///
/// The result is stored in [`BoltMeta::sequence`], so that two dbs with different rows have
/// different meta pages even if their trees have the same shape. It is never 0.
fn extend_commit_hash(previous_hash: u64, runs: &[PageRunChecksums]) -> u64 {
    let tx_crc = runs
        .iter()
        .flat_map(|run| &run.checksums)
        .fold(0, |crc, checksum| crc32c_append(crc, &checksum.to_le_bytes()));
    (previous_hash.rotate_left(33) ^ (u64::from(tx_crc) << 1)) | 1
}

/// Checks that no page was freed twice. Such a page had two references, so the file was damaged
/// after it was opened.
fn check_no_double_free(tx: &mut WriteTx<'_>) -> Result<()> {
    tx.freed_runs.sort_unstable();
    for pair in tx.freed_runs.windows(2) {
        let PageRun { first_page, page_count } = pair[0];
        let next_run_start = pair[1].first_page;
        if first_page + page_count > next_run_start {
            return Err(tx
                .pager
                .damage_error(next_run_start, "one reference to the page, there are more"));
        }
    }
    Ok(())
}

fn lock_file(file: &dyn File, path: &Path) -> Result<()> {
    match file.try_lock(LockKind::Flock) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::Locked { path: path.to_owned() }),
        Err(source) => Err(Error::Disk { path: path.to_owned(), operation: "lock".into(), source }),
    }
}

/// Creates a file with bbolt's four initial pages (disk.md 4.2). The file has a temporary name
/// until it is durable, so that a power cut leaves a complete file or none.
fn create_file(disk: &dyn Disk, path: &Path, options: BoltOptions) -> Result<Box<dyn File>> {
    let page_size = options.page_size;
    assert!(
        meta::supported_page_sizes().any(|supported_size| supported_size as usize == page_size),
        "page size {page_size}"
    );

    // The name matches `db.tmp.*`, so that etcd removes a leftover file at startup.
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".tmp.new");
    let temp_path = PathBuf::from(temp_path);

    let write_temp_file = || -> io::Result<Box<dyn File>> {
        if disk.metadata(&temp_path)?.is_some() {
            disk.remove_file(&temp_path)?;
        }
        let file = disk.open(&temp_path, OpenMode::CreateNew)?;
        file.write_at(0, &initial_pages(page_size))?;
        file.sync()?;
        Ok(file)
    };

    let to_disk_error =
        |source| Error::Disk { path: path.to_owned(), operation: "create".into(), source };
    let file = write_temp_file().map_err(|source| {
        // Best effort: the file is also removed at the next startup.
        let _ = disk.remove_file(&temp_path);
        to_disk_error(source)
    })?;

    lock_file(&*file, path)?;
    disk.rename(&temp_path, path).map_err(to_disk_error)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    disk.sync_dir(parent.unwrap_or(Path::new("."))).map_err(to_disk_error)?;
    Ok(file)
}

/// Encodes an empty db: two meta pages, an empty free list and an empty root leaf.
fn initial_pages(page_size: usize) -> Vec<u8> {
    let meta = BoltMeta {
        page_size: page_size as u32,
        root: 3,
        sequence: 0,
        freelist: 2,
        high_water: 4,
        txid: 0,
    };

    let mut bytes = meta.encode_page(0);
    bytes.extend(BoltMeta { txid: 1, ..meta }.encode_page(1));
    PageHeader { id: 2, flags: FREELIST, count: 0, overflow: 0 }.write(&mut bytes);
    bytes.resize(3 * page_size, 0);
    encode_node(NodeKind::Leaf, 3, 0, &[], &mut bytes);
    bytes.resize(4 * page_size, 0);
    bytes
}

const _: () = {
    const fn assert_send_sync<T: Send + Sync>() {}
    assert_send_sync::<BoltReader>();
    assert_send_sync::<Bolt>();
    assert_send_sync::<Page>();
};
