//! Detects whether a part of a file is in the page cache, using `cachestat(2)`.
//!
//! Start with [`count_cached_pages`]. This crate keeps its unsafe calls out of `env-os`, and depends
//! on no other Mainstay crate.

use std::fs::File;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::OnceLock;

use nix::libc;

/// The number of the system call on all supported architectures. The `libc` crate lacks it.
const SYS_CACHESTAT: libc::c_long = 451;

/// Returns how many of the pages that overlap a range of bytes are cached or being read. Never
/// touches the disk. `len` must not be 0.
///
/// Returns `None` if the kernel does not tell, as before Linux 6.5 or in some sandboxes.
pub fn count_cached_pages(file: &File, offset: u64, len: u64) -> Option<u64> {
    if is_cachestat_harmless() { call_cachestat(file.as_raw_fd(), offset, len) } else { None }
}

/// Returns whether this process survives the system call. A seccomp filter may kill it instead of
/// returning an error, as systemd's `SystemCallFilter=@system-service` does.
///
/// Under a filter, the first call forks, which is cheapest while the process is small.
pub fn is_cachestat_harmless() -> bool {
    static IS_HARMLESS: OnceLock<bool> = OnceLock::new();
    *IS_HARMLESS.get_or_init(|| !may_have_seccomp_filter() || survives_cachestat_in_child())
}

fn may_have_seccomp_filter() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    !status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "0"]))
}

#[expect(unsafe_code, reason = "the child runs only this closure, and no program")]
fn survives_cachestat_in_child() -> bool {
    let call_and_exit = || {
        // SAFETY: this option takes an integer. It prevents a core dump if the child is killed.
        unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0 as libc::c_ulong) };
        call_cachestat(-1, 0, 1);
        // SAFETY: `_exit` runs none of the parent's exit handlers.
        unsafe { libc::_exit(0) }
    };

    let mut command = Command::new("/");
    // SAFETY: the closure only makes system calls. It takes no lock and allocates nothing.
    unsafe { command.pre_exec(call_and_exit) };
    command.status().is_ok_and(|status| status.success())
}

#[expect(unsafe_code, reason = "neither nix nor rustix has cachestat")]
fn call_cachestat(descriptor: RawFd, offset: u64, len: u64) -> Option<u64> {
    let range = [offset, len];
    let mut counts = [0_u64; 5];
    // SAFETY: the arrays have the layouts of `struct cachestat_range` and `struct cachestat`, and
    // the kernel checks the descriptor.
    let result =
        unsafe { libc::syscall(SYS_CACHESTAT, descriptor, range.as_ptr(), counts.as_mut_ptr(), 0) };
    let [cached_pages, ..] = counts;
    (result == 0).then_some(cached_pages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_survives_cachestat_whenever_process_has_no_filter() {
        assert!(may_have_seccomp_filter() || survives_cachestat_in_child());
    }
}
