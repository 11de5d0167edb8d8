//! A stream that can be read again from the start after protocol detection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// Returns the detected bytes first, then the rest of the stream.
pub struct Rewind<IO> {
    prefix: Vec<u8>,
    returned: usize,
    io: IO,
}

/// Protocol that a client begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// TLS: a handshake record.
    Tls,
    /// HTTP/2: the client's preface.
    Http2,
    /// Anything else: HTTP/1, or invalid data that the HTTP/1 parser will refuse.
    Http1,
    /// No data, because the client has closed the connection.
    Closed,
}

/// First bytes of every HTTP/2 client (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Type of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 22;

impl<IO: AsyncRead + Unpin> Rewind<IO> {
    /// Reads until the protocol is known.
    ///
    /// # Errors
    /// The error of the socket.
    pub async fn peek_protocol(mut io: IO) -> io::Result<(Protocol, Rewind<IO>)> {
        let mut seen = Vec::with_capacity(PREFACE.len());
        let opening = loop {
            if let Some(opening) = detect(&seen) {
                break opening;
            }
            let mut buffer = [0; PREFACE.len()];
            let capacity = PREFACE.len() - seen.len();
            let count = io.read(&mut buffer[..capacity]).await?;
            if count == 0 {
                break if seen.is_empty() { Protocol::Closed } else { Protocol::Http1 };
            }
            seen.extend_from_slice(&buffer[..count]);
        };
        Ok((opening, Rewind { prefix: seen, returned: 0, io }))
    }
}

impl<IO> Rewind<IO> {
    /// Returns whether the first bytes ask for the health or the metrics of the server.
    pub(crate) fn is_probe(&self) -> bool {
        let Some(path) = self.prefix.strip_prefix(b"GET /") else { return false };
        ["livez", "readyz", "health", "metrics"].iter().any(|one| path.starts_with(one.as_bytes()))
    }

    /// Wraps a stream that has not been read yet.
    pub(crate) fn new(io: IO) -> Rewind<IO> {
        Rewind { prefix: Vec::new(), returned: 0, io }
    }

    /// Puts `bytes` back in front of the stream.
    pub(crate) fn rewind(&mut self, bytes: &[u8]) {
        self.prefix.splice(..self.returned, bytes.iter().copied());
        self.returned = 0;
    }

    /// Returns the stream, and the detected bytes that were not read yet.
    pub(crate) fn into_parts(mut self) -> (IO, Vec<u8>) {
        (self.io, self.prefix.split_off(self.returned))
    }

    /// Returns the inner stream.
    pub(crate) fn inner(&mut self) -> &mut IO {
        &mut self.io
    }
}

fn detect(seen: &[u8]) -> Option<Protocol> {
    if *seen.first()? == TLS_HANDSHAKE {
        return Some(Protocol::Tls);
    }
    if !PREFACE.starts_with(seen) {
        return Some(Protocol::Http1);
    }
    (seen.len() == PREFACE.len()).then_some(Protocol::Http2)
}

impl<IO: AsyncRead + Unpin> AsyncRead for Rewind<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.returned < self.prefix.len() {
            let rest = &self.prefix[self.returned..];
            let count = rest.len().min(buf.remaining());
            buf.put_slice(&rest[..count]);
            self.returned += count;
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Rewind<IO> {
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
    fn the_first_bytes_tell() {
        assert_eq!(detect(b""), None);
        assert_eq!(detect(b"\x16\x03"), Some(Protocol::Tls));
        assert_eq!(detect(b"P"), None);
        assert_eq!(detect(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r"), None);
        assert_eq!(detect(PREFACE), Some(Protocol::Http2));
        assert_eq!(detect(b"POST"), Some(Protocol::Http1));
        assert_eq!(detect(b"GET / HTTP/1.1\r\n"), Some(Protocol::Http1));
    }
}
