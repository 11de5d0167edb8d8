//! The cluster's directory on the workstation. Only its owner can read the files.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use mainstay_env_os::{create_private_directory, sync_directory_if_supported};
use tempfile::{NamedTempFile, TempPath};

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
        let path = self.root.join(name);
        if let Some(contents) = self.pending_files.get(&path) {
            return Ok(Some(contents.clone()));
        }
        match fs::read_to_string(&path) {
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
            let temp_path =
                stage_file(&self.root, contents).with_context(|| describe_failure(path))?;
            staged_files.push((temp_path, path));
        }

        for (temp_path, path) in staged_files {
            let dir = path.parent().unwrap_or(&self.root);
            create_private_directory(dir).with_context(|| describe_failure(dir))?;
            temp_path.persist(path).with_context(|| describe_failure(path))?;
        }
        // The files in subdirectories can be generated again, but the CA cannot.
        sync_directory_if_supported(&self.root).with_context(|| describe_failure(&self.root))
    }

    /// Deletes a file if it exists.
    pub(super) fn remove(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        let result = mainstay_restore::files::none_if_not_found(fs::remove_file(&path));
        result.map(drop).with_context(|| format!("cannot delete {}", path.display()))
    }
}

fn stage_file(dir: &Path, contents: &str) -> io::Result<TempPath> {
    create_private_directory(dir)?;
    let mut file = NamedTempFile::new_in(dir)?;
    file.write_all(contents.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file.into_temp_path())
}
