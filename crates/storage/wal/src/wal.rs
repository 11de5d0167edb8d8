//! Creates and opens a log, appends records to it, and manages its segments.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::Index;
use mainstay_types::limits::{DISK_HEADROOM_BYTES, WAL_SEGMENT_BYTES};

use crate::error::{IoContext, WalError};
use crate::lost_end::{self, SPARE_BYTES_MIN};
use crate::name::{self, SegmentName};
use crate::record::{RecordEncoder, SnapshotRecord, WalMetadata};
use crate::replay::{self, OpenedLog, WalReplay};
use crate::segment::{Segment, SegmentEnd};
use crate::zero_fill::ZeroFill;

/// The increment, in bytes, by which a segment grows beyond its preallocated size.
const GROW_BYTES: u64 = 256 << 10;
/// The size of a page in the page cache, on most systems.
const PAGE_BYTES: u64 = 4096;
/// Maximum buffer capacity that is retained between saves, in bytes.
const RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// Options for writing a log.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// Size in bytes at which a new segment is started. Upstream uses 64,000,000.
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

impl WalOptions {
    /// Returns the size of a segment's two *margins*: its start, and some space beyond its end.
    ///
    /// Starting a segment takes several operations of the disk. With zeros in both margins, the
    /// syncs just before and after it do not also wait for the journal.
    fn margin_bytes(&self) -> u64 {
        (self.segment_bytes / 64).next_power_of_two()
    }

    /// Returns the size with which a segment is created.
    fn preallocated_bytes(&self) -> u64 {
        self.segment_bytes + self.margin_bytes()
    }
}

/// A write-ahead log opened for writing, owned by the log thread.
///
/// After a failed write or sync, the log accepts no further records, because the content of the
/// disk is unknown. A full disk is not such a failure: see [`Wal::set_disk_full_handler`].
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
    metadata: WalMetadata,
    /// The newest hard state from the caller.
    hard_state: HardState,
    /// The newest hard state in the log. It can differ from `hard_state` only in its commit index.
    written_state: HardState,
    last_index: Index,
    /// Locked segments, oldest first. Records are written to the last one.
    segments: VecDeque<Segment>,
    /// End of the valid records in the last segment, in bytes.
    offset: u64,
    /// Allocated size of the last segment, in bytes.
    allocated_bytes: u64,
    /// Durable length of the last segment, in bytes. It may exceed the allocated size.
    file_len: u64,
    may_have_lost_end: bool,
    zero_fill: ZeroFill,
    /// Encoded records that are not written yet. Between calls, some remain only if the disk was
    /// full.
    encoder: RecordEncoder,
    /// End offsets, in the encoder's buffer, of the writes that wait for disk space. Each write
    /// gets its own sync, which readers rely on to distinguish damage from a torn tail.
    pending_write_ends: VecDeque<usize>,
    prepared_segment: Option<PreparedSegment>,
    /// Number of temporary files created so far. They are named `0.tmp` and `1.tmp` alternately.
    temp_file_count: u64,
    has_failed: bool,
    observer: Option<WritePhaseObserver>,
    disk_full_handler: Option<DiskFullHandler>,
    /// Whether the last segment keeps growing when it is full, instead of a new one being started.
    is_grow_only: bool,
}

/// The phases of a save, reported for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePhase {
    /// The write begins.
    Write,
    /// The write of this many bytes is complete, and the sync begins, if enabled.
    Sync(usize),
    /// The save is durable.
    Done,
}

/// A callback that is invoked at each phase of a save.
pub type WritePhaseObserver = Box<dyn FnMut(WritePhase) + Send>;

/// Callback for a full disk. Returns whether to retry the write.
pub type DiskFullHandler = Box<dyn FnMut(&WalError) -> bool + Send>;

/// The next segment under its temporary name, filled with zeros.
struct PreparedSegment {
    path: PathBuf,
    file: Box<dyn File>,
}

impl Wal {
    /// Creates a log whose first segment names its owner. The directory may exist, for example as a
    /// mount point, and other files in it are left alone. The log exists once its first segment is
    /// complete, synced and renamed.
    ///
    /// # Errors
    /// Fails if the directory already contains a log, or on an I/O error.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path, metadata: WalMetadata) -> Result<Wal, WalError> {
        Wal::create_with(disk, dir, metadata, WalOptions::default())
    }

    /// Like [`Wal::create`], but with custom options.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Wal::create`].
    pub fn create_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: WalMetadata,
        options: WalOptions,
    ) -> Result<Wal, WalError> {
        if replay::exists(&*disk, dir)? {
            return Err(WalError::Exists { dir: dir.to_owned() });
        }
        create_dir_durably(&*disk, dir)?;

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
            allocated_bytes: 0,
            file_len: 0,
            may_have_lost_end: false,
            zero_fill: ZeroFill::default(),
            encoder: RecordEncoder::new(0),
            pending_write_ends: VecDeque::new(),
            prepared_segment: None,
            temp_file_count: 0,
            has_failed: false,
            observer: None,
            disk_full_handler: None,
            is_grow_only: false,
        };

        wal.check_not_being_created()?;
        wal.prepare_next_segment()?;
        wal.encoder.encode_crc();
        wal.encoder.encode_metadata(metadata);
        wal.encoder.encode_snapshot(&SnapshotRecord::default());
        wal.begin_segment(SegmentName { seq: 0, first_index: Index(0) })?;

        // Reuse `0.tmp` for the next segment. That is also the first name used after a restart, so
        // a file left by a crash gets replaced.
        wal.temp_file_count = 0;
        Ok(wal)
    }

    /// Opens a log for writing and reads its content after the snapshot `start`
    /// ([`SnapshotRecord::default`] for the beginning). A torn tail is copied to `NAME.wal.broken`
    /// and then truncated.
    ///
    /// # Errors
    /// Fails on an I/O error. Also fails, without changing anything, if the log is damaged,
    /// incomplete, locked by another process, or has no record of the snapshot.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        start: &SnapshotRecord,
    ) -> Result<(Wal, WalReplay), WalError> {
        Wal::open_with(disk, dir, start, WalOptions::default())
    }

    /// Like [`Wal::open`], but with custom options.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Wal::open`].
    pub fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        start: &SnapshotRecord,
        options: WalOptions,
    ) -> Result<(Wal, WalReplay), WalError> {
        Wal::open_and_trim_entries(disk, dir, start, options, &mut |_| {})
    }

    /// Like [`Wal::open_with`], but passes each entry after `start` to `trim` as it is read.
    /// `trim` may drop the entry's data to save memory.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Wal::open`].
    pub fn open_and_trim_entries(
        disk: Arc<dyn Disk>,
        dir: &Path,
        start: &SnapshotRecord,
        options: WalOptions,
        trim: &mut dyn FnMut(&mut Entry),
    ) -> Result<(Wal, WalReplay), WalError> {
        let OpenedLog { segments, mut replay, end, previous_end, last_index } =
            replay::open(&disk, dir, start, trim)?;
        let last_segment = segments.last().expect("a log has at least one segment");
        let original_len = last_segment.file.len().context("measure", &last_segment.path)?;
        let may_have_lost_end =
            lost_end::may_have_lost_end(&*disk, dir, last_segment, &end, options.segment_bytes)?;

        // The trace of a crash that explains a short file may not last until the next startup. After
        // a lost segment, the file stays short, because a repair of the member opens the log again.
        if !may_have_lost_end && original_len < end.offset + SPARE_BYTES_MIN {
            match extend_segment(last_segment, end.offset, options) {
                Err(error) if !error.may_retry() => return Err(error),
                _ => {}
            }
        }

        let backup_path = repair_segment_tail(&*disk, dir, last_segment, &end)?;
        if let Some(torn_tail) = &mut replay.torn_tail {
            torn_tail.backup_path = backup_path;
        }
        // A crash may have interrupted the switch to the last segment, whose name is durable now.
        if let Some(previous_end) = previous_end.filter(|end| !end.has_trailing_data) {
            finish_segment(&segments[segments.len() - 2], previous_end.offset)?;
        }

        let file_len = last_segment.file.len().context("measure", &last_segment.path)?;
        let allocated_bytes = original_len.clamp(end.offset, file_len.max(end.offset));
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
            allocated_bytes,
            file_len,
            may_have_lost_end,
            zero_fill: ZeroFill::default(),
            encoder: RecordEncoder::new(end.crc),
            pending_write_ends: VecDeque::new(),
            prepared_segment: None,
            temp_file_count: 0,
            has_failed: false,
            observer: None,
            disk_full_handler: None,
            is_grow_only: false,
        };
        Ok((wal, replay))
    }

    /// Sets the callback that is invoked at each phase of a save.
    pub fn set_observer(&mut self, observer: WritePhaseObserver) {
        self.observer = Some(observer);
    }

    /// Sets the callback for a full disk, which may wait before it returns. If it returns `true`,
    /// the write is retried.
    ///
    /// If it returns `false`, or no callback is set, the save fails with an error for which
    /// [`WalError::is_disk_full`] is true. The records stay queued, and the next call writes them
    /// first. A retry is safe because no sync has failed.
    pub fn set_disk_full_handler(&mut self, handler: DiskFullHandler) {
        self.disk_full_handler = Some(handler);
    }

    /// While enabled, the last segment grows in small increments and no new segment is created.
    /// This is meant for a nearly full disk, which has no space for a whole segment.
    pub fn set_grow_only(&mut self, is_enabled: bool) {
        self.is_grow_only = is_enabled;
    }

    /// Reports how long a save took. The slower the disk, the more zeros are written at once.
    pub fn record_save_time(&mut self, elapsed: Duration) {
        self.zero_fill.record_sync_time(elapsed);
    }

    fn notify_observer(&mut self, phase: WritePhase) {
        if let Some(observer) = &mut self.observer {
            observer(phase);
        }
    }

    /// Returns the directory of the log.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the owner of the log.
    pub fn metadata(&self) -> WalMetadata {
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
    /// A hard state that only advances the commit index is written with the next record, unless
    /// `sync` is set. A crash may lose it, which Raft allows and upstream also accepts.
    ///
    /// # Errors
    /// Returns [`WalError::Invalid`], without writing anything, if an entry or the hard state is
    /// invalid. After a disk failure, further calls return [`WalError::Stopped`].
    pub fn save(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        sync: bool,
    ) -> Result<(), WalError> {
        self.check_not_stopped()?;
        check_entries(entries)?;

        let previous_state = self.hard_state;
        if let Some(state) = hard_state.filter(|state| !state.is_empty()) {
            if state.term.0 == 0 {
                return Err(WalError::Invalid("a hard state without a term".into()));
            }
            self.hard_state = *state;
        }

        let has_new_term_or_vote = previous_state.term != self.hard_state.term
            || previous_state.vote != self.hard_state.vote;
        let has_unwritten_state = self.hard_state != self.written_state;
        let has_queued_records = !self.encoder.buffer.is_empty();
        let needs_flush = sync && (has_unwritten_state || has_queued_records);
        if entries.is_empty() && !has_new_term_or_vote && !needs_flush {
            return Ok(());
        }

        for entry in entries {
            self.encoder.encode_entry(entry);
            self.last_index = entry.index;
        }
        // Entries are always followed by a hard state, even an unchanged one. The hard state marks
        // the end of the save, which lets readers distinguish damage from a torn tail. A retry
        // after a full disk adds no hard state, because each would need its own sync.
        if has_unwritten_state || !entries.is_empty() {
            self.encode_state();
        }

        self.flush()?;
        if self.offset >= self.options.segment_bytes { self.rotate_segment() } else { Ok(()) }
    }

    /// Records a snapshot. Its `.snap` file and database must already be durable.
    ///
    /// # Errors
    /// Returns [`WalError::Invalid`] if the record lacks its configuration. Otherwise fails like
    /// [`Wal::save`].
    pub fn save_snapshot(&mut self, snapshot_record: &SnapshotRecord) -> Result<(), WalError> {
        self.check_not_stopped()?;
        if snapshot_record.index.0 > 0 && snapshot_record.conf_state.is_none() {
            let reason =
                format!("the snapshot at index {} has no configuration", snapshot_record.index);
            return Err(WalError::Invalid(reason));
        }

        if self.hard_state != self.written_state {
            self.encode_state();
        }
        self.encoder.encode_snapshot(snapshot_record);
        self.last_index = self.last_index.max(snapshot_record.index);
        self.flush()
    }

    /// Records a leader's snapshot, which replaces the log so far. Its `.snap` file and database
    /// must already be durable.
    ///
    /// The record takes effect when a hard state commits the snapshot's index, which this function
    /// saves with a second write. Without that hard state, the next startup would continue the old
    /// log, and the entries after the snapshot would leave a gap.
    ///
    /// The commit index in `state` is reduced to the snapshot's index, because the log does not
    /// contain the later entries yet. Otherwise a crash at this point would leave a log that ends
    /// before its commit index (sim seed 1015401).
    ///
    /// # Errors
    /// Fails under the same conditions as [`Wal::save_snapshot`].
    pub fn save_received_snapshot(
        &mut self,
        snapshot_record: &SnapshotRecord,
        state: Option<HardState>,
    ) -> Result<(), WalError> {
        // Continue if the disk is full, so that both records are queued for the retry. Each still
        // gets its own sync.
        match self.save_snapshot(snapshot_record) {
            Err(error) if error.may_retry() => {}
            result => result?,
        }

        let state = state.unwrap_or(self.hard_state);
        self.save(Some(&HardState { commit: snapshot_record.index, ..state }), &[], true)
    }

    /// Unlocks the segments that contain nothing after `index`, so that they can be purged. The
    /// newest segment that starts before `index` stays locked.
    ///
    /// # Errors
    /// Currently never fails.
    pub fn release_segments_before(&mut self, index: Index) -> Result<(), WalError> {
        while self.segments.get(1).is_some_and(|next| next.name.first_index < index) {
            self.segments.pop_front();
        }
        Ok(())
    }

    /// Returns how many of the newest segments must be kept to retain all entries from `index` on.
    ///
    /// # Errors
    /// Fails on an I/O error. The log remains usable.
    pub fn count_segments_from(&self, index: Index) -> Result<usize, WalError> {
        let names = name::list_segments(&*self.disk, &self.dir)?;
        Ok(names.len() - names.iter().rposition(|name| name.first_index <= index).unwrap_or(0))
    }

    /// Removes the oldest segments until `keep_count` remain, but stops at the first locked one.
    /// Returns the number of removed segments.
    ///
    /// # Errors
    /// Fails on an I/O error. The log remains usable.
    pub fn purge(&mut self, keep_count: usize) -> Result<usize, WalError> {
        let names = name::list_segments(&*self.disk, &self.dir)?;
        let excess_count = names.len().saturating_sub(keep_count);

        let mut removed_count = 0;
        for name in &names[..excess_count] {
            let segment = Segment::open(&*self.disk, &self.dir, *name, OpenMode::ReadWrite)?;
            let lock_result = segment.file.try_lock(LockKind::OpenFileDescription);
            if !lock_result.context("lock", &segment.path)? {
                break;
            }
            self.disk.remove_in_background(&segment.path).context("remove", &segment.path)?;
            removed_count += 1;
        }

        if removed_count > 0 {
            self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;
        }
        Ok(removed_count)
    }

    /// Creates the next segment in advance, if there is none yet. Call this between saves, so
    /// that the save that fills the current segment does not have to wait for the new file.
    ///
    /// # Errors
    /// Fails on an I/O error, including a full disk. The log remains usable.
    pub fn prepare_next_segment(&mut self) -> Result<(), WalError> {
        if self.has_prepared_segment() {
            return Ok(());
        }

        let path = self.temporary_path();
        if self.disk.metadata(&path).context("look at", &path)?.is_some() {
            self.disk.remove_file(&path).context("remove", &path)?;
        }

        let file = self.disk.open(&path, OpenMode::CreateNew).context("create", &path)?;
        // The file is synced with its first records. A sync directly after the allocation can
        // damage btrfs (docs/design/disk.md). On Linux 6.12.122 with one emulated processor, a
        // first startup at nice -19 damaged 6 of 15 file systems with that sync, and none without.
        // At real-time priority, a test program damaged 130 of 300 block groups by syncing
        // directly, 18 by writing first, and 2 by syncing another file.
        let result = lock_file(&*file, &path).and_then(|()| {
            file.allocate(self.options.preallocated_bytes()).context("reserve space for", &path)
        });
        if let Err(error) = result {
            // Best effort: the next attempt replaces a leftover file.
            let _ = self.disk.remove_file(&path);
            return Err(error);
        }

        // The kernel writes these zeros in the background, long before the segment is needed.
        if self.options.sync {
            file.initialize_blocks(0, self.options.margin_bytes());
        }

        self.temp_file_count += 1;
        self.prepared_segment = Some(PreparedSegment { path, file });
        Ok(())
    }

    /// Returns the temporary path of the next segment.
    fn temporary_path(&self) -> PathBuf {
        lost_end::temporary_path(&self.dir, self.temp_file_count)
    }

    /// Fails when another process is creating a log in the same directory.
    fn check_not_being_created(&self) -> Result<(), WalError> {
        let path = self.temporary_path();
        if self.disk.metadata(&path).context("look at", &path)?.is_none() {
            return Ok(());
        }
        let existing_file = self.disk.open(&path, OpenMode::ReadWrite).context("open", &path)?;
        lock_file(&*existing_file, &path)
    }

    /// Returns the number of allocated, unused bytes in the last segment.
    pub fn spare_bytes(&self) -> u64 {
        self.allocated_bytes.saturating_sub(self.offset)
    }

    /// Whether the log looked incomplete when it was opened: its last segment was truncated, or had
    /// a successor that is missing. A crash of this crate's writer has no such effect.
    pub fn may_have_lost_end(&self) -> bool {
        self.may_have_lost_end
    }

    /// Whether the next segment is already prepared, or none is needed because the log has failed
    /// or only grows its last segment.
    pub fn has_prepared_segment(&self) -> bool {
        self.prepared_segment.is_some() || self.has_failed || self.is_grow_only
    }

    /// Writes and syncs all queued records, and closes the log.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(mut self) -> Result<(), WalError> {
        if let Some(prepared_segment) = self.prepared_segment.take() {
            self.disk
                .remove_file(&prepared_segment.path)
                .context("remove", &prepared_segment.path)?;
        }

        if !self.has_failed && self.hard_state != self.written_state {
            self.encode_state();
        }
        if !self.has_failed && !self.encoder.buffer.is_empty() {
            self.flush()?;
        }
        Ok(())
    }

    fn check_not_stopped(&self) -> Result<(), WalError> {
        if self.has_failed { Err(WalError::Stopped) } else { Ok(()) }
    }

    fn encode_state(&mut self) {
        if !self.hard_state.is_empty() {
            self.encoder.encode_state(&self.hard_state);
        }
        self.written_state = self.hard_state;
    }

    /// Writes and syncs all encoded records, starting with any that were waiting for disk space.
    fn flush(&mut self) -> Result<(), WalError> {
        // Assume failure until all writes succeed, so that no record is ever appended after a gap.
        self.has_failed = true;
        let buffer_len = self.encoder.buffer.len();
        // A retry without new records does not queue another write.
        if self.pending_write_ends.back() != Some(&buffer_len) {
            self.pending_write_ends.push_back(buffer_len);
        }

        while let Some(write_len) = self.pending_write_ends.front().copied() {
            self.write_and_sync_prefix(write_len)?;
            self.pending_write_ends.pop_front();
            for write_end in &mut self.pending_write_ends {
                *write_end -= write_len;
            }
        }

        self.has_failed = false;
        self.encoder.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        Ok(())
    }

    /// Writes and syncs the first `write_len` bytes of the encoder's buffer, then removes them.
    fn write_and_sync_prefix(&mut self, write_len: usize) -> Result<(), WalError> {
        if write_len == 0 {
            return Ok(());
        }

        self.notify_observer(WritePhase::Write);
        while let Err(error) = self.allocate_and_write(write_len) {
            let should_retry = match &mut self.disk_full_handler {
                Some(handler) if error.may_retry() => handler(&error),
                _ => false,
            };
            if !should_retry {
                // On a full disk, the records stay queued and the log remains usable. In contrast,
                // a failed sync always stops the log.
                self.has_failed = !error.may_retry();
                return Err(error);
            }
        }

        self.notify_observer(WritePhase::Sync(write_len));
        if self.options.sync {
            let Segment { file, path, .. } =
                self.segments.back().expect("a log has at least one segment");
            file.sync().context("sync", path)?;
        }
        self.notify_observer(WritePhase::Done);

        self.offset += write_len as u64;
        self.encoder.buffer.drain(..write_len);
        Ok(())
    }

    /// Allocates space for the first `write_len` bytes of the encoder's buffer, and writes them.
    /// On file systems without true preallocation, a full disk may cause a partial write, which
    /// the retry overwrites with the same bytes.
    fn allocate_and_write(&mut self, write_len: usize) -> Result<(), WalError> {
        let segment = self.segments.back().expect("a log has at least one segment");
        let end = self.offset + write_len as u64;
        if end + SPARE_BYTES_MIN > self.file_len {
            self.file_len = extend_segment(segment, end, self.options)?;
        }

        let Segment { file, path, .. } = segment;
        if end > self.allocated_bytes {
            let rounded_end = end.next_multiple_of(GROW_BYTES);
            self.allocated_bytes =
                match file.allocate(rounded_end).context("reserve space for", path) {
                    Ok(()) => rounded_end,
                    // Retry without rounding up, because the records alone may still fit.
                    Err(error) if error.is_disk_full() => {
                        file.allocate(end).context("reserve space for", path)?;
                        end
                    }
                    Err(error) => return Err(error),
                };
        }

        // The zeros may have left the page cache, and writing a part of their page would read it.
        let last_page = end - end % PAGE_BYTES;
        if last_page >= self.offset && last_page < self.zero_fill.filled_end() {
            file.initialize_blocks(last_page, PAGE_BYTES.min(self.allocated_bytes - last_page));
        }

        let records = &self.encoder.buffer[..write_len];
        file.write_at(self.offset, records).context("write", path)?;

        let segment_bytes = self.options.preallocated_bytes().min(self.allocated_bytes);
        if self.options.sync
            && !self.is_grow_only
            && let Some(step) = self.zero_fill.next_step(self.offset..end, segment_bytes)
        {
            file.initialize_blocks(step.start, step.end - step.start);
        }
        Ok(())
    }

    /// Finishes the current segment and starts the next one.
    fn rotate_segment(&mut self) -> Result<(), WalError> {
        if self.is_grow_only && self.prepared_segment.is_none() {
            return Ok(());
        }
        match self.prepare_next_segment() {
            // The disk is full: the segment grows instead, and the next save tries again.
            Err(error) if error.is_disk_full() => return Ok(()),
            result => result?,
        }

        self.has_failed = true;
        let name = self.segments.back().expect("a log has at least one segment").name;
        let records_end = self.offset;
        let first_index = Index(self.last_index.0.saturating_add(1));
        let next_name = SegmentName { seq: name.seq.saturating_add(1), first_index };
        self.encoder.encode_crc();
        self.encoder.encode_metadata(self.metadata);
        self.encode_state();
        self.begin_segment(next_name)?;

        let result = finish_segment(&self.segments[self.segments.len() - 2], records_end);
        self.has_failed = result.is_err();
        result
    }

    /// Writes the encoded records to the prepared segment, syncs it, and renames it.
    fn begin_segment(&mut self, name: SegmentName) -> Result<(), WalError> {
        self.has_failed = true;
        let PreparedSegment { path: temp_path, file } =
            self.prepared_segment.take().expect("the caller has prepared a segment");
        file.write_at(0, &self.encoder.buffer).context("write", &temp_path)?;
        file.sync().context("sync", &temp_path)?;

        let path = self.dir.join(name.to_string());
        self.disk.rename(&temp_path, &path).context("rename", &temp_path)?;
        self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;

        self.offset = self.encoder.buffer.len() as u64;
        self.allocated_bytes = self.options.preallocated_bytes().max(self.offset);
        self.file_len = self.allocated_bytes;
        self.zero_fill.begin_segment(self.options.margin_bytes());
        self.encoder.buffer.clear();
        self.segments.push_back(Segment { name, path, file });
        self.has_failed = false;
        Ok(())
    }
}

/// Durably extends a segment, so that it has spare bytes after `records_end`. Returns its length.
///
/// Nothing is allocated, because the disk may be nearly full, and because a sync directly after an
/// allocation can damage btrfs.
fn extend_segment(
    segment: &Segment,
    records_end: u64,
    options: WalOptions,
) -> Result<u64, WalError> {
    let Segment { file, path, .. } = segment;
    let len_min = records_end + SPARE_BYTES_MIN;
    let mut len = len_min.next_multiple_of(GROW_BYTES).max(options.preallocated_bytes());
    match file.set_len(len).context("extend", path) {
        // A file system without sparse files needs space even for this.
        Err(error) if error.is_disk_full() => {
            len = len_min;
            file.set_len(len).context("extend", path)?;
        }
        result => result?,
    }

    if options.sync {
        file.sync().context("sync", path)?;
    }
    Ok(len)
}

/// Truncates a segment after its last record, which shows that it has a successor. The successor's
/// name must be durable.
fn finish_segment(segment: &Segment, records_end: u64) -> Result<(), WalError> {
    let Segment { file, path, .. } = segment;
    if file.len().context("measure", path)? <= records_end {
        return Ok(());
    }

    // No sync is needed. If a crash brings back the trailing zeros, the next startup removes them.
    match file.set_len(records_end).context("cut", path) {
        // On a copy-on-write file system, even a truncation needs free space.
        Err(error) if error.is_disk_full() => Ok(()),
        result => result,
    }
}

/// Creates the directory of a log and syncs its parent.
fn create_dir_durably(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let already_exists = disk.metadata(dir).context("look at", dir)?.is_some();
    disk.create_dir_all(dir).context("create", dir)?;

    let parent = match dir.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => Path::new("/"),
    };
    match disk.sync_dir(parent) {
        // An existing directory need not be synced. The process may lack access to the parent, or
        // the parent's file system may be read-only and support no sync.
        Err(error)
            if already_exists
                && matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput
                ) =>
        {
            Ok(())
        }
        result => result.context("sync", parent),
    }
}

/// Rejects entries that could not be read back.
fn check_entries(entries: &[Entry]) -> Result<(), WalError> {
    for entry in entries {
        let problem = if entry.term.0 == 0 || entry.index.0 == 0 {
            "no term or index"
        } else if entry.kind != EntryKind::Normal && entry.data.is_empty() {
            // Such an entry looks like a damaged hard state. etcd never writes one.
            "a change of the configuration without data"
        } else {
            continue;
        };
        return Err(WalError::Invalid(format!("the entry at index {} has {problem}", entry.index)));
    }
    Ok(())
}

pub(crate) fn lock_file(file: &dyn File, path: &Path) -> Result<(), WalError> {
    let has_lock = file.try_lock(LockKind::OpenFileDescription).context("lock", path)?;
    if has_lock { Ok(()) } else { Err(WalError::Locked { file: path.to_owned() }) }
}

/// Number of bytes per read and write when copying part of a segment.
const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// Prepares the last segment for appending: writes the missing bytes of completed records, zeroes
/// everything after the last record, and syncs. Returns the path of the backup, if the tail was
/// torn and a backup was made.
///
/// Zeroing keeps the leftovers of two crashes from mixing. The sync is needed because after a
/// process crash the records may be only in the page cache, while the caller treats them as
/// durable.
pub(crate) fn repair_segment_tail(
    disk: &dyn Disk,
    dir: &Path,
    last_segment: &Segment,
    end: &SegmentEnd,
) -> Result<Option<PathBuf>, WalError> {
    let Segment { file, path, .. } = last_segment;
    let mut backup_path = None;
    if let Some(torn_tail) = &end.torn_tail {
        let broken_path = last_segment.backup_path();
        let backup_len = torn_tail.offset + torn_tail.bytes;
        // The backup is optional, because the torn bytes were never acknowledged. The member must
        // be able to start on a nearly full disk, and must not fill it.
        let free_bytes = disk.fs_stats(dir).map_or(u64::MAX, |stats| stats.free);
        if free_bytes >= backup_len + DISK_HEADROOM_BYTES {
            match back_up_torn_segment(disk, dir, last_segment, &broken_path, backup_len) {
                Ok(()) => backup_path = Some(broken_path),
                Err(error) if error.is_disk_full() => {
                    let _ = disk.remove_file(&broken_path);
                }
                Err(error) => return Err(error),
            }
        }
    }

    for patch in &end.completions {
        file.write_at(patch.offset, &patch.bytes).context("write", path)?;
    }
    match rewrite_range(last_segment, end.last_save_offset..end.offset) {
        // Ignore a full disk, because the member must still start. On a copy-on-write file system,
        // even an overwrite needs free space.
        Err(error) if error.is_disk_full() => {}
        result => result?,
    }

    let marker_path = lost_end::repair_marker_path(last_segment, end.offset);
    if end.has_trailing_data {
        remove_trailing_data(disk, dir, last_segment, end.offset, &marker_path)?;
    }
    file.sync().context("sync", path)?;

    // The marker may also be left from an interrupted repair.
    let has_spare_bytes = file.len().context("measure", path)? > end.offset;
    if has_spare_bytes && disk.metadata(&marker_path).context("look at", &marker_path)?.is_some() {
        disk.remove_file(&marker_path).context("remove", &marker_path)?;
    }
    disk.sync_dir(dir).context("sync", dir)?;
    Ok(backup_path)
}

/// Replaces everything after `records_end` with zeros, by truncating the segment and extending it
/// again. The marker explains the short file if a crash comes in between.
fn remove_trailing_data(
    disk: &dyn Disk,
    dir: &Path,
    segment: &Segment,
    records_end: u64,
    marker_path: &Path,
) -> Result<(), WalError> {
    // The member must start even on a full disk.
    let ignore_full_disk = |result: Result<(), WalError>| match result {
        Err(error) if error.may_retry() => Ok(()),
        result => result,
    };

    if disk.metadata(marker_path).context("look at", marker_path)?.is_none() {
        let marker = disk.open(marker_path, OpenMode::CreateNew).context("create", marker_path);
        ignore_full_disk(marker.map(drop))?;
    }
    disk.sync_dir(dir).context("sync", dir)?;

    let Segment { file, path, .. } = segment;
    let len = file.len().context("measure", path)?;
    file.set_len(records_end).context("cut", path)?;
    ignore_full_disk(file.allocate(len).context("reserve space for", path))
}

/// Rewrites a range of a segment with its current bytes. After a failed sync, the page cache still
/// returns these bytes but considers them clean, so no later sync would write them.
fn rewrite_range(segment: &Segment, range: Range<u64>) -> Result<(), WalError> {
    let Segment { file, path, .. } = segment;
    for offset in range.clone().step_by(COPY_CHUNK_BYTES as usize) {
        let mut chunk = vec![0; COPY_CHUNK_BYTES.min(range.end - offset) as usize];
        file.read_exact_at(offset, &mut chunk).context("read", path)?;
        file.write_at(offset, &chunk).context("write", path)?;
    }
    Ok(())
}

/// Durably copies the first `len` bytes of the segment to `path`, replacing any existing file.
fn back_up_torn_segment(
    disk: &dyn Disk,
    dir: &Path,
    last_segment: &Segment,
    path: &Path,
    len: u64,
) -> Result<(), WalError> {
    if disk.metadata(path).context("look at", path)?.is_some() {
        disk.remove_file(path).context("remove", path)?;
    }

    let file = disk.open(path, OpenMode::CreateNew).context("create", path)?;
    for offset in (0..len).step_by(COPY_CHUNK_BYTES as usize) {
        let mut chunk = vec![0; COPY_CHUNK_BYTES.min(len - offset) as usize];
        last_segment.file.read_exact_at(offset, &mut chunk).context("read", &last_segment.path)?;
        file.write_at(offset, &chunk).context("write", path)?;
    }

    file.sync().context("sync", path)?;
    disk.sync_dir(dir).context("sync", dir)
}
