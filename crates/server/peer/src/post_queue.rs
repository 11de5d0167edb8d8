//! The queue of messages to be sent to one peer as POST requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_raft::Message;
use mainstay_types::limits::{PEER_PIPELINE_QUEUE_BYTES_MAX, PEER_PIPELINE_QUEUE_MAX};
use tokio::sync::mpsc;

use crate::streams::queue::entry_bytes;

/// The sending half of a queue that is bounded by both message count and bytes.
pub(crate) struct PostQueue {
    sender: mpsc::Sender<QueuedPost>,
    /// Total size of the entries that are queued or being sent.
    total_bytes: Arc<AtomicUsize>,
}

/// A queued message.
pub(crate) struct QueuedPost {
    pub(crate) message: Message,
    /// Keeps the message counted against the byte limit. Hold it until the POST completes.
    pub(crate) bytes_guard: QueuedBytesGuard,
}

/// Counts one message against the queue's byte limit until dropped.
pub(crate) struct QueuedBytesGuard {
    total_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for QueuedBytesGuard {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl PostQueue {
    /// Creates a queue and its receiving end.
    pub(crate) fn new() -> (PostQueue, mpsc::Receiver<QueuedPost>) {
        let (sender, receiver) = mpsc::channel(PEER_PIPELINE_QUEUE_MAX);
        (PostQueue { sender, total_bytes: Arc::default() }, receiver)
    }

    /// Adds a message. Returns `false` if the queue is full or closed.
    pub(crate) fn push(&self, message: Message) -> bool {
        let bytes = entry_bytes(&message);
        let queued_bytes = self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
        let bytes_guard = QueuedBytesGuard { total_bytes: Arc::clone(&self.total_bytes), bytes };

        // Messages without entries, such as heartbeats, are exempt from the byte limit.
        if bytes > 0 && queued_bytes >= PEER_PIPELINE_QUEUE_BYTES_MAX {
            return false;
        }
        self.sender.try_send(QueuedPost { message, bytes_guard }).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn post_queue_at_byte_limit_accepts_only_messages_without_entries() {
        let (queue, mut receiver) = PostQueue::new();
        let data = vec![0; PEER_PIPELINE_QUEUE_BYTES_MAX / 4].into();
        let entries = vec![mainstay_raft::Entry { data, ..Default::default() }];
        let large_message = Message { entries, ..Message::default() };

        assert_eq!((0..9).filter(|_| queue.push(large_message.clone())).count(), 4);
        assert!(queue.push(Message::default()));

        let in_flight_post = receiver.try_recv().expect("a message is queued");
        assert!(!queue.push(large_message.clone()), "a running POST still counts");
        drop(in_flight_post);
        assert!(queue.push(large_message));
    }
}
