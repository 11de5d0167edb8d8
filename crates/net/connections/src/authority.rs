//! Support for HTTP/2 clients with an invalid `:authority`.
//!
//! gRPC's C library sends the path of a unix socket, and clients in Swift send an empty value.
//! etcdctl up to 3.4 sends the whole URL, and the client of etcd 3.5.0 sends `#initially=[…]`. Go's
//! server ignores the value. h2 refuses such a request as malformed (RFC 9113, 8.3.1) and has no
//! option to accept it. So this filter gives the field the value `unnamed` before h2 reads the headers.
//! Without the field the request would be refused, because it would name no server.
//!
//! Changing a field of compressed headers breaks later requests, which refer to it. So all
//! headers of such a client are rewritten without references ([`hpack`]).
//!
//! A client uses one server name per connection, so the first request decides. After a valid name,
//! the filter passes all bytes through unread.

mod hpack;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mainstay_limits::Limit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use hpack::Table;

/// Filters an HTTP/2 connection, beginning with the client's preface.
pub struct AuthorityFilter<IO> {
    io: IO,
    headers: Headers,
    /// Filtered bytes. The first `given` of them were already read.
    out: Vec<u8>,
    given: usize,
}

impl<IO> AuthorityFilter<IO> {
    /// Wraps an HTTP/2 connection, beginning with the client's preface.
    pub fn new(io: IO) -> AuthorityFilter<IO> {
        AuthorityFilter { io, headers: Headers::new(), out: Vec::new(), given: 0 }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for AuthorityFilter<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.out.is_empty() {
            if this.headers.is_pass_through() {
                return Pin::new(&mut this.io).poll_read(cx, buf);
            }
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
            let read = &buf.filled()[before..];
            if read.is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.headers.filter(read, &mut this.out)?;
            buf.set_filled(before);
        }
        let rest = &this.out[this.given..];
        let count = rest.len().min(buf.remaining());
        buf.put_slice(&rest[..count]);
        this.given += count;
        if this.given == this.out.len() {
            (this.out, this.given) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for AuthorityFilter<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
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
const FRAME_HEADER_BYTES: usize = 9;
/// Maximum payload of a client's frame. The server announces no other value.
const PAYLOAD_BYTES_MAX: usize = 16_384;
/// Types of frames that contain headers (RFC 9113, 6.2 and 6.10).
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
/// Flags of HEADERS frames.
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// Parser for the frames of a client, which may arrive in pieces of any size.
pub(super) struct Headers {
    stage: Stage,
    /// Number of bytes to pass through before the next frame.
    skip: usize,
    /// Frames of an incomplete header block, and the frame that has just begun.
    held: Vec<u8>,
    /// Offset in `held` at which the last frame begins.
    frame: usize,
    /// Header block of all complete frames.
    block: Vec<u8>,
    table: Table,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The first request has not arrived yet.
    Undecided,
    /// The `:authority` is valid, or the headers are malformed in a way that h2 should report.
    PassThrough,
    Rewriting,
}

/// The headers are invalid or too long.
#[derive(Debug)]
struct Malformed;

impl Headers {
    pub(super) fn new() -> Headers {
        Headers {
            stage: Stage::Undecided,
            skip: PREFACE_BYTES,
            held: Vec::new(),
            frame: 0,
            block: Vec::new(),
            table: Table::default(),
        }
    }

    fn is_pass_through(&self) -> bool {
        self.stage == Stage::PassThrough
    }

    /// Filters `bytes` and appends the result to `out`.
    ///
    /// # Errors
    /// Malformed headers of a client whose headers are rewritten.
    pub(super) fn filter(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        while !bytes.is_empty() {
            let used = match self.stage {
                Stage::PassThrough => bytes.len(),
                _ => self.skip.min(bytes.len()),
            };
            out.extend_from_slice(&bytes[..used]);
            self.skip -= used.min(self.skip);
            bytes = &bytes[used..];
            if self.stage == Stage::PassThrough || bytes.is_empty() {
                continue;
            }
            let used = self.missing_bytes().min(bytes.len());
            self.held.extend_from_slice(&bytes[..used]);
            bytes = &bytes[used..];
            if self.missing_bytes() > 0 {
                continue;
            }
            if self.frame(out).is_err() {
                if self.stage == Stage::Rewriting {
                    return Err(io::Error::other("malformed headers"));
                }
                // h2 gets the original bytes and reports the error.
                self.stage = Stage::PassThrough;
                out.append(&mut std::mem::take(&mut self.held));
            }
        }
        Ok(())
    }

    /// Returns how many bytes are missing of the current frame. Only frames with headers are held
    /// completely.
    fn missing_bytes(&self) -> usize {
        let frame = &self.held[self.frame..];
        let Some(header) = frame.first_chunk::<FRAME_HEADER_BYTES>() else {
            return FRAME_HEADER_BYTES - frame.len();
        };
        let whole = FRAME_HEADER_BYTES + if is_held(header) { length(header) } else { 0 };
        whole.saturating_sub(frame.len())
    }

    /// Processes a frame header, and the payload if the frame contains headers.
    fn frame(&mut self, out: &mut Vec<u8>) -> Result<(), Malformed> {
        let frame = &self.held[self.frame..];
        let (header, payload) = frame.split_first_chunk::<FRAME_HEADER_BYTES>().ok_or(Malformed)?;
        let kind = header[3];
        let flags = header[4];
        let goes_on = self.frame > 0;
        // No other frame may come between the frames of a header block.
        if goes_on != (kind == CONTINUATION) {
            return Err(Malformed);
        }
        if !is_held(header) && !goes_on {
            self.skip = length(header);
            out.append(&mut std::mem::take(&mut self.held));
            return Ok(());
        }
        if !is_held(header) || self.held.len() > Limit::HeaderBytes.size() {
            return Err(Malformed);
        }
        self.block.extend_from_slice(if goes_on { payload } else { fragment(payload, flags)? });
        self.frame = self.held.len();
        if flags & END_HEADERS == 0 {
            return Ok(());
        }
        let rewritten = self.table.rewrite(&self.block)?;
        if rewritten.has_valid_authority && self.stage == Stage::Undecided {
            self.stage = Stage::PassThrough;
            out.append(&mut std::mem::take(&mut self.held));
        } else {
            self.stage = Stage::Rewriting;
            write(&self.held, &rewritten.block, out);
            self.held.clear();
        }
        (self.frame, self.block) = (0, Vec::new());
        Ok(())
    }
}

fn length(header: &[u8; FRAME_HEADER_BYTES]) -> usize {
    usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2])
}

/// Returns whether a frame contains headers. Frames that are too long are left to h2, which refuses
/// them.
fn is_held(header: &[u8; FRAME_HEADER_BYTES]) -> bool {
    matches!(header[3], HEADERS | CONTINUATION) && length(header) <= PAYLOAD_BYTES_MAX
}

/// Returns the header block fragment of a HEADERS frame.
fn fragment(mut payload: &[u8], flags: u8) -> Result<&[u8], Malformed> {
    let mut padding = 0;
    if flags & PADDED != 0 {
        let (&first, rest) = payload.split_first().ok_or(Malformed)?;
        (padding, payload) = (usize::from(first), rest);
    }
    if flags & PRIORITY != 0 {
        payload = payload.get(PRIORITY_BYTES..).ok_or(Malformed)?;
    }
    let end = payload.len().checked_sub(padding).ok_or(Malformed)?;
    Ok(&payload[..end])
}

/// Writes a header block in as many frames as needed, for the stream of the `first` frame.
fn write(first: &[u8], block: &[u8], out: &mut Vec<u8>) {
    let flags = first[4] & END_STREAM;
    let stream = &first[5..FRAME_HEADER_BYTES];
    let pieces = block.len().div_ceil(PAYLOAD_BYTES_MAX).max(1);
    for number in 0..pieces {
        let begin = number * PAYLOAD_BYTES_MAX;
        let piece = &block[begin..block.len().min(begin + PAYLOAD_BYTES_MAX)];
        let [.., high, middle, low] = piece.len().to_be_bytes();
        let end = if number + 1 == pieces { END_HEADERS } else { 0 };
        let (kind, flags) = if number == 0 { (HEADERS, flags) } else { (CONTINUATION, 0) };
        out.extend_from_slice(&[high, middle, low, kind, flags | end]);
        out.extend_from_slice(stream);
        out.extend_from_slice(piece);
    }
}
