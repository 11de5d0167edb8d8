//! Delays `fsync` and `fdatasync` in child processes (see `seccomp_unotify(2)`).
//!
//! This works for static binaries, and costs the child one context switch per sync. Writes to a
//! file that was opened with `O_SYNC` or `O_DSYNC` are not delayed.

use std::fs::File;
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::time::Duration;
use std::{io, panic, thread};

use nix::errno::Errno;
use nix::libc;

use crate::delay_queue;

/// Calls `spawn`, and adds `delay` to every sync of the processes that it starts. `spawn` must
/// neither sync nor wait for them. Requires root and Linux 5.19.
pub fn with_delayed_syncs<T: Send>(
    delay: Duration,
    spawn: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    // A filter cannot be removed, so a temporary thread installs it and passes it to its children.
    let spawn_with_filter = || install_filter().map(|listener| (listener, spawn()));
    let thread_result = thread::scope(|scope| scope.spawn(spawn_with_filter).join());
    let (listener, output) = thread_result.unwrap_or_else(|error| panic::resume_unwind(error))?;

    delay_queue::spawn(listener, delay, receive_sync, resume_sync);
    Ok(output)
}

/// Makes the syncs of this thread wait for a response on the returned descriptor.
fn install_filter() -> io::Result<File> {
    let statement = |code: u32, k| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let skip_if_call_is = |number: libc::c_long, skipped_count| libc::sock_filter {
        jt: skipped_count,
        ..statement(libc::BPF_JMP | libc::BPF_JEQ, number as u32)
    };
    let load_call_number = statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0);
    let mut filter = [
        load_call_number,
        skip_if_call_is(libc::SYS_fsync, 2),
        skip_if_call_is(libc::SYS_fdatasync, 1),
        statement(libc::BPF_RET, libc::SECCOMP_RET_ALLOW),
        statement(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };

    // Signals must not restart the delay, and the filter must not enable costly CPU mitigations.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
        | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
        | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the call only reads the program, and returns a descriptor that nothing else owns.
    unsafe {
        let fd = libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program);
        Ok(File::from_raw_fd(Errno::result(fd)? as RawFd))
    }
}

/// Returns the ID of the next waiting sync, or `None` if a signal has interrupted it.
fn receive_sync(listener: &File) -> Option<u64> {
    // SAFETY: zeros are valid for all fields, and the command writes one `seccomp_notif`.
    unsafe {
        let mut call: libc::seccomp_notif = std::mem::zeroed();
        let status = libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &mut call);
        (status == 0).then_some(call.id)
    }
}

/// Lets the kernel execute a sync. Has no effect if the process has been killed.
fn resume_sync(listener: &File, id: u64) {
    let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
    let response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
    // SAFETY: the command reads one `seccomp_notif_resp`.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) };
}
