//! A connection to which any thread may write the body of a response, past hyper.
//!
//! A raft message would otherwise have to wake the thread of its connection, which costs more than
//! the write.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// A connection's bytes, with or without TLS. Dropping this closes the connection.
pub struct SharedStream(Arc<Mutex<State>>);

struct State {
    io: Pin<Box<dyn Stream>>,
    /// Task whose body waits until the head of its response has left.
    awaits_head: Option<Waker>,
}

impl SharedStream {
    /// Wraps a connection.
    pub fn new(io: impl AsyncRead + AsyncWrite + Send + 'static) -> (SharedStream, BodyWriter) {
        let state = Arc::new(Mutex::new(State { io: Box::pin(io), awaits_head: None }));
        let writer = BodyWriter(Arc::downgrade(&state));
        (SharedStream(state), writer)
    }
}

/// Writes to a [`SharedStream`]. A request of HTTP/1.1 has it in its extensions. The body that
/// uses it must give hyper no data, and frame its chunks itself.
#[derive(Clone)]
pub struct BodyWriter(Weak<Mutex<State>>);

impl BodyWriter {
    /// Holds writes back until the next flush of the connection, which wakes `task`. Call it in the
    /// first poll of the body: the head of the response is in the connection's buffer then.
    pub fn wait_for_head(&self, task: &Waker) {
        if let Some(state) = self.0.upgrade() {
            state.lock().awaits_head = Some(task.clone());
        }
    }

    /// Sends `bytes`, and removes what the connection has accepted. `cx` must belong to the task of
    /// the connection.
    pub fn poll_send(&self, cx: &mut Context<'_>, bytes: &mut BytesMut) -> Poll<io::Result<()>> {
        let state = self.0.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let mut state = state.lock();
        if state.awaits_head.is_some() {
            return Poll::Pending;
        }
        while !bytes.is_empty() {
            match ready!(state.io.as_mut().poll_write(cx, bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => bytes.advance(count),
            }
        }
        // A TLS stream buffers bytes that the socket does not accept.
        state.io.as_mut().poll_flush(cx)
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.lock().io.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().io.as_mut().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.io.as_mut().poll_flush(cx))?;
        if let Some(task) = state.awaits_head.take() {
            task.wake();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().io.as_mut().poll_shutdown(cx)
    }
}
