//! Queue of the messages that go to one peer as POST requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_raft::Message;
use mainstay_types::limits::{PEER_PIPELINE_QUEUE_BYTES_MAX, PEER_PIPELINE_QUEUE_MAX};
use tokio::sync::mpsc;

use crate::streams::queue::entry_bytes;

/// The sending end of the queue.
pub(crate) struct PostQueue {
    sender: mpsc::Sender<Post>,
    /// Bytes of the entries that are queued or being sent.
    bytes: Arc<AtomicUsize>,
}

/// A queued message.
pub(crate) struct Post {
    pub(crate) message: Message,
    /// Keep it until the POST has ended.
    pub(crate) reservation: Reservation,
}

/// The bytes of one message, which count for its queue until this value is dropped.
pub(crate) struct Reservation {
    all_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl PostQueue {
    /// Creates a queue and its receiving end.
    pub(crate) fn new() -> (PostQueue, mpsc::Receiver<Post>) {
        let (sender, receiver) = mpsc::channel(PEER_PIPELINE_QUEUE_MAX);
        (PostQueue { sender, bytes: Arc::default() }, receiver)
    }

    /// Adds a message. Returns `false` if the queue is full or closed.
    pub(crate) fn push(&self, message: Message) -> bool {
        let bytes = entry_bytes(&message);
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation { all_bytes: Arc::clone(&self.bytes), bytes };
        (bytes == 0 || before < PEER_PIPELINE_QUEUE_BYTES_MAX)
            && self.sender.try_send(Post { message, reservation }).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_full_of_bytes_takes_only_messages_without_entries() {
        let (queue, mut receiver) = PostQueue::new();
        let data = vec![0; PEER_PIPELINE_QUEUE_BYTES_MAX / 4].into();
        let entries = vec![mainstay_raft::Entry { data, ..Default::default() }];
        let large = Message { entries, ..Message::default() };
        assert_eq!((0..9).filter(|_| queue.push(large.clone())).count(), 4);
        assert!(queue.push(Message::default()));
        let running = receiver.try_recv().expect("queued");
        assert!(!queue.push(large.clone()), "a running POST still counts");
        drop(running);
        assert!(queue.push(large));
    }
}
