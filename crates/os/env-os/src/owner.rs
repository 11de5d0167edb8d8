//! Files that root creates in another user's directory belong to that user.
//!
//! Otherwise one command under `sudo` would leave files that the member cannot open.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use rustix::thread::{CapabilitySet, capabilities};

/// Mode of new files (etcd, `fileutil.PrivateFileMode`).
pub(crate) const FILE_MODE: u32 = 0o600;
/// Mode of new directories (etcd, `fileutil.PrivateDirMode`).
const DIRECTORY_MODE: u32 = 0o700;

/// Gives a file or directory that root has just created the owner of the directory that has it.
pub fn inherit_owner(file: &File) {
    let inherit = || {
        // Without this capability, root could no longer open what it has given away.
        if !capabilities(None)?.effective.contains(CapabilitySet::DAC_OVERRIDE) {
            return Ok(());
        }
        // The path of the descriptor has no symbolic link, by which the other user could have led
        // the file into a directory of root.
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let directory = fs::metadata(path.parent().unwrap_or(&path))?;
        let own = file.metadata()?;
        if directory.uid() == 0 || own.uid() != 0 || own.is_file() && own.nlink() > 1 {
            return Ok(());
        }
        fchown(file, Some(directory.uid()), Some(directory.gid()))
    };
    if rustix::process::geteuid().is_root() {
        // Some file systems have no owners.
        let _: io::Result<()> = inherit();
    }
}

/// Creates or empties a file for writing. Only its owner may read a new one.
///
/// # Errors
/// The system refuses.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(FILE_MODE);
    options.open(path).inspect(inherit_owner)
}

/// Creates a directory and its missing parents, which only their owner may enter.
///
/// # Errors
/// The system refuses.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    let is_missing = |it: &&Path| !it.as_os_str().is_empty() && !it.exists();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)?;
    missing.into_iter().rev().flat_map(File::open).for_each(|made| inherit_owner(&made));
    Ok(())
}
