//! Batched wake-ups between the tasks of one thread and the member's threads.
//!
//! Waking a sleeping thread costs a system call on one side and a context switch on the other. With
//! a thousand puts in flight, unbatched wake-ups were a third of the cost of each put. A thread
//! that runs a *mailbox task* ([`crate::MemberHandle::run_mailbox`]) passes the proposals of all
//! its tasks to Raft together, and receives the replies to a batch of entries with one wake-up.
//!
//! The mailbox task also wakes the tasks of watch streams, a batch at a time. One write may affect
//! ten thousand of them, and the next reply must not have to wait for them all.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_env_os::wake_after_io;
use mainstay_sync::{MailboxReply, ReplyMailbox};
use mainstay_types::limits::WATCH_WAKES_PER_BATCH;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use crate::request::{ProposalResult, RequestError};

/// Period of the timer in [`rearm_early_timer`]. It is shorter than typical request timeouts.
const EARLY_TIMER_DURATION: Duration = Duration::from_secs(1);

/// A reply and its channel. If the caller has given up, the reply is dropped.
pub(crate) enum QueuedReply {
    /// Reply to a proposal.
    Proposal(oneshot::Sender<ProposalResult>, ProposalResult),
    /// Reply to a read.
    Read(oneshot::Sender<Result<(), RequestError>>, Result<(), RequestError>),
}

impl MailboxReply for QueuedReply {
    fn send(self) {
        match self {
            QueuedReply::Proposal(sender, result) => drop(sender.send(result)),
            QueuedReply::Read(sender, result) => drop(sender.send(result)),
        }
    }
}

/// Batch of replies, grouped by receiving thread. Dropping the batch delivers it, with one wake-up
/// for each thread.
#[derive(Default)]
pub(crate) struct ReplyBatch {
    /// Holds at most one group per client-serving thread.
    by_mailbox: Vec<(Arc<Mailbox>, Vec<QueuedReply>)>,
}

impl ReplyBatch {
    /// Adds a reply to the batch, or sends it immediately if there is no mailbox.
    pub(crate) fn add(&mut self, mailbox: Option<Arc<Mailbox>>, reply: QueuedReply) {
        let Some(mailbox) = mailbox else {
            reply.send();
            return;
        };
        match self
            .by_mailbox
            .iter_mut()
            .find(|(group_mailbox, _)| Arc::ptr_eq(group_mailbox, &mailbox))
        {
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

/// Replies waiting to be delivered to the tasks of one thread. Their number is bounded by the
/// thread's pending proposals and reads.
#[derive(Default)]
pub(crate) struct Mailbox {
    queue: ReplyMailbox<QueuedReply>,
}

impl Mailbox {
    /// Queues replies, and wakes the thread once for all of them.
    pub(crate) fn deliver(&self, replies: Vec<QueuedReply>) {
        if let Some(mailbox_task) = self.queue.queue_replies(replies) {
            wake_thread(mailbox_task);
        }
    }

    /// Queues the waker of a watch stream's task, for the mailbox task to wake in a later batch.
    pub(crate) fn queue_waker(&self, stream_waker: Waker) {
        if let Some(mailbox_task) = self.queue.queue_waker(stream_waker) {
            wake_thread(mailbox_task);
        }
    }
}

/// Thread-local state of a thread that runs a mailbox task.
struct ThreadMailbox {
    mailbox: Arc<Mailbox>,
    /// Wakes the mailbox task.
    task_waker: Option<Waker>,
    /// Whether commands were queued that the mailbox task must process.
    has_queued_commands: bool,
}

thread_local! {
    static THREAD_MAILBOX: RefCell<Option<ThreadMailbox>> = const { RefCell::new(None) };
    /// Wakers of the mailboxes that were filled inside [`with_one_wakeup`].
    static DEFERRED_WAKERS: RefCell<Option<Vec<Waker>>> = const { RefCell::new(None) };
}

/// Runs `deliver`, and only afterwards wakes the threads whose mailboxes it filled. Each thread
/// therefore wakes once, however many deliveries it receives.
pub(crate) fn with_one_wakeup(deliver: impl FnOnce()) {
    let outer_wakers = DEFERRED_WAKERS.replace(Some(Vec::new()));
    deliver();
    let deferred_wakers = DEFERRED_WAKERS.replace(outer_wakers);
    for waker in deferred_wakers.unwrap_or_default() {
        waker.wake();
    }
}

fn wake_thread(waker: Waker) {
    DEFERRED_WAKERS.with_borrow_mut(|deferred_wakers| match deferred_wakers {
        Some(deferred_wakers) => deferred_wakers.push(waker),
        None => waker.wake(),
    });
}

/// Returns the calling thread's mailbox, if it has one.
pub(crate) fn current() -> Option<Arc<Mailbox>> {
    THREAD_MAILBOX.with_borrow(|thread_mailbox| {
        thread_mailbox.as_ref().map(|thread_mailbox| Arc::clone(&thread_mailbox.mailbox))
    })
}

/// Schedules this thread's mailbox task to process a command that was just queued. Returns `false`
/// if the thread has no mailbox task, in which case the caller must wake the consensus thread.
pub(crate) fn defer_to_mailbox_task() -> bool {
    THREAD_MAILBOX.with_borrow_mut(|thread_mailbox| {
        let Some(ThreadMailbox { task_waker: Some(task_waker), has_queued_commands, .. }) =
            thread_mailbox
        else {
            return false;
        };
        if !*has_queued_commands {
            *has_queued_commands = true;
            task_waker.wake_by_ref();
        }
        true
    })
}

/// Closes the thread's mailbox when the mailbox task is dropped.
struct MailboxGuard;

impl MailboxGuard {
    fn install(mailbox: &Arc<Mailbox>) -> MailboxGuard {
        let thread_mailbox = ThreadMailbox {
            mailbox: Arc::clone(mailbox),
            task_waker: None,
            has_queued_commands: false,
        };
        let previous_mailbox = THREAD_MAILBOX.replace(Some(thread_mailbox));
        assert!(previous_mailbox.is_none(), "a thread may run only one mailbox task");
        MailboxGuard
    }
}

impl Drop for MailboxGuard {
    fn drop(&mut self) {
        if let Some(thread_mailbox) = THREAD_MAILBOX.take() {
            thread_mailbox.mailbox.queue.close();
        }
    }
}

/// Runs the mailbox task, which delivers replies to this thread's tasks until it is dropped. Calls
/// `process_commands` once for each batch of commands that those tasks have queued.
pub(crate) async fn run_mailbox(process_commands: impl Fn()) {
    let mailbox = Arc::<Mailbox>::default();
    // Commands that are still queued when this task is dropped are handled at the next Raft tick.
    let _guard = MailboxGuard::install(&mailbox);
    let mut early_timer = pin!(sleep(Duration::ZERO));

    poll_fn(|cx| {
        let has_queued_commands = THREAD_MAILBOX.with_borrow_mut(|thread_mailbox| {
            let thread_mailbox = thread_mailbox.as_mut().expect("this thread has a mailbox");
            if thread_mailbox.task_waker.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
                thread_mailbox.task_waker = Some(cx.waker().clone());
            }
            std::mem::take(&mut thread_mailbox.has_queued_commands)
        });
        if has_queued_commands {
            process_commands();
        }

        let summary = mailbox.queue.dispatch(cx.waker(), WATCH_WAKES_PER_BATCH);
        if summary.has_sent_replies {
            rearm_early_timer(early_timer.as_mut(), cx);
        }
        if summary.is_full_batch {
            // Take the next batch after the woken tasks and any new requests have run.
            wake_after_io(cx);
        }
        Poll::<()>::Pending
    })
    .await;
}

/// Restarts `timer` if it has expired, so that a request timeout is never the earliest timer.
///
/// Tokio interrupts its own wait for sockets whenever a new timer is the earliest one. An isolated
/// request would then pay for an eventfd write and an extra `epoll_wait` just to set its timeout.
fn rearm_early_timer(mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) {
    while timer.as_mut().poll(cx).is_ready() {
        timer.as_mut().reset(Instant::now() + EARLY_TIMER_DURATION);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;
    use crate::request::RequestError;

    #[tokio::test(flavor = "current_thread")]
    async fn mailbox_task_batches_commands_and_delivers_replies() {
        tokio::task::LocalSet::new()
            .run_until(async {
                assert!(!defer_to_mailbox_task() && current().is_none(), "no mailbox task yet");

                // Two queued commands are processed as one batch.
                let batch_count = Rc::new(Cell::new(0));
                let counter = Rc::clone(&batch_count);
                let task =
                    tokio::task::spawn_local(run_mailbox(move || counter.set(counter.get() + 1)));
                tokio::task::yield_now().await;
                assert!(defer_to_mailbox_task() && defer_to_mailbox_task());
                tokio::task::yield_now().await;
                assert_eq!(batch_count.get(), 1);

                // Replies from another thread arrive through the mailbox.
                let (proposal_sender, proposal_receiver) = oneshot::channel();
                let (read_sender, read_receiver) = oneshot::channel();
                let (direct_sender, direct_receiver) = oneshot::channel();
                let mut batch = ReplyBatch::default();
                let mailbox = current().expect("this thread has a mailbox");
                let via_mailbox = || Some(Arc::clone(&mailbox));
                batch.add(
                    via_mailbox(),
                    QueuedReply::Proposal(proposal_sender, Err(RequestError::TooLarge)),
                );
                batch.add(
                    via_mailbox(),
                    QueuedReply::Read(read_sender, Err(RequestError::NoLeader)),
                );
                batch.add(None, QueuedReply::Read(direct_sender, Ok(())));
                assert_eq!(direct_receiver.await, Ok(Ok(())), "sent immediately without a mailbox");
                std::thread::spawn(move || drop(batch)).join().expect("delivery does not panic");
                assert_eq!(proposal_receiver.await, Ok(Err(RequestError::TooLarge)));
                assert_eq!(read_receiver.await, Ok(Err(RequestError::NoLeader)));

                // A closed mailbox sends replies directly.
                task.abort();
                tokio::task::yield_now().await;
                assert!(!defer_to_mailbox_task());
                let (late_sender, late_receiver) = oneshot::channel();
                mailbox
                    .deliver(vec![QueuedReply::Proposal(late_sender, Err(RequestError::Stopped))]);
                assert_eq!(late_receiver.await, Ok(Err(RequestError::Stopped)));
            })
            .await;
    }

    #[tokio::test(flavor = "current_thread")]
    async fn mailbox_delivers_reply_before_waking_all_watch_streams() {
        tokio::task::LocalSet::new()
            .run_until(async {
                tokio::task::spawn_local(run_mailbox(|| ()));
                tokio::task::yield_now().await;
                let mailbox = current().expect("this thread has a mailbox");

                let woken_count = Rc::new(Cell::new(0));
                let stream_count = 10 * WATCH_WAKES_PER_BATCH;
                for _ in 0..stream_count {
                    let woken_count = Rc::clone(&woken_count);
                    let mailbox = Arc::clone(&mailbox);
                    let mut was_polled = false;
                    tokio::task::spawn_local(poll_fn(move |cx| {
                        if std::mem::replace(&mut was_polled, true) {
                            woken_count.set(woken_count.get() + 1);
                            return Poll::Ready(());
                        }
                        mailbox.queue_waker(cx.waker().clone());
                        Poll::Pending
                    }));
                }

                let (sender, receiver) = oneshot::channel();
                mailbox.deliver(vec![QueuedReply::Read(sender, Ok(()))]);
                assert_eq!(receiver.await, Ok(Ok(())));
                assert!(woken_count.get() <= 2 * WATCH_WAKES_PER_BATCH, "{}", woken_count.get());
                while woken_count.get() < stream_count {
                    tokio::task::yield_now().await;
                }
            })
            .await;
    }
}
