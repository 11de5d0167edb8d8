//! Checks that a mailbox passes on every reply and wake-up exactly once.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, Wake, Waker};

use loom::future::block_on;
use loom::thread::{self, JoinHandle};

use super::check;
use crate::{MailboxReply, ReplyMailbox};

/// One reply and two wake-ups.
const DELIVERY_COUNT: usize = 3;

#[derive(Default)]
struct Recipient {
    delivery_count: AtomicUsize,
}

impl Wake for Recipient {
    fn wake(self: Arc<Recipient>) {
        self.delivery_count.fetch_add(1, Relaxed);
    }
}

impl MailboxReply for Waker {
    fn send(self) {
        self.wake();
    }
}

/// Starts two threads that deliver to `recipient`, like the apply thread and the watch thread.
fn start_deliveries(
    mailbox: &Arc<ReplyMailbox<Waker>>,
    recipient: &Arc<Recipient>,
) -> [JoinHandle<()>; 2] {
    let reply = Waker::from(Arc::clone(recipient));
    let task_wakers = [reply.clone(), reply.clone()];

    let apply_mailbox = Arc::clone(mailbox);
    let apply_thread = thread::spawn(move || {
        if let Some(dispatcher) = apply_mailbox.queue_replies(vec![reply]) {
            dispatcher.wake();
        }
    });

    let watch_mailbox = Arc::clone(mailbox);
    let watch_thread = thread::spawn(move || {
        for task_waker in task_wakers {
            if let Some(dispatcher) = watch_mailbox.queue_waker(task_waker) {
                dispatcher.wake();
            }
        }
    });
    [apply_thread, watch_thread]
}

#[test]
fn dispatcher_wakes_for_every_delivery() {
    check(|| {
        let mailbox = Arc::new(ReplyMailbox::default());
        let recipient = Arc::new(Recipient::default());
        start_deliveries(&mailbox, &recipient);

        block_on(poll_fn(|cx| {
            while mailbox.dispatch(cx.waker(), 1).is_full_batch {}
            let is_complete = recipient.delivery_count.load(Relaxed) == DELIVERY_COUNT;
            if is_complete { Poll::Ready(()) } else { Poll::Pending }
        }));
    });
}

#[test]
fn closing_mailbox_loses_no_delivery() {
    check(|| {
        let mailbox = Arc::new(ReplyMailbox::default());
        let recipient = Arc::new(Recipient::default());
        let threads = start_deliveries(&mailbox, &recipient);

        mailbox.close();
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(recipient.delivery_count.load(Relaxed), DELIVERY_COUNT);
    });
}
