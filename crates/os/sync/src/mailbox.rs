//! Collects replies and wake-ups for the tasks of one thread, so that the thread is woken once.
//!
//! One task of that thread, the *dispatcher*, passes them on to the others.

use std::collections::VecDeque;
use std::task::Waker;

use crate::primitives::Mutex;

/// A reply together with the channel to its receiver.
pub trait MailboxReply {
    /// Passes the reply to its receiver.
    fn send(self);
}

/// Replies and wake-ups that wait for the dispatcher. A closed mailbox passes them on immediately.
pub struct ReplyMailbox<R> {
    state: Mutex<MailboxState<R>>,
}

struct MailboxState<R> {
    replies: Vec<R>,
    task_wakers: VecDeque<Waker>,
    dispatcher: Option<Waker>,
    is_closed: bool,
}

/// What [`ReplyMailbox::dispatch`] has done.
#[must_use]
pub struct DispatchSummary {
    /// Whether at least one reply was sent.
    pub has_sent_replies: bool,
    /// Whether the limit of wake-ups was reached. If so, the dispatcher must reschedule itself.
    pub is_full_batch: bool,
}

impl<R> Default for ReplyMailbox<R> {
    fn default() -> ReplyMailbox<R> {
        let state = MailboxState {
            replies: Vec::new(),
            task_wakers: VecDeque::new(),
            dispatcher: None,
            is_closed: false,
        };
        ReplyMailbox { state: Mutex::new(state) }
    }
}

impl<R: MailboxReply> ReplyMailbox<R> {
    /// Queues replies. Returns the dispatcher's waker if the caller must wake it.
    #[must_use]
    pub fn queue_replies(&self, replies: Vec<R>) -> Option<Waker> {
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            send_all(replies);
            return None;
        }

        if state.replies.is_empty() {
            state.replies = replies;
        } else {
            state.replies.extend(replies);
        }
        state.dispatcher.take()
    }

    /// Queues the wake-up of a task. Returns the dispatcher's waker if the caller must wake it.
    #[must_use]
    pub fn queue_waker(&self, task_waker: Waker) -> Option<Waker> {
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            task_waker.wake();
            return None;
        }

        state.task_wakers.push_back(task_waker);
        state.dispatcher.take()
    }

    /// Sends all replies, and wakes at most `wakeups_max` tasks. Unless that limit is reached,
    /// registers `dispatcher` for the next delivery.
    pub fn dispatch(&self, dispatcher: &Waker, wakeups_max: usize) -> DispatchSummary {
        let mut state = self.state.lock();
        let batch_len = state.task_wakers.len().min(wakeups_max);
        let is_full_batch = batch_len == wakeups_max;
        if !is_full_batch {
            state.dispatcher = Some(dispatcher.clone());
        }
        let task_wakers: Vec<Waker> = state.task_wakers.drain(..batch_len).collect();
        let replies = std::mem::take(&mut state.replies);
        drop(state);

        let has_sent_replies = !replies.is_empty();
        send_all(replies);
        wake_all(task_wakers);
        DispatchSummary { has_sent_replies, is_full_batch }
    }

    /// Closes the mailbox when its dispatcher exits, and passes on everything that is queued.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let replies = std::mem::take(&mut state.replies);
        let task_wakers = std::mem::take(&mut state.task_wakers);
        drop(state);

        send_all(replies);
        wake_all(task_wakers);
    }
}

fn send_all(replies: Vec<impl MailboxReply>) {
    for reply in replies {
        reply.send();
    }
}

fn wake_all(wakers: impl IntoIterator<Item = Waker>) {
    for waker in wakers {
        waker.wake();
    }
}
