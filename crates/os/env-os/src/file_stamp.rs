//! Detects changes to a file without reading its contents.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Metadata that changes when a file is modified or replaced, including through a symbolic link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    inode: u64,
    len: u64,
    mtime_seconds: i64,
    mtime_nanos: i64,
}

impl FileStamp {
    /// Returns the stamp of a file, or `None` if its metadata cannot be read.
    pub fn from_path(path: &Path) -> Option<FileStamp> {
        let metadata = std::fs::metadata(path).ok()?;

        // A pipe is read only once, so writing to it must not count as a change.
        let is_file = metadata.is_file();
        Some(FileStamp {
            inode: metadata.ino(),
            len: metadata.size(),
            mtime_seconds: if is_file { metadata.mtime() } else { 0 },
            mtime_nanos: if is_file { metadata.mtime_nsec() } else { 0 },
        })
    }
}

/// A set of files that are reloaded together whenever one of them changes.
#[derive(Debug)]
pub struct FileReloader {
    paths: Vec<PathBuf>,
    /// The files' metadata just before the last successful load.
    loaded_stamps: Vec<Option<FileStamp>>,
    /// The files' metadata just before the last failed load.
    failed_stamps: Vec<Option<FileStamp>>,
}

impl FileReloader {
    /// Records the current metadata of the files. Call this before loading them for the first time.
    pub fn new(paths: impl IntoIterator<Item = impl Into<PathBuf>>) -> FileReloader {
        let paths: Vec<PathBuf> = paths.into_iter().map(Into::into).collect();
        FileReloader { loaded_stamps: read_stamps(&paths), paths, failed_stamps: Vec::new() }
    }

    /// Calls `load` and returns its result if the files have changed. A failed load is retried on
    /// every call, since the cause may be temporary, but only the first error per change is
    /// returned.
    pub fn reload<T, E>(&mut self, load: impl FnOnce() -> Result<T, E>) -> Option<Result<T, E>> {
        let current_stamps = read_stamps(&self.paths);
        if current_stamps == self.loaded_stamps {
            return None;
        }

        let result = load();
        match result {
            Ok(_) => {
                self.loaded_stamps = current_stamps;
                self.failed_stamps = Vec::new();
            }
            Err(_) if current_stamps == self.failed_stamps => return None,
            Err(_) => self.failed_stamps = current_stamps,
        }
        Some(result)
    }
}

fn read_stamps(paths: &[PathBuf]) -> Vec<Option<FileStamp>> {
    paths.iter().map(|path| FileStamp::from_path(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_file_reload_is_retried_but_reported_only_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let mut reloader = FileReloader::new([&path]);
        std::fs::write(&path, "new").unwrap();

        let results = [Err(1), Err(2), Ok(3), Ok(4)].map(|result| reloader.reload(|| result));
        assert_eq!(results, [Some(Err(1)), None, Some(Ok(3)), None]);
    }
}
