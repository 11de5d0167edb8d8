//! Temporary files, which have the plain db. They have no name, so no other user can open them, and
//! they go away however the program ends.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mainstay_env_os::inherit_owner;
use rustix::fs::{AtFlags, CWD, linkat};

use crate::data_dir::directory_of;

/// A file without a name.
pub(crate) struct ScratchFile {
    pub(crate) file: File,
    /// Opens the file again, within this process.
    pub(crate) path: PathBuf,
}

impl ScratchFile {
    /// Creates a file on the disk of `directory`, or else of `TMPDIR`.
    pub(crate) fn new(directory: Option<&Path>) -> anyhow::Result<ScratchFile> {
        let directory = directory.map_or_else(std::env::temp_dir, Path::to_owned);
        let create = || {
            let file = tempfile::tempfile_in(&directory)?;
            file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
            io::Result::Ok(file)
        };
        let why = || format!("cannot create a temporary file in {}", directory.display());
        let file = create().with_context(why)?;
        Ok(ScratchFile { path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(), file })
    }

    /// Creates a file that will get a name which nothing has yet.
    pub(crate) fn for_name(name: &Path) -> anyhow::Result<ScratchFile> {
        ensure!(!name.exists(), "{} already exists", name.display());
        ScratchFile::new(Some(directory_of(name)))
    }

    /// Syncs the file, and gives it a name that nothing has.
    pub(crate) fn give_name(self, name: &Path) -> anyhow::Result<()> {
        let link = || {
            inherit_owner(&self.file);
            self.file.sync_all()?;
            if linkat(CWD, &self.path, CWD, name, AtFlags::SYMLINK_FOLLOW).is_err() {
                // NFS and others cannot name such a file.
                let mut copy =
                    tempfile::Builder::new().suffix(".part").tempfile_in(directory_of(name))?;
                inherit_owner(copy.as_file());
                io::copy(&mut File::open(&self.path)?, &mut copy)?;
                copy.as_file().sync_all()?;
                copy.persist_noclobber(name)?;
            }
            mainstay_env_os::sync_directory_if_supported(directory_of(name))
        };
        link().with_context(|| format!("{} cannot be written", name.display()))
    }
}
