//! Outbox of a watch stream: filled by the watch thread, emptied by the stream's task.
//!
//! One lock protects a queue and the task's waker. The task takes all queued responses at once, so
//! that a burst costs one wake-up.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use mainstay_types::limits::{WATCH_COMMANDS_WAITING_MAX, WATCH_OUTBOX_BYTES_MAX};
use mainstay_watch::{Body, Response};
use parking_lot::{Mutex, MutexGuard};

use super::response_memory::WatchClient;
use crate::replies::mailbox::Mailbox;

pub(super) struct Outbox {
    /// Most queued responses, beside two for each watcher.
    responses_max: usize,
    state: Mutex<State>,
    /// Bytes that wait for all streams, including responses that the tasks have taken.
    all_bytes: Arc<AtomicUsize>,
    all_bytes_max: usize,
    /// Mailbox of the thread that the task runs on, if that thread gathers.
    mailbox: Option<Arc<Mailbox>>,
    pub(super) client: WatchClient,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Response>,
    bytes: usize,
    /// Number of watchers that were created. Each may have two responses waiting beyond the bound,
    /// so that one event for all of them fits.
    watchers: usize,
    /// Whether a response was refused. Then the hub must be notified when there is space.
    refused: bool,
    /// Number of commands that the hub has not handled.
    commands: usize,
    closed: bool,
    waker: Option<Waker>,
}

impl Outbox {
    pub(super) fn new(
        (all_bytes, all_bytes_max): (Arc<AtomicUsize>, usize),
        responses_max: usize,
        mailbox: Option<Arc<Mailbox>>,
        client: WatchClient,
    ) -> Outbox {
        Outbox { responses_max, state: Mutex::default(), all_bytes, all_bytes_max, mailbox, client }
    }

    /// Returns whether to refuse responses. An empty outbox always accepts one, because the hub is
    /// notified of free space only after a response was taken out.
    fn is_full(&self, state: &State) -> bool {
        state.queue.len() >= self.responses_max + 2 * state.watchers
            || state.bytes >= WATCH_OUTBOX_BYTES_MAX
            || !state.queue.is_empty()
                && self.all_bytes.load(Ordering::Relaxed) >= self.all_bytes_max
    }

    fn put(&self, mut state: MutexGuard<'_, State>, response: Response) {
        let cost = response.cost();
        state.bytes += cost;
        self.all_bytes.fetch_add(cost, Ordering::Relaxed);
        state.queue.push_back(response);
        let waker = state.waker.take();
        drop(state);
        self.wake(waker);
    }

    /// Subtracts the bytes of responses that have left for the client, or never will.
    pub(super) fn release_bytes<'r>(&self, responses: impl Iterator<Item = &'r Response>) {
        self.all_bytes.fetch_sub(responses.map(Response::cost).sum(), Ordering::Relaxed);
    }

    fn wake(&self, waker: Option<Waker>) {
        match (waker, &self.mailbox) {
            (Some(waker), Some(mailbox)) => mailbox.queue_waker(waker),
            (Some(waker), None) => waker.wake(),
            (None, _) => {}
        }
    }

    /// Queues a response unless the outbox is full. Returns whether it was queued.
    pub(super) fn offer(&self, response: Response) -> bool {
        let mut state = self.state.lock();
        if self.is_full(&state) {
            state.refused = true;
            return false;
        }
        self.put(state, response);
        true
    }

    /// Queues a response even if the outbox is full.
    pub(super) fn push(&self, response: Response) {
        let mut state = self.state.lock();
        match response.body {
            Body::Created => state.watchers += 1,
            Body::Canceled => state.watchers = state.watchers.saturating_sub(1),
            _ => {}
        }
        self.put(state, response);
    }

    /// Moves all queued responses into `into`, which must be empty. If `into` stays empty, the
    /// outbox is closed. Returns whether the hub must be notified of free space.
    pub(super) fn poll_take(
        &self,
        cx: &mut Context<'_>,
        into: &mut VecDeque<Response>,
    ) -> Poll<bool> {
        let mut state = self.state.lock();
        if state.queue.is_empty() && !state.closed {
            state.store_waker(cx);
            return Poll::Pending;
        }
        std::mem::swap(&mut state.queue, into);
        state.bytes = 0;
        Poll::Ready(std::mem::take(&mut state.refused))
    }

    /// Removes all queued responses, after the stream's task has gone.
    pub(super) fn drain(&self) -> VecDeque<Response> {
        std::mem::take(&mut self.state.lock().queue)
    }

    pub(super) fn command_sent(&self) {
        self.state.lock().commands += 1;
    }

    pub(super) fn command_done(&self) {
        let mut state = self.state.lock();
        let was_full = state.commands >= WATCH_COMMANDS_WAITING_MAX;
        state.commands -= 1;
        let waker = if was_full { state.waker.take() } else { None };
        drop(state);
        self.wake(waker);
    }

    /// Ready while another command may be sent, and when the outbox is closed.
    pub(super) fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        let full = state.commands >= WATCH_COMMANDS_WAITING_MAX || self.is_full(&state);
        if full && !state.closed {
            state.store_waker(cx);
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let waker = state.waker.take();
        drop(state);
        self.wake(waker);
    }
}

impl State {
    fn store_waker(&mut self, cx: &mut Context<'_>) {
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.state.get_mut().bytes, Ordering::Relaxed);
    }
}

/// The watch thread's end of an outbox. Dropping it closes the outbox, so that the task always
/// learns of the end.
pub(super) struct OutboxEnd(pub(super) Arc<Outbox>);

impl Drop for OutboxEnd {
    fn drop(&mut self) {
        self.0.close();
    }
}
