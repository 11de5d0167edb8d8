//! Tracks whether the disk is full, based on failed writes and periodic checks.
//!
//! A disk counts as full from a failed allocation until a test allocation succeeds. File system
//! statistics only suggest when to test, because they ignore quotas and the blocks reserved for
//! root. A writer that runs out of space reports it here, releases the
//! [reserve](crate::storage::reserve), and retries. The `background` thread
//! [reacts to a full disk](crate::leader::full_disk).

#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstay_env::{Disk, FsStats, OpenMode};
use mainstay_events::EventSink;
use mainstay_types::limits::{DISK_FULL_BYTES, DISK_HEADROOM_BYTES};
use parking_lot::Mutex;

use crate::storage::reserve::DiskReserve;

/// Name of the temporary file that is allocated to test for free space.
const PROBE_FILE: &str = "tmp.room";
/// Every Nth check tries an allocation even if the statistics show too little space.
/// This must be rare, because a failed allocation briefly uses up the last blocks.
const CHECKS_PER_FORCED_PROBE: u64 = 10;

/// Disk space state shared by the log thread, the committer and the `background` thread.
///
/// The default value has no disk to check, and only stores what the writers report.
#[derive(Clone, Default)]
pub(crate) struct SpaceMonitor(Arc<SpaceState>);

#[derive(Default)]
struct SpaceState {
    dirs: Option<MemberDirs>,
    events: EventSink,
    is_db_full: AtomicBool,
    is_log_waiting: AtomicBool,
    /// Size of the allocation that must succeed before the disk stops counting as full, or 0.
    needed_bytes: AtomicU64,
    /// Free bytes at the last check.
    free_bytes: AtomicU64,
    check_count: AtomicU64,
    /// Held while the probe file exists.
    probe_lock: Mutex<()>,
}

/// The member's directories to monitor, with their disk and reserve.
pub(crate) struct MemberDirs {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) reserve: DiskReserve,
    /// The directory of the database, on the reserve's file system.
    pub(crate) db_directory: PathBuf,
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
    /// Creates the monitor at startup and runs the first check.
    pub(crate) fn new(dirs: MemberDirs, events: EventSink) -> SpaceMonitor {
        for directory in dirs.directories() {
            // The file exists only after a crash during a probe.
            let _ = dirs.disk.remove_file(&directory.join(PROBE_FILE));
        }

        let state = SpaceState { dirs: Some(dirs), events, ..SpaceState::default() };
        let monitor = SpaceMonitor(Arc::new(state));
        monitor.refresh();
        monitor
    }

    /// Records whether the last commit ran out of space. Returns whether the value changed.
    pub(crate) fn set_db_full(&self, is_full: bool) -> bool {
        self.set_blocked_flag(&self.0.is_db_full, is_full)
    }

    /// Returns whether the last commit ran out of space.
    pub(crate) fn is_db_full(&self) -> bool {
        self.0.is_db_full.load(Ordering::Acquire)
    }

    /// Records whether log writes are waiting for space. Returns whether the value changed.
    pub(crate) fn set_log_waiting(&self, is_waiting: bool) -> bool {
        self.set_blocked_flag(&self.0.is_log_waiting, is_waiting)
    }

    /// Returns whether log writes are waiting for space.
    pub(crate) fn is_log_waiting(&self) -> bool {
        self.0.is_log_waiting.load(Ordering::Acquire)
    }

    fn set_blocked_flag(&self, flag: &AtomicBool, is_blocked: bool) -> bool {
        if is_blocked {
            self.0.needed_bytes.fetch_max(DISK_FULL_BYTES, Ordering::AcqRel);
        }

        // This runs for every write, so avoid the more expensive swap if nothing changes.
        if flag.load(Ordering::Acquire) == is_blocked {
            return false;
        }
        flag.swap(is_blocked, Ordering::AcqRel) != is_blocked
    }

    /// Returns whether the reserve has been released and not yet refilled.
    pub(crate) fn is_reserve_used_up(&self) -> bool {
        self.0.dirs.as_ref().is_some_and(|dirs| dirs.reserve.is_used_up())
    }

    /// Returns whether a new log segment would consume the space freed by releasing the reserve.
    pub(crate) fn is_wal_low_on_space(&self) -> bool {
        let shares_disk = |dirs: &MemberDirs| {
            let Some(log_directory) = &dirs.log_directory else { return true };

            // Compare sizes rather than device numbers, which differ between subvolumes of a disk.
            let db_stats = dirs.disk.fs_stats(&dirs.db_directory).ok();
            let log_stats = dirs.disk.fs_stats(log_directory).ok();
            db_stats.zip(log_stats).is_none_or(|(db_stats, log_stats)| {
                db_stats.total == log_stats.total
                    && db_stats.free.abs_diff(log_stats.free) < DISK_HEADROOM_BYTES
            })
        };
        self.is_reserve_used_up() && self.0.dirs.iter().all(shares_disk)
    }

    /// Returns whether the database's disk or the log's disk is full.
    pub(crate) fn is_full(&self) -> bool {
        self.needed_bytes() > 0 || self.is_reserve_used_up() || self.is_writer_blocked()
    }

    fn needed_bytes(&self) -> u64 {
        self.0.needed_bytes.load(Ordering::Acquire)
    }

    fn is_writer_blocked(&self) -> bool {
        self.is_db_full() || self.is_log_waiting()
    }

    /// Returns how many bytes were free at the last check.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.0.free_bytes.load(Ordering::Relaxed)
    }

    /// Returns the current size of the reserve in bytes.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.0.dirs.as_ref().map_or(0, |dirs| dirs.reserve.reserved_bytes())
    }

    /// Releases the reserve for a writer that ran out of space. Returns whether any was freed.
    pub(crate) fn release_reserve(&self, user: DiskUser) -> bool {
        let Some(dirs) = &self.0.dirs else { return false };
        if user == DiskUser::Log && dirs.log_directory.is_some() {
            return false;
        }

        let freed_bytes = dirs.reserve.release();
        if freed_bytes > 0 {
            mainstay_events::emit!(
                self.0.events,
                Disk,
                warn,
                path = %dirs.reserve.path().display(),
                "freed-bytes" = freed_bytes,
                "the disk is full: released the reserve"
            );
        }
        freed_bytes > 0
    }

    /// Checks that the log can grow, when its last segment is almost full.
    ///
    /// Without a reserve, the disk must count as full while that segment still has space for the
    /// NOSPACE alarm and for deletions.
    pub(crate) fn check_log_headroom(&self) {
        let Some(dirs) = &self.0.dirs else { return };
        // With a used-up reserve, the disk already counts as full.
        let has_reserve = dirs.log_directory.is_none()
            && (dirs.reserve.reserved_bytes() > 0 || dirs.reserve.is_used_up());
        if !has_reserve && self.needed_bytes() < DISK_HEADROOM_BYTES {
            self.mark_full_if_allocation_fails(
                dirs,
                dirs.log_or_db_directory(),
                DISK_HEADROOM_BYTES,
            );
        }
    }

    /// Checks whether the disk has become full or has space again, and refills the reserve.
    pub(crate) fn refresh(&self) {
        let Some(dirs) = &self.0.dirs else { return };
        let check_number = self.0.check_count.fetch_add(1, Ordering::Relaxed);
        let is_forced_probe = check_number.is_multiple_of(CHECKS_PER_FORCED_PROBE);
        let fs_stats = dirs.fs_stats(&dirs.db_directory);
        self.0.free_bytes.store(fs_stats.free, Ordering::Relaxed);
        if self.is_writer_blocked() {
            return;
        }

        let read_free_bytes = |directory: &Path| dirs.fs_stats(directory).free;
        let needed_bytes = self.needed_bytes();
        if needed_bytes > 0 {
            let has_space = |directory: &Path| {
                let bytes = if directory == dirs.log_or_db_directory() {
                    needed_bytes
                } else {
                    DISK_FULL_BYTES
                };
                (is_forced_probe || read_free_bytes(directory) >= bytes)
                    && !self.allocation_fails(dirs, directory, bytes)
            };
            if !dirs.directories().all(has_space) {
                return;
            }

            // Keep any larger requirement that the log thread has reported in the meantime.
            let _ = self.0.needed_bytes.compare_exchange(
                needed_bytes,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
        } else {
            for directory in dirs.directories() {
                if read_free_bytes(directory) < DISK_FULL_BYTES {
                    self.mark_full_if_allocation_fails(dirs, directory, DISK_FULL_BYTES);
                }
            }
        }

        let was_used_up = dirs.reserve.is_used_up();
        let should_fill = is_forced_probe
            || (was_used_up && fs_stats.free >= dirs.reserve.needed_bytes(fs_stats));
        if !should_fill {
            return;
        }

        let fill_result = dirs.reserve.fill(fs_stats);
        if fill_result.is_ok() && was_used_up && !self.is_reserve_used_up() {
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

    fn mark_full_if_allocation_fails(&self, dirs: &MemberDirs, directory: &Path, bytes: u64) {
        if self.allocation_fails(dirs, directory, bytes) {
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

    /// Tries to allocate `bytes` in `directory`, and returns whether that fails for lack of space.
    /// Other errors, such as running out of file descriptors, are ignored.
    fn allocation_fails(&self, dirs: &MemberDirs, directory: &Path, bytes: u64) -> bool {
        let _probe_guard = self.0.probe_lock.lock();
        let path = directory.join(PROBE_FILE);
        let result =
            dirs.disk.open(&path, OpenMode::CreateNew).and_then(|file| file.allocate(bytes));

        // The file may not exist. If removing it fails, the next probe or startup tries again.
        let _ = dirs.disk.remove_file(&path);
        result.is_err_and(|error| {
            matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        })
    }
}

impl MemberDirs {
    fn log_or_db_directory(&self) -> &Path {
        self.log_directory.as_ref().unwrap_or(&self.db_directory)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        [Some(&self.db_directory), self.log_directory.as_ref()]
            .into_iter()
            .flatten()
            .map(PathBuf::as_path)
    }

    /// Returns the file system statistics. If they are unavailable, returns zeros, which makes
    /// every check try an allocation.
    fn fs_stats(&self, directory: &Path) -> FsStats {
        self.disk.fs_stats(directory).unwrap_or_default()
    }
}
