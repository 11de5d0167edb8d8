//! Detects whether a file is open elsewhere, using Linux file leases (see `fcntl(2)`).
//!
//! The only function is [`is_only_handle`]. This crate keeps its unsafe call out of `env-os`, and
//! depends on no other Mainstay crate. File leases are unrelated to etcd leases.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use nix::libc;

/// From `asm-generic/fcntl.h`. The `libc` crate lacks it.
const F_SETSIG: libc::c_int = 10;

/// Returns whether the kernel confirms that `file` is the file's only open handle in any process.
/// Returns `false` if that is unknown, as on a file system without leases.
///
/// If the file is opened elsewhere during this call, this process receives `SIGURG`, which is
/// ignored by default.
pub fn is_only_handle(file: &File) -> bool {
    // The default signal, SIGIO, would kill a program that embeds a member.
    if !set_option(file, F_SETSIG, libc::SIGURG) {
        return false;
    }

    // The kernel grants a write lease only if the file is not open elsewhere.
    if !set_option(file, libc::F_SETLEASE, libc::F_WRLCK) {
        return false;
    }
    set_option(file, libc::F_SETLEASE, libc::F_UNLCK)
}

#[expect(unsafe_code, reason = "neither nix nor rustix has F_SETLEASE or F_SETSIG")]
fn set_option(file: &File, command: libc::c_int, value: libc::c_int) -> bool {
    // SAFETY: the descriptor is open, and both commands take an integer and access no memory.
    unsafe { libc::fcntl(file.as_raw_fd(), command, value) == 0 }
}
