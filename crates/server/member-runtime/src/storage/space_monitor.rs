//! Tells whether the disk is full, as the writers and periodic checks find it.
//!
//! A disk is full once an allocation has failed, and until the same test passes. The statistics of
//! the file system only say when to try: they count neither a quota nor the blocks kept for root.
//! A writer that finds no space reports it here, gives up the [reserve](crate::storage::reserve),
//! and tries again. The `background` thread [draws the consequences](crate::leader::full_disk).

#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstay_env::{Disk, FsStats, OpenMode};
use mainstay_events::Events;
use mainstay_types::limits::{DISK_FULL_BYTES, DISK_HEADROOM_BYTES};
use parking_lot::Mutex;

use crate::storage::reserve::Reserve;

/// File whose allocation tests whether a directory has room.
const PROBE_FILE: &str = "tmp.room";
/// Checks after which an allocation is tried although the statistics show no room for it. A failed
/// allocation takes the last blocks for a moment, so it must be rare.
const DISTRUST_EVERY: u64 = 10;

/// State shared by the writers and the `background` thread. The default has no disk to check, and
/// only stores what writers report.
#[derive(Clone, Default)]
pub(crate) struct SpaceMonitor(Arc<SpaceState>);

#[derive(Default)]
struct SpaceState {
    dirs: Option<MemberDirs>,
    events: Events,
    db_full: AtomicBool,
    log_waits: AtomicBool,
    /// Size of the allocation that must succeed before the disk stops counting as full, or 0.
    needed_bytes: AtomicU64,
    /// Free bytes at the last check.
    free: AtomicU64,
    checks: AtomicU64,
    /// Held while the probe file exists.
    probing: Mutex<()>,
}

/// The directories of the member's files, with their disk.
pub(crate) struct MemberDirs {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) reserve: Reserve,
    /// The directory of the db, on the reserve's file system.
    pub(crate) directory: PathBuf,
    /// The directory of the log, if it may be on another file system.
    pub(crate) log_directory: Option<PathBuf>,
}

/// The writer that found the disk full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskUser {
    Db,
    Log,
}

impl SpaceMonitor {
    /// Creates the state for a member that has just started, and checks the disk.
    pub(crate) fn new(dirs: MemberDirs, events: Events) -> SpaceMonitor {
        for directory in dirs.directories() {
            // The file exists only after a crash during a probe.
            let _ = dirs.disk.remove_file(&directory.join(PROBE_FILE));
        }
        let state = SpaceState { dirs: Some(dirs), events, ..SpaceState::default() };
        let space = SpaceMonitor(Arc::new(state));
        space.refresh();
        space
    }

    /// Records whether the last commit found no space. Returns whether the value has changed.
    pub(crate) fn set_db_full(&self, full: bool) -> bool {
        self.set_writer(&self.0.db_full, full)
    }

    /// Returns whether the last commit found no space.
    pub(crate) fn is_db_full(&self) -> bool {
        self.0.db_full.load(Ordering::Acquire)
    }

    /// Records whether records of the log wait for space. Returns whether the value has changed.
    pub(crate) fn set_log_waiting(&self, waits: bool) -> bool {
        self.set_writer(&self.0.log_waits, waits)
    }

    /// Returns whether records of the log wait for space.
    pub(crate) fn is_log_waiting(&self) -> bool {
        self.0.log_waits.load(Ordering::Acquire)
    }

    fn set_writer(&self, flag: &AtomicBool, waits: bool) -> bool {
        if waits {
            self.0.needed_bytes.fetch_max(DISK_FULL_BYTES, Ordering::AcqRel);
        }
        // Called for every write, and a load is cheaper than a swap.
        flag.load(Ordering::Acquire) != waits && flag.swap(waits, Ordering::AcqRel) != waits
    }

    /// Returns whether the reserve is used up.
    pub(crate) fn is_reserve_used_up(&self) -> bool {
        self.0.dirs.as_ref().is_some_and(|dirs| dirs.reserve.is_used_up())
    }

    /// Returns whether a new segment of the log would take the space of a reserve that is used up.
    pub(crate) fn is_log_short(&self) -> bool {
        let shares_disk = |dirs: &MemberDirs| {
            let Some(log) = &dirs.log_directory else { return true };
            // Device numbers differ between subvolumes that share their space.
            let [db, log] = [&dirs.directory, log].map(|it| dirs.disk.fs_stats(it).ok());
            db.zip(log).is_none_or(|(db, log)| {
                db.total == log.total && db.free.abs_diff(log.free) < DISK_HEADROOM_BYTES
            })
        };
        self.is_reserve_used_up() && self.0.dirs.iter().all(shares_disk)
    }

    /// Returns whether the disk of the db or that of the log is full.
    pub(crate) fn is_full(&self) -> bool {
        self.needed_bytes() > 0 || self.is_reserve_used_up() || self.writer_waits()
    }

    fn needed_bytes(&self) -> u64 {
        self.0.needed_bytes.load(Ordering::Acquire)
    }

    fn writer_waits(&self) -> bool {
        self.is_db_full() || self.is_log_waiting()
    }

    /// Returns how many bytes were free at the last check.
    pub(crate) fn free(&self) -> u64 {
        self.0.free.load(Ordering::Relaxed)
    }

    /// Returns how many bytes are in reserve.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.0.dirs.as_ref().map_or(0, |dirs| dirs.reserve.reserved_bytes())
    }

    /// Gives up the reserve for a writer that found the disk full. Returns whether any space was
    /// freed.
    pub(crate) fn release_reserve(&self, writing: DiskUser) -> bool {
        let Some(dirs) = &self.0.dirs else { return false };
        if writing == DiskUser::Log && dirs.log_directory.is_some() {
            return false;
        }
        let freed = dirs.reserve.release();
        if freed > 0 {
            mainstay_events::emit!(
                self.0.events,
                Disk,
                warn,
                path = %dirs.reserve.path().display(),
                "freed-bytes" = freed,
                "the disk is full: released the reserve"
            );
        }
        freed > 0
    }

    /// Checks the room of a log whose last segment will soon end. Without a reserve, the disk has
    /// to count as full while the alarm and deletions still fit into that segment.
    pub(crate) fn check_room_of_log(&self) {
        let Some(dirs) = &self.0.dirs else { return };
        // A used-up reserve keeps the disk full by itself.
        let has_reserve = dirs.log_directory.is_none()
            && (dirs.reserve.reserved_bytes() > 0 || dirs.reserve.is_used_up());
        if !has_reserve && self.needed_bytes() < DISK_HEADROOM_BYTES {
            self.check_room(dirs, dirs.log_or_db_directory(), DISK_HEADROOM_BYTES);
        }
    }

    /// Checks whether the disk has become full or has room again, and fills the reserve.
    pub(crate) fn refresh(&self) {
        let Some(dirs) = &self.0.dirs else { return };
        let distrusts =
            self.0.checks.fetch_add(1, Ordering::Relaxed).is_multiple_of(DISTRUST_EVERY);
        let fs_stats = dirs.fs_stats(&dirs.directory);
        self.0.free.store(fs_stats.free, Ordering::Relaxed);
        if self.writer_waits() {
            return;
        }
        let free = |directory: &Path| dirs.fs_stats(directory).free;
        let needed = self.needed_bytes();
        if needed > 0 {
            let has_room = |directory: &Path| {
                let bytes =
                    if directory == dirs.log_or_db_directory() { needed } else { DISK_FULL_BYTES };
                (distrusts || free(directory) >= bytes) && !self.lacks_room(dirs, directory, bytes)
            };
            if !dirs.directories().all(has_room) {
                return;
            }
            // A larger need that the log has reported meanwhile remains.
            let _ = self.0.needed_bytes.compare_exchange(
                needed,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
        } else {
            for directory in
                dirs.directories().filter(|directory| free(directory) < DISK_FULL_BYTES)
            {
                self.check_room(dirs, directory, DISK_FULL_BYTES);
            }
        }
        let was_used_up = dirs.reserve.is_used_up();
        let is_due =
            distrusts || was_used_up && fs_stats.free >= dirs.reserve.needed_bytes(fs_stats);
        if is_due
            && dirs.reserve.fill(fs_stats).is_ok()
            && was_used_up
            && !self.is_reserve_used_up()
        {
            mainstay_events::emit!(
                self.0.events,
                Disk,
                info,
                path = %dirs.reserve.path().display(),
                bytes = dirs.reserve.reserved_bytes(),
                "there is space on the disk again: refilled the reserve"
            );
        }
    }

    fn check_room(&self, dirs: &MemberDirs, directory: &Path, bytes: u64) {
        if self.lacks_room(dirs, directory, bytes) {
            self.0.needed_bytes.fetch_max(bytes, Ordering::AcqRel);
            mainstay_events::emit!(
                self.0.events,
                Disk,
                warn,
                path = %directory.display(),
                "wanted-bytes" = bytes,
                "no space on the disk"
            );
        }
    }

    /// Returns whether a file of `bytes` does not fit into `directory`. Other errors, such as a
    /// lack of file descriptors, say nothing about the disk.
    fn lacks_room(&self, dirs: &MemberDirs, directory: &Path, bytes: u64) -> bool {
        let (_probing, path) = (self.0.probing.lock(), directory.join(PROBE_FILE));
        let probe = dirs.disk.open(&path, OpenMode::CreateNew);
        let allocated = probe.and_then(|file| file.allocate(bytes));
        // The file may not exist. If it stays, the next probe or start removes it.
        let _ = dirs.disk.remove_file(&path);
        allocated.is_err_and(|error| {
            matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        })
    }
}

impl MemberDirs {
    fn log_or_db_directory(&self) -> &Path {
        self.log_directory.as_ref().unwrap_or(&self.directory)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        [Some(&self.directory), self.log_directory.as_ref()]
            .into_iter()
            .flatten()
            .map(PathBuf::as_path)
    }

    /// Returns the statistics of a file system. One without any is probed at each check.
    fn fs_stats(&self, directory: &Path) -> FsStats {
        self.disk.fs_stats(directory).unwrap_or_default()
    }
}
