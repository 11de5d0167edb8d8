//! File locks that are compatible with etcd and bbolt.

use std::fs::{File, TryLockError};
use std::io;

use mainstay_env::LockKind;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// Tries to take an exclusive lock. Returns `false` if another process holds it.
///
/// An open-file-description lock needs a file that is open for writing. If the kernel or the file
/// system does not support these locks, `flock` is used instead, as in etcd
/// (`client/pkg/fileutil/lock_linux.go`).
pub(crate) fn try_lock_exclusive(file: &File, kind: LockKind) -> io::Result<bool> {
    match kind {
        LockKind::Flock => try_flock(file),
        LockKind::OpenFileDescription => match set_ofd_lock(file, libc::F_WRLCK) {
            Err(Errno::EINVAL | Errno::ENOSYS | Errno::EOPNOTSUPP) => try_flock(file),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            Err(error) => Err(error.into()),
            Ok(()) => Ok(true),
        },
    }
}

/// Releases both kinds of lock, even if other descriptors refer to the same open file.
pub(crate) fn release(file: &File) {
    // If unlocking fails, the lock is released when the file is closed.
    let _ = set_ofd_lock(file, libc::F_UNLCK);
    let _ = file.unlock();
}

/// Sets or clears an open-file-description (OFD) lock on the whole file, without blocking.
fn set_ofd_lock(file: &File, lock_type: libc::c_int) -> Result<(), Errno> {
    let whole_file = libc::flock {
        l_type: lock_type as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0, // Locks up to the end of the file, even if it grows.
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file)).map(|_| ())
}

fn try_flock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
