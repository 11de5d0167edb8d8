//! Batched wake-ups between the tasks of one thread and the member's threads.
//!
//! To wake a sleeping thread costs a system call on one side and a context switch on the other.
//! With a thousand puts in flight, wake-ups were a third of the cost of each put. A thread that
//! runs [`Handle::run_mailbox`](crate::Handle::run_mailbox) announces the proposals of all its
//! tasks at once, and receives the replies of a whole apply turn with one wake-up.
//!
//! Tasks of watch streams are woken here too, a few in each turn. One write may concern ten
//! thousand of them, and the next reply must not wait for all.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_env_os::wake_after_io;
use mainstay_types::limits::WATCH_WAKES_PER_BATCH;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use crate::request::{ProposalResult, RequestError};

/// Duration of the timer of [`keep_early_timer`]. Shorter than the usual timeouts of requests.
const EARLY_TIMER: Duration = Duration::from_secs(1);

/// A reply and its channel. If the caller has given up, the reply is dropped.
pub(crate) enum QueuedReply {
    /// Reply to a proposal.
    Proposal(oneshot::Sender<ProposalResult>, ProposalResult),
    /// Reply to a read.
    Read(oneshot::Sender<Result<(), RequestError>>, Result<(), RequestError>),
}

impl QueuedReply {
    fn send(self) {
        match self {
            QueuedReply::Proposal(slot, answer) => drop(slot.send(answer)),
            QueuedReply::Read(slot, answer) => drop(slot.send(answer)),
        }
    }
}

/// Batch of replies, grouped by receiving thread. Dropping the batch delivers it, with one wake-up
/// for each thread.
#[derive(Default)]
pub(crate) struct ReplyBatch {
    /// One group for each shard of the server at most.
    by_mailbox: Vec<(Arc<Mailbox>, Vec<QueuedReply>)>,
}

impl ReplyBatch {
    /// Adds a reply. Without a mailbox the reply is sent at once.
    pub(crate) fn add(&mut self, mailbox: Option<Arc<Mailbox>>, reply: QueuedReply) {
        let Some(mailbox) = mailbox else { return reply.send() };
        match self.by_mailbox.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &mailbox)) {
            Some((_, replies)) => replies.push(reply),
            None => self.by_mailbox.push((mailbox, vec![reply])),
        }
    }
}

impl Drop for ReplyBatch {
    fn drop(&mut self) {
        for (mailbox, replies) in self.by_mailbox.drain(..) {
            mailbox.deliver(replies);
        }
    }
}

/// Replies on their way to the tasks of one thread. Their number is bounded, because a thread's
/// pending proposals and reads are.
#[derive(Default)]
pub(crate) struct Mailbox {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    replies: Vec<QueuedReply>,
    /// Wakers of watch-stream tasks that have something to send, about one for each stream.
    stream_wakers: VecDeque<Waker>,
    delivery_waker: Option<Waker>,
    closed: bool,
}

impl Mailbox {
    /// Queues replies, and wakes the thread once for all of them.
    pub(crate) fn deliver(&self, replies: Vec<QueuedReply>) {
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            return send_all(replies);
        }
        if state.replies.is_empty() {
            state.replies = replies;
        } else {
            state.replies.extend(replies);
        }
        let delivery_waker = state.delivery_waker.take();
        drop(state);
        if let Some(delivery_waker) = delivery_waker {
            wake_thread(delivery_waker);
        }
    }

    /// Queues the waker of a watch-stream task for one of the next turns.
    pub(crate) fn queue_waker(&self, sleeper: Waker) {
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            return sleeper.wake();
        }
        state.stream_wakers.push_back(sleeper);
        let delivery_waker = state.delivery_waker.take();
        drop(state);
        if let Some(delivery_waker) = delivery_waker {
            wake_thread(delivery_waker);
        }
    }

    /// Returns the queued replies and the wakers of this turn. Unless the wakers fill a batch, the
    /// next delivery wakes `cx`.
    fn collect(&self, cx: &Context<'_>) -> (Vec<QueuedReply>, Vec<Waker>) {
        let mut state = self.state.lock();
        if state.stream_wakers.len() < WATCH_WAKES_PER_BATCH {
            state.delivery_waker = Some(cx.waker().clone());
        }
        let count = state.stream_wakers.len().min(WATCH_WAKES_PER_BATCH);
        let sleepers = state.stream_wakers.drain(..count).collect();
        (std::mem::take(&mut state.replies), sleepers)
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let replies = std::mem::take(&mut state.replies);
        let sleepers = std::mem::take(&mut state.stream_wakers);
        drop(state);
        send_all(replies);
        sleepers.into_iter().for_each(Waker::wake);
    }
}

fn send_all(replies: Vec<QueuedReply>) {
    replies.into_iter().for_each(QueuedReply::send);
}

/// Thread-local state of a thread that gathers.
struct ThreadMailbox {
    mailbox: Arc<Mailbox>,
    /// Waker of the gathering task.
    task: Option<Waker>,
    /// Whether a command was queued without waking its receiver.
    wakeup_deferred: bool,
}

thread_local! {
    static THREAD_MAILBOX: RefCell<Option<ThreadMailbox>> = const { RefCell::new(None) };
    /// Wakers of the mailboxes that were filled inside [`with_one_wakeup`].
    static HELD_WAKERS: RefCell<Option<Vec<Waker>>> = const { RefCell::new(None) };
}

/// Runs `deliver`, and wakes the threads whose mailboxes it has filled only afterwards. A shard
/// would otherwise wake up for the first event, and again for the replies.
pub(crate) fn with_one_wakeup(deliver: impl FnOnce()) {
    let outer = HELD_WAKERS.replace(Some(Vec::new()));
    deliver();
    HELD_WAKERS.replace(outer).into_iter().flatten().for_each(Waker::wake);
}

fn wake_thread(waker: Waker) {
    HELD_WAKERS.with_borrow_mut(|held| match held {
        Some(held) => held.push(waker),
        None => waker.wake(),
    });
}

/// Returns the mailbox of the calling thread, if it gathers.
pub(crate) fn current() -> Option<Arc<Mailbox>> {
    THREAD_MAILBOX.with_borrow(|here| here.as_ref().map(|here| Arc::clone(&here.mailbox)))
}

/// Leaves the wake-up for a queued command to the gathering task. Returns false if the thread has
/// none: then the caller must announce the command.
pub(crate) fn defer_wakeup() -> bool {
    THREAD_MAILBOX.with_borrow_mut(|here| {
        let Some(ThreadMailbox { task: Some(task), wakeup_deferred: is_deferred, .. }) = here
        else {
            return false;
        };
        if !std::mem::replace(is_deferred, true) {
            task.wake_by_ref();
        }
        true
    })
}

/// Guard that closes the thread's mailbox when the gathering task ends.
struct MailboxGuard;

impl MailboxGuard {
    fn install(mailbox: &Arc<Mailbox>) -> MailboxGuard {
        let here =
            ThreadMailbox { mailbox: Arc::clone(mailbox), task: None, wakeup_deferred: false };
        let before = THREAD_MAILBOX.replace(Some(here));
        assert!(before.is_none(), "a thread gathers once");
        MailboxGuard
    }
}

impl Drop for MailboxGuard {
    fn drop(&mut self) {
        if let Some(here) = THREAD_MAILBOX.take() {
            here.mailbox.close();
        }
    }
}

/// Delivers replies to the calling thread's tasks until dropped. `announce` wakes the receiver of
/// the commands that they have queued.
pub(crate) async fn run_mailbox(announce: impl Fn()) {
    let mailbox = Arc::<Mailbox>::default();
    // Dropped before `announce`. The next tick processes commands that were not announced.
    let _guard = MailboxGuard::install(&mailbox);
    let mut early_timer = pin!(sleep(Duration::ZERO));
    poll_fn(|cx| {
        let is_deferred = THREAD_MAILBOX.with_borrow_mut(|here| {
            let here = here.as_mut().expect("this thread has a mailbox");
            if here.task.as_ref().is_none_or(|task| !task.will_wake(cx.waker())) {
                here.task = Some(cx.waker().clone());
            }
            std::mem::take(&mut here.wakeup_deferred)
        });
        if is_deferred {
            announce();
        }
        let (replies, sleepers) = mailbox.collect(cx);
        if !replies.is_empty() {
            keep_early_timer(early_timer.as_mut(), cx);
        }
        send_all(replies);
        let is_full_batch = sleepers.len() == WATCH_WAKES_PER_BATCH;
        sleepers.into_iter().for_each(Waker::wake);
        if is_full_batch {
            // Continues after the woken tasks and new requests have run.
            wake_after_io(cx);
        }
        Poll::<()>::Pending
    })
    .await;
}

/// Restarts `timer` if it has expired, so that the timeout of a request is not the thread's first.
///
/// tokio interrupts its own wait for sockets whenever a new timer is the earliest one. A lone
/// request would pay a write to an eventfd and a further `epoll_wait` for its timeout.
fn keep_early_timer(mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) {
    while timer.as_mut().poll(cx).is_ready() {
        timer.as_mut().reset(Instant::now() + EARLY_TIMER);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;
    use crate::request::RequestError;

    #[tokio::test(flavor = "current_thread")]
    async fn many_sends_are_announced_once_and_answers_arrive_together() {
        tokio::task::LocalSet::new()
            .run_until(async {
                assert!(!defer_wakeup() && current().is_none(), "nobody gathers yet");
                let announced = Rc::new(Cell::new(0));
                let count = Rc::clone(&announced);
                let task =
                    tokio::task::spawn_local(run_mailbox(move || count.set(count.get() + 1)));
                tokio::task::yield_now().await;
                assert!(defer_wakeup() && defer_wakeup());
                tokio::task::yield_now().await;
                assert_eq!(announced.get(), 1);

                let (first, one) = oneshot::channel();
                let (second, two) = oneshot::channel();
                let (third, three) = oneshot::channel();
                let mut batch = ReplyBatch::default();
                let mailbox = current().expect("this thread gathers");
                let there = || Some(Arc::clone(&mailbox));
                batch.add(there(), QueuedReply::Proposal(first, Err(RequestError::TooLarge)));
                batch.add(there(), QueuedReply::Read(second, Err(RequestError::NoLeader)));
                batch.add(None, QueuedReply::Read(third, Ok(())));
                assert_eq!(three.await, Ok(Ok(())), "nobody gathers there");
                std::thread::spawn(move || drop(batch)).join().expect("delivered");
                assert_eq!(one.await, Ok(Err(RequestError::TooLarge)));
                assert_eq!(two.await, Ok(Err(RequestError::NoLeader)));

                task.abort();
                tokio::task::yield_now().await;
                assert!(!defer_wakeup());
                let (late, four) = oneshot::channel();
                mailbox.deliver(vec![QueuedReply::Proposal(late, Err(RequestError::Stopped))]);
                assert_eq!(four.await, Ok(Err(RequestError::Stopped)));
            })
            .await;
    }
    #[tokio::test(flavor = "current_thread")]
    async fn an_answer_does_not_stand_behind_all_watchers() {
        tokio::task::LocalSet::new()
            .run_until(async {
                tokio::task::spawn_local(run_mailbox(|| ()));
                tokio::task::yield_now().await;
                let mailbox = current().expect("this thread gathers");
                let sent = Rc::new(Cell::new(0));
                let watchers = 10 * WATCH_WAKES_PER_BATCH;
                for _ in 0..watchers {
                    let sent = Rc::clone(&sent);
                    let mailbox = Arc::clone(&mailbox);
                    let mut asleep = false;
                    tokio::task::spawn_local(poll_fn(move |cx| {
                        if std::mem::replace(&mut asleep, true) {
                            sent.set(sent.get() + 1);
                            return Poll::Ready(());
                        }
                        mailbox.queue_waker(cx.waker().clone());
                        Poll::Pending
                    }));
                }
                let (slot, answer) = oneshot::channel();
                mailbox.deliver(vec![QueuedReply::Read(slot, Ok(()))]);
                assert_eq!(answer.await, Ok(Ok(())));
                assert!(sent.get() <= 2 * WATCH_WAKES_PER_BATCH, "{}", sent.get());
                while sent.get() < watchers {
                    tokio::task::yield_now().await;
                }
            })
            .await;
    }
}
