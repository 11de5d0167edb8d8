//! Resolves paths without following a symbolic link that another user has planted for root.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Uid, User, getgrouplist};
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, PROC_SUPER_MAGIC, Stat, fstat, fstatfs, openat, readlinkat,
    statat,
};
use rustix::io::Errno;

/// The kernel's limit for the symbolic links in one path (`MAXSYMLINKS`).
const LINKS_MAX: u32 = 40;

/// Resolves one path, a component at a time. Root follows a link only if it belongs to root, to the
/// administrator, or to a user who can change its target anyway. Other users follow every link.
pub(crate) struct PathResolver {
    /// A user whose links are trusted like root's.
    administrator: Option<u32>,
    link_count: u32,
}

/// The file or directory that a path leads to.
pub(crate) struct ResolvedPath {
    /// An `O_PATH` descriptor, which identifies the file but cannot read or write it.
    pub(crate) target: OwnedFd,
    directory: OwnedFd,
    name: OsString,
    /// `NOFOLLOW`, unless `name` is a link that the kernel may follow.
    follow_flag: OFlags,
}

impl ResolvedPath {
    /// Opens the file for I/O. Unlike reopening `target`, this works without `/proc`.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | self.follow_flag | OFlags::CLOEXEC;
        Ok(File::from(openat(&self.directory, &self.name, flags, Mode::empty())?))
    }
}

impl PathResolver {
    pub(crate) fn new(administrator: Option<u32>) -> PathResolver {
        PathResolver { administrator, link_count: 0 }
    }

    /// Resolves `path`, including a link in its last component.
    pub(crate) fn resolve(mut self, path: &Path) -> io::Result<ResolvedPath> {
        // An absolute path must also work if the current directory is inaccessible.
        let start = if path.is_absolute() { "/" } else { "." };
        let directory = rustix::fs::open(start, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        self.resolve_from(directory, Path::new(""), path)
    }

    /// Resolves `path` from `directory`. Error messages call that directory `directory_path`.
    fn resolve_from(
        &mut self,
        directory: OwnedFd,
        directory_path: &Path,
        path: &Path,
    ) -> io::Result<ResolvedPath> {
        let mut names = path.iter();
        let first_name = names.next().ok_or(Errno::NOENT)?;
        let mut resolved = self.resolve_entry(directory, directory_path, first_name)?;
        let mut resolved_path: PathBuf = directory_path.join(first_name);
        for name in names {
            resolved = self.resolve_entry(resolved.target, &resolved_path, name)?;
            resolved_path.push(name);
        }
        Ok(resolved)
    }

    fn resolve_entry(
        &mut self,
        directory: OwnedFd,
        directory_path: &Path,
        name: &OsStr,
    ) -> io::Result<ResolvedPath> {
        // No user can create a link in /proc. Those links lead to open files, which their text does
        // not identify.
        let is_guarded = rustix::process::geteuid().is_root()
            && !fstatfs(&directory).is_ok_and(|stats| stats.f_type == PROC_SUPER_MAGIC);
        let follow_flag = if is_guarded { OFlags::NOFOLLOW } else { OFlags::empty() };

        // Only a request for a directory triggers an automount.
        let flags = OFlags::PATH | OFlags::CLOEXEC | follow_flag;
        let entry = match openat(&directory, name, flags | OFlags::DIRECTORY, Mode::empty()) {
            Err(Errno::NOTDIR) => openat(&directory, name, flags, Mode::empty())?,
            result => result?,
        };
        let status = fstat(&entry)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::Symlink {
            return Ok(ResolvedPath { target: entry, directory, name: name.into(), follow_flag });
        }

        self.link_count += 1;
        if self.link_count > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        // The kernel may forbid the link for its own reasons, such as `fs.protected_symlinks`.
        statat(&directory, name, AtFlags::empty())?;
        let link_text = readlinkat(&entry, "", Vec::new())?;
        let link_text = Path::new(OsStr::from_bytes(link_text.as_bytes()));
        let resolved = self.resolve_from(directory, directory_path, link_text)?;

        let link_owner = status.st_uid;
        let is_trusted = link_owner == 0 || self.administrator == Some(link_owner);
        if !is_trusted && !has_full_access(link_owner, &fstat(&resolved.target)?) {
            let message = format!(
                "{} is a link of user {link_owner} to {}, which that user cannot change. If it \
                 is intended, give it to root with `chown -h root`",
                directory_path.join(name).display(),
                link_text.display()
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        Ok(resolved)
    }
}

/// Returns whether `user` owns a file, or may read and write it as a member of its group. In a sticky
/// directory, root could replace files that the group cannot.
fn has_full_access(user: u32, file: &Stat) -> bool {
    let mode = Mode::from_raw_mode(file.st_mode);
    let is_open_to_group = mode.contains(Mode::RGRP | Mode::WGRP) && !mode.contains(Mode::SVTX);
    file.st_uid == user || is_open_to_group && is_in_group(user, file.st_gid)
}

/// Returns false for a user whom the system does not know.
fn is_in_group(user: u32, group: u32) -> bool {
    let Ok(Some(user)) = User::from_uid(Uid::from_raw(user)) else { return false };
    let Ok(name) = CString::new(user.name) else { return false };
    getgrouplist(&name, user.gid).is_ok_and(|groups| groups.contains(&Gid::from_raw(group)))
}
