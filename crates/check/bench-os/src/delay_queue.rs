//! A thread that receives items from a descriptor, and releases each one after a fixed delay.

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};
use std::{ptr, thread};

use nix::libc;
use nix::sys::time::TimeSpec;

use crate::scheduling::request_real_time_priority;

struct DelayedItem<T> {
    item: T,
    due_at: Instant,
}

/// Starts the thread, which calls `receive` whenever `source` is readable, until it hangs up.
pub(crate) fn spawn<T>(
    source: File,
    delay: Duration,
    mut receive: impl FnMut(&File) -> Option<T> + Send + 'static,
    release: impl Fn(&File, T) + Send + 'static,
) {
    thread::spawn(move || {
        // Otherwise a server that keeps the CPUs busy would get longer delays.
        request_real_time_priority();

        let mut queue = VecDeque::<DelayedItem<T>>::new();
        loop {
            let events = poll_until(&source, queue.front().map(|next| next.due_at));
            if events & libc::POLLHUP != 0 {
                return;
            }

            let now = Instant::now();
            if events & libc::POLLIN != 0
                && let Some(item) = receive(&source)
            {
                queue.push_back(DelayedItem { item, due_at: now + delay });
            }
            while let Some(next) = queue.pop_front_if(|next| next.due_at <= now) {
                release(&source, next.item);
            }
        }
    });
}

/// Waits for input, and returns the events of `source`. There are none after a timeout or a signal.
fn poll_until(source: &File, deadline: Option<Instant>) -> libc::c_short {
    let timeout = deadline.map(|deadline| TimeSpec::from_duration(deadline - Instant::now()));
    let timeout_ptr = timeout.as_ref().map_or(ptr::null(), |timeout| timeout.as_ref());
    let mut request = libc::pollfd { fd: source.as_raw_fd(), events: libc::POLLIN, revents: 0 };

    // SAFETY: there is one request, and the timeout is null or outlives the call.
    unsafe { libc::ppoll(&mut request, 1, timeout_ptr, ptr::null()) };
    request.revents
}
