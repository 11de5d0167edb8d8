//! Lists, replaces and deletes files in directories that another user may control.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mainstay_env_os::{OpenDirectory, replace_file, sync_directory_if_supported};

/// Converts a `NotFound` error into `Ok(None)`.
pub fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces a file atomically and durably, without following a link that another user has planted.
pub fn write_atomically(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let directory = OpenDirectory::open(directory)?;
    replace_file(&directory.entry(name), bytes)
}

/// Durably deletes a file, if it exists.
pub fn delete_durably(directory: &Path, name: &str) -> anyhow::Result<()> {
    let delete = || {
        let directory = OpenDirectory::open(directory)?;
        none_if_not_found(fs::remove_file(directory.entry(name)))?;
        sync_directory_if_supported(directory.path())
    };
    delete().with_context(|| format!("cannot delete {}", directory.join(name).display()))
}

/// Returns the name and path of each entry, sorted. An unreadable directory is treated as empty.
pub fn list_dir(directory: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut entries: Vec<_> = entries
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
        .collect();
    entries.sort();
    entries
}

/// Returns the current time for a file name, such as `20270102T235808.123Z`.
pub fn format_now() -> String {
    jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ").to_string()
}
