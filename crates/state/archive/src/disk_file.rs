//! A file of a [`mainstay_env::Disk`] as a stream.

use std::io::{self, Read, Write};
use std::path::Path;

use mainstay_env::{Disk, File, OpenMode};

/// Reads or writes a file from its start.
pub(crate) struct DiskFile {
    pub(crate) file: Box<dyn File>,
    at: u64,
}

impl DiskFile {
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> io::Result<DiskFile> {
        Ok(DiskFile { file: disk.open(path, OpenMode::Read)?, at: 0 })
    }

    /// Creates a file in place of an older one.
    pub(crate) fn replace(disk: &dyn Disk, path: &Path) -> io::Result<DiskFile> {
        remove(disk, path)?;
        Ok(DiskFile { file: disk.open(path, OpenMode::CreateNew)?, at: 0 })
    }

    /// Empties a file, which may have no name, or creates it.
    pub(crate) fn overwrite(disk: &dyn Disk, path: &Path) -> io::Result<DiskFile> {
        if disk.metadata(path)?.is_none() {
            return DiskFile::replace(disk, path);
        }
        let file = disk.open(path, OpenMode::ReadWrite)?;
        file.set_len(0).map(|()| DiskFile { file, at: 0 })
    }
}

/// Removes a file if it exists.
pub(crate) fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.metadata(path)?.is_some() { disk.remove_in_background(path) } else { Ok(()) }
}

impl Read for DiskFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(self.at, buffer)?;
        self.at += count as u64;
        Ok(count)
    }
}

impl Write for DiskFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.at, bytes)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
