//! Detects changes of a file without reading the file.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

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
        let (inode, bytes) = (data.ino(), data.size());
        // A pipe is read once, so a write to it is no change.
        let (seconds, nanos) =
            if data.is_file() { (data.mtime(), data.mtime_nsec()) } else { (0, 0) };
        Some(FileStamp { inode, bytes, seconds, nanos })
    }
}
