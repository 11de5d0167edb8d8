//! Divergence marker: blocks startup after a leader has contradicted committed entries.
//!
//! Without the marker, a service manager would keep restarting the member. Once the leader had
//! compacted the conflicting entries, it would send a snapshot, and that snapshot would overwrite
//! the only copy of some acknowledged writes.
//!
//! The marker is the file `member/mainstay/diverged`. It is empty, so that it fits on a full disk.

use std::io;
use std::path::PathBuf;

use mainstay_env::{Disk, OpenMode};

use crate::RuntimeOptions;
use crate::startup::damage_marker::clear_marker;
use crate::startup::error::{BootError, disk_error};

fn marker_path(options: &RuntimeOptions) -> PathBuf {
    options.layout().divergence_marker()
}

/// Creates the marker durably.
pub(crate) fn write_marker(disk: &dyn Disk, options: &RuntimeOptions) -> Result<(), BootError> {
    let path = marker_path(options);
    let create_marker = || {
        let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        disk.create_dir_all(directory)?;
        disk.open(&path, OpenMode::CreateNew)?.sync()?;
        disk.sync_dir(directory)?;
        disk.sync_dir(&options.member_dir())
    };
    create_marker().map_err(disk_error("write the marker at", &path))
}

/// Fails if the marker exists. With `--force-new-cluster`, removes the marker instead.
pub(crate) fn ensure_not_diverged(
    disk: &dyn Disk,
    options: &RuntimeOptions,
) -> Result<(), BootError> {
    let path = marker_path(options);
    if disk.metadata(&path).map_err(disk_error("look at", &path))?.is_none() {
        return Ok(());
    }
    if options.force_new_cluster {
        return clear_marker(disk, &path).map_err(disk_error("remove", &path));
    }
    Err(BootError::Diverged(path))
}
