//! Divergence marker: keeps a member from starting after a leader contradicted its committed entries.
//!
//! Without it, a service manager would restart the member until the others had compacted the
//! evidence, and their snapshot would overwrite the only copy of acknowledged writes.
//!
//! The marker is the file `member/mainstay/diverged`. It is empty, so that it fits on a full disk.

use std::io;
use std::path::PathBuf;

use mainstay_env::{Disk, OpenMode};

use crate::Options;
use crate::startup::damage_marker::clear_marker;
use crate::startup::error::{BootError, disk_error};

fn path(options: &Options) -> PathBuf {
    options.layout().divergence_marker()
}

/// Creates the marker durably.
pub(crate) fn write(disk: &dyn Disk, options: &Options) -> Result<(), BootError> {
    let path = path(options);
    let create = || {
        let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        disk.create_dir_all(directory)?;
        disk.open(&path, OpenMode::CreateNew)?.sync()?;
        disk.sync_dir(directory)?;
        disk.sync_dir(&options.member_dir())
    };
    create().map_err(disk_error("write the marker at", &path))
}

/// Fails if there is a marker, unless the member is about to leave its cluster.
pub(crate) fn check(disk: &dyn Disk, options: &Options) -> Result<(), BootError> {
    let path = path(options);
    if disk.metadata(&path).map_err(disk_error("look at", &path))?.is_none() {
        return Ok(());
    }
    if options.force_new_cluster {
        return clear_marker(disk, &path).map_err(disk_error("remove", &path));
    }
    Err(BootError::Diverged(path))
}
