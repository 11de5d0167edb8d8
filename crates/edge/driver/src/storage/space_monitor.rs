//! Free disk space, as the writers and periodic checks find it.
//!
//! A full disk is not a broken one. A writer that finds the disk full reports it here, gives up the
//! [reserve](crate::storage::reserve), and tries again. Meanwhile the `background` thread raises
//! NOSPACE, so that clients get a clear error and promised writes still fit. The thread clears the
//! alarm when there is space again. Free space below the low-water mark has the effect of a full
//! disk.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstay_env::{Disk, FsStats};

use crate::storage::reserve::Reserve;

/// State shared by the writers and the thread that raises the alarm. The default has no disk to
/// check, and only stores what writers report.
#[derive(Clone, Default)]
pub(crate) struct SpaceMonitor(Arc<SpaceState>);

#[derive(Default)]
struct SpaceState {
    dirs: Option<MemberDirs>,
    db_full: AtomicBool,
    log_full: AtomicBool,
    log_waits: AtomicBool,
    below_low_mark: AtomicBool,
    reserve_used_up: AtomicBool,
    /// Free bytes at the last check.
    free: AtomicU64,
}

/// The folders of the member's files, with their disk.
pub(crate) struct MemberDirs {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) reserve: Reserve,
    /// The folder of the db, on the reserve's file system.
    pub(crate) folder: PathBuf,
    /// The folder of the log, if it may be on another file system.
    pub(crate) log_folder: Option<PathBuf>,
}

/// The writer that found the disk full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskUser {
    Db,
    Log,
}

impl SpaceMonitor {
    /// Creates the state for a member that has just started, and checks the disk.
    pub(crate) fn new(dirs: MemberDirs) -> SpaceMonitor {
        // The reserve was used up before a restart, which does not make the disk any larger.
        let spent = dirs.reserve.is_used_up() && dirs.reserve.has_raised_nospace();
        let state = SpaceState {
            reserve_used_up: AtomicBool::new(spent),
            dirs: Some(dirs),
            ..SpaceState::default()
        };
        let space = SpaceMonitor(Arc::new(state));
        space.refresh();
        space
    }

    /// Records whether the db cannot grow. Returns whether the value has changed.
    pub(crate) fn set_db_full(&self, full: bool) -> bool {
        self.0.db_full.swap(full, Ordering::AcqRel) != full
    }

    /// Returns whether the db could not grow.
    pub(crate) fn is_db_full(&self) -> bool {
        self.0.db_full.load(Ordering::Acquire)
    }

    /// Records whether the log will soon lack space. Returns whether the value has changed.
    pub(crate) fn set_log_full(&self, full: bool) -> bool {
        self.0.log_full.swap(full, Ordering::AcqRel) != full
    }

    /// Records whether records of the log wait for space. Returns whether the value has changed.
    pub(crate) fn set_log_waiting(&self, waits: bool) -> bool {
        // Called for every write, and a load is cheaper than a swap.
        self.0.log_waits.load(Ordering::Acquire) != waits
            && self.0.log_waits.swap(waits, Ordering::AcqRel) != waits
    }

    /// Returns whether records of the log wait for space.
    pub(crate) fn is_log_waiting(&self) -> bool {
        self.0.log_waits.load(Ordering::Acquire)
    }

    /// Returns whether the reserve is used up.
    pub(crate) fn is_reserve_used_up(&self) -> bool {
        self.0.reserve_used_up.load(Ordering::Acquire)
    }

    /// Returns whether writes that make the store grow have to be refused.
    pub(crate) fn is_full(&self) -> bool {
        let state = &*self.0;
        [
            &state.db_full,
            &state.log_full,
            &state.log_waits,
            &state.below_low_mark,
            &state.reserve_used_up,
        ]
        .iter()
        .any(|cell| cell.load(Ordering::Acquire))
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
        if writing == DiskUser::Log && dirs.log_folder.is_some() {
            return false;
        }
        let freed = dirs.reserve.release();
        if freed > 0 {
            self.0.reserve_used_up.store(true, Ordering::Release);
            tracing::warn!(
                path = %dirs.reserve.path().display(),
                "freed-bytes" = freed,
                "the disk is full: gave up the reserve"
            );
        }
        freed > 0
    }

    /// Checks the free space, and refills the reserve when there is enough.
    pub(crate) fn refresh(&self) {
        let Some(dirs) = &self.0.dirs else { return };
        let Some(fs_stats) = dirs.fs_stats(&dirs.folder) else { return };
        self.0.free.store(fs_stats.free, Ordering::Relaxed);
        self.check_watermarks(dirs, fs_stats);
        // A writer that stalls may set the flag after the reserve was filled again.
        let was_flagged = self.is_reserve_used_up();
        let is_filled = !dirs.reserve.is_used_up() || dirs.reserve.refill(fs_stats);
        if was_flagged && is_filled && self.0.reserve_used_up.swap(false, Ordering::AcqRel) {
            tracing::info!(
                path = %dirs.reserve.path().display(),
                bytes = dirs.reserve.reserved_bytes(),
                "there is space on the disk again: refilled the reserve"
            );
        }
    }

    fn check_watermarks(&self, dirs: &MemberDirs, fs_stats: FsStats) {
        let Some(marks) = dirs.reserve.watermarks(fs_stats) else { return };
        let mut found = vec![(&dirs.folder, fs_stats, marks)];
        if let Some(folder) = &dirs.log_folder
            && let Some(fs_stats) = dirs.fs_stats(folder)
            && let Some(marks) = dirs.reserve.watermarks(fs_stats)
        {
            found.push((folder, fs_stats, marks));
        }
        let low = &self.0.below_low_mark;
        if let Some((folder, fs_stats, marks)) = found.iter().find(|(_, r, m)| r.free < m.low) {
            if !low.swap(true, Ordering::AcqRel) {
                tracing::warn!(
                    path = %folder.display(),
                    "free-bytes" = fs_stats.free,
                    "low-water-bytes" = marks.low,
                    "the disk is nearly full: refusing writes that make the store grow"
                );
            }
        } else if found.iter().all(|(_, fs_stats, marks)| fs_stats.free >= marks.high)
            && low.swap(false, Ordering::AcqRel)
        {
            tracing::info!(
                path = %dirs.folder.display(),
                "free-bytes" = fs_stats.free,
                "the disk is no longer nearly full"
            );
        }
    }

    /// Returns whether this member has raised NOSPACE for its disk.
    pub(crate) fn has_raised_nospace(&self) -> bool {
        self.0.dirs.as_ref().is_some_and(|dirs| dirs.reserve.has_raised_nospace())
    }

    /// Records whether this member has raised NOSPACE for its disk.
    pub(crate) fn set_nospace_raised(&self, raised: bool) {
        if let Some(dirs) = &self.0.dirs {
            dirs.reserve.set_nospace_raised(raised);
        }
    }
}

impl MemberDirs {
    fn fs_stats(&self, folder: &Path) -> Option<FsStats> {
        // Without an answer from the file system there are no watermarks, but writers still find a
        // full disk.
        self.disk.fs_stats(folder).ok()
    }
}
