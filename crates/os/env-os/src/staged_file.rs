//! Replaces a file atomically, so that a crash leaves either its old or its new contents.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::open_directory::create_in_place_of;
use crate::{inherit_owner, sync_directory_if_supported};

/// Replaces a file atomically and durably. Only its owner can read it; see [`inherit_owner`].
///
/// # Errors
/// Fails on any I/O error. The file then has its old or its new contents.
pub fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let staged_file = StagedFile::write(path, |file| {
        inherit_owner(file);
        file.write_all(contents)
    })?;
    staged_file.commit()?;
    sync_directory_if_supported(std::path::absolute(path)?.with_file_name(""))
}

/// The new contents of a file, synced under a temporary name. Dropping it deletes them.
#[derive(Debug)]
pub struct StagedFile {
    temp_path: PathBuf,
    path: PathBuf,
    is_committed: bool,
}

impl StagedFile {
    /// Creates a file with mode 0600 next to `path`, lets `fill` write it, and syncs it.
    ///
    /// # Errors
    /// Fails if `fill` does, or if the file cannot be created or synced.
    pub fn write(
        path: &Path,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> io::Result<StagedFile> {
        // The name is fixed, so that the next attempt replaces what an interrupted one has left.
        // It starts with a dot, so that the kubelet ignores it.
        let mut temp_name = OsString::from(".");
        temp_name.push(path.file_name().ok_or(io::ErrorKind::InvalidFilename)?);
        temp_name.push(".new");
        let temp_path = path.with_file_name(temp_name);

        let mut file = create_in_place_of(&temp_path)?;
        let staged_file = StagedFile { temp_path, path: path.to_owned(), is_committed: false };
        fill(&mut file)?;
        file.sync_all()?;
        Ok(staged_file)
    }

    /// Returns where the new contents are until the commit.
    pub fn temp_path(&self) -> &Path {
        &self.temp_path
    }

    /// Puts the new contents in place. That is durable once the caller has synced the directory.
    ///
    /// # Errors
    /// Fails if the file cannot be renamed.
    pub fn commit(mut self) -> io::Result<()> {
        fs::rename(&self.temp_path, &self.path)?;
        self.is_committed = true;
        Ok(())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.is_committed {
            // The file may have filled the disk. If this fails, the next attempt replaces it.
            let _ = fs::remove_file(&self.temp_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn replace_file_follows_no_link_at_either_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let other_path = dir.path().join("other");
        fs::write(&other_path, "other").unwrap();
        symlink(&other_path, &path).unwrap();
        symlink(&other_path, dir.path().join(".file.new")).unwrap();

        replace_file(&path, b"new").unwrap();

        assert_eq!(fs::read_to_string(&other_path).unwrap(), "other");
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::symlink_metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn failed_or_dropped_staging_leaves_only_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old").unwrap();

        let error = StagedFile::write(&path, |_| Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        drop(StagedFile::write(&path, |file| file.write_all(b"new")).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
    }
}
