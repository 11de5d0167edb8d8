//! Queue of messages for one stream of one peer.
//!
//! The threads that work on raft add messages. The stream's connection takes all queued messages at
//! once. Only the first message of a batch wakes the connection.

use std::collections::VecDeque;
use std::task::Waker;

use mainstay_raft::Message;
use mainstay_types::limits::{PEER_STREAM_QUEUE_BYTES_MAX, PEER_STREAM_QUEUE_MAX};
use parking_lot::Mutex;

/// Message queue of a stream.
#[derive(Debug, Default)]
pub(crate) struct StreamQueue(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Message>,
    /// Bytes of the entries in `waiting`.
    bytes: usize,
    /// Number of the attached stream.
    stream: Option<u64>,
    attached_before: u64,
    /// Waker of the connection, while it waits for messages.
    waker: Option<Waker>,
    /// Whether the queue is closed. No other stream can attach, and the attached one ends after the
    /// queued messages.
    closed: bool,
}

impl State {
    fn take_waiting(&mut self) -> VecDeque<Message> {
        self.bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}

/// Returns the memory of a message's entries in bytes.
pub(crate) fn entry_bytes(message: &Message) -> usize {
    message.entries.iter().map(|entry| size_of_val(entry) + entry.data.len()).sum()
}

/// Result of adding a message.
pub(crate) enum Pushed {
    /// The message is queued, and the caller must wake the returned connection.
    Queued(Option<Waker>),
    /// The queue is full.
    Full,
    /// No stream is attached, and the message is returned.
    Detached(Message),
}

/// Result of taking messages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Polled {
    /// Messages were put into the stream's own queue.
    Messages,
    /// The queue is empty. The next message wakes the stream.
    Empty,
    /// The stream must end.
    End,
}

impl StreamQueue {
    /// Adds a message.
    pub(crate) fn push(&self, message: Message) -> Pushed {
        let bytes = entry_bytes(&message);
        let mut state = self.0.lock();
        if state.stream.is_none() || state.closed {
            return Pushed::Detached(message);
        }
        if state.waiting.len() >= PEER_STREAM_QUEUE_MAX
            || bytes > 0 && state.bytes >= PEER_STREAM_QUEUE_BYTES_MAX
        {
            return Pushed::Full;
        }
        state.bytes += bytes;
        state.waiting.push_back(message);
        Pushed::Queued(state.waker.take())
    }

    /// Whether a stream is attached.
    pub(crate) fn is_attached(&self) -> bool {
        self.0.lock().stream.is_some()
    }

    /// Attaches a stream, in place of an earlier one. Returns `None` when the peer is gone.
    pub(crate) fn attach(&self) -> Option<Attached> {
        let mut state = self.0.lock();
        if state.closed {
            return None;
        }
        let replaced = state.stream.is_some();
        let lost = state.take_waiting();
        state.attached_before += 1;
        state.stream = Some(state.attached_before);
        let attached = Attached { stream: state.attached_before, replaced, lost };
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        Some(attached)
    }

    /// Moves the queued messages to `into`, which must be empty.
    pub(crate) fn poll(&self, stream: u64, into: &mut VecDeque<Message>, waker: &Waker) -> Polled {
        let mut state = self.0.lock();
        if state.stream != Some(stream) {
            return Polled::End;
        }
        if state.waiting.is_empty() && state.closed {
            state.stream = None;
            return Polled::End;
        }
        if state.waiting.is_empty() {
            match &mut state.waker {
                Some(kept) => kept.clone_from(waker),
                none => *none = Some(waker.clone()),
            }
            return Polled::Empty;
        }
        std::mem::swap(&mut state.waiting, into);
        state.bytes = 0;
        Polled::Messages
    }

    /// Detaches a stream that has ended. Returns the messages that it has not sent, if it was the
    /// attached one and the queue is open.
    pub(crate) fn detach(&self, stream: u64) -> Option<VecDeque<Message>> {
        let mut state = self.0.lock();
        if state.stream != Some(stream) {
            return None;
        }
        state.stream = None;
        state.waker = None;
        let waiting = state.take_waiting();
        (!state.closed).then_some(waiting)
    }

    /// Ends the attached stream and drops the queued messages. Another stream may attach. Returns
    /// whether there was a stream.
    pub(crate) fn disconnect(&self) -> bool {
        let mut state = self.0.lock();
        let was_there = state.stream.take().is_some();
        state.take_waiting();
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        was_there
    }

    /// Closes the queue. The attached stream ends once it has sent the queued messages, so that a
    /// removed member learns of its removal.
    pub(crate) fn close(&self) {
        let mut state = self.0.lock();
        state.closed = true;
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// Result of attaching a stream.
#[derive(Debug, PartialEq)]
pub(crate) struct Attached {
    /// Number of the attached stream.
    pub(crate) stream: u64,
    /// Whether an earlier stream was still attached.
    pub(crate) replaced: bool,
    /// Messages that the earlier stream has not sent.
    pub(crate) lost: VecDeque<Message>,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Woken>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn push(queue: &StreamQueue) -> Option<Waker> {
        match queue.push(Message::default()) {
            Pushed::Queued(waker) => waker,
            Pushed::Full | Pushed::Detached(_) => panic!("there is room"),
        }
    }

    #[test]
    fn a_batch_wakes_once() {
        let queue = StreamQueue::default();
        assert!(matches!(queue.push(Message::default()), Pushed::Detached(_)));
        let stream = queue.attach().expect("open").stream;
        let waker = Waker::from(Arc::new(Woken::default()));
        let mut taken = VecDeque::new();
        assert_eq!(queue.poll(stream, &mut taken, &waker), Polled::Empty);
        assert!(push(&queue).is_some());
        assert!(push(&queue).is_none());
        assert_eq!(queue.poll(stream, &mut taken, &waker), Polled::Messages);
        assert_eq!(taken.len(), 2);
        taken.clear();
        assert!(push(&queue).is_none(), "the connection is awake and looks again");
        assert_eq!(queue.poll(stream, &mut taken, &waker), Polled::Messages);
    }

    #[test]
    fn a_full_lane_takes_no_more() {
        let queue = StreamQueue::default();
        queue.attach();
        for _ in 0..PEER_STREAM_QUEUE_MAX {
            push(&queue);
        }
        assert!(matches!(queue.push(Message::default()), Pushed::Full));
    }

    #[test]
    fn a_queue_full_of_bytes_takes_only_messages_without_entries() {
        let queue = StreamQueue::default();
        let stream = queue.attach().expect("open").stream;
        let entry = mainstay_raft::Entry { data: vec![0; 1 << 20].into(), ..Default::default() };
        let large = Message { entries: vec![entry], ..Message::default() };
        let is_queued = |_: &usize| matches!(queue.push(large.clone()), Pushed::Queued(_));
        for _ in 0..2 {
            assert_eq!((0..1_000).filter(is_queued).count(), PEER_STREAM_QUEUE_BYTES_MAX >> 20);
            push(&queue);
            assert_eq!(queue.poll(stream, &mut VecDeque::new(), Waker::noop()), Polled::Messages);
        }
    }

    #[test]
    fn a_new_stream_ends_the_old_one() {
        let queue = StreamQueue::default();
        let old = queue.attach().expect("open").stream;
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut taken = VecDeque::new();
        assert_eq!(queue.poll(old, &mut taken, &waker), Polled::Empty);
        push(&queue);
        let new = queue.attach().expect("open");
        assert_eq!((new.replaced, new.lost.len()), (true, 1));
        assert_eq!(queue.poll(old, &mut taken, &waker), Polled::End);
        assert_eq!(queue.detach(old), None, "it is not the attached one");
        assert_eq!(queue.poll(new.stream, &mut taken, &waker), Polled::Empty);
        queue.close();
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        assert_eq!(queue.poll(new.stream, &mut taken, &waker), Polled::End);
        assert_eq!(queue.attach(), None);
    }

    /// A leader that has applied a member's removal must still tell that member that the entry is
    /// committed. Otherwise a client that requested the removal there gets no reply.
    #[test]
    fn queued_messages_are_sent_before_the_stream_ends() {
        let queue = StreamQueue::default();
        let stream = queue.attach().expect("open").stream;
        let waker = Waker::from(Arc::new(Woken::default()));
        push(&queue);
        queue.close();
        assert!(matches!(queue.push(Message::default()), Pushed::Detached(_)), "it takes no more");
        assert_eq!(queue.attach(), None);
        let mut taken = VecDeque::new();
        assert_eq!(queue.poll(stream, &mut taken, &waker), Polled::Messages);
        assert_eq!(taken.len(), 1);
        taken.clear();
        assert_eq!(queue.poll(stream, &mut taken, &waker), Polled::End);
        assert_eq!(queue.detach(stream), None, "it has ended as it should");
    }
}
