//! Counts what one connection receives, and ends its turn after some frames.
//!
//! The bytes of requests count against the memory of untrusted clients, which are read in small
//! portions. h2 itself bounds the memory of the known floods: PING, SETTINGS, endless CONTINUATION
//! frames, and data in tiny pieces. But h2 reads for as long as frames arrive, so other connections
//! get their turn after [`FRAMES_PER_POLL_MAX`] frames of any kind.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use mainstay_env_os::wake_after_io;
use mainstay_limits::Limit;
use mainstay_limits::memory::Account;
use mainstay_types::limits::{
    CALL_BYTES, FRAMES_PER_POLL_MAX, PROGRESS_BYTES, UNTRUSTED_HEADERS_FACTOR,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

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
    /// The number of calls when the socket began to refuse writes.
    blocked_at: Option<u64>,
    tick: PollTick,
    frames: Option<Frames>,
}

impl<IO> FloodGuard<IO> {
    /// Wraps an HTTP/1 connection.
    pub fn http1(io: IO, admission: Rc<Admission>) -> FloodGuard<IO> {
        let tick = PollTick::default();
        FloodGuard { io, admission, blocked_at: None, tick, frames: None }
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

    /// Returns whether too many calls have begun since the client stopped reading. h2 queues the
    /// headers of each response, also those of a refusal.
    fn has_unread_responses(&self) -> bool {
        let most = if self.admission.is_paced() { 0 } else { FRAMES_PER_POLL_MAX as u64 };
        let calls = self.frames.as_ref().map(|frames| frames.calls);
        calls.zip(self.blocked_at).is_some_and(|(calls, before)| calls - before >= most)
    }
}

impl<IO: AsyncRead + Unpin> FloodGuard<IO> {
    /// Reads a small portion.
    fn poll_read_small(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Two kilobytes could begin a hundred calls, so a read ends with the next frame header.
        let next = |frames: &Frames| frames.skip + HEADER_BYTES - frames.seen;
        let capacity = self.frames.as_ref().map_or(usize::MAX, next).min(PROGRESS_BYTES);
        let capacity = capacity.min(buf.remaining());
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(capacity));
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut part))?;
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
        if this.has_had_its_turn() {
            wake_after_io(cx);
            return Poll::Pending;
        }
        if this.has_unread_responses() {
            return Poll::Pending;
        }
        if this.admission.is_paced() {
            ready!(this.admission.poll_read(cx));
            ready!(this.poll_read_small(cx, buf))?;
        } else {
            ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
        }
        let read = &buf.filled()[before..];
        match &mut this.frames {
            Some(frames) => Poll::Ready(frames.count_frames(read, &this.admission)),
            None => {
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
        if written.is_pending() {
            let calls = self.frames.as_ref().map_or(0, |frames| frames.calls);
            self.blocked_at.get_or_insert(calls);
        } else if self.blocked_at.take().is_some() {
            // The reader may have paused in this poll.
            cx.waker().wake_by_ref();
        }
        let written = ready!(written)?;
        match &mut self.frames {
            Some(frames) => frames.count_written(written),
            // All bytes belong to the only call.
            None => self.admission.client().count_moved(Account::Responses, written),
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
/// Fields that fit into the headers of a call, in which each counts at least 32 bytes.
const HEADER_FIELDS: usize = 2 << 10;
/// Memory of a frame in h2's queue, beside its data.
const FRAME_BYTES: usize = 256;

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
    /// Length of the current frame if it has headers, which are unpacked once they have arrived.
    headers_frame: usize,
    /// Number of calls that have begun.
    calls: u64,
    /// Length of the current block of compressed headers.
    headers_block: usize,
    pings: Option<PingPolicy>,
}

impl Frames {
    pub(super) fn new(pings: Option<PingPolicy>) -> Frames {
        Frames {
            in_this_poll: 0,
            calls: 0,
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
                if self.skip == 0 {
                    let fields = std::mem::take(&mut self.headers_frame).min(HEADER_FIELDS);
                    admission.count_calls(UNTRUSTED_HEADERS_FACTOR * fields);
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
                self.calls += 1;
                admission.count_calls(CALL_BYTES);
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
                admission.count_received(FRAME_BYTES + length);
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
        Ok(())
    }

    fn add_headers(&mut self, length: usize, admission: &Admission) {
        admission.count_received(length);
        self.headers_frame = length;
        let before = self.headers_block;
        let max = Limit::HeaderBytes.size();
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
