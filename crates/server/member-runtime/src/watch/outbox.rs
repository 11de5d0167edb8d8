//! Outbox of a watch stream: filled by the watch thread, emptied by the stream's task.
//!
//! A single lock protects the queue and the task's waker. The task takes all queued responses
//! together, so a burst costs only one wake-up.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use mainstay_types::limits::{
    SMALL_RESERVATION_BYTES_MAX, WATCH_COMMANDS_WAITING_MAX, WATCH_OUTBOX_BYTES_MAX,
};
use mainstay_watch::{WatchReply, WatchResponseBody};
use parking_lot::{Mutex, MutexGuard};

use super::response_memory::WatchClient;
use crate::replies::mailbox::Mailbox;

/// An outbox holds at most the free memory divided by this. Its watchers can read further events
/// from history, so the backlog of frozen clients need not cause memory pressure.
const FREE_MEMORY_DIVISOR: usize = 16;

pub(super) struct Outbox {
    /// Maximum number of queued responses, in addition to two per watcher.
    responses_max: usize,
    state: Mutex<OutboxState>,
    /// The mailbox of the thread that runs the stream's task, if it has one.
    mailbox: Option<Arc<Mailbox>>,
    pub(super) client: WatchClient,
}

#[derive(Default)]
struct OutboxState {
    queue: VecDeque<WatchReply>,
    bytes: usize,
    /// Number of watchers on the stream. Each raises the response limit by two, so that an event
    /// that matches all of them still fits.
    watcher_count: usize,
    /// Whether a response was rejected. If so, the hub must be notified once there is space.
    has_rejected_response: bool,
    /// Number of commands that the hub has not handled yet.
    pending_commands: usize,
    is_closed: bool,
    waker: Option<Waker>,
}

impl Outbox {
    pub(super) fn new(
        responses_max: usize,
        mailbox: Option<Arc<Mailbox>>,
        client: WatchClient,
    ) -> Outbox {
        Outbox { responses_max, state: Mutex::default(), mailbox, client }
    }

    /// Returns whether to reject responses. An empty outbox always accepts one, because the hub is
    /// notified of free space only after a response was taken out.
    fn is_full(&self, state: &OutboxState) -> bool {
        if state.queue.is_empty() {
            return false;
        }

        // Memory for a copy is promised as long as its response is queued.
        let bytes_max = if self.client.needs_copies {
            SMALL_RESERVATION_BYTES_MAX
        } else {
            WATCH_OUTBOX_BYTES_MAX
        };
        let free_bytes = self.client.memory.budget().free_bytes();
        state.queue.len() >= self.responses_max + 2 * state.watcher_count
            || state.bytes >= bytes_max.min(free_bytes / FREE_MEMORY_DIVISOR)
    }

    fn enqueue_and_wake(&self, mut state: MutexGuard<'_, OutboxState>, response: WatchReply) {
        state.bytes += response.outbox_bytes();
        state.queue.push_back(response);

        let waker = state.waker.take();
        drop(state);
        self.wake(waker);
    }

    fn wake(&self, waker: Option<Waker>) {
        match (waker, &self.mailbox) {
            (Some(waker), Some(mailbox)) => mailbox.queue_waker(waker),
            (Some(waker), None) => waker.wake(),
            (None, _) => {}
        }
    }

    /// Queues a response unless the outbox is full. Returns whether it was queued.
    pub(super) fn try_push(&self, response: WatchReply) -> bool {
        let mut state = self.state.lock();
        if self.is_full(&state) {
            state.has_rejected_response = true;
            return false;
        }
        self.enqueue_and_wake(state, response);
        true
    }

    /// Queues a response even if the outbox is full.
    pub(super) fn push(&self, response: WatchReply) {
        let mut state = self.state.lock();
        match response.body {
            WatchResponseBody::Created => state.watcher_count += 1,
            WatchResponseBody::Canceled => {
                state.watcher_count = state.watcher_count.saturating_sub(1)
            }
            _ => {}
        }
        self.enqueue_and_wake(state, response);
    }

    /// Moves all queued responses into `buffer`, which must be empty. If it stays empty, the outbox
    /// is closed. Returns whether the hub must be notified of free space.
    pub(super) fn poll_take(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut VecDeque<WatchReply>,
    ) -> Poll<bool> {
        let mut state = self.state.lock();
        if state.queue.is_empty() && !state.is_closed {
            state.store_waker(cx);
            return Poll::Pending;
        }

        std::mem::swap(&mut state.queue, buffer);
        state.bytes = 0;
        Poll::Ready(std::mem::take(&mut state.has_rejected_response))
    }

    /// Removes all queued responses after the stream has been dropped.
    pub(super) fn drain(&self) -> VecDeque<WatchReply> {
        std::mem::take(&mut self.state.lock().queue)
    }

    pub(super) fn record_command_sent(&self) {
        self.state.lock().pending_commands += 1;
    }

    pub(super) fn record_command_handled(&self) {
        let mut state = self.state.lock();
        let was_full = state.pending_commands >= WATCH_COMMANDS_WAITING_MAX;
        state.pending_commands -= 1;
        let waker = if was_full { state.waker.take() } else { None };
        drop(state);
        self.wake(waker);
    }

    /// Returns `Ready` if another command may be sent or the outbox is closed.
    pub(super) fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        let is_full = state.pending_commands >= WATCH_COMMANDS_WAITING_MAX || self.is_full(&state);
        if is_full && !state.is_closed {
            state.store_waker(cx);
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let waker = state.waker.take();
        drop(state);
        self.wake(waker);
    }
}

impl OutboxState {
    fn store_waker(&mut self, cx: &mut Context<'_>) {
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }
}

/// The watch thread's end of an outbox. Dropping it closes the outbox, so the stream's task always
/// notices when the watch thread exits.
pub(super) struct OutboxSender(pub(super) Arc<Outbox>);

impl Deref for OutboxSender {
    type Target = Outbox;

    fn deref(&self) -> &Outbox {
        &self.0
    }
}

impl Drop for OutboxSender {
    fn drop(&mut self) {
        self.0.close();
    }
}
