//! The file system as command-line tools use it, because root runs them on another user's files.
//!
//! Every call resolves its path anew, and then works relative to an open directory. A link that is
//! planted between or during calls therefore cannot redirect them (docs/design/security.md).

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, File, FileMetadata, FsStats, OpenMode};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, fcntl_setfl, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;

use crate::owner::{DIRECTORY_MODE, FILE_MODE, inherit_owner_from};
use crate::path_resolver::{PathResolver, ResolvedPath};
use crate::{OsDisk, OsFile};

/// Flags that open a directory, but not a link to one.
const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Like [`OsDisk`], but root opens or changes a file only if each link in its path belongs to root,
/// to the user who ran `sudo`, or to a user who can change its target. Does not need `/proc`.
///
/// Reading is guarded too, because tools copy what they read to files of the member's user.
#[derive(Clone, Copy, Debug, Default)]
pub struct GuardedDisk;

/// A path that keeps leading to the same file or directory for as long as this value exists.
#[derive(Debug)]
pub struct PinnedPath {
    path: PathBuf,
    _target: OwnedFd,
}

impl PinnedPath {
    /// Returns the path, which child processes can also use.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl GuardedDisk {
    /// Resolves `path` once, for code that cannot use a [`Disk`]. Without `/proc`, the result is
    /// the original path, which has been checked but may still change.
    ///
    /// # Errors
    /// Fails at a planted link, or if `path` does not exist.
    pub fn pin(self, path: &Path) -> io::Result<PinnedPath> {
        let target = resolve(path)?.target;
        let path = match fs::read_link("/proc/self") {
            Ok(pid) => format!("/proc/{}/fd/{}", pid.display(), target.as_raw_fd()).into(),
            Err(_) => path.to_owned(),
        };
        Ok(PinnedPath { path, _target: target })
    }

    /// Opens a directory, for example to change its owner.
    ///
    /// # Errors
    /// Fails at a planted link, if the last component is a link, or if it cannot be opened.
    pub fn open_directory(self, path: &Path) -> io::Result<fs::File> {
        let (parent, name) = open_parent(path)?;
        Ok(openat(parent, name, DIRECTORY_FLAGS, Mode::empty())?.into())
    }

    /// Creates a file with mode 0600, and opens it for reading and writing.
    ///
    /// # Errors
    /// Fails at a planted link, if a file or link has that name, or if it cannot be created.
    pub fn create_new(self, path: &Path) -> io::Result<fs::File> {
        let (parent, name) = open_parent(path)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = fs::File::from(openat(&parent, name, flags, Mode::from(FILE_MODE))?);
        inherit_owner_from(parent.as_fd(), &file);
        Ok(file)
    }
}

impl Disk for GuardedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let file = match mode {
            OpenMode::Read => resolve(path)?.open(OFlags::RDONLY)?,
            OpenMode::ReadWrite => resolve(path)?.open(OFlags::RDWR)?,
            OpenMode::CreateNew => self.create_new(path)?,
        };
        // Only the file's owner may turn off updates of the access time.
        let _ = fcntl_setfl(&file, OFlags::NOATIME);
        Ok(Box::new(OsFile::new(file)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if path.as_os_str().is_empty() || is_directory(path)? {
            return Ok(());
        }

        self.create_dir_all(path.parent().unwrap_or(Path::new("")))?;
        let (parent, name) = open_parent(path)?;
        match mkdirat(&parent, name, Mode::from(DIRECTORY_MODE)) {
            Err(Errno::EXIST) if is_directory(path)? => return Ok(()),
            result => result?,
        }
        if let Ok(directory) = openat(&parent, name, DIRECTORY_FLAGS, Mode::empty()) {
            inherit_owner_from(parent.as_fd(), &directory.into());
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from_parent, from_name) = open_parent(from)?;
        let (to_parent, to_name) = open_parent(to)?;
        Ok(renameat(from_parent, from_name, to_parent, to_name)?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = open_parent(path)?;
        Ok(unlinkat(parent, name, AtFlags::empty())?)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = open_parent(path)?;
        // Like `OsDisk`, remove a link, but not a file that is in the place of the directory.
        if rustix::fs::readlinkat(&parent, name, Vec::new()).is_ok() {
            return Ok(unlinkat(parent, name, AtFlags::empty())?);
        }
        Ok(remove_tree(parent.as_fd(), name)?)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>> {
        OsDisk.metadata(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        OsDisk.sync_dir(path)
    }

    fn fs_stats(&self, path: &Path) -> io::Result<FsStats> {
        OsDisk.fs_stats(path)
    }
}

fn resolve(path: &Path) -> io::Result<ResolvedPath> {
    let sudo_user = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    PathResolver::new(sudo_user).resolve(path)
}

/// Returns the directory that contains `path`, and the name in it.
fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = path.iter().next_back().ok_or(Errno::NOENT)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    Ok((resolve(parent.unwrap_or(Path::new(".")))?.target, name))
}

fn is_directory(path: &Path) -> io::Result<bool> {
    match resolve(path) {
        Ok(resolved) => Ok(fs::File::from(resolved.target).metadata()?.is_dir()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes a directory with its contents, without following any link.
fn remove_tree(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), Errno> {
    let directory = openat(parent, name, DIRECTORY_FLAGS, Mode::empty())?;
    let entries: Vec<_> = Dir::read_from(&directory)?.collect::<Result<_, _>>()?;
    for entry in entries {
        let entry_name = OsStr::from_bytes(entry.file_name().to_bytes());
        if entry_name == "." || entry_name == ".." {
            continue;
        }
        match unlinkat(&directory, entry_name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => remove_tree(directory.as_fd(), entry_name)?,
            Err(error) => return Err(error),
        }
    }
    unlinkat(parent, name, AtFlags::REMOVEDIR)
}
