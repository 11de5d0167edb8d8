//! Detects whether a part of a file is in the page cache, and whether the system calls for that are
//! safe to use.
//!
//! Start with [`count_cached_pages`] and [`CacheCall`]. This crate keeps its unsafe calls out of `env-os`, and depends
//! on no other Mainstay crate.

use std::fs::File;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::process::{CommandExt as _, parent_id};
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
    if !CacheCall::Cachestat.is_harmless() {
        return None;
    }
    call_cachestat(file.as_raw_fd(), offset, len)
}

/// A system call that etcd does not make, so a sandbox that suits etcd may not expect it.
#[derive(Clone, Copy, Debug)]
pub enum CacheCall {
    /// Counts cached pages.
    Cachestat,
    /// Reads without waiting for the disk.
    Preadv2,
}

impl CacheCall {
    /// All of these calls.
    pub const ALL: [CacheCall; 2] = [CacheCall::Cachestat, CacheCall::Preadv2];

    /// Returns whether this process is known to survive the call. A seccomp filter may kill it
    /// instead of returning an error, as systemd's `SystemCallFilter=@system-service` does for
    /// `cachestat`.
    ///
    /// Under a filter, the first check may fork, which is cheapest while the process is small.
    pub fn is_harmless(self) -> bool {
        static RESULTS: [OnceLock<bool>; CacheCall::ALL.len()] = [const { OnceLock::new() }; _];
        *RESULTS[self as usize].get_or_init(|| {
            let has_no_filter =
                read_status_field("self", "Seccomp:").is_some_and(|mode| mode == "0");
            has_no_filter || (filters_allow_forking() && survives_in_child(self))
        })
    }

    fn number(self) -> libc::c_long {
        match self {
            CacheCall::Cachestat => SYS_CACHESTAT,
            CacheCall::Preadv2 => libc::SYS_preadv2,
        }
    }
}

/// Returns whether the seccomp filters come from a source that lets processes fork. A process cannot
/// read its filters, and a sandbox that was made for etcd may kill it for forking.
fn filters_allow_forking() -> bool {
    // systemd filters by the name of a call, and threads need `clone` too. It sets this variable
    // since version 248.
    let is_started_by_systemd =
        std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|id| id == std::process::id().to_string());
    // The runtime is outside the container's PID namespace. Its profiles suit any program.
    let is_started_by_container_runtime = parent_id() == 0;
    // Filters cannot be removed, so with equal counts, the parent has forked under the same ones.
    let count_filters = |process: &str| read_status_field(process, "Seccomp_filters:");
    let parent_count = count_filters(&parent_id().to_string());
    let are_inherited = parent_count.is_some() && parent_count == count_filters("self");

    is_started_by_systemd || is_started_by_container_runtime || are_inherited
}

fn read_status_field(process: &str, label: &str) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(label)?.trim().to_owned()))
}

#[expect(unsafe_code, reason = "the child runs only this closure, and no program")]
fn survives_in_child(call: CacheCall) -> bool {
    let call_and_exit = move || {
        // SAFETY: this option takes an integer. It prevents a core dump if the child is killed.
        unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0 as libc::c_ulong) };
        // SAFETY: both calls reject the descriptor -1 before they use another argument.
        unsafe { libc::syscall(call.number(), -1, 0, 0, 0, 0, 0) };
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
mod tests;
