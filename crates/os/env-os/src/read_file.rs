//! Reads the files that flags name, of which some can be read only once.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;

/// Contents of the pipes that were read, by device and inode: a pipe may have several names.
static PIPES: Mutex<BTreeMap<(u64, u64), Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Reads a file. A pipe or a terminal, such as `/dev/stdin` or `<(...)` of a shell, is read once.
/// Later calls return the same bytes.
///
/// # Errors
/// The error of the operating system.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let found = fs::metadata(path)?;
    if found.is_file() {
        return fs::read(path);
    }
    // The lock is held during the read, because two readers would each get a part.
    let mut pipes = PIPES.lock();
    let identity = (found.dev(), found.ino());
    if let Some(bytes) = pipes.get(&identity) {
        return Ok(bytes.clone());
    }
    let bytes = fs::read(path)?;
    pipes.insert(identity, bytes.clone());
    Ok(bytes)
}
