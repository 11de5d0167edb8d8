//! Reads files named by command-line flags, including pipes that can be read only once.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;

/// Identifies a file regardless of its path, because a pipe may have several names.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileId {
    device: u64,
    inode: u64,
}

/// The contents of the pipes that have already been read.
static PIPE_CONTENTS: Mutex<BTreeMap<FileId, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Reads a whole file. A pipe or terminal, such as `/dev/stdin` or a shell's `<(...)`, is read only
/// once, and later calls return the cached contents.
///
/// # Errors
/// Fails if the file cannot be opened or read.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let metadata = fs::metadata(path)?;
    if metadata.is_file() {
        return fs::read(path);
    }

    // Hold the lock while reading, or two concurrent readers would each get part of the data.
    let mut pipes = PIPE_CONTENTS.lock();
    let file_id = FileId { device: metadata.dev(), inode: metadata.ino() };
    if let Some(bytes) = pipes.get(&file_id) {
        return Ok(bytes.clone());
    }

    let bytes = fs::read(path)?;
    pipes.insert(file_id, bytes.clone());
    Ok(bytes)
}
