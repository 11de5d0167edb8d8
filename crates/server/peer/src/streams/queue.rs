//! The queue of outgoing messages for one stream to one peer.
//!
//! The threads that run Raft add messages, and the stream's connection removes them in batches.
//! Only the first message of a batch wakes the connection.

use std::collections::VecDeque;
use std::task::Waker;

use mainstay_raft::Message;
use mainstay_types::limits::{PEER_STREAM_QUEUE_BYTES_MAX, PEER_STREAM_QUEUE_MAX};
use parking_lot::{Mutex, MutexGuard};

/// A bounded message queue to which at most one stream is attached at a time.
#[derive(Debug, Default)]
pub(crate) struct StreamQueue(Mutex<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    messages: VecDeque<Message>,
    /// Total size of the entries in `messages`.
    bytes: usize,
    /// ID of the attached stream, if any.
    stream_id: Option<u64>,
    last_stream_id: u64,
    /// Waker of the connection, while it waits for messages.
    waker: Option<Waker>,
    /// Once the queue is closed, no new stream can attach, and the attached stream finishes after
    /// sending the queued messages.
    is_closed: bool,
}

impl QueueState {
    fn take_messages(&mut self) -> VecDeque<Message> {
        self.bytes = 0;
        std::mem::take(&mut self.messages)
    }
}

/// Releases the lock, then wakes the connection if it is waiting for messages.
fn unlock_and_wake(mut state: MutexGuard<'_, QueueState>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Returns the memory used by a message's entries, in bytes.
pub(crate) fn entry_bytes(message: &Message) -> usize {
    message.entries.iter().map(|entry| size_of_val(entry) + entry.data.len()).sum()
}

/// Result of adding a message.
pub(crate) enum PushOutcome {
    /// The message is queued. The caller must wake the returned waker, if any.
    Queued(Option<Waker>),
    /// The queue is full.
    Full,
    /// No stream is attached, and the message is returned.
    Detached(Message),
}

/// Result of polling the queue for messages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PollOutcome {
    /// Messages were moved into the caller's batch.
    Messages,
    /// The queue is empty. The next message wakes the stream.
    Empty,
    /// The stream was replaced, disconnected or closed, and must finish.
    End,
}

impl StreamQueue {
    /// Queues a message. Messages without entries are exempt from the byte limit.
    pub(crate) fn push(&self, message: Message) -> PushOutcome {
        let bytes = entry_bytes(&message);
        let mut state = self.0.lock();
        if state.stream_id.is_none() || state.is_closed {
            return PushOutcome::Detached(message);
        }

        let exceeds_byte_limit = bytes > 0 && state.bytes >= PEER_STREAM_QUEUE_BYTES_MAX;
        if state.messages.len() >= PEER_STREAM_QUEUE_MAX || exceeds_byte_limit {
            return PushOutcome::Full;
        }

        state.bytes += bytes;
        state.messages.push_back(message);
        PushOutcome::Queued(state.waker.take())
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.0.lock().stream_id.is_some()
    }

    /// Attaches a new stream, replacing any previous one. Returns `None` if the queue is closed.
    pub(crate) fn attach(&self) -> Option<StreamAttachment> {
        let mut state = self.0.lock();
        if state.is_closed {
            return None;
        }

        let has_replaced_stream = state.stream_id.is_some();
        let unsent_messages = state.take_messages();
        state.last_stream_id += 1;
        state.stream_id = Some(state.last_stream_id);
        let attachment = StreamAttachment {
            stream_id: state.last_stream_id,
            has_replaced_stream,
            unsent_messages,
        };

        unlock_and_wake(state);
        Some(attachment)
    }

    /// Moves the queued messages to `batch`, which must be empty.
    pub(crate) fn poll(
        &self,
        stream_id: u64,
        batch: &mut VecDeque<Message>,
        waker: &Waker,
    ) -> PollOutcome {
        let mut state = self.0.lock();
        if state.stream_id != Some(stream_id) {
            return PollOutcome::End;
        }
        if state.messages.is_empty() && state.is_closed {
            state.stream_id = None;
            return PollOutcome::End;
        }

        if state.messages.is_empty() {
            match &mut state.waker {
                Some(stored_waker) => stored_waker.clone_from(waker),
                empty_slot => *empty_slot = Some(waker.clone()),
            }
            return PollOutcome::Empty;
        }

        std::mem::swap(&mut state.messages, batch);
        state.bytes = 0;
        PollOutcome::Messages
    }

    /// Detaches a closed stream and returns its unsent messages. Returns `None` if the stream was
    /// no longer attached or the queue is closed.
    pub(crate) fn detach(&self, stream_id: u64) -> Option<VecDeque<Message>> {
        let mut state = self.0.lock();
        if state.stream_id != Some(stream_id) {
            return None;
        }

        state.stream_id = None;
        state.waker = None;
        let messages = state.take_messages();
        (!state.is_closed).then_some(messages)
    }

    /// Closes the attached stream and drops the queued messages, but lets a new stream attach.
    /// Returns whether a stream was attached.
    pub(crate) fn disconnect(&self) -> bool {
        let mut state = self.0.lock();
        let was_attached = state.stream_id.take().is_some();
        state.take_messages();
        unlock_and_wake(state);
        was_attached
    }

    /// Closes the queue. The attached stream ends once it has sent the queued messages, so that a
    /// removed member learns of its removal.
    pub(crate) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        unlock_and_wake(state);
    }
}

/// Result of attaching a stream.
#[derive(Debug, PartialEq)]
pub(crate) struct StreamAttachment {
    /// Identifies the new stream in calls to `poll` and `detach`.
    pub(crate) stream_id: u64,
    /// Whether an earlier stream was still attached.
    pub(crate) has_replaced_stream: bool,
    /// Messages that the earlier stream has not sent.
    pub(crate) unsent_messages: VecDeque<Message>,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<WakeCounter>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn push_empty_message(queue: &StreamQueue) -> Option<Waker> {
        match queue.push(Message::default()) {
            PushOutcome::Queued(waker) => waker,
            PushOutcome::Full | PushOutcome::Detached(_) => panic!("the message was not queued"),
        }
    }

    #[test]
    fn stream_queue_wakes_connection_once_per_batch() {
        let queue = StreamQueue::default();
        assert!(matches!(queue.push(Message::default()), PushOutcome::Detached(_)));

        let stream_id = queue.attach().expect("the queue is open").stream_id;
        let waker = Waker::from(Arc::new(WakeCounter::default()));
        let mut batch = VecDeque::new();
        assert_eq!(queue.poll(stream_id, &mut batch, &waker), PollOutcome::Empty);

        assert!(push_empty_message(&queue).is_some());
        assert!(push_empty_message(&queue).is_none());
        assert_eq!(queue.poll(stream_id, &mut batch, &waker), PollOutcome::Messages);
        assert_eq!(batch.len(), 2);

        batch.clear();
        assert!(
            push_empty_message(&queue).is_none(),
            "the connection is awake and will poll again"
        );
        assert_eq!(queue.poll(stream_id, &mut batch, &waker), PollOutcome::Messages);
    }

    #[test]
    fn stream_queue_rejects_push_at_message_limit() {
        let queue = StreamQueue::default();
        queue.attach();
        for _ in 0..PEER_STREAM_QUEUE_MAX {
            push_empty_message(&queue);
        }
        assert!(matches!(queue.push(Message::default()), PushOutcome::Full));
    }

    #[test]
    fn stream_queue_at_byte_limit_accepts_only_messages_without_entries() {
        let queue = StreamQueue::default();
        let stream_id = queue.attach().expect("the queue is open").stream_id;
        let entry = mainstay_raft::Entry { data: vec![0; 1 << 20].into(), ..Default::default() };
        let large_message = Message { entries: vec![entry], ..Message::default() };
        let try_push =
            |_: &usize| matches!(queue.push(large_message.clone()), PushOutcome::Queued(_));

        for _ in 0..2 {
            assert_eq!((0..1_000).filter(try_push).count(), PEER_STREAM_QUEUE_BYTES_MAX >> 20);
            push_empty_message(&queue);
            assert_eq!(
                queue.poll(stream_id, &mut VecDeque::new(), Waker::noop()),
                PollOutcome::Messages
            );
        }
    }

    #[test]
    fn attaching_new_stream_closes_previous_stream() {
        let queue = StreamQueue::default();
        let old_stream_id = queue.attach().expect("the queue is open").stream_id;
        let wake_counter = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wake_counter));
        let mut batch = VecDeque::new();
        assert_eq!(queue.poll(old_stream_id, &mut batch, &waker), PollOutcome::Empty);
        push_empty_message(&queue);

        let attachment = queue.attach().expect("the queue is open");
        assert_eq!((attachment.has_replaced_stream, attachment.unsent_messages.len()), (true, 1));
        assert_eq!(queue.poll(old_stream_id, &mut batch, &waker), PollOutcome::End);
        assert_eq!(queue.detach(old_stream_id), None, "the old stream is no longer attached");
        assert_eq!(queue.poll(attachment.stream_id, &mut batch, &waker), PollOutcome::Empty);

        queue.close();
        assert_eq!(wake_counter.0.load(Ordering::Relaxed), 1);
        assert_eq!(queue.poll(attachment.stream_id, &mut batch, &waker), PollOutcome::End);
        assert_eq!(queue.attach(), None);
    }

    /// A leader that has applied a member's removal must still tell that member that the entry is
    /// committed. Otherwise a client that sent the request to the removed member gets no reply.
    #[test]
    fn closed_stream_queue_still_delivers_queued_messages() {
        let queue = StreamQueue::default();
        let stream_id = queue.attach().expect("the queue is open").stream_id;
        let waker = Waker::from(Arc::new(WakeCounter::default()));

        push_empty_message(&queue);
        queue.close();
        assert!(
            matches!(queue.push(Message::default()), PushOutcome::Detached(_)),
            "the queue is closed"
        );
        assert_eq!(queue.attach(), None);

        let mut batch = VecDeque::new();
        assert_eq!(queue.poll(stream_id, &mut batch, &waker), PollOutcome::Messages);
        assert_eq!(batch.len(), 1);

        batch.clear();
        assert_eq!(queue.poll(stream_id, &mut batch, &waker), PollOutcome::End);
        assert_eq!(queue.detach(stream_id), None, "the stream finished cleanly");
    }
}
