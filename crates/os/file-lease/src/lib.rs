//! Detects whether a file is open elsewhere, using Linux file leases (see `fcntl(2)`).
//!
//! The only function is [`is_only_handle`]. This crate keeps its unsafe call out of `env-os`, and
//! depends on no other Mainstay crate. File leases are unrelated to etcd leases.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use nix::libc;

/// Returns whether the kernel confirms that `file` is the file's only open handle in any process.
/// Returns `false` if that is unknown, as on a file system without leases.
///
/// If the file is opened elsewhere during this call, this process receives `SIGIO`.
pub fn is_only_handle(file: &File) -> bool {
    // The kernel grants a write lease only if the file is not open elsewhere.
    if !set_lease(file, libc::F_WRLCK) {
        return false;
    }
    set_lease(file, libc::F_UNLCK)
}

#[expect(unsafe_code, reason = "neither nix nor rustix has F_SETLEASE")]
fn set_lease(file: &File, lease_type: libc::c_int) -> bool {
    // SAFETY: the descriptor is open, and F_SETLEASE takes an integer and accesses no memory.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, lease_type) == 0 }
}
