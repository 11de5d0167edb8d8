//! Counts what one connection receives, and ends its turn after some frames.
//!
//! The bytes of requests count against the memory of untrusted clients, which are read in small
//! portions. h2 itself bounds the memory of the known floods: PING, SETTINGS, endless CONTINUATION
//! frames, and data in tiny pieces. But h2 reads for as long as frames arrive, so other connections
//! get their turn after [`FRAMES_PER_POLL_MAX`] frames of any kind.

use std::cell::Cell;
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use mainstay_env_os::wake_after_io;
use mainstay_protection::Limit;
use mainstay_types::limits::{FRAMES_PER_POLL_MAX, PROGRESS_BYTES, UNTRUSTED_READ_BYTES};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::admission::Admission;
use super::ping_policy::PingPolicy;

/// Tells the reader of a connection when a new poll of its task begins. Within one poll, hyper
/// reads again after each new call, even if the last read was pending.
#[derive(Clone, Default)]
pub struct PollTick(Rc<Cell<bool>>);

impl PollTick {
    /// Marks the beginning of a poll.
    pub fn begin(&self) {
        self.0.set(true);
    }
}

/// A connection whose received bytes are counted.
pub struct FloodGuard<IO> {
    io: IO,
    admission: Rc<Admission>,
    /// Runs while a large message waits for memory.
    unread_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the socket has refused the last write.
    is_write_blocked: bool,
    tick: PollTick,
    frames: Option<Frames>,
}

impl<IO> FloodGuard<IO> {
    /// Wraps an HTTP/1 connection.
    pub fn http1(io: IO, admission: Rc<Admission>) -> FloodGuard<IO> {
        let tick = PollTick::default();
        FloodGuard {
            io,
            admission,
            unread_timer: None,
            is_write_blocked: false,
            tick,
            frames: None,
        }
    }

    /// Wraps an HTTP/2 connection, beginning with the client's preface. `pings` limits the client's
    /// pings.
    pub fn http2(
        io: IO,
        admission: Rc<Admission>,
        tick: PollTick,
        pings: Option<PingPolicy>,
    ) -> FloodGuard<IO> {
        FloodGuard { tick, frames: Some(Frames::new(pings)), ..FloodGuard::http1(io, admission) }
    }

    /// Returns whether the connection has had so many frames in this poll that other connections
    /// come first.
    fn has_had_its_turn(&mut self) -> bool {
        let Some(frames) = &mut self.frames else { return false };
        if self.tick.0.take() {
            frames.in_this_poll = 0;
        }
        frames.in_this_poll >= FRAMES_PER_POLL_MAX
    }

    /// Pending while the connection is not read, because a large message waits for memory.
    /// [`Admission::run`] polls the connection again once the memory is reserved.
    fn poll_message_memory(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.admission.awaits_message_memory() {
            self.unread_timer = None;
            return Poll::Ready(());
        }
        if self.frames.is_none() || !self.admission.is_trusted() {
            return Poll::Pending;
        }
        self.unread_timer.get_or_insert_with(|| Box::pin(sleep(UNREAD_MAX))).as_mut().poll(cx)
    }

    /// Ready when an untrusted connection may be read.
    fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_write_blocked && self.frames.is_some() {
            // h2 would queue the headers of each further response.
            self.admission.set_held_back(false);
            return Poll::Pending;
        }
        self.admission.poll_read(cx)
    }
}

impl<IO: AsyncRead + Unpin> FloodGuard<IO> {
    /// Reads a small portion.
    fn poll_read_small(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The rest of a message that has its memory begins no calls.
        let reserved = match &self.frames {
            _ if !self.admission.holds_message_memory() => 0,
            Some(frames) => frames.skip.min(PROGRESS_BYTES),
            None => PROGRESS_BYTES,
        };
        let capacity = buf.remaining().min(UNTRUSTED_READ_BYTES + reserved);
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(capacity));
        if Pin::new(&mut self.io).poll_read(cx, &mut part)?.is_pending() {
            self.admission.mark_silent();
            return Poll::Pending;
        }
        let count = part.filled().len();
        buf.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for FloodGuard<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buf.filled().len();
        this.admission.set_held_back(true);
        ready!(this.poll_message_memory(cx));
        if this.has_had_its_turn() {
            wake_after_io(cx);
            return Poll::Pending;
        }
        let outcome = if !this.admission.is_counted() {
            this.admission.set_held_back(false);
            Pin::new(&mut this.io).poll_read(cx, buf)
        } else {
            ready!(this.poll_may_read(cx));
            this.admission.set_held_back(false);
            this.poll_read_small(cx, buf)
        };
        let read = &buf.filled()[before..];
        this.admission.count_progress(read.len());
        ready!(outcome)?;
        match &mut this.frames {
            Some(frames) => Poll::Ready(frames.count_frames(read, &this.admission)),
            None => {
                this.admission.mark_request();
                this.admission.count_received(read.len());
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for FloodGuard<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, written.is_pending());
        let written = ready!(written)?;
        if was_blocked {
            // The reader may have paused in this poll.
            cx.waker().wake_by_ref();
        }
        self.admission.cancel_token().count_written(written);
        if let Some(frames) = &mut self.frames {
            frames.count_written(written);
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Length of the client's preface (RFC 9113, 3.4).
const PREFACE_BYTES: usize = 24;
/// Length of a frame header (RFC 9113, 4.1).
const HEADER_BYTES: usize = 9;
/// Types of frames (RFC 9113, 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// Flag of PING and SETTINGS.
const ACK: u8 = 1;
/// Length of the automatic responses to PING and SETTINGS.
const PONG_BYTES: usize = 17;
const SETTINGS_ACK_BYTES: usize = 9;
/// Longest time for which a trusted HTTP/2 connection is not read while a message waits. Then only
/// the window of the stream holds the client back, because pings and other calls need answers.
const UNREAD_MAX: Duration = Duration::from_secs(2);

/// Parser for the frames of a client, which may arrive in pieces of any size.
pub(super) struct Frames {
    /// Number of bytes before the next frame.
    skip: usize,
    header: [u8; HEADER_BYTES],
    seen: usize,
    /// Bytes of automatic responses that are not written yet.
    automatic_bytes: usize,
    /// Number of frames that began in this poll.
    in_this_poll: usize,
    /// Length of the current frame if it has headers, which count once they have arrived.
    headers_frame: usize,
    /// Length of the current block of compressed headers.
    headers_block: usize,
    pings: Option<PingPolicy>,
}

impl Frames {
    pub(super) fn new(pings: Option<PingPolicy>) -> Frames {
        Frames {
            in_this_poll: 0,
            headers_frame: 0,
            headers_block: 0,
            skip: PREFACE_BYTES,
            header: [0; HEADER_BYTES],
            seen: 0,
            automatic_bytes: 0,
            pings,
        }
    }

    /// Counts the frames in `bytes`.
    ///
    /// # Errors
    /// Too many pings.
    pub(super) fn count_frames(
        &mut self,
        mut bytes: &[u8],
        admission: &Admission,
    ) -> io::Result<()> {
        while !bytes.is_empty() {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                self.skip -= skipped;
                bytes = &bytes[skipped..];
                if self.skip == 0 && self.headers_frame > 0 {
                    admission.count_headers(std::mem::take(&mut self.headers_frame));
                }
                continue;
            }
            let count = bytes.len().min(HEADER_BYTES - self.seen);
            self.header[self.seen..self.seen + count].copy_from_slice(&bytes[..count]);
            self.seen += count;
            bytes = &bytes[count..];
            if self.seen == HEADER_BYTES {
                self.seen = 0;
                self.frame(admission)?;
            }
        }
        Ok(())
    }

    fn frame(&mut self, admission: &Admission) -> io::Result<()> {
        let [high, middle, low, kind, flags, stream @ ..] = self.header;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        self.skip = length;
        self.in_this_poll += 1;
        match kind {
            HEADERS => {
                admission.count_call();
                self.headers_block = 0;
                self.add_headers(length, admission);
                if let Some(pings) = &mut self.pings {
                    pings.on_headers(stream);
                }
                return Ok(());
            }
            CONTINUATION => {
                self.add_headers(length, admission);
                return Ok(());
            }
            DATA if length > 0 => {
                admission.mark_request();
                admission.count_received(HEADER_BYTES + length);
                return Ok(());
            }
            PING if flags & ACK == 0 => {
                self.automatic_bytes += PONG_BYTES;
                if let Some(pings) = &mut self.pings {
                    pings.on_ping(Instant::now())?;
                }
            }
            SETTINGS if flags & ACK == 0 => self.automatic_bytes += SETTINGS_ACK_BYTES,
            _ => {}
        }
        // An endless stream of such frames must not keep the reservation of a request.
        admission.count_received(length);
        Ok(())
    }

    fn add_headers(&mut self, length: usize, admission: &Admission) {
        admission.mark_request();
        admission.count_received(length);
        self.headers_frame = length;
        let (before, max) = (self.headers_block, Limit::HeaderBytes.size());
        self.headers_block += length;
        // h2 refuses the request without a sign to the server. Compressed headers are shorter than
        // those that h2 measures, so some of its refusals are missed here.
        if before <= max && self.headers_block > max {
            Limit::HeaderBytes.refuse(admission.remote());
        }
    }

    /// Counts written bytes. Bytes beyond the automatic responses allow further pings.
    fn count_written(&mut self, bytes: usize) {
        let answers = self.automatic_bytes.min(bytes);
        self.automatic_bytes -= answers;
        if bytes > answers
            && let Some(pings) = &mut self.pings
        {
            pings.on_response();
        }
    }
}

#[cfg(test)]
mod tests;
