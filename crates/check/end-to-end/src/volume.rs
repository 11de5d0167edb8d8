//! Data directories on volumes that a test can slow down or hang.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::Path;

use mainstay_volume::{FileSystem, Volume};

/// Only written blocks take memory, so this can exceed what any test needs.
const VOLUME_BYTES: u64 = 4 << 30;

/// Creates `data_dir` as a link to an empty directory on a new ext4 volume. A log file beside the
/// link stays readable while the volume hangs, and after it is gone.
///
/// # Panics
/// Panics without root, or if `data_dir` exists.
pub fn create_data_dir_on_volume(data_dir: &Path) -> Volume {
    let volume = Volume::require(FileSystem::Ext4, VOLUME_BYTES);
    let target = volume.path().join("data");
    DirBuilder::new().mode(0o700).create(&target).expect("the volume is writable");
    symlink(target, data_dir).unwrap_or_else(|error| panic!("{}: {error}", data_dir.display()));
    volume
}
