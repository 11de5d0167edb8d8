//! Temporary files that hold an unencrypted database. They are anonymous, so other users cannot
//! open them, and they disappear no matter how the process exits.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mainstay_env_os::{GuardedDisk, inherit_owner};
use rustix::fs::{AtFlags, CWD, linkat};

use crate::data_dir::parent_dir;

/// An anonymous temporary file.
pub(crate) struct ScratchFile {
    pub(crate) file: File,
    /// A path under `/proc/self/fd` through which this process can reopen the file.
    pub(crate) path: PathBuf,
}

impl ScratchFile {
    /// Creates a temporary file in `directory`, which defaults to `TMPDIR`.
    pub(crate) fn new(directory: Option<&Path>) -> anyhow::Result<ScratchFile> {
        let directory = directory.map_or_else(std::env::temp_dir, Path::to_owned);
        let create_file = || {
            let file = tempfile::tempfile_in(GuardedDisk.pin(&directory)?.path())?;
            file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
            io::Result::Ok(file)
        };

        let file = create_file().with_context(|| {
            format!("cannot create a temporary file in {}", directory.display())
        })?;
        Ok(ScratchFile { path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(), file })
    }

    /// Creates a file that will later be persisted at `destination`, which must not exist yet.
    pub(crate) fn for_destination(destination: &Path) -> anyhow::Result<ScratchFile> {
        ensure!(!destination.exists(), "{} already exists", destination.display());
        ScratchFile::new(Some(parent_dir(destination)))
    }

    /// Syncs the file and links it at `destination`, which must not exist yet.
    pub(crate) fn persist(self, destination: &Path) -> anyhow::Result<()> {
        let sync_and_link = || {
            let directory = GuardedDisk.pin(parent_dir(destination))?;
            let destination = directory.path().join(destination.file_name().unwrap_or_default());
            inherit_owner(&self.file);
            self.file.sync_all()?;
            if linkat(CWD, &self.path, CWD, &destination, AtFlags::SYMLINK_FOLLOW).is_err() {
                // Some file systems, such as NFS, cannot link an anonymous file.
                let mut copy =
                    tempfile::Builder::new().suffix(".part").tempfile_in(directory.path())?;
                inherit_owner(copy.as_file());
                io::copy(&mut File::open(&self.path)?, &mut copy)?;
                copy.as_file().sync_all()?;
                copy.persist_noclobber(destination)?;
            }
            mainstay_env_os::sync_directory_if_supported(directory.path())
        };

        sync_and_link().with_context(|| format!("{} cannot be written", destination.display()))
    }
}
