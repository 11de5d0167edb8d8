//! The cluster's directory on the workstation. Only its owner can read the files.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use mainstay_env_os::{StagedFile, create_private_directory, sync_directory_if_supported};

/// A directory, and the files that are waiting to be written to it.
pub(super) struct OutputDir {
    root: PathBuf,
    pending_files: BTreeMap<PathBuf, String>,
}

impl OutputDir {
    pub(super) fn new(root: &Path) -> Result<OutputDir> {
        let root = std::path::absolute(root).context("--dir")?;
        Ok(OutputDir { root, pending_files: BTreeMap::new() })
    }

    /// Returns the directory's absolute path.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Reads a file, which may still be queued. Returns `None` if it does not exist.
    pub(super) fn read(&self, name: &str) -> Result<Option<String>> {
        self.read_with(name, |path| fs::read_to_string(path))
    }

    /// Like [`OutputDir::read`], for a file that an editor may have saved in another encoding.
    pub(super) fn read_edited(&self, name: &str) -> Result<Option<String>> {
        self.read_with(name, |path| mainstay_user_files::text::read(path))
    }

    fn read_with(
        &self,
        name: &str,
        read_file: fn(&Path) -> std::io::Result<String>,
    ) -> Result<Option<String>> {
        let path = self.root.join(name);
        if let Some(contents) = self.pending_files.get(&path) {
            return Ok(Some(contents.clone()));
        }
        match read_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Queues a file for [`OutputDir::write`], unless it already has these contents.
    pub(super) fn add(&mut self, name: &str, contents: String) {
        if self.read(name).ok().flatten().as_ref() != Some(&contents) {
            self.pending_files.insert(self.root.join(name), contents);
        }
    }

    pub(super) fn is_pending(&self, name: &str) -> bool {
        self.pending_files.contains_key(&self.root.join(name))
    }

    /// Writes the queued files. They are all written under temporary names first, so that a full
    /// disk does not separate a certificate from its key.
    pub(super) fn write(&mut self) -> Result<()> {
        let pending_files = std::mem::take(&mut self.pending_files);
        let describe_failure = |path: &Path| format!("cannot write {}", path.display());
        let mut staged_files = Vec::new();
        for (path, contents) in &pending_files {
            let dir = path.parent().unwrap_or(&self.root);
            create_private_directory(dir).with_context(|| describe_failure(dir))?;
            let staged_file = StagedFile::write(path, |file| file.write_all(contents.as_bytes()));
            staged_files.push((staged_file.with_context(|| describe_failure(path))?, path));
        }

        for (staged_file, path) in staged_files {
            staged_file.commit().with_context(|| describe_failure(path))?;
        }
        // The files in subdirectories can be generated again, but the CA cannot.
        sync_directory_if_supported(&self.root).with_context(|| describe_failure(&self.root))
    }

    /// Deletes a file if it exists.
    pub(super) fn remove(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        let result = mainstay_local_host::files::none_if_not_found(fs::remove_file(&path));
        result.map(drop).with_context(|| format!("cannot delete {}", path.display()))
    }
}
