//! Writer of a message stream to a peer: the body of the response to the peer's request.
//!
//! The body runs on the thread that serves the peer's connection. All queued messages leave in one
//! write, see `output`.

use std::convert::Infallible;
use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use mainstay_connections::BodyWriter;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use crate::peer::Peer;
use crate::shared::Shared;
use crate::status::Direction;
use crate::streams::StreamKind;
use crate::streams::output::{DirectOutput, Output};

/// Time between two heartbeats of a stream (etcd, `ConnReadTimeout` / 3).
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(5_000 / 3);

/// The body of a stream's response.
pub(crate) struct StreamWriter {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    kind: StreamKind,
    /// Number of this stream in its queue.
    stream: u64,
    output: Arc<Mutex<Output>>,
    /// The connection, if the server shares it. The first poll moves it to `direct`.
    connection: Option<BodyWriter>,
    direct: Option<Arc<DirectOutput>>,
    heartbeat: Pin<Box<Sleep>>,
}

impl StreamWriter {
    /// Attaches a stream to `peer`, or returns `None` when the peer has just left. Call it on the
    /// thread that serves the connection.
    pub(crate) fn attach(
        shared: Arc<Shared>,
        peer: Arc<Peer>,
        kind: StreamKind,
        connection: Option<BodyWriter>,
    ) -> Option<StreamWriter> {
        let attached = peer.stream_queue(kind).attach()?;
        let (local, remote) = (shared.me().1, peer.id);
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
            output: Arc::new(Mutex::new(Output::new(Arc::clone(&peer), kind, attached.stream))),
            shared,
            peer,
            kind,
            stream: attached.stream,
            connection,
            direct: None,
            heartbeat: Box::pin(tokio::time::sleep(HEARTBEAT_INTERVAL)),
        })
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
        if let Some(connection) = this.connection.take() {
            connection.wait_for_head(cx.waker());
            let (output, task) = (Arc::clone(&this.output), cx.waker().clone());
            this.direct = Some(Arc::new(DirectOutput { output, connection, task }));
        }
        let is_heartbeat_due = this.is_heartbeat_due(cx);
        let mut output = this.output.lock();
        output.is_heartbeat_due |= is_heartbeat_due;
        match &this.direct {
            Some(direct) => direct.poll_write(&mut output, usize::MAX).map(|()| None),
            None => output.poll_piece(cx.waker()).map(|piece| piece.map(Frame::data).map(Ok)),
        }
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        let (local, remote) = (self.shared.me().1, self.peer.id);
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
        let unsent = std::mem::take(&mut self.output.lock().taken);
        if !lost.is_empty() || !unsent.is_empty() {
            self.peer.stats.sent_failures.inc();
        }
        self.shared.return_unsent(unsent.into_iter().chain(lost));
        // The messages that were written last may not have arrived either.
        self.shared.unreachable(remote);
    }
}
