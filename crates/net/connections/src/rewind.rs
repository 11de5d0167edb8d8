//! A stream that can be read again from the start after protocol detection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// A stream that replays already consumed bytes before reading from the underlying stream.
pub struct RewindStream<IO> {
    prefix: Vec<u8>,
    prefix_offset: usize,
    io: IO,
}

/// The protocol of a connection, as detected from its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetectedProtocol {
    /// The client sent a TLS handshake record.
    Tls,
    /// The client sent the HTTP/2 preface.
    Http2,
    /// Anything else: HTTP/1, or invalid data that the HTTP/1 parser will refuse.
    Http1,
    /// No data, because the client has closed the connection.
    Closed,
}

/// The preface that every HTTP/2 client sends first (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Type of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 22;

impl<IO: AsyncRead + Unpin> RewindStream<IO> {
    /// Reads until the protocol is known, and returns it with a stream that replays those bytes.
    ///
    /// # Errors
    /// Fails if reading from `io` fails.
    pub async fn peek_protocol(mut io: IO) -> io::Result<(DetectedProtocol, RewindStream<IO>)> {
        let mut prefix = Vec::with_capacity(PREFACE.len());
        let protocol = loop {
            if let Some(protocol) = detect_protocol(&prefix) {
                break protocol;
            }

            let mut buffer = [0; PREFACE.len()];
            let capacity = PREFACE.len() - prefix.len();
            let read_len = io.read(&mut buffer[..capacity]).await?;
            if read_len == 0 {
                break if prefix.is_empty() {
                    DetectedProtocol::Closed
                } else {
                    DetectedProtocol::Http1
                };
            }
            prefix.extend_from_slice(&buffer[..read_len]);
        };

        Ok((protocol, RewindStream { prefix, prefix_offset: 0, io }))
    }
}

impl<IO> RewindStream<IO> {
    /// Returns whether the stream starts with a request for a health or metrics endpoint.
    pub(crate) fn is_health_or_metrics_request(&self) -> bool {
        let Some(path) = self.prefix.strip_prefix(b"GET /") else { return false };
        ["livez", "readyz", "health", "metrics"]
            .iter()
            .any(|name| path.starts_with(name.as_bytes()))
    }

    /// Wraps a stream that has not been read yet.
    pub(crate) fn new(io: IO) -> RewindStream<IO> {
        RewindStream { prefix: Vec::new(), prefix_offset: 0, io }
    }

    /// Puts `bytes` back in front of the stream.
    pub(crate) fn rewind(&mut self, bytes: &[u8]) {
        self.prefix.splice(..self.prefix_offset, bytes.iter().copied());
        self.prefix_offset = 0;
    }

    /// Returns the underlying stream, and the bytes that have not been replayed yet.
    pub(crate) fn into_parts(mut self) -> (IO, Vec<u8>) {
        (self.io, self.prefix.split_off(self.prefix_offset))
    }

    /// Returns the inner stream.
    pub(crate) fn inner(&mut self) -> &mut IO {
        &mut self.io
    }
}

/// Identifies the protocol from a connection's first bytes. Returns `None` if more are needed.
fn detect_protocol(prefix: &[u8]) -> Option<DetectedProtocol> {
    if *prefix.first()? == TLS_HANDSHAKE {
        return Some(DetectedProtocol::Tls);
    }
    if !PREFACE.starts_with(prefix) {
        return Some(DetectedProtocol::Http1);
    }
    (prefix.len() == PREFACE.len()).then_some(DetectedProtocol::Http2)
}

impl<IO: AsyncRead + Unpin> AsyncRead for RewindStream<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.prefix_offset < self.prefix.len() {
            let unread_prefix = &self.prefix[self.prefix_offset..];
            let copy_len = unread_prefix.len().min(buf.remaining());
            buf.put_slice(&unread_prefix[..copy_len]);
            self.prefix_offset += copy_len;
            return Poll::Ready(Ok(()));
        }

        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for RewindStream<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detect_protocol_distinguishes_tls_http1_and_http2() {
        assert_eq!(detect_protocol(b""), None);
        assert_eq!(detect_protocol(b"\x16\x03"), Some(DetectedProtocol::Tls));
        assert_eq!(detect_protocol(b"P"), None);
        assert_eq!(detect_protocol(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r"), None);
        assert_eq!(detect_protocol(PREFACE), Some(DetectedProtocol::Http2));
        assert_eq!(detect_protocol(b"POST"), Some(DetectedProtocol::Http1));
        assert_eq!(detect_protocol(b"GET / HTTP/1.1\r\n"), Some(DetectedProtocol::Http1));
    }
}
