//! The backend: appends batches to memory and commits them to the db file.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mainstay_bolt::{Bolt, Lineage, OnDamage, Options, Reader, WriteBatch};
use mainstay_env::Disk;
use mainstay_failpoints::fail_point;
use mainstay_types::{ClusterId, Index, MemberId, Revision, Term};
use parking_lot::Mutex;

use crate::batch::{Batch, OtherRow};
use crate::bucket::{Bucket, meta};
use crate::codec::{BadRevision, decode_revision, encode_revision};
use crate::overlay::{Chunk, Overlay};
use crate::view::BackendView;

mod checksums;
mod defragment;

/// Error of the backend.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// A call to the db file failed.
    #[error(transparent)]
    Bolt(#[from] mainstay_bolt::Error),
    /// A key of the `key` bucket is not a revision.
    #[error("{0}: the file was damaged or written by something else")]
    Revision(#[from] BadRevision),
    /// A row has an invalid value.
    #[error("row {key:?} of bucket {bucket:?} cannot be read: {why}")]
    Row {
        /// The bucket.
        bucket: String,
        /// The key as text.
        key: String,
        /// Description of the problem.
        why: String,
    },
    /// Another file replaced the db and could not be opened.
    #[error("{}: a defragmented file replaced it and could not be opened", path.display())]
    ReplaceFailed {
        /// The file.
        path: PathBuf,
    },
    /// A file operation failed while the db was replaced.
    #[error("failed to {doing} {path}: {source}")]
    Disk {
        /// The failed operation.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
}

/// Options for opening a backend.
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    /// Disables syncs (`--unsafe-no-fsync`).
    pub no_sync: bool,
    /// Location of the page checksums. Without it, damage is detected only if it happens after the
    /// file was opened.
    pub checksums: Option<ChecksumConfig>,
}

/// Location and owner of the db's page checksums.
#[derive(Clone, Debug)]
pub struct ChecksumConfig {
    /// The file, `member/mainstay/pages` in the data directory.
    pub path: PathBuf,
    /// The cluster.
    pub cluster: ClusterId,
    /// The member.
    pub member: MemberId,
    /// A random number, which makes a new [`Lineage`] unique.
    pub seed: u64,
}

/// The content of the `meta` bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Index of the last entry whose rows are in the file; 0 before the first.
    pub applied: Index,
    /// Term of the entry at `applied`; 0 when it was never written (before 3.5).
    pub term: Term,
    /// Go's JSON of the raft configuration.
    pub conf_state: Option<Bytes>,
    /// The schema's version as text, since 3.6.
    pub storage_version: Option<Bytes>,
    /// The revision of the last started compaction.
    pub scheduled_compaction: Option<i64>,
    /// The revision of the last finished compaction.
    pub finished_compaction: Option<i64>,
}

/// Result of a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitStats {
    /// Number of committed rows and deletions. An entry without any counts as one.
    pub ops: usize,
}

/// The backend of one member. Clones share it.
#[derive(Clone)]
pub struct Backend(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    options: OpenOptions,
    shared: Mutex<SharedState>,
    /// Callback for damaged pages in this file and in those that replace it.
    on_damage: OnceLock<OnDamage>,
    /// Kept outside of `front`'s lock, because every write reads them.
    sizes: Sizes,
    /// See [`Backend::pending_bytes`]. Changed under the lock `shared`.
    pending_bytes: AtomicU64,
    /// The part of these that will make the file grow. Deletions and overhead do not.
    new_bytes: AtomicU64,
    /// The writer, which must be locked before `front`. `None` once another file has replaced the
    /// db and could not be opened.
    writer: Mutex<Option<Bolt>>,
}

/// Sizes of the committed file in bytes.
struct Sizes {
    file: AtomicU64,
    in_use: AtomicU64,
}

impl Sizes {
    fn of(reader: &Reader) -> Sizes {
        Sizes { file: AtomicU64::new(reader.size()), in_use: AtomicU64::new(reader.in_use()) }
    }

    fn set(&self, reader: &Reader) {
        self.file.store(reader.size(), Ordering::Relaxed);
        self.in_use.store(reader.in_use(), Ordering::Relaxed);
    }
}

fn key_bucket(reader: &Reader) -> Result<mainstay_bolt::Bucket, BackendError> {
    reader.bucket(Bucket::Key.name())?.ok_or_else(|| BackendError::Row {
        bucket: "key".into(),
        key: String::new(),
        why: "the bucket is gone".into(),
    })
}

/// State shared by readers, the apply thread and the committer. The lock is only held briefly.
struct SharedState {
    lineage: Lineage,
    reader: Reader,
    /// The bucket `key` of `reader`, looked up once per commit instead of once per read.
    keys: mainstay_bolt::Bucket,
    overlay: Overlay,
    /// Whether the newest chunk may grow. A chunk that a commit has taken may not.
    open: bool,
    others: Vec<OtherRow>,
    applied: (Index, Term),
    /// Index of the last entry whose rows are in the file.
    committed: Index,
    ops: usize,
}

impl Backend {
    /// Opens the db, or creates it with etcd's buckets. Calls `visit` for every row of the `key`
    /// bucket, in order.
    ///
    /// # Errors
    /// When the disk fails, another process has locked the file, or the file is damaged.
    pub fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
        visit: &mut dyn FnMut(Revision, bool, &[u8]),
    ) -> Result<Backend, BackendError> {
        remove_temporary_files(&*disk, path)?;
        let opened = open_file(&disk, path, &options, visit)?;
        Ok(Backend::new(disk, path, options, opened))
    }

    /// Opens the db without reading its rows. Returns `None` unless the db has valid page checksums
    /// of `lineage`.
    ///
    /// # Errors
    /// As [`Backend::open`].
    pub fn resume(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
        lineage: Lineage,
    ) -> Result<Option<Backend>, BackendError> {
        remove_temporary_files(&*disk, path)?;
        let Some(sums) = options.checksum_location(&disk) else { return Ok(None) };
        let Some(bolt) = Bolt::resume(&*disk, path, bolt_options(&options), sums, lineage)? else {
            return Ok(None);
        };
        let front = SharedState::of(&bolt)?;
        Ok(Some(Backend::new(disk, path, options, (bolt, front))))
    }

    fn new(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
        (bolt, front): (Bolt, SharedState),
    ) -> Backend {
        let sizes = Sizes::of(&front.reader);
        let path = path.to_owned();
        let front = Mutex::new(front);
        let writer = Mutex::new(Some(bolt));
        let on_damage = OnceLock::new();
        Backend(Arc::new(Inner {
            disk,
            path,
            options,
            shared: front,
            on_damage,
            sizes,
            pending_bytes: AtomicU64::new(0),
            new_bytes: AtomicU64::new(0),
            writer,
        }))
    }

    /// Returns the lineage of the db file. A file that replaces it has another one.
    pub fn lineage(&self) -> Lineage {
        self.0.shared.lock().lineage
    }

    /// Appends the rows of the next entry, without waiting for the disk.
    pub fn append(&self, batch: Batch) {
        fail_point!("beforeWritebackBuf");
        let bytes = batch.memory_bytes();
        let new_bytes = batch.new_bytes();
        let mut front = self.0.shared.lock();
        self.0.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.0.new_bytes.fetch_add(new_bytes, Ordering::Relaxed);
        assert!(batch.applied.0 >= front.applied.0, "entries are applied in order");
        front.applied = batch.applied;
        // An entry without rows counts as one operation, so that the applied index is committed
        // eventually.
        front.ops += batch.len().max(1);
        let open = front.open;
        if !batch.rows.is_empty() {
            front.overlay.append(batch.rows, open);
            front.open = true;
        }
        front.others.extend(batch.others);
        drop(front);
        fail_point!("afterWritebackBuf");
    }

    /// Returns a view of everything appended so far.
    pub fn snapshot(&self) -> BackendView {
        let front = self.0.shared.lock();
        BackendView {
            reader: front.reader.clone(),
            keys: front.keys.clone(),
            overlay: front.overlay.clone(),
        }
    }

    /// Returns the encoded `KeyValue` that was put at exactly this revision.
    ///
    /// # Errors
    /// When the disk fails or a page is damaged.
    pub fn value(&self, revision: Revision) -> Result<Option<Bytes>, BackendError> {
        self.snapshot().value(revision)
    }

    /// Returns the number of uncommitted rows and deletions. An entry without any counts as one.
    pub fn pending_ops(&self) -> usize {
        self.0.shared.lock().ops
    }

    /// Returns the memory of the rows and deletions that are not in the file, in bytes. The rows of
    /// a running commit count until it ends.
    pub fn pending_bytes(&self) -> u64 {
        self.0.pending_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of open read transactions: the one that new views share, and older ones
    /// in use.
    pub fn open_readers(&self) -> usize {
        self.0.shared.lock().reader.open_snapshots()
    }

    /// Returns the index and term of the last appended entry.
    pub fn applied(&self) -> (Index, Term) {
        self.0.shared.lock().applied
    }

    /// Returns the index of the last entry that is completely in the file.
    pub fn committed(&self) -> Index {
        self.0.shared.lock().committed
    }

    /// Commits everything appended so far as one transaction, with the index and term of the last
    /// entry. New views then read it from the file.
    ///
    /// # Errors
    /// After [`mainstay_bolt::Error::Full`] everything stays queued, and a later commit retries.
    /// After any other error no further commit is possible, and the member must stop. The log still
    /// contains all entries.
    pub fn commit(&self) -> Result<CommitStats, BackendError> {
        self.commit_moving(0)
    }

    fn open_writer<'w>(&self, writer: &'w mut Option<Bolt>) -> Result<&'w mut Bolt, BackendError> {
        writer.as_mut().ok_or_else(|| BackendError::ReplaceFailed { path: self.0.path.clone() })
    }

    /// Commits with a locked writer. While the file is being shrunk, also moves `moving` bytes of
    /// pages.
    fn commit_locked(&self, bolt: &mut Bolt, moving: u64) -> Result<CommitStats, BackendError> {
        fail_point!("beforeStartDBTxn");
        let (chunks, others, applied, ops, (pending_bytes, new_bytes)) = {
            let mut front = self.0.shared.lock();
            front.open = false;
            let ops = std::mem::take(&mut front.ops);
            let others = std::mem::take(&mut front.others);
            let chunks = front.overlay.oldest(front.overlay.len()).to_vec();
            let bytes = (self.pending_bytes(), self.0.new_bytes.load(Ordering::Relaxed));
            (chunks, others, front.applied, ops, bytes)
        };
        if ops == 0 && moving == 0 {
            return Ok(CommitStats { ops });
        }
        fail_point!("afterStartDBTxn");
        let taken = chunks.len();
        // `write_batch` adds the applied index. In etcd, the pre-commit hook does.
        fail_point!("commitBeforePreCommitHook");
        let batch = match ops {
            0 => WriteBatch::new(),
            _ => write_batch(&chunks, &others, applied),
        };
        fail_point!("commitAfterPreCommitHook");
        fail_point!("beforeCommit");
        let result = bolt.commit_moving(batch, moving).map_err(Into::into);
        fail_point!("afterCommit");
        let reader = bolt.reader();
        let taken_up = result.and_then(|()| key_bucket(&reader));
        let mut front = self.0.shared.lock();
        front.keys = match taken_up {
            Ok(keys) => keys,
            Err(error) => {
                // The rows stay queued, because a commit to a full disk may be retried.
                let later = std::mem::replace(&mut front.others, others);
                front.others.extend(later);
                front.ops += ops;
                return Err(error);
            }
        };
        // Subtracted before the file's size grows, so that the quota never counts a row twice.
        self.0.new_bytes.fetch_sub(new_bytes, Ordering::SeqCst);
        self.0.pending_bytes.fetch_sub(pending_bytes, Ordering::Relaxed);
        self.0.sizes.set(&reader);
        let before = std::mem::replace(&mut front.reader, reader);
        front.overlay.drop_oldest(taken);
        front.committed = applied.0;
        drop(front);
        // Freeing many rows takes time, so the lock is released first.
        drop((before, chunks));
        Ok(CommitStats { ops })
    }

    /// Replaces the db by a file that another member sent. Uncommitted rows are dropped, because
    /// `received` contains them. Calls `visit` for every row of the new `key` bucket. Existing
    /// views keep reading the old file.
    ///
    /// The caller must have synced `received`, and recorded its snapshot in the log. After a crash
    /// during the exchange, the next start can then complete it.
    ///
    /// # Errors
    /// When the disk fails or the file is damaged. No further commit is possible then.
    pub fn replace_db(
        &self,
        received: &Path,
        visit: &mut dyn FnMut(Revision, bool, &[u8]),
    ) -> Result<(), BackendError> {
        let mut writer = self.0.writer.lock();
        let inner = &*self.0;
        // The old file loses its name below, so no further commit may go there.
        *writer = None;
        inner.remove_checksums()?;
        inner.disk.rename(received, &inner.path).map_err(|e| fail("rename", received, e))?;
        let directory = directory_of(&inner.path);
        inner.disk.sync_dir(directory).map_err(|e| fail("sync", directory, e))?;
        let (bolt, fresh) = open_file(&inner.disk, &inner.path, &inner.options, visit)?;
        inner.register_damage_callback(&bolt);
        inner.sizes.set(&fresh.reader);
        let before = std::mem::replace(&mut *inner.shared.lock(), fresh);
        // Only the caller appends rows.
        inner.pending_bytes.store(0, Ordering::Relaxed);
        inner.new_bytes.store(0, Ordering::Relaxed);
        *writer = Some(bolt);
        drop(before);
        Ok(())
    }

    /// Returns the used length of the file in bytes (etcd's `DbSize`).
    pub fn size(&self) -> u64 {
        self.0.sizes.file.load(Ordering::Relaxed)
    }

    /// Returns the size that the quota sees: about that of the file once the pending rows are in
    /// it.
    pub fn size_with_pending(&self) -> u64 {
        self.size().max(self.size_in_use() + self.0.new_bytes.load(Ordering::SeqCst))
    }

    /// Returns the size of the pages in use, in bytes (etcd's `DbSizeInUse`).
    pub fn size_in_use(&self) -> u64 {
        self.0.sizes.in_use.load(Ordering::Relaxed)
    }

    /// Returns the committed `meta` bucket.
    ///
    /// # Errors
    /// When the disk fails or a row is malformed.
    pub fn meta(&self) -> Result<Meta, BackendError> {
        self.snapshot().meta()
    }

    /// Returns the committed rows of a bucket, in order.
    ///
    /// # Errors
    /// When the disk fails or a page is damaged.
    pub fn rows_of(&self, bucket: Bucket) -> Result<Vec<(Bytes, Bytes)>, BackendError> {
        self.snapshot().rows_of(bucket)
    }
}

/// Opens the file, or creates it with etcd's buckets. The overlay is empty.
fn open_file(
    disk: &Arc<dyn Disk>,
    path: &Path,
    options: &OpenOptions,
    visit: &mut dyn FnMut(Revision, bool, &[u8]),
) -> Result<(Bolt, SharedState), BackendError> {
    let mut bad = None;
    let mut show = |key: &[u8], value: &[u8]| match decode_revision(key) {
        Ok((revision, tombstone)) => visit(revision, tombstone, value),
        Err(error) => bad = Some(error),
    };
    let checksums = options.checksum_location(disk);
    let name = Bucket::Key.name();
    let mut bolt = Bolt::open_with_checksums(
        &**disk,
        path,
        bolt_options(options),
        checksums,
        name,
        &mut show,
    )?;
    if let Some(error) = bad {
        return Err(error.into());
    }
    make_buckets(&mut bolt)?;
    let front = SharedState::of(&bolt)?;
    Ok((bolt, front))
}

impl SharedState {
    /// Returns the state of a file that was just opened.
    fn of(bolt: &Bolt) -> Result<SharedState, BackendError> {
        let reader = bolt.reader();
        let meta = read_meta(&reader)?;
        Ok(SharedState {
            lineage: bolt.lineage(),
            keys: key_bucket(&reader)?,
            reader,
            overlay: Overlay::default(),
            open: false,
            others: Vec::new(),
            applied: (meta.applied, meta.term),
            committed: meta.applied,
            ops: 0,
        })
    }
}

/// Prefix of the names of temporary db files.
const TEMPORARY_PREFIX: &str = "db.tmp.";

fn fail(doing: &'static str, path: &Path, source: std::io::Error) -> BackendError {
    BackendError::Disk { doing, path: path.to_owned(), source }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Removes the files of an interrupted defragmentation.
fn remove_temporary_files(disk: &dyn Disk, path: &Path) -> Result<(), BackendError> {
    let directory = directory_of(path);
    let names = disk.list(directory).map_err(|e| fail("list", directory, e))?;
    for name in names.iter().filter(|name| name.starts_with(TEMPORARY_PREFIX)) {
        let left = directory.join(name);
        disk.remove_file(&left).map_err(|e| fail("remove", &left, e))?;
    }
    Ok(())
}

fn bolt_options(options: &OpenOptions) -> Options {
    Options { no_sync: options.no_sync, ..Options::default() }
}

fn make_buckets(bolt: &mut Bolt) -> Result<(), BackendError> {
    let have = bolt.reader().buckets()?;
    let mut batch = WriteBatch::new();
    for bucket in Bucket::ALL {
        if !have.iter().any(|name| name == bucket.name()) {
            batch.create_bucket(bucket.name());
        }
    }
    if !batch.is_empty() {
        bolt.commit(batch)?;
    }
    Ok(())
}

fn write_batch(
    chunks: &[Arc<Chunk>],
    others: &[OtherRow],
    (index, term): (Index, Term),
) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for chunk in chunks {
        chunk.for_each(|row| {
            let key = encode_revision(row.revision, row.tombstone);
            batch.put(Bucket::Key.name(), key, row.value.clone());
        });
    }
    for OtherRow { bucket, key, value } in others {
        match value {
            Some(value) => batch.put(bucket.name(), key.clone(), value.clone()),
            None => batch.delete(bucket.name(), key.clone()),
        }
    }
    let number = |n: u64| Bytes::copy_from_slice(&n.to_be_bytes());
    let name = Bucket::Meta.name();
    batch.put(name, Bytes::from_static(meta::CONSISTENT_INDEX), number(index.0));
    if term.0 > 0 {
        batch.put(name, Bytes::from_static(meta::TERM), number(term.0));
    }
    batch
}

pub(crate) fn read_meta(reader: &Reader) -> Result<Meta, BackendError> {
    let get = |key: &[u8]| reader.get(Bucket::Meta.name(), key);
    let bad = |key: &[u8], why: String| BackendError::Row {
        bucket: "meta".into(),
        key: String::from_utf8_lossy(key).into_owned(),
        why,
    };
    let number = |key: &[u8]| -> Result<u64, BackendError> {
        let Some(value) = get(key)? else { return Ok(0) };
        let bytes = value.as_ref().try_into();
        let bytes = bytes.map_err(|_| bad(key, format!("{} bytes, not 8", value.len())))?;
        Ok(u64::from_be_bytes(bytes))
    };
    let revision = |key: &[u8]| -> Result<Option<i64>, BackendError> {
        let Some(value) = get(key)? else { return Ok(None) };
        let (revision, _) = decode_revision(&value).map_err(|e| bad(key, e.to_string()))?;
        Ok(Some(revision.main))
    };
    Ok(Meta {
        applied: Index(number(meta::CONSISTENT_INDEX)?),
        term: Term(number(meta::TERM)?),
        conf_state: get(meta::CONF_STATE)?,
        storage_version: get(meta::STORAGE_VERSION)?,
        scheduled_compaction: revision(meta::SCHEDULED_COMPACT_REV)?,
        finished_compaction: revision(meta::FINISHED_COMPACT_REV)?,
    })
}
