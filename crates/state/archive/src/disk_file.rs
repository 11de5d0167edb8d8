//! Adapts a file on a [`mainstay_env::Disk`] to `Read` and `Write`.

use std::io::{self, Read, Write};
use std::path::Path;

use mainstay_env::{Disk, File, OpenMode};

/// A file that is read or written sequentially from the beginning.
pub(crate) struct DiskFile {
    pub(crate) file: Box<dyn File>,
    offset: u64,
}

impl DiskFile {
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> io::Result<DiskFile> {
        Ok(DiskFile { file: disk.open(path, OpenMode::Read)?, offset: 0 })
    }

    /// Creates a new file, first removing any existing one.
    pub(crate) fn replace(disk: &dyn Disk, path: &Path) -> io::Result<DiskFile> {
        remove_if_exists(disk, path)?;
        Ok(DiskFile { file: disk.open(path, OpenMode::CreateNew)?, offset: 0 })
    }

    /// Creates a file, or truncates it in place, which also works for an unnamed temporary file.
    pub(crate) fn overwrite(disk: &dyn Disk, path: &Path) -> io::Result<DiskFile> {
        if disk.metadata(path)?.is_none() {
            return DiskFile::replace(disk, path);
        }
        let file = disk.open(path, OpenMode::ReadWrite)?;
        file.set_len(0)?;
        Ok(DiskFile { file, offset: 0 })
    }
}

pub(crate) fn remove_if_exists(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.metadata(path)?.is_some() { disk.remove_in_background(path) } else { Ok(()) }
}

impl Read for DiskFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes_read = self.file.read_at(self.offset, buffer)?;
        self.offset += bytes_read as u64;
        Ok(bytes_read)
    }
}

impl Write for DiskFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.offset, bytes)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
