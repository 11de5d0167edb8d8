//! Writer of the log.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::Index;
use mainstay_types::limits::{DISK_HEADROOM_BYTES, WAL_SEGMENT_BYTES};

use crate::error::{IoContext, WalError};
use crate::name::{self, SegmentName};
use crate::record::{Encoder, Metadata, SnapshotMark};
use crate::replay::{self, OpenedLog, Replay};
use crate::segment::{Segment, SegmentEnd};

/// Number of bytes by which a segment grows beyond its planned size.
const GROW_BYTES: u64 = 256 << 10;
/// Maximum buffer size that is kept between saves, in bytes. Memory of larger saves is freed.
const BUFFER_KEEP_BYTES: usize = 1 << 20;

/// Options for writing a log.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// Size in bytes at which a segment is cut; in etcd 64,000,000.
    pub segment_bytes: u64,
    /// Whether writes are synced. Off only for etcd's `--unsafe-no-fsync`: a power cut then loses
    /// data.
    pub sync: bool,
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions { segment_bytes: WAL_SEGMENT_BYTES, sync: true }
    }
}

/// A write-ahead log opened for writing, owned by the log thread.
///
/// After a failed write or sync, the log accepts no further records, because the content of the
/// disk is unknown. A full disk is not such a failure: see [`Wal::when_full`].
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
    metadata: Metadata,
    /// The newest hard state from the caller.
    hard_state: HardState,
    /// The newest hard state in the log. Only its commit index may lag.
    written_state: HardState,
    last_index: Index,
    /// Locked segments, oldest first. Records are written to the last one.
    segments: VecDeque<Segment>,
    /// End of the valid records in the last segment, in bytes.
    offset: u64,
    /// Allocated size of the last segment, in bytes.
    allocated: u64,
    /// Encoded records that are not written yet. Between calls, some remain only if the disk was
    /// full.
    encoder: Encoder,
    /// End offsets, in the encoder's buffer, of the writes that wait for disk space. Each write
    /// gets its own sync, by which damage is told from a torn tail.
    unallocated_writes: VecDeque<usize>,
    prepared: Option<Prepared>,
    /// Number of temporary files so far. Two names alternate.
    temporaries: u64,
    failed: bool,
    observer: Option<Observer>,
    when_full: Option<WhenFull>,
    /// Whether the last segment grows instead of being cut.
    grows: bool,
}

/// The steps of a save, reported for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The write begins.
    Write,
    /// The write of this many bytes is complete, and the sync begins, if enabled.
    Sync(usize),
    /// The save is durable.
    Done,
}

/// Callback for each step of each save.
pub type Observer = Box<dyn FnMut(Step) + Send>;

/// Callback for a full disk. Returns whether to retry the write.
pub type WhenFull = Box<dyn FnMut(&WalError) -> bool + Send>;

/// The next segment under its temporary name, filled with zeros.
struct Prepared {
    path: PathBuf,
    file: Box<dyn File>,
}

impl Wal {
    /// Creates a log whose first segment names its owner. The directory may exist, for example as a
    /// mount point, and other files in it are left alone. The log exists once its first segment is
    /// complete, synced and renamed.
    ///
    /// # Errors
    /// When the directory already contains a log, or the disk fails.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path, metadata: Metadata) -> Result<Wal, WalError> {
        Wal::create_with(disk, dir, metadata, WalOptions::default())
    }

    /// Creates a log like [`Wal::create`], with other options.
    ///
    /// # Errors
    /// As [`Wal::create`].
    pub fn create_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: Metadata,
        options: WalOptions,
    ) -> Result<Wal, WalError> {
        if replay::exists(&*disk, dir)? {
            return Err(WalError::Exists { dir: dir.to_owned() });
        }
        make_dir(&*disk, dir)?;
        let mut wal = Wal {
            disk,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: HardState::default(),
            written_state: HardState::default(),
            last_index: Index(0),
            segments: VecDeque::new(),
            offset: 0,
            allocated: 0,
            encoder: Encoder::new(0),
            unallocated_writes: VecDeque::new(),
            prepared: None,
            temporaries: 0,
            failed: false,
            observer: None,
            when_full: None,
            grows: false,
        };
        wal.check_not_being_created()?;
        wal.prepare_next()?;
        wal.encoder.crc();
        wal.encoder.metadata(metadata);
        wal.encoder.snapshot(&SnapshotMark::default());
        wal.begin_segment(SegmentName { seq: 0, first: Index(0) })?;
        // The first temporary name is free again, and the next start replaces a leftover file under
        // that name.
        wal.temporaries = 0;
        Ok(wal)
    }

    /// Opens a log for writing and reads its content after the snapshot `from`
    /// ([`SnapshotMark::default`] for the beginning). A torn tail is copied to `NAME.wal.broken`
    /// and cut off.
    ///
    /// # Errors
    /// When the disk fails. Also when the log is damaged, incomplete, locked by another process, or
    /// does not contain the snapshot; nothing is changed then.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        from: &SnapshotMark,
    ) -> Result<(Wal, Replay), WalError> {
        Wal::open_with(disk, dir, from, WalOptions::default())
    }

    /// Opens a log like [`Wal::open`], with other options.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        from: &SnapshotMark,
        options: WalOptions,
    ) -> Result<(Wal, Replay), WalError> {
        Wal::open_trimming(disk, dir, from, options, &mut |_| {})
    }

    /// Opens a log like [`Wal::open_with`]. `trim` gets each entry after `from` as it is read, and
    /// may drop its data from memory.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open_trimming(
        disk: Arc<dyn Disk>,
        dir: &Path,
        from: &SnapshotMark,
        options: WalOptions,
        trim: &mut dyn FnMut(&mut Entry),
    ) -> Result<(Wal, Replay), WalError> {
        let OpenedLog { segments, mut replay, end, last_index } =
            replay::open(&disk, dir, from, trim)?;
        let tail = segments.last().expect("a log has at least one segment");
        let copy = clean_tail(&*disk, dir, tail, &end)?;
        if let Some(torn) = &mut replay.torn_tail {
            torn.copy = copy;
        }
        let allocated = tail.file.len().context("measure", &tail.path)?;
        let wal = Wal {
            disk,
            dir: dir.to_owned(),
            options,
            metadata: replay.metadata,
            hard_state: replay.hard_state,
            written_state: replay.hard_state,
            last_index,
            segments: segments.into(),
            offset: end.offset,
            allocated,
            encoder: Encoder::new(end.crc),
            unallocated_writes: VecDeque::new(),
            prepared: None,
            temporaries: 0,
            failed: false,
            observer: None,
            when_full: None,
            grows: false,
        };
        Ok((wal, replay))
    }

    /// Sets the callback for the steps of each save.
    pub fn observe(&mut self, observer: Observer) {
        self.observer = Some(observer);
    }

    /// Sets the callback for a full disk, which may wait before it returns. If it returns `true`,
    /// the write is retried.
    ///
    /// If it returns `false`, or without a callback, the call fails with an error that [is
    /// full](WalError::is_full). The records stay queued, and the next call writes them first. A
    /// retry is safe because no sync has failed.
    pub fn when_full(&mut self, when_full: WhenFull) {
        self.when_full = Some(when_full);
    }

    /// While `on`, the last segment grows in small steps, and no next segment is created. An almost
    /// full disk has no space for a whole segment.
    pub fn grow_only(&mut self, on: bool) {
        self.grows = on;
    }

    fn notify_observer(&mut self, step: Step) {
        if let Some(observer) = &mut self.observer {
            observer(step);
        }
    }

    /// Returns the directory of the log.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the owner of the log.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// Returns the newest saved hard state.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns the index of the last saved entry, or of a later snapshot.
    pub fn last_index(&self) -> Index {
        self.last_index
    }

    /// Saves entries and a hard state with one write and one sync. On return they are durable.
    ///
    /// A hard state that only moves the commit index is written with the next record, unless `sync`
    /// is set. A crash may lose it, as raft allows and etcd does.
    ///
    /// # Errors
    /// [`WalError::Invalid`] when an entry is invalid; nothing is written then. After a failure of
    /// the disk, further calls return [`WalError::Stopped`].
    pub fn save(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        sync: bool,
    ) -> Result<(), WalError> {
        self.check_running()?;
        check_entries(entries)?;
        let before = self.hard_state;
        if let Some(state) = hard_state.filter(|state| !state.is_empty()) {
            if state.term.0 == 0 {
                return Err(WalError::Invalid("a hard state without a term".into()));
            }
            self.hard_state = *state;
        }
        let voted = (before.term, before.vote) != (self.hard_state.term, self.hard_state.vote);
        let moved = self.hard_state != self.written_state;
        let waits = !self.encoder.buffer.is_empty();
        if entries.is_empty() && !voted && !(sync && (moved || waits)) {
            return Ok(());
        }
        for entry in entries {
            self.encoder.entry(entry);
            self.last_index = entry.index;
        }
        // Entries are always followed by a hard state, even an unchanged one. The hard state marks
        // the end of the save, by which damage is told from a torn tail. A retry after a full disk
        // adds none, because each would get its own sync.
        if moved || !entries.is_empty() {
            self.encode_state();
        }
        self.write()?;
        if self.offset >= self.options.segment_bytes { self.cut() } else { Ok(()) }
    }

    /// Records a snapshot. The `.snap` file and the db that belongs to it must already be durable.
    ///
    /// # Errors
    /// [`WalError::Invalid`] when the mark lacks its configuration, or as [`Wal::save`].
    pub fn save_snapshot(&mut self, mark: &SnapshotMark) -> Result<(), WalError> {
        self.check_running()?;
        if mark.index.0 > 0 && mark.conf_state.is_none() {
            let what = format!("the snapshot at index {} has no configuration", mark.index);
            return Err(WalError::Invalid(what));
        }
        if self.hard_state != self.written_state {
            self.encode_state();
        }
        self.encoder.snapshot(mark);
        self.last_index = self.last_index.max(mark.index);
        self.write()
    }

    /// Records a leader's snapshot, which replaces the log so far. The `.snap` file and the db that
    /// belongs to it must already be durable.
    ///
    /// The record takes effect when a hard state commits the snapshot's index, which this function
    /// saves with a second write. Without that hard state, a start would continue the old log, and
    /// the entries after the snapshot would leave a gap.
    ///
    /// The commit index in `state` is reduced to the snapshot's index, because the log does not
    /// contain the later entries yet. Otherwise a crash at this point would leave a log that ends
    /// before its commit index (sim seed 1015401).
    ///
    /// # Errors
    /// As [`Wal::save_snapshot`].
    pub fn save_received(
        &mut self,
        mark: &SnapshotMark,
        state: Option<HardState>,
    ) -> Result<(), WalError> {
        // On a full disk both records are queued, and each still gets its own sync.
        self.save_snapshot(mark)
            .or_else(|error| if error.may_retry() { Ok(()) } else { Err(error) })?;
        let state = state.unwrap_or(self.hard_state);
        self.save(Some(&HardState { commit: mark.index, ..state }), &[], true)
    }

    /// Unlocks the segments that contain nothing after `index`, so that they can be purged. The
    /// newest segment that starts before `index` stays locked.
    ///
    /// # Errors
    /// None today; a later version may report damage here.
    pub fn release_to(&mut self, index: Index) -> Result<(), WalError> {
        while self.segments.get(1).is_some_and(|next| next.name.first < index) {
            self.segments.pop_front();
        }
        Ok(())
    }

    /// Returns the number of newest segments that have all entries from `index` on.
    ///
    /// # Errors
    /// When the disk fails. The log remains usable.
    pub fn segments_from(&self, index: Index) -> Result<usize, WalError> {
        let names = name::segments(&*self.disk, &self.dir)?;
        Ok(names.len() - names.iter().rposition(|name| name.first <= index).unwrap_or(0))
    }

    /// Removes the oldest segments until `keep` are left, but stops at the first locked one.
    /// Returns the number of removed segments.
    ///
    /// # Errors
    /// When the disk fails. The log remains usable.
    pub fn purge(&mut self, keep: usize) -> Result<usize, WalError> {
        let names = name::segments(&*self.disk, &self.dir)?;
        let excess = names.len().saturating_sub(keep);
        let mut removed = 0;
        for name in &names[..excess] {
            let segment = Segment::open(&*self.disk, &self.dir, *name, OpenMode::ReadWrite)?;
            let locked = segment.file.try_lock(LockKind::OpenFileDescription);
            if !locked.context("lock", &segment.path)? {
                break;
            }
            self.disk.remove_in_background(&segment.path).context("remove", &segment.path)?;
            removed += 1;
        }
        if removed > 0 {
            self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;
        }
        Ok(removed)
    }

    /// Creates the next segment in advance, if there is none yet. Callers use idle moments, because
    /// a cut must otherwise wait for the new file.
    ///
    /// # Errors
    /// When the disk fails or is full. The log remains usable.
    pub fn prepare_next(&mut self) -> Result<(), WalError> {
        if self.has_prepared_segment() {
            return Ok(());
        }
        let path = self.temporary_path();
        if self.disk.metadata(&path).context("look at", &path)?.is_some() {
            self.disk.remove_file(&path).context("remove", &path)?;
        }
        let file = self.disk.open(&path, OpenMode::CreateNew).context("create", &path)?;
        let made = lock(&*file, &path).and_then(|()| {
            file.allocate(self.options.segment_bytes).context("reserve space for", &path)?;
            // A durable length makes later syncs cheaper.
            if self.options.sync { file.sync().context("sync", &path) } else { Ok(()) }
        });
        if let Err(error) = made {
            // Best effort: the next attempt replaces a leftover file.
            let _ = self.disk.remove_file(&path);
            return Err(error);
        }
        self.temporaries += 1;
        self.prepared = Some(Prepared { path, file });
        Ok(())
    }

    /// Returns the temporary path of the next segment.
    fn temporary_path(&self) -> PathBuf {
        self.dir.join(format!("{}.tmp", self.temporaries % 2))
    }

    /// Fails when another process is creating a log in the same directory.
    fn check_not_being_created(&self) -> Result<(), WalError> {
        let path = self.temporary_path();
        if self.disk.metadata(&path).context("look at", &path)?.is_none() {
            return Ok(());
        }
        let left = self.disk.open(&path, OpenMode::ReadWrite).context("open", &path)?;
        lock(&*left, &path)
    }

    /// Returns the number of allocated, unused bytes in the last segment.
    pub fn spare_bytes(&self) -> u64 {
        self.allocated.saturating_sub(self.offset)
    }

    /// Whether the last segment ends exactly with its last record. A segment is cut there when the
    /// next one begins, so that next segment may be missing. After a crash during the cut, or on a
    /// full disk, it may never have existed.
    pub fn may_lack_end(&self) -> bool {
        self.offset == self.allocated
    }

    /// Whether [`Wal::prepare_next`] would do nothing.
    pub fn has_prepared_segment(&self) -> bool {
        self.prepared.is_some() || self.failed || self.grows
    }

    /// Writes and syncs all queued records, and closes the log.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn close(mut self) -> Result<(), WalError> {
        if let Some(prepared) = self.prepared.take() {
            self.disk.remove_file(&prepared.path).context("remove", &prepared.path)?;
        }
        if !self.failed && self.hard_state != self.written_state {
            self.encode_state();
        }
        if !self.failed && !self.encoder.buffer.is_empty() {
            self.write()?;
        }
        Ok(())
    }

    fn check_running(&self) -> Result<(), WalError> {
        if self.failed { Err(WalError::Stopped) } else { Ok(()) }
    }

    fn encode_state(&mut self) {
        if !self.hard_state.is_empty() {
            self.encoder.state(&self.hard_state);
        }
        self.written_state = self.hard_state;
    }

    /// Writes and syncs the encoded records, after those that wait for disk space.
    fn write(&mut self) -> Result<(), WalError> {
        // Set before the write: after any failure below, an appended record could follow a gap.
        self.failed = true;
        let end = self.encoder.buffer.len();
        // A retry without new records adds no end.
        if self.unallocated_writes.back() != Some(&end) {
            self.unallocated_writes.push_back(end);
        }
        while let Some(bytes) = self.unallocated_writes.front().copied() {
            self.write_and_sync_prefix(bytes)?;
            self.unallocated_writes.pop_front();
            self.unallocated_writes.iter_mut().for_each(|end| *end -= bytes);
        }
        self.failed = false;
        self.encoder.buffer.shrink_to(BUFFER_KEEP_BYTES);
        Ok(())
    }

    /// Writes and syncs the first `bytes` of the encoder's buffer, and removes them from it.
    fn write_and_sync_prefix(&mut self, bytes: usize) -> Result<(), WalError> {
        if bytes == 0 {
            return Ok(());
        }
        self.notify_observer(Step::Write);
        while let Err(error) = self.write_allocated(bytes) {
            let again = |when_full: &mut WhenFull| when_full(&error);
            if !error.is_full() || !self.when_full.as_mut().is_some_and(again) {
                // On a full disk the records stay queued. A sync that fails on a full disk stops
                // the log.
                self.failed = !error.is_full();
                return Err(error);
            }
        }
        self.notify_observer(Step::Sync(bytes));
        if self.options.sync {
            let Segment { file, path, .. } =
                self.segments.back().expect("the log always has a tail segment");
            file.sync().context("sync", path)?;
        }
        self.notify_observer(Step::Done);
        self.offset += bytes as u64;
        self.encoder.buffer.drain(..bytes);
        Ok(())
    }

    /// Writes the first `bytes` of the encoder's buffer into allocated space. On file systems
    /// without real allocation, a full disk may store a part. The retry overwrites it with the same
    /// bytes.
    fn write_allocated(&mut self, bytes: usize) -> Result<(), WalError> {
        let Segment { file, path, .. } = self.segments.back().expect("there is always a tail");
        let end = self.offset + bytes as u64;
        if end > self.allocated {
            let rounded_end = end.next_multiple_of(GROW_BYTES);
            let given = match file.allocate(rounded_end).context("reserve space for", path) {
                Err(error) if error.is_full() => {
                    file.allocate(end).context("reserve space for", path).map(|()| end)
                }
                done => done.map(|()| rounded_end),
            };
            self.allocated = given?;
        }
        let records = &self.encoder.buffer[..bytes];
        file.write_at(self.offset, records).context("write", path)
    }

    /// Ends the segment and starts the next one, whose head is synced before it gets its name.
    fn cut(&mut self) -> Result<(), WalError> {
        if self.grows && self.prepared.is_none() {
            return Ok(());
        }
        match self.prepare_next() {
            // The disk is full: the segment grows instead, and the next save tries again.
            Err(error) if error.is_full() => return Ok(()),
            other => other?,
        }
        self.failed = true;
        let Segment { name, file, path } = self.segments.back().expect("there is always a tail");
        // The segment's records are synced already. After a crash, the zeros behind them may
        // return, which is harmless and not worth a sync.
        file.set_len(self.offset).context("cut", path)?;
        let name = SegmentName { seq: name.seq + 1, first: self.last_index.next() };
        self.encoder.crc();
        self.encoder.metadata(self.metadata);
        self.encode_state();
        self.begin_segment(name)
    }

    /// Writes the encoded records to the prepared segment, syncs it, and renames it.
    fn begin_segment(&mut self, name: SegmentName) -> Result<(), WalError> {
        self.failed = true;
        let Prepared { path: temporary, file } =
            self.prepared.take().expect("it was prepared just now");
        file.write_at(0, &self.encoder.buffer).context("write", &temporary)?;
        file.sync().context("sync", &temporary)?;
        let path = self.dir.join(name.to_string());
        self.disk.rename(&temporary, &path).context("rename", &temporary)?;
        self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;
        self.offset = self.encoder.buffer.len() as u64;
        self.allocated = self.options.segment_bytes.max(self.offset);
        self.encoder.buffer.clear();
        self.segments.push_back(Segment { name, path, file });
        self.failed = false;
        Ok(())
    }
}

/// Creates the directory of a log and makes its name durable.
fn make_dir(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let was_there = disk.metadata(dir).context("look at", dir)?.is_some();
    disk.create_dir_all(dir).context("create", dir)?;
    let above = match dir.parent() {
        Some(above) if above.as_os_str().is_empty() => Path::new("."),
        Some(above) => above,
        None => Path::new("/"),
    };
    match disk.sync_dir(above) {
        // An existing directory need not be synced. The process may lack access to the parent, or
        // the parent's file system may be read-only and support no sync.
        Err(error)
            if was_there
                && matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput
                ) =>
        {
            Ok(())
        }
        synced => synced.context("sync", above),
    }
}

fn check_entries(entries: &[Entry]) -> Result<(), WalError> {
    for entry in entries {
        let what = if entry.term.0 == 0 || entry.index.0 == 0 {
            "no term or index"
        } else if entry.kind != EntryKind::Normal && entry.data.is_empty() {
            // Such an entry looks like a damaged hard state. etcd never writes one.
            "a change of the configuration without data"
        } else {
            continue;
        };
        return Err(WalError::Invalid(format!("the entry at index {} has {what}", entry.index)));
    }
    Ok(())
}

pub(crate) fn lock(file: &dyn File, path: &Path) -> Result<(), WalError> {
    let locked = file.try_lock(LockKind::OpenFileDescription).context("lock", path)?;
    if locked { Ok(()) } else { Err(WalError::Locked { file: path.to_owned() }) }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Bytes of a segment that are copied at once.
const PIECE_BYTES: u64 = 1 << 20;

/// Completes repaired records, fills everything after the last record with zeros, and syncs.
/// Returns the path of a torn segment's copy.
///
/// - Without the zeros, the leftovers of two crashes could mix.
/// - If only the process died, the records may be in the page cache alone, but the caller treats
///   them as durable.
pub(crate) fn clean_tail(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Segment,
    end: &SegmentEnd,
) -> Result<Option<PathBuf>, WalError> {
    let Segment { file, path, .. } = tail;
    let mut copy = None;
    if let Some(torn) = &end.torn {
        let path = with_suffix(path, ".broken");
        let len = torn.offset + torn.bytes;
        // The member must start on a disk that is nearly full, and must not fill it. The removed
        // bytes were never acknowledged.
        let free = disk.fs_stats(dir).map_or(u64::MAX, |stats| stats.free);
        if free >= len + DISK_HEADROOM_BYTES {
            match copy_broken(disk, dir, tail, (&path, len)) {
                Err(error) if error.is_full() => drop(disk.remove_file(&path)),
                copied => copy = Some(copied.map(|()| path)?),
            }
        }
    }
    for (at, bytes) in &end.completions {
        file.write_at(*at, bytes).context("write", path)?;
    }
    match rewrite(tail, end.last_save..end.offset) {
        // A file system that copies on write may have no room, and the member must still start.
        Err(error) if error.is_full() => {}
        other => other?,
    }
    if end.dirty {
        let len = file.len().context("measure", path)?;
        file.set_len(end.offset).context("cut", path)?;
        match file.allocate(len).context("reserve space for", path) {
            Err(error) if error.is_full() => {}
            other => other?,
        }
    }
    file.sync().context("sync", path)?;
    disk.sync_dir(dir).context("sync", dir)?;
    Ok(copy)
}

/// Writes bytes of a segment again as they are. After a failed sync the page cache still shows
/// them, but no later sync would write them.
fn rewrite(Segment { file, path, .. }: &Segment, bytes: Range<u64>) -> Result<(), WalError> {
    for at in bytes.clone().step_by(PIECE_BYTES as usize) {
        let mut piece = vec![0; PIECE_BYTES.min(bytes.end - at) as usize];
        file.read_exact_at(at, &mut piece).context("read", path)?;
        file.write_at(at, &piece).context("write", path)?;
    }
    Ok(())
}

fn copy_broken(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Segment,
    (path, len): (&Path, u64),
) -> Result<(), WalError> {
    if disk.metadata(path).context("look at", path)?.is_some() {
        disk.remove_file(path).context("remove", path)?;
    }
    let file = disk.open(path, OpenMode::CreateNew).context("create", path)?;
    for at in (0..len).step_by(PIECE_BYTES as usize) {
        let mut piece = vec![0; PIECE_BYTES.min(len - at) as usize];
        tail.file.read_exact_at(at, &mut piece).context("read", &tail.path)?;
        file.write_at(at, &piece).context("write", path)?;
    }
    file.sync().context("sync", path)?;
    disk.sync_dir(dir).context("sync", dir)
}
