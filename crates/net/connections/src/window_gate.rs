//! Makes a new HTTP/2 client wait by flow control.
//!
//! A socket that is not read soon stops acknowledging data. Go's client then drops the connection
//! after its keepalive timeout, which is 6 seconds in etcdctl. A connection begins with a window of
//! 64 KiB, which fits into the socket's buffer. So the gate keeps h2's updates of that window back
//! until the client's first large message has its memory.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mainstay_types::limits::SMALL_MESSAGE_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::admission::Admission;

/// Interval at which a waiting client gets one byte of window. Go's client takes any frame as the
/// answer to its ping, which the server does not read.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(2);
/// Header of a WINDOW_UPDATE frame for the whole connection (RFC 9113, 6.9).
const WINDOW_UPDATE: [u8; 9] = [0, 0, 4, 8, 0, 0, 0, 0, 0];

/// The connection as h2 reads and writes it.
pub struct WindowGate<IO> {
    io: IO,
    admission: Rc<Admission>,
    is_open: bool,
    /// Sum of the updates that were kept back.
    withheld: u32,
    /// Unwritten bytes of h2's current frame.
    frame_left: usize,
    /// Unwritten bytes of the gate's own frame.
    own_frame: Vec<u8>,
    received: usize,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<IO: AsyncWrite + Unpin> WindowGate<IO> {
    /// Wraps a new connection. `io` must send its output without a flush.
    pub fn new(io: IO, admission: Rc<Admission>) -> WindowGate<IO> {
        let (is_open, own_frame) = (admission.is_trusted(), Vec::new());
        WindowGate {
            io,
            admission,
            is_open,
            withheld: 0,
            frame_left: 0,
            own_frame,
            received: 0,
            timer: None,
        }
    }

    /// Returns the part of the withheld window that is due.
    fn due(&mut self, cx: &mut Context<'_>) -> u32 {
        if !self.admission.awaits_message_memory() {
            self.timer = None;
            // A large message has asked for its memory before this much of it was read.
            self.is_open = self.admission.is_trusted()
                || self.admission.holds_message_memory()
                || self.received > SMALL_MESSAGE_BYTES_MAX;
            return if self.is_open { self.withheld } else { 0 };
        }
        let mut due = 0;
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(SIGN_OF_LIFE_INTERVAL)));
            if timer.as_mut().poll(cx).is_pending() {
                return due;
            }
            (self.timer, due) = (None, self.withheld.min(1));
        }
    }

    /// Writes the update that is due, between two frames of h2.
    fn poll_update(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_open && self.frame_left == 0 {
            let due = self.due(cx);
            if due > 0 {
                self.withheld -= due;
                self.own_frame.extend(WINDOW_UPDATE.into_iter().chain(due.to_be_bytes()));
            }
        }
        while !self.own_frame.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.own_frame))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => drop(self.own_frame.drain(..count)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for WindowGate<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A full socket wakes the task later, and is no reason to stop reading.
        let _ = self.poll_update(cx)?;
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        self.received = self.received.saturating_add(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for WindowGate<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        ready!(this.poll_update(cx))?;
        let buf = bufs.iter().find(|buf| !buf.is_empty()).filter(|_| !this.is_open);
        let Some(buf) = buf else { return Pin::new(&mut this.io).poll_write_vectored(cx, bufs) };
        if this.frame_left == 0 {
            if let Some(increment) = buf.strip_prefix(&WINDOW_UPDATE).and_then(<[u8]>::first_chunk)
            {
                this.withheld += u32::from_be_bytes(*increment);
                return Poll::Ready(Ok(WINDOW_UPDATE.len() + increment.len()));
            }
            let &[high, middle, low] = buf.first_chunk().expect("h2 writes whole frame headers");
            this.frame_left =
                WINDOW_UPDATE.len() + u32::from_be_bytes([0, high, middle, low]) as usize;
        }
        let part = &buf[..buf.len().min(this.frame_left)];
        let count = ready!(Pin::new(&mut this.io).poll_write(cx, part))?;
        this.frame_left -= count;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_update(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
