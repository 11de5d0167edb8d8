//! Flood protection for one connection.
//!
//! Counts the bytes of requests until the client is trusted. Untrusted connections are read in turn,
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
//! A client may reset any number of calls, as it does when they time out during a pause of the
//! server. Such calls do not pile up, because reading stops after [`NEW_CALLS_PER_POLL_MAX`] new
//! calls. An untrusted client that resets calls before they were accepted is read more slowly.
//!
//! h2 itself refuses the other known floods: endless CONTINUATION frames, and data in tiny pieces.

use std::cell::Cell;
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use mainstay_env_os::wake_after_io;
use mainstay_protection::Limit;
use mainstay_types::limits::{
    EMPTY_FRAMES_BURST, EMPTY_FRAMES_EARNED_MAX, NEW_CALLS_PER_POLL_MAX, PROGRESS_BYTES,
    UNTRUSTED_READ_BYTES,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::admission::Admission;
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
    /// Runs while a large message waits for memory.
    unread_timer: Option<Pin<Box<Sleep>>>,
    /// Pause after calls that were reset at once.
    pause: Option<Pin<Box<Sleep>>>,
    /// Queue for the connection's streaming calls.
    streams: Option<Rc<Flow>>,
    /// Whether streaming calls had to wait since the last read. If so, the next read is small, as
    /// for untrusted connections. A full read could begin hundreds of further calls.
    reads_small: bool,
    /// Whether the socket has refused the last write.
    is_write_blocked: bool,
    tick: PollTick,
    frames: Option<FrameBudget>,
}

impl<IO> FloodGuard<IO> {
    /// Wraps an HTTP/1 connection.
    pub fn http1(io: IO, admission: Rc<Admission>, flow: Flow) -> FloodGuard<IO> {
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
        let (waiter, reads_small) = (Rc::default(), false);
        FloodGuard {
            io,
            admission,
            flow,
            waiter,
            unread_timer: None,
            pause: None,
            streams,
            reads_small,
            is_write_blocked: false,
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

    /// Ready when an untrusted connection, or one with waiting streams, may be read.
    fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let resets =
            self.frames.as_mut().map_or(0, |frames| std::mem::take(&mut frames.early_resets));
        if resets > 0 {
            self.pause = Some(Box::pin(sleep(EARLY_RESET_PAUSE * resets)));
        }
        if let Some(pause) = self.pause.as_mut().filter(|_| !self.admission.is_trusted()) {
            // The client is to blame for this wait.
            self.admission.set_held_back(false);
            ready!(pause.as_mut().poll(cx));
            self.admission.set_held_back(true);
        }
        self.pause = None;
        if self.is_write_blocked && self.frames.is_some() && self.admission.is_counted() {
            // h2 would queue the headers of each further response.
            self.admission.set_held_back(false);
            return Poll::Pending;
        }
        // The queue comes first. When memory becomes free, all waiting readers wake at once, and
        // must not delay trusted connections.
        ready!(self.flow.poll_acquire(&self.waiter, cx));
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
        self.reads_small = false;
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
        if this.has_started_enough() {
            wake_after_io(cx);
            return Poll::Pending;
        }
        let outcome = if !this.admission.is_counted() && !this.reads_small {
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
/// Longest time for which a trusted HTTP/2 connection is not read while a message waits. Then only
/// the window of the stream holds the client back, because pings and other calls need answers.
const UNREAD_MAX: Duration = Duration::from_secs(2);
/// Pause in reading for each call that an untrusted client both begins and resets within one poll.
const EARLY_RESET_PAUSE: Duration = Duration::from_millis(5);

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
    /// Number of calls that were reset in the poll in which they began, since the last pause.
    early_resets: u32,
    /// Length of the current frame if it has headers, which count once they have arrived.
    headers_frame: usize,
    /// Length of the current block of compressed headers.
    headers_block: usize,
    pings: Option<PingPolicy>,
}

impl FrameBudget {
    pub(super) fn new(pings: Option<PingPolicy>) -> FrameBudget {
        FrameBudget {
            started_calls: 0,
            last_stream: 0,
            accepted_stream: 0,
            early_resets: 0,
            headers_frame: 0,
            headers_block: 0,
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
    }

    /// Returns how many empty frames the client may send now.
    pub(super) fn allowed_frames(&self) -> u32 {
        self.allowed
    }

    /// Counts the frames in `bytes`.
    ///
    /// # Errors
    /// Too many empty frames or pings.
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
        match kind {
            HEADERS => {
                self.started_calls += 1;
                // h2 may survive an even id, and then still accepts lower ones.
                if stream % 2 == 1 {
                    self.last_stream = self.last_stream.max(stream);
                }
                admission.count_call();
                self.headers_block = 0;
                self.add_headers(length, admission);
                if let Some(pings) = &mut self.pings {
                    pings.on_headers(stream);
                }
                // The client may later reset the stream and update its window.
                self.add_allowance(2);
                return Ok(());
            }
            CONTINUATION => {
                self.add_headers(length, admission);
                return Ok(());
            }
            DATA if length > 0 => {
                admission.mark_request();
                admission.count_received(HEADER_BYTES + length);
                self.add_allowance(1);
                return Ok(());
            }
            DATA if flags & END_STREAM != 0 => return Ok(()),
            RST_STREAM if stream > self.accepted_stream && !admission.is_trusted() => {
                self.early_resets += 1;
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
        self.use_allowance().inspect_err(|_| Limit::EmptyFrames.refuse(admission.remote()))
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

    fn add_allowance(&mut self, frames: u32) {
        self.allowed = self.allowed.saturating_add(frames).min(EMPTY_FRAMES_EARNED_MAX);
    }

    fn use_allowance(&mut self) -> io::Result<()> {
        if self.allowed == 0 {
            let seconds = self.refilled_at.elapsed().as_secs();
            let rate = Limit::EmptyFrames.get();
            let filled = seconds.saturating_mul(rate).min(rate.max(EMPTY_FRAMES_BURST.into()));
            self.add_allowance(u32::try_from(filled).unwrap_or(u32::MAX));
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
