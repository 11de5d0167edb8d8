//! Cooperative yielding: background threads give up their core to request threads.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Time that a thread works before it yields its core.
const TIME_SLICE: Duration = Duration::from_micros(200);
/// Niceness of background threads. Another thread that wants the same core gets nine tenths of it.
const NICENESS: i32 = 10;

thread_local! {
    /// When this thread yields next.
    static NEXT_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Yields the core from time to time. Background threads must call this function often.
///
/// A request passes through three threads, and each of them may have to wait for the end of a
/// background thread's time slice. That takes up to 4 ms, even if another core is idle. After each
/// yield, the thread works for at least as long as it had to wait. So it still gets half of a core
/// that is always busy.
pub fn yield_core() {
    let now = Instant::now();
    match NEXT_YIELD.get() {
        Some(at) if now < at => return,
        // The thread has just started or has slept. Before that, it may have used the core for
        // long, so it yields now.
        _ => std::thread::yield_now(),
    }
    let back = Instant::now();
    NEXT_YIELD.set(Some(back + (back - now).max(TIME_SLICE)));
}

/// Lowers the priority of the current thread for good, so that other threads go first when all
/// cores are busy. Errors are ignored.
pub fn lower_priority() {
    // On Linux, this applies to the current thread only.
    let _ = rustix::process::setpriority_process(None, NICENESS);
}
