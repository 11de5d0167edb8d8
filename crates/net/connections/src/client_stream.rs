//! Common type for connections with and without TLS, so that each protocol is compiled once.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use mainstay_limits::memory::MemoryBudget;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::rewind::RewindStream;
use super::socket::{AcceptedSocket, enlarge_receive_buffer};

/// Holds 100 KB per second for the 40 seconds after which kube-apiserver's keepalive fails.
const RECEIVE_BUFFER_BYTES_MAX: usize = 4 << 20;
/// Full buffers count toward a container's memory. With 256 MiB, they keep their default size.
const RECEIVE_BUFFERS_PER_MEMORY_LIMIT: usize = 4096;

/// An accepted stream, which replays the bytes consumed by protocol detection.
pub enum ClientStream {
    /// A plaintext connection.
    Plain(RewindStream<AcceptedSocket>),
    /// A TLS connection whose handshake has completed.
    Tls(Box<RewindStream<tokio_rustls::server::TlsStream<RewindStream<AcceptedSocket>>>>),
}

impl ClientStream {
    pub(crate) fn socket(&mut self) -> &mut AcceptedSocket {
        match self {
            ClientStream::Plain(io) => io.inner(),
            ClientStream::Tls(io) => {
                let (transport, _) = io.inner().get_mut();
                transport.inner()
            }
        }
    }

    /// Lets the kernel accept a client's requests while this process is paused.
    ///
    /// Go's client aborts a connection, and all its calls, if it cannot send for ten seconds.
    /// Upstream's small HTTP/2 window keeps the requests in the client, whereas the large one of
    /// [`configure_http2_limits`](crate::configure_http2_limits) lets them fill the socket.
    pub fn make_room_for_pause(&mut self, budget: &MemoryBudget) {
        if let AcceptedSocket::Tcp(stream) = self.socket() {
            let bytes = budget.limit() / RECEIVE_BUFFERS_PER_MEMORY_LIMIT;
            enlarge_receive_buffer(stream, bytes.min(RECEIVE_BUFFER_BYTES_MAX));
        }
    }

    /// Returns whether the first request is for a health or metrics endpoint.
    pub(crate) fn is_health_or_metrics_request(&self) -> bool {
        match self {
            ClientStream::Plain(io) => io.is_health_or_metrics_request(),
            ClientStream::Tls(io) => io.is_health_or_metrics_request(),
        }
    }

    /// Deregisters the socket from the runtime of the current thread.
    pub(crate) fn deregister(&mut self) -> io::Result<()> {
        self.socket().deregister()
    }

    /// Registers the socket with the runtime of the current thread.
    ///
    /// # Errors
    /// Fails if the runtime's I/O driver rejects the socket.
    pub fn register(&mut self) -> io::Result<()> {
        self.socket().register()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientStream::Plain(io) => Pin::new(io).poll_read(cx, buf),
            ClientStream::Tls(io) => Pin::new(io).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            ClientStream::Plain(io) => Pin::new(io).poll_write(cx, buf),
            ClientStream::Tls(io) => Pin::new(io).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientStream::Plain(io) => Pin::new(io).poll_flush(cx),
            ClientStream::Tls(io) => Pin::new(io).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientStream::Plain(io) => Pin::new(io).poll_shutdown(cx),
            ClientStream::Tls(io) => Pin::new(io).poll_shutdown(cx),
        }
    }
}
