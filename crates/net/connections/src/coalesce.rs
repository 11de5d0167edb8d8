//! Batches all output from one poll of a connection into a single write.
//!
//! hyper's HTTP/2 server writes twice per response, even if many responses are ready. This buffer
//! collects the output and writes it at the end of the poll. In measurements, that saves at least
//! half of the CPU time per request.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use mainstay_types::limits::CONNECTION_WRITE_BUFFER_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A write-buffered connection, shared by hyper and the task that drives it.
pub struct CoalescedWrites<IO>(Rc<RefCell<WriteBuffer<IO>>>);

struct WriteBuffer<IO> {
    io: IO,
    buffer: Vec<u8>,
    written_len: usize,
    /// Whether `io` has accepted all bytes, but may not have sent them yet.
    is_flushing: bool,
}

/// A write buffer above this capacity is freed once empty, so that idle connections stay small.
const RETAINED_CAPACITY_MAX: usize = 8 * 1024;

impl<IO> Clone for CoalescedWrites<IO> {
    fn clone(&self) -> CoalescedWrites<IO> {
        CoalescedWrites(Rc::clone(&self.0))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> CoalescedWrites<IO> {
    /// Wraps a connection.
    pub fn new(io: IO) -> CoalescedWrites<IO> {
        let inner = WriteBuffer { io, buffer: Vec::new(), written_len: 0, is_flushing: false };
        CoalescedWrites(Rc::new(RefCell::new(inner)))
    }

    /// Returns the wrapped stream if this is the last handle. The buffer must be empty.
    pub fn into_inner(self) -> Option<IO> {
        Rc::try_unwrap(self.0).ok().map(|inner| inner.into_inner().io)
    }

    /// Writes the buffered output. If the socket is full, keeps the rest and wakes the task later.
    pub fn poll_write_buffer(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().poll_write_buffer(cx)
    }

    /// Writes the output of a poll of hyper's connection, and passes on the `result` of that poll.
    pub fn finish_poll(
        &self,
        result: Poll<hyper::Result<()>>,
        cx: &mut Context<'_>,
    ) -> Poll<hyper::Result<()>> {
        match self.poll_write_buffer(cx) {
            // Close the connection on a write error, which hyper would only see on its next read.
            Poll::Ready(Err(_)) => Poll::Ready(Ok(())),
            Poll::Ready(Ok(())) | Poll::Pending => result,
        }
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> WriteBuffer<IO> {
    fn poll_write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() && !self.is_flushing {
            return Poll::Ready(Ok(()));
        }

        while self.written_len < self.buffer.len() {
            let unwritten_data = &self.buffer[self.written_len..];
            let bytes_written = ready!(Pin::new(&mut self.io).poll_write(cx, unwritten_data))?;
            if bytes_written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written_len += bytes_written;
        }

        self.written_len = 0;
        if self.buffer.capacity() > RETAINED_CAPACITY_MAX {
            self.buffer = Vec::new();
        } else {
            self.buffer.clear();
        }

        // A TLS stream buffers bytes that the socket does not accept. Its flush is pending until
        // they are sent.
        self.is_flushing = true;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.is_flushing = false;
        Poll::Ready(Ok(()))
    }

    fn append(&mut self, bytes: &[u8]) {
        // A long response fills the buffer again and again, and each doubling would copy it.
        if self.buffer.len() + bytes.len() > CONNECTION_WRITE_BUFFER_BYTES_MAX / 8 {
            self.buffer.reserve_exact(CONNECTION_WRITE_BUFFER_BYTES_MAX - self.buffer.len());
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns `Ready` once the buffer has free space, writing it out first if it is full.
    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.len() < CONNECTION_WRITE_BUFFER_BYTES_MAX {
            return Poll::Ready(Ok(()));
        }
        self.poll_write_buffer(cx)
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for CoalescedWrites<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.borrow_mut().io).poll_read(cx, buf)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for CoalescedWrites<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.borrow_mut();
        ready!(inner.poll_capacity(cx))?;

        let mut accepted_len = 0;
        for buf in bufs {
            // Accept only what fits. The rest stays with the caller, where the memory budget
            // still accounts for it.
            let chunk =
                &buf[..buf.len().min(CONNECTION_WRITE_BUFFER_BYTES_MAX - inner.buffer.len())];
            inner.append(chunk);
            accepted_len += chunk.len();
        }
        Poll::Ready(Ok(accepted_len))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because the output is sent after the poll.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.borrow_mut();
        ready!(inner.poll_write_buffer(cx))?;
        Pin::new(&mut inner.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Buffers all writes until they are flushed, like a TLS stream. The first
    /// `delayed_flush_count` flushes return `Pending`.
    struct BufferedIo {
        buffered_data: Vec<u8>,
        sent_data: Rc<RefCell<Vec<u8>>>,
        delayed_flush_count: usize,
    }

    impl AsyncRead for BufferedIo {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for BufferedIo {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.buffered_data.extend_from_slice(buf);
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.delayed_flush_count > 0 {
                self.delayed_flush_count -= 1;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            let buffered_data = std::mem::take(&mut self.buffered_data);
            self.sent_data.borrow_mut().extend(buffered_data);
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(cx)
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn data_buffered_by_tls_is_flushed() {
        let sent_data = Rc::default();
        let io = BufferedIo {
            buffered_data: Vec::new(),
            sent_data: Rc::clone(&sent_data),
            delayed_flush_count: 3,
        };
        let mut writer = CoalescedWrites::new(io);

        writer.write_all(b"an answer").await.expect("the buffer has free space");
        poll_fn(|cx| writer.poll_write_buffer(cx)).await.expect("flush succeeds");
        assert_eq!(&sent_data.borrow()[..], b"an answer");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn coalesced_write_accepts_at_most_buffer_capacity() {
        let (io, _peer) = tokio::io::duplex(1);
        let write_result = CoalescedWrites::new(io).write(&vec![0; 1 << 20]).await;
        assert_eq!(write_result.ok(), Some(CONNECTION_WRITE_BUFFER_BYTES_MAX));
    }
}
