//! Lets root work in a directory that belongs to a member's user.
//!
//! That user can replace any entry with a symbolic link at any moment, so a path that was checked
//! may lead elsewhere when it is used. An open directory stays the same one.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, openat};

use crate::owner::FILE_MODE;
use crate::path_resolver::PathResolver;

/// A directory whose entries can be changed without following a link that another user has planted.
#[derive(Debug)]
pub struct OpenDirectory {
    file: File,
    /// The descriptor's path in `/proc`.
    path: PathBuf,
}

impl OpenDirectory {
    /// Opens a directory. For root, a link in `path` must belong to root, or to the owner of its
    /// target. The link then gives its owner no access that they lack.
    ///
    /// # Errors
    /// Fails at any other link, or if the directory cannot be opened.
    pub fn open(path: &Path) -> io::Result<OpenDirectory> {
        let directory = PathResolver::new(None).resolve(&std::path::absolute(path)?)?.target;
        OpenDirectory::open_at(&directory, OsStr::new("."))
    }

    /// Opens a subdirectory.
    ///
    /// # Errors
    /// Fails if `name` is a link, or cannot be opened.
    pub fn open_subdirectory(&self, name: impl AsRef<OsStr>) -> io::Result<OpenDirectory> {
        OpenDirectory::open_at(&self.file, name.as_ref())
    }

    fn open_at(parent: impl AsFd, name: &OsStr) -> io::Result<OpenDirectory> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(parent, name, flags, Mode::empty())?);
        // Unlike `self`, the process ID also works in a child.
        let process_dir = Path::new("/proc").join(fs::read_link("/proc/self")?);
        let path = process_dir.join("fd").join(file.as_raw_fd().to_string());
        Ok(OpenDirectory { file, path })
    }

    /// Returns a short path that leads to this directory for as long as it is open.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of an entry. Use it only for calls that do not follow a link in its last
    /// component, such as renaming, deleting or creating a directory, unless no other user can write
    /// to this directory.
    pub fn entry(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the descriptor, for example to lock or sync the directory.
    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// Opens a regular file for reading.
    ///
    /// # Errors
    /// Fails if `name` is a link or any other kind of file, or cannot be opened.
    pub fn open_file(&self, name: impl AsRef<OsStr>) -> io::Result<File> {
        // Opening a named pipe would block.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(openat(&self.file, name.as_ref(), flags, Mode::empty())?);
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        Ok(file)
    }

    /// Creates an empty file with mode 0600, in the place of any file or link with that name.
    ///
    /// # Errors
    /// Fails if the old entry cannot be deleted, or the file cannot be created.
    pub fn create_file(&self, name: impl AsRef<Path>) -> io::Result<File> {
        create_in_place_of(&self.entry(name))
    }
}

/// Creates an empty file with mode 0600, without following a link at `path`.
pub(crate) fn create_in_place_of(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => File::options().read(true).write(true).create_new(true).mode(FILE_MODE).open(path),
    }
}
