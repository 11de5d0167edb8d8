//! Transfers ownership of files that root creates in another user's directory to that user.
//!
//! Otherwise one command under `sudo` would leave files that the member cannot open.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{Stat, fstat, stat};
use rustix::thread::{CapabilitySet, capabilities};

/// Mode of new files (etcd, `fileutil.PrivateFileMode`).
pub(crate) const FILE_MODE: u32 = 0o600;
/// Mode of new directories (etcd, `fileutil.PrivateDirMode`).
pub(crate) const DIRECTORY_MODE: u32 = 0o700;

/// Changes the owner of a newly created file or directory to the owner of its parent directory.
/// Does nothing unless the process runs as root.
pub fn inherit_owner(file: &File) {
    if can_give_files_away() {
        // Errors are ignored, because some file systems do not support ownership.
        let _ = stat_parent(file).and_then(|parent| chown_to_parent_owner(file, &parent));
    }
}

/// Like [`inherit_owner`], for a file that was created in the open directory `parent`.
pub(crate) fn inherit_owner_from(parent: BorrowedFd<'_>, file: &File) {
    if can_give_files_away()
        && let Ok(parent) = fstat(parent)
    {
        let _ = chown_to_parent_owner(file, &parent);
    }
}

fn can_give_files_away() -> bool {
    // Without this capability, root could no longer open the file after changing its owner.
    rustix::process::geteuid().is_root()
        && capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::DAC_OVERRIDE))
}

fn stat_parent(file: &File) -> io::Result<Stat> {
    // Use the descriptor's resolved path. The other user could have planted a symbolic link in the
    // original path to redirect the file into a directory that root owns.
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    Ok(stat(path.parent().unwrap_or(&path))?)
}

fn chown_to_parent_owner(file: &File, parent: &Stat) -> io::Result<()> {
    let metadata = file.metadata()?;
    let is_hard_linked = metadata.is_file() && metadata.nlink() > 1;
    if parent.st_uid == 0 || metadata.uid() != 0 || is_hard_linked {
        return Ok(());
    }

    fchown(file, Some(parent.st_uid), Some(parent.st_gid))
}

/// Creates a file with mode 0600, or truncates an existing one, and opens it for writing.
///
/// # Errors
/// Fails if the file cannot be created or opened.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(FILE_MODE);
    let file = options.open(path)?;
    inherit_owner(&file);
    Ok(file)
}

/// Creates a directory and its missing parents with mode 0700.
///
/// # Errors
/// Fails if one of the directories cannot be created.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing_dirs: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)?;
    // Go from the top down, so that each directory inherits its parent's new owner.
    for directory in missing_dirs.into_iter().rev().flat_map(File::open) {
        inherit_owner(&directory);
    }
    Ok(())
}
