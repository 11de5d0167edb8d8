//! Detects whether a file is open elsewhere, using the file leases of Linux (see `fcntl(2)`).

use std::fs::File;
use std::os::fd::AsRawFd as _;

use nix::libc;

/// Returns whether the kernel confirms that no process has opened the file apart from `file`.
/// Returns `false` if that is unknown, as on a file system without leases.
///
/// If somebody opens the file during this call, the process receives `SIGIO`.
pub fn is_only_handle(file: &File) -> bool {
    // A write lease is granted only under that condition.
    set_lease(file, libc::F_WRLCK) && set_lease(file, libc::F_UNLCK)
}

#[expect(unsafe_code, reason = "neither nix nor rustix has F_SETLEASE")]
fn set_lease(file: &File, lease: libc::c_int) -> bool {
    // SAFETY: the descriptor is open, and F_SETLEASE takes an integer and accesses no memory.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, lease) == 0 }
}
