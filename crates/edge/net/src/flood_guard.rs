//! Flood protection for one connection.
//!
//! Counts all received bytes until the client is trusted. Untrusted connections are read in turn,
//! and in small portions. For the connection's whole life, limits the HTTP/2 frames without a
//! payload.
//!
//! An empty frame costs the client nothing, but costs the server a poll, a response or a queue
//! entry. Such frames are PING, SETTINGS, PRIORITY, RST_STREAM, WINDOW_UPDATE, empty DATA and all
//! unknown types. An honest client sends them in proportion to its streams and to the data in both
//! directions. Go's clients, for example, send a PING for each DATA frame that they receive. So
//! each stream and each data frame allows some empty frames. A few more are allowed at the start
//! and in each second.
//!
//! An untrusted client may reset only a few calls that the server has not accepted yet. A trusted
//! client may reset any number, as it does when its calls time out during a pause of the server.
//! Such calls do not pile up, because reading stops after [`NEW_CALLS_PER_POLL_MAX`] new calls.
//!
//! h2 itself refuses the other known floods: endless CONTINUATION frames, and data in tiny pieces.

use std::cell::Cell;
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use mainstay_env_os::wake_after_io;
use mainstay_types::limits::{
    EMPTY_FRAMES_BURST, EMPTY_FRAMES_EARNED_MAX, EMPTY_FRAMES_PER_SECOND, NEW_CALLS_PER_POLL_MAX,
    UNTRUSTED_HEADERS_FACTOR, UNTRUSTED_READ_BYTES,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::admission::{Admission, EVICTION_AGE_MIN, HTTP1_BYTES, HTTP2_BYTES};
use super::fair_queue::{Flow, Waiter};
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
    flow: Flow,
    waiter: Rc<Waiter>,
    /// Timer for the next check while the memory limit is reached.
    recheck_timer: Option<Pin<Box<Sleep>>>,
    /// Queue for the connection's streaming calls.
    streams: Option<Rc<Flow>>,
    /// Whether streaming calls had to wait since the last read. If so, the next read is small, as
    /// for untrusted connections. A full read could begin hundreds of further calls.
    reads_small: bool,
    tick: PollTick,
    frames: Option<FrameBudget>,
}

impl<IO> FloodGuard<IO> {
    /// Wraps an HTTP/1 connection.
    pub fn http1(io: IO, admission: Rc<Admission>, flow: Flow) -> FloodGuard<IO> {
        admission.add_fixed_bytes(HTTP1_BYTES);
        FloodGuard::new(io, admission, flow, None, PollTick::default(), None)
    }

    /// Wraps an HTTP/2 connection, beginning with the client's preface. Pauses reading while calls
    /// wait in `streams`. `pings` limits the client's pings.
    pub fn http2(
        io: IO,
        admission: Rc<Admission>,
        flow: Flow,
        streams: Rc<Flow>,
        turn: PollTick,
        pings: Option<PingPolicy>,
    ) -> FloodGuard<IO> {
        admission.add_fixed_bytes(HTTP2_BYTES);
        let frames = Some(FrameBudget::new(pings));
        FloodGuard::new(io, admission, flow, Some(streams), turn, frames)
    }

    fn new(
        io: IO,
        admission: Rc<Admission>,
        flow: Flow,
        streams: Option<Rc<Flow>>,
        turn: PollTick,
        frames: Option<FrameBudget>,
    ) -> FloodGuard<IO> {
        let (waiter, again, reads_small) = (Rc::default(), None, false);
        FloodGuard {
            io,
            admission,
            flow,
            waiter,
            recheck_timer: again,
            streams,
            reads_small,
            tick: turn,
            frames,
        }
    }

    /// Returns whether the connection has begun so many calls in this poll that other connections
    /// come first.
    fn has_started_enough(&mut self) -> bool {
        let Some(frames) = &mut self.frames else { return false };
        if self.tick.0.take() {
            frames.begin_poll();
        }
        let has_waiters = self.streams.as_ref().is_some_and(|streams| streams.has_waiters());
        self.reads_small |= has_waiters;
        has_waiters || frames.started_calls >= NEW_CALLS_PER_POLL_MAX
    }

    /// Ready when an untrusted connection, or one with waiting streams, may be read.
    fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The queue comes first. When memory becomes free, all waiting readers wake at once, and
        // must not delay trusted connections.
        ready!(self.flow.poll_acquire(&self.waiter, cx));
        while self.admission.poll_read(cx).is_pending() {
            let again = self.recheck_timer.get_or_insert_with(|| Box::pin(sleep(EVICTION_AGE_MIN)));
            ready!(again.as_mut().poll(cx));
            self.recheck_timer = None;
        }
        self.recheck_timer = None;
        Poll::Ready(())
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
        if this.has_started_enough() {
            wake_after_io(cx);
            return Poll::Pending;
        }
        if !this.admission.is_counted() && !this.reads_small {
            ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
        } else {
            ready!(this.poll_may_read(cx));
            let mut small_buffer = [0; UNTRUSTED_READ_BYTES];
            let capacity = buf.remaining().min(UNTRUSTED_READ_BYTES);
            let mut part = ReadBuf::new(&mut small_buffer[..capacity]);
            ready!(Pin::new(&mut this.io).poll_read(cx, &mut part))?;
            buf.put_slice(part.filled());
            this.reads_small = false;
            this.admission.count_received(part.filled().len());
        }
        let read = &buf.filled()[before..];
        match &mut this.frames {
            Some(frames) => Poll::Ready(frames.count_frames(read, &this.admission)),
            None => Poll::Ready(Ok(())),
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for FloodGuard<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, buf))?;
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
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// Flag of DATA, and flag of PING and SETTINGS.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
/// Length of the automatic responses to PING and SETTINGS.
const PONG_BYTES: usize = 17;
const SETTINGS_ACK_BYTES: usize = 9;
/// Minimum length of a response frame: its header, gRPC's prefix, and a small message.
const ANSWER_BYTES: usize = 32;
/// Calls that an untrusted client may both begin and reset within one poll (h2's default).
const UNTRUSTED_EARLY_RESETS_MAX: usize = 20;

/// Parser for the frames of a client, which may arrive in pieces of any size.
pub(super) struct FrameBudget {
    /// Number of bytes before the next frame.
    skip: usize,
    header: [u8; HEADER_BYTES],
    seen: usize,
    /// Number of empty frames that the client may send now.
    allowed: u32,
    /// When the allowance per second was last added.
    refilled_at: Instant,
    /// Bytes of automatic responses that are not written yet.
    automatic_bytes: usize,
    /// Written bytes that have not earned an empty frame yet.
    earning_bytes: usize,
    /// Number of calls that began in this poll.
    started_calls: usize,
    /// Highest stream id of the client.
    last_stream: u32,
    /// Highest stream id before this poll.
    accepted_stream: u32,
    /// Number of calls that began in this poll and were reset.
    early_resets: usize,
    pings: Option<PingPolicy>,
}

impl FrameBudget {
    pub(super) fn new(pings: Option<PingPolicy>) -> FrameBudget {
        FrameBudget {
            started_calls: 0,
            last_stream: 0,
            accepted_stream: 0,
            early_resets: 0,
            skip: PREFACE_BYTES,
            header: [0; HEADER_BYTES],
            seen: 0,
            allowed: EMPTY_FRAMES_BURST,
            refilled_at: Instant::now(),
            automatic_bytes: 0,
            earning_bytes: 0,
            pings,
        }
    }

    fn begin_poll(&mut self) {
        self.started_calls = 0;
        self.accepted_stream = self.last_stream;
        self.early_resets = 0;
    }

    /// Returns how many empty frames the client may send now.
    pub(super) fn allowed_frames(&self) -> u32 {
        self.allowed
    }

    /// Counts the frames in `bytes`.
    ///
    /// # Errors
    /// Too many empty frames, pings or early resets.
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
        match kind {
            HEADERS => {
                self.started_calls += 1;
                // h2 may survive an even id, and then still accepts lower ones.
                if stream % 2 == 1 {
                    self.last_stream = self.last_stream.max(stream);
                }
                admission.count_call(length);
                if let Some(pings) = &mut self.pings {
                    pings.on_headers(stream);
                }
                // The client may later reset the stream and update its window.
                self.add_allowance(2);
                return Ok(());
            }
            CONTINUATION => {
                admission.count_received(UNTRUSTED_HEADERS_FACTOR * length);
                return Ok(());
            }
            DATA if length > 0 => {
                self.add_allowance(1);
                return Ok(());
            }
            DATA if flags & END_STREAM != 0 => return Ok(()),
            RST_STREAM if stream > self.accepted_stream && !admission.is_trusted() => {
                self.early_resets += 1;
                if self.early_resets > UNTRUSTED_EARLY_RESETS_MAX {
                    return Err(io::Error::other("a flood of calls that are reset at once"));
                }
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
        self.use_allowance()
    }

    fn add_allowance(&mut self, frames: u32) {
        self.allowed = self.allowed.saturating_add(frames).min(EMPTY_FRAMES_EARNED_MAX);
    }

    fn use_allowance(&mut self) -> io::Result<()> {
        if self.allowed == 0 {
            let seconds = self.refilled_at.elapsed().as_secs();
            let filled = u32::try_from(seconds).unwrap_or(u32::MAX);
            self.add_allowance(
                filled.saturating_mul(EMPTY_FRAMES_PER_SECOND).min(EMPTY_FRAMES_BURST),
            );
            if self.allowed == 0 {
                return Err(io::Error::other("a flood of frames that carry nothing"));
            }
            self.refilled_at = Instant::now();
        }
        self.allowed -= 1;
        Ok(())
    }

    /// Counts written bytes. Bytes beyond the automatic responses allow more empty frames.
    fn count_written(&mut self, bytes: usize) {
        let answers = self.automatic_bytes.min(bytes);
        self.automatic_bytes -= answers;
        self.earning_bytes += bytes - answers;
        if bytes > answers
            && let Some(pings) = &mut self.pings
        {
            pings.on_response();
        }
        if self.earning_bytes >= ANSWER_BYTES {
            let frames = u32::try_from(self.earning_bytes / ANSWER_BYTES).unwrap_or(u32::MAX);
            self.add_allowance(frames);
            self.earning_bytes %= ANSWER_BYTES;
        }
    }
}

#[cfg(test)]
mod tests;
