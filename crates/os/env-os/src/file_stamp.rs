//! Detects changes of a file without reading the file.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Metadata that changes with a file, even if a symbolic link was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    inode: u64,
    bytes: u64,
    seconds: i64,
    nanos: i64,
}

impl FileStamp {
    /// Returns the stamp of a file, or `None` if its metadata cannot be read.
    pub fn of(path: &Path) -> Option<FileStamp> {
        let data = std::fs::metadata(path).ok()?;
        let inode = data.ino();
        let bytes = data.size();
        // A pipe is read once, so a write to it is no change.
        let (seconds, nanos) =
            if data.is_file() { (data.mtime(), data.mtime_nsec()) } else { (0, 0) };
        Some(FileStamp { inode, bytes, seconds, nanos })
    }
}

/// Files that are loaded together, and again when one of them changes.
#[derive(Debug)]
pub struct ReloadedFiles {
    paths: Vec<PathBuf>,
    /// Stamps from before the last successful load.
    loaded: Vec<Option<FileStamp>>,
    /// Stamps from before the last failed load.
    failed: Vec<Option<FileStamp>>,
}

impl ReloadedFiles {
    /// Takes the stamps of the files. Call it before their first load.
    pub fn new(paths: impl IntoIterator<Item = impl Into<PathBuf>>) -> ReloadedFiles {
        let paths: Vec<PathBuf> = paths.into_iter().map(Into::into).collect();
        ReloadedFiles { loaded: stamps(&paths), paths, failed: Vec::new() }
    }

    /// Returns the result of `load` if the files have changed. Each call tries a failed load again,
    /// because permissions or a disk may recover. Only the first error for a change is returned.
    pub fn reload<T, E>(&mut self, load: impl FnOnce() -> Result<T, E>) -> Option<Result<T, E>> {
        let now = stamps(&self.paths);
        if now == self.loaded {
            return None;
        }
        let result = load();
        match result {
            Ok(_) => (self.loaded, self.failed) = (now, Vec::new()),
            Err(_) if now == self.failed => return None,
            Err(_) => self.failed = now,
        }
        Some(result)
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Option<FileStamp>> {
    paths.iter().map(|path| FileStamp::of(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_load_is_tried_again_and_reported_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let mut files = ReloadedFiles::new([&path]);
        std::fs::write(&path, "new").unwrap();
        let results = [Err(1), Err(2), Ok(3), Ok(4)].map(|result| files.reload(|| result));
        assert_eq!(results, [Some(Err(1)), None, Some(Ok(3)), None]);
    }
}
