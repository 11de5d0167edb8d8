//! Cooperative yielding for tasks on a thread that serves clients.

use std::future::Future as _;
use std::pin::pin;
use std::task::Context;

/// Wakes the calling task after its thread has polled the sockets and run all tasks that were
/// already woken.
///
/// Long-running work for many clients is split into chunks, with this call between them. Simply
/// waking the task would not be enough, because tokio polls the sockets only after every 61 tasks
/// (`LocalSet`'s `MAX_TASKS_PER_TICK`). A new request would then wait for 61 chunks, which takes
/// several milliseconds.
pub fn wake_after_io(cx: &mut Context<'_>) {
    // The first poll always returns `Pending` and registers the waker with the runtime, which wakes
    // it on the next iteration of the event loop.
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}
