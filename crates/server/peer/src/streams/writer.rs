//! Writer of a message stream to a peer: the body of the response to the peer's request.
//!
//! The body runs on the thread that serves the peer's connection. All queued messages leave in one
//! write.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::Frame;
use mainstay_raft::Message;
use mainstay_types::limits::PEER_STREAM_WRITE_BYTES;
use tokio::time::{Instant, Sleep};

use crate::codec::{AppEncoder, encode_plain, encode_plain_heartbeat};
use crate::peer::Peer;
use crate::shared::Shared;
use crate::status::Direction;
use crate::streams::StreamKind;
use crate::streams::queue::Polled;

/// Time between two heartbeats of a stream (etcd, `ConnReadTimeout` / 3).
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(5_000 / 3);

/// The body of a stream's response.
pub(crate) struct StreamWriter {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    kind: StreamKind,
    /// Number of this stream in its queue.
    stream: u64,
    encoder: AppEncoder,
    /// Messages of which no byte has left.
    taken: VecDeque<Message>,
    encoded: BytesMut,
    heartbeat: Pin<Box<Sleep>>,
}

impl StreamWriter {
    /// Attaches a stream to `peer`, or returns `None` when the peer has just left. Call it on the
    /// thread that serves the connection.
    pub(crate) fn attach(
        shared: Arc<Shared>,
        peer: Arc<Peer>,
        kind: StreamKind,
    ) -> Option<StreamWriter> {
        let attached = peer.stream_queue(kind).attach()?;
        let local = shared.me().1;
        let remote = peer.id;
        if !attached.lost.is_empty() {
            shared.unreachable(remote);
            shared.return_unsent(attached.lost);
        }
        if attached.replaced {
            peer.status.stream_closed(Direction::Out);
            tracing::warn!(
                "stream-writer-type" = kind.name(),
                "local-member-id" = %local,
                "remote-peer-id" = %remote,
                "closed TCP streaming connection with remote peer"
            );
        }
        peer.status.activate();
        peer.status.stream_opened(Direction::Out);
        tracing::info!(
            from = %local,
            to = %remote,
            "stream-type" = kind.name(),
            "set message encoder"
        );
        tracing::info!(
            "stream-writer-type" = kind.name(),
            "local-member-id" = %local,
            "remote-peer-id" = %remote,
            "established TCP streaming connection with remote peer"
        );
        Some(StreamWriter {
            shared,
            peer,
            kind,
            stream: attached.stream,
            encoder: AppEncoder::default(),
            taken: VecDeque::new(),
            encoded: BytesMut::new(),
            heartbeat: Box::pin(tokio::time::sleep(HEARTBEAT_INTERVAL)),
        })
    }

    /// Encodes a due heartbeat and taken messages, up to [`PEER_STREAM_WRITE_BYTES`].
    fn encode(&mut self, is_heartbeat_due: bool) -> Bytes {
        if is_heartbeat_due {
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
        self.peer.stats.sent_bytes.inc_by(self.encoded.len() as u64);
        self.encoded.split().freeze()
    }

    /// Returns whether a heartbeat of the stream is due.
    fn is_heartbeat_due(&mut self, cx: &mut Context<'_>) -> bool {
        if self.heartbeat.as_mut().poll(cx).is_pending() {
            return false;
        }
        self.heartbeat.as_mut().reset(Instant::now() + HEARTBEAT_INTERVAL);
        // The second poll registers the waker. The timer cannot have expired again.
        self.heartbeat.as_mut().poll(cx).is_pending()
    }
}

impl http_body::Body for StreamWriter {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = &mut *self;
        let is_heartbeat_due = this.is_heartbeat_due(cx);
        if this.taken.is_empty() {
            match this.peer.stream_queue(this.kind).poll(this.stream, &mut this.taken, cx.waker()) {
                Polled::End => return Poll::Ready(None),
                Polled::Empty if !is_heartbeat_due => return Poll::Pending,
                Polled::Empty | Polled::Messages => {}
            }
        }
        Poll::Ready(Some(Ok(Frame::data(this.encode(is_heartbeat_due)))))
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        let local = self.shared.me().1;
        let remote = self.peer.id;
        let Some(lost) = self.peer.stream_queue(self.kind).detach(self.stream) else {
            // Another stream has replaced this one, or the peer has left.
            tracing::info!(
                "stream-writer-type" = self.kind.name(),
                "remote-peer-id" = %remote,
                "stopped TCP streaming connection with remote peer"
            );
            return;
        };
        self.peer.status.stream_closed(Direction::Out);
        if self.shared.is_stopping() {
            return;
        }
        tracing::warn!(
            "stream-writer-type" = self.kind.name(),
            "local-member-id" = %local,
            "remote-peer-id" = %remote,
            "lost TCP streaming connection with remote peer"
        );
        self.peer.status.deactivate("write", self.kind.name(), "connection closed");
        let unsent = std::mem::take(&mut self.taken);
        if !lost.is_empty() || !unsent.is_empty() {
            self.peer.stats.sent_failures.inc();
        }
        self.shared.return_unsent(unsent.into_iter().chain(lost));
        // The messages that were written last may not have arrived either.
        self.shared.unreachable(remote);
    }
}
