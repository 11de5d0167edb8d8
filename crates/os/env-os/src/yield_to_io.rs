//! Cooperative yielding for tasks on a thread that serves clients.

use std::future::Future as _;
use std::pin::pin;
use std::task::Context;

/// Wakes the calling task after its thread has polled the sockets and run all tasks that were
/// already woken.
///
/// Long work for many clients is split into pieces, with this call between them. A task that merely
/// wakes itself runs after the tasks woken before it, but tokio polls the sockets only after 61
/// tasks (`LocalSet`'s `MAX_TASKS_PER_TICK`). A new request would wait for 61 pieces, which is some
/// milliseconds.
pub fn wake_after_io(cx: &mut Context<'_>) {
    // The first poll registers the waker with the runtime, which wakes it in the next round. The
    // future is pending.
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}
