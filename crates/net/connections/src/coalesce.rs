//! Write coalescing: sends all output of one poll in one write.
//!
//! hyper's HTTP/2 writes twice per response, however many responses are ready. This buffer collects
//! the output of one poll of the connection and writes it when the poll ends. Measured, that saves
//! at least half of the CPU time per request.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use mainstay_types::limits::CONNECTION_WRITE_BUFFER_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection's IO, shared by hyper and the task that drives hyper.
pub struct CoalescedWrites<IO>(Rc<RefCell<Inner<IO>>>);

struct Inner<IO> {
    io: IO,
    buffer: Vec<u8>,
    /// Length at which the buffer is full.
    max: usize,
    written: usize,
    /// The IO has accepted all bytes, but may not have sent them yet.
    flushing: bool,
}

/// A larger buffer is freed once it is empty, so that idle connections use little memory.
const KEPT_BYTES: usize = 8 * 1024;

impl<IO> Clone for CoalescedWrites<IO> {
    fn clone(&self) -> CoalescedWrites<IO> {
        CoalescedWrites(Rc::clone(&self.0))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> CoalescedWrites<IO> {
    /// Wraps the IO of a connection whose streams have a flow control window of `window` bytes.
    pub fn new(io: IO, window: u32) -> CoalescedWrites<IO> {
        let max = CONNECTION_WRITE_BUFFER_BYTES_MAX.min(window as usize);
        let inner = Inner { io, buffer: Vec::new(), max, written: 0, flushing: false };
        CoalescedWrites(Rc::new(RefCell::new(inner)))
    }

    /// Returns the IO if this is its last handle. The buffer must be empty.
    pub fn into_inner(self) -> Option<IO> {
        Rc::try_unwrap(self.0).ok().map(|inner| inner.into_inner().io)
    }

    /// Writes the buffered output. If the socket is full, keeps the rest and wakes the task later.
    pub fn poll_write_buffer(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().poll_write_buffer(cx)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Inner<IO> {
    fn poll_write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() && !self.flushing {
            return Poll::Ready(Ok(()));
        }
        while self.written < self.buffer.len() {
            let rest = &self.buffer[self.written..];
            let count = ready!(Pin::new(&mut self.io).poll_write(cx, rest))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += count;
        }
        self.written = 0;
        if self.buffer.capacity() > KEPT_BYTES {
            self.buffer = Vec::new();
        } else {
            self.buffer.clear();
        }
        // A TLS stream buffers bytes that the socket does not accept. Its flush is pending until
        // they are sent.
        self.flushing = true;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.flushing = false;
        Poll::Ready(Ok(()))
    }

    /// Ready while the buffer accepts more. If the buffer is full, writes it out first.
    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.len() < self.max {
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
        let mut count = 0;
        for buf in bufs {
            // The rest of a large body stays with its owner, who counts it until it is written.
            let taken = &buf[..buf.len().min(inner.max - inner.buffer.len())];
            inner.buffer.extend_from_slice(taken);
            count += taken.len();
        }
        Poll::Ready(Ok(count))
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

    /// An IO that buffers all bytes and sends them when flushed. The first `put_off` flushes are
    /// pending.
    struct BufferedIo {
        kept: Vec<u8>,
        gone: Rc<RefCell<Vec<u8>>>,
        put_off: usize,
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
            self.kept.extend_from_slice(buf);
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.put_off > 0 {
                self.put_off -= 1;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let kept = std::mem::take(&mut self.kept);
            self.gone.borrow_mut().extend(kept);
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(cx)
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn data_buffered_by_tls_is_flushed() {
        let gone = Rc::default();
        let io = BufferedIo { kept: Vec::new(), gone: Rc::clone(&gone), put_off: 3 };
        let mut gather = CoalescedWrites::new(io, u32::MAX);
        gather.write_all(b"an answer").await.expect("there is room");
        poll_fn(|cx| gather.poll_write_buffer(cx)).await.expect("it goes out");
        assert_eq!(&gone.borrow()[..], b"an answer");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_large_body_is_taken_in_parts() {
        let (io, _unread) = tokio::io::duplex(1);
        let taken = CoalescedWrites::new(io, u32::MAX).write(&vec![0; 1 << 20]).await;
        assert_eq!(taken.ok(), Some(CONNECTION_WRITE_BUFFER_BYTES_MAX));
    }
}
