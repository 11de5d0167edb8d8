//! Encodes the messages of a stream, and writes them to its connection.
//!
//! The thread that queues a few messages writes them at once, from the waker of the queue. The
//! task of the connection takes over when the socket is full, or when there is much to write.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_connections::BodyWriter;
use mainstay_raft::Message;
use mainstay_types::limits::PEER_STREAM_WRITE_BYTES;
use parking_lot::Mutex;

use crate::codec::{AppEncoder, encode_plain, encode_plain_heartbeat};
use crate::peer::Peer;
use crate::streams::StreamKind;
use crate::streams::queue::Polled;

/// Most bytes of entries that the sending thread writes itself. That thread holds raft's lock.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Hexadecimal digits of a chunk's size, which is filled in after the chunk (RFC 9112, 7.1).
const SIZE_DIGITS: usize = 8;

/// Messages of one stream between its queue and its connection.
pub(super) struct Output {
    peer: Arc<Peer>,
    kind: StreamKind,
    /// Number of this stream in its queue.
    stream: u64,
    encoder: AppEncoder,
    /// Messages of which no byte has left.
    pub(super) taken: VecDeque<Message>,
    encoded: BytesMut,
    pub(super) is_heartbeat_due: bool,
    has_failed: bool,
}

impl Output {
    pub(super) fn new(peer: Arc<Peer>, kind: StreamKind, stream: u64) -> Output {
        Output {
            peer,
            kind,
            stream,
            encoder: AppEncoder::default(),
            taken: VecDeque::new(),
            encoded: BytesMut::new(),
            is_heartbeat_due: false,
            has_failed: false,
        }
    }

    /// Returns the next piece of the body, for a connection that only hyper writes to. Returns
    /// `None` at the end of the stream.
    pub(super) fn poll_piece(&mut self, task: &Waker) -> Poll<Option<Bytes>> {
        if !ready!(self.poll_take(task)) {
            return Poll::Ready(None);
        }
        self.encode();
        Poll::Ready(Some(self.encoded.split().freeze()))
    }

    /// Takes queued messages. Returns `true` when there is something to encode, and `false` at the
    /// end of the stream.
    fn poll_take(&mut self, waker: &Waker) -> Poll<bool> {
        if !self.taken.is_empty() {
            return Poll::Ready(true);
        }
        match self.peer.stream_queue(self.kind).poll(self.stream, &mut self.taken, waker) {
            Polled::End => Poll::Ready(false),
            Polled::Empty if !self.is_heartbeat_due => Poll::Pending,
            Polled::Empty | Polled::Messages => Poll::Ready(true),
        }
    }

    /// Encodes a due heartbeat and taken messages, up to [`PEER_STREAM_WRITE_BYTES`]. Returns the
    /// number of new bytes.
    fn encode(&mut self) -> usize {
        let before = self.encoded.len();
        if std::mem::take(&mut self.is_heartbeat_due) {
            match self.kind {
                StreamKind::App => self.encoder.heartbeat(&mut self.encoded),
                StreamKind::Plain => encode_plain_heartbeat(&mut self.encoded),
            }
        }
        while self.encoded.len() < PEER_STREAM_WRITE_BYTES {
            let Some(message) = self.taken.pop_front() else { break };
            match self.kind {
                StreamKind::App => self.encoder.encode(&message, &mut self.encoded),
                StreamKind::Plain => encode_plain(&message, &mut self.encoded),
            }
        }
        let bytes = self.encoded.len() - before;
        self.peer.stats.sent_bytes.inc_by(bytes as u64);
        bytes
    }

    /// Encodes like [`Output::encode`], as a chunk of HTTP/1.1. The buffer must be empty.
    fn encode_chunk(&mut self) {
        self.encoded.put_bytes(b'0', SIZE_DIGITS);
        self.encoded.put_slice(b"\r\n");
        let mut size = self.encode();
        self.encoded.put_slice(b"\r\n");
        for digit in self.encoded[..SIZE_DIGITS].iter_mut().rev() {
            *digit = b"0123456789abcdef"[size % 16];
            size /= 16;
        }
    }

    fn taken_bytes(&self) -> usize {
        let entries = self.taken.iter().flat_map(|message| &message.entries);
        entries.map(|entry| entry.data.len()).sum()
    }
}

/// An [`Output`] with a connection that every thread may write to.
pub(super) struct DirectOutput {
    pub(super) output: Arc<Mutex<Output>>,
    pub(super) connection: BodyWriter,
    /// The task of the connection.
    pub(super) task: Waker,
}

impl DirectOutput {
    /// Writes queued messages. Ready when the stream has to end, or when more than `bytes_max` of
    /// entries wait.
    pub(super) fn poll_write(self: &Arc<Self>, output: &mut Output, bytes_max: usize) -> Poll<()> {
        let on_message = Waker::from(Arc::clone(self));
        let cx = &mut Context::from_waker(&self.task);
        loop {
            // The error of a socket is reported only once, and the task has to learn of it.
            output.has_failed = output.has_failed
                || ready!(self.connection.poll_send(cx, &mut output.encoded)).is_err();
            if output.has_failed
                || !ready!(output.poll_take(&on_message))
                || output.taken_bytes() > bytes_max
            {
                return Poll::Ready(());
            }
            output.encode_chunk();
        }
    }
}

impl Wake for DirectOutput {
    fn wake(self: Arc<Self>) {
        let output = self.output.try_lock();
        if output.is_none_or(|mut output| self.poll_write(&mut output, INLINE_BYTES_MAX).is_ready())
        {
            self.task.wake_by_ref();
        }
    }
}
