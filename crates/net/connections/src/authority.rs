//! Support for HTTP/2 clients with an invalid `:authority`.
//!
//! gRPC's C library sends the path of a unix socket, and Swift clients send an empty value.
//! etcdctl up to 3.4 sends the whole URL, and the etcd 3.5.0 client sends `#initially=[…]`. Go's
//! server ignores the value, but h2 rejects such a request as malformed (RFC 9113, 8.3.1) and has
//! no option to accept it. This filter therefore replaces the value with `unnamed` before h2 sees
//! it. Removing the field would not work, because a request without it is rejected as well.
//!
//! Changing a compressed header field would break later requests that refer to it, so all headers
//! from such a client are rewritten without references to the dynamic table ([`hpack`]).
//!
//! A client uses the same `:authority` for a whole connection, so only the first request is
//! checked. If it is valid, the filter passes all further bytes through without parsing them.

mod hpack;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mainstay_limits::{ClientLimits, Limit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use hpack::DynamicTable;

/// Wraps an HTTP/2 connection and replaces invalid `:authority` headers in its requests.
pub struct AuthorityFilter<IO> {
    io: IO,
    rewriter: HeaderRewriter,
    /// Filtered bytes, which have been returned to the reader up to `output_offset`.
    output: Vec<u8>,
    output_offset: usize,
}

impl<IO> AuthorityFilter<IO> {
    /// Wraps an HTTP/2 connection whose client preface has not been consumed yet.
    pub fn new(io: IO, limits: &ClientLimits) -> AuthorityFilter<IO> {
        AuthorityFilter {
            io,
            rewriter: HeaderRewriter::new(limits),
            output: Vec::new(),
            output_offset: 0,
        }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for AuthorityFilter<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.output.is_empty() {
            if this.rewriter.is_pass_through() {
                return Pin::new(&mut this.io).poll_read(cx, buf);
            }

            // Borrow the caller's buffer for the unfiltered bytes.
            let previous_len = buf.filled().len();
            ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
            let input = &buf.filled()[previous_len..];
            if input.is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.rewriter.filter(input, &mut this.output)?;
            buf.set_filled(previous_len);
        }

        let unread_output = &this.output[this.output_offset..];
        let copy_len = unread_output.len().min(buf.remaining());
        buf.put_slice(&unread_output[..copy_len]);
        this.output_offset += copy_len;
        if this.output_offset == this.output.len() {
            this.output = Vec::new();
            this.output_offset = 0;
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
/// Maximum frame payload. This is the HTTP/2 default, which the server never raises.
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

/// Parses a client's frames from chunks of any size, and rewrites their headers if necessary.
pub(super) struct HeaderRewriter {
    mode: FilterMode,
    /// Number of bytes to pass through before the next frame.
    skip_bytes: usize,
    /// The frames of an incomplete header block, followed by the frame being received.
    buffered_frames: Vec<u8>,
    /// Offset in `buffered_frames` of the frame being received.
    frame_start: usize,
    /// The concatenated header block fragments of the complete frames in `buffered_frames`.
    header_block: Vec<u8>,
    table: DynamicTable,
    max_header_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FilterMode {
    /// The first request has not arrived yet.
    Undecided,
    /// The `:authority` is valid, or the headers are malformed in a way that h2 should report.
    PassThrough,
    /// The first `:authority` was invalid, so all header blocks are rewritten.
    Rewriting,
}

/// The headers are invalid or too long.
#[derive(Debug)]
struct MalformedHeaders;

impl HeaderRewriter {
    pub(super) fn new(limits: &ClientLimits) -> HeaderRewriter {
        HeaderRewriter {
            mode: FilterMode::Undecided,
            skip_bytes: PREFACE_BYTES,
            buffered_frames: Vec::new(),
            frame_start: 0,
            header_block: Vec::new(),
            table: DynamicTable::default(),
            max_header_bytes: limits.get_usize(Limit::HeaderBytes),
        }
    }

    fn is_pass_through(&self) -> bool {
        self.mode == FilterMode::PassThrough
    }

    /// Filters `bytes` and appends the result to `output`.
    ///
    /// # Errors
    /// Fails on malformed headers once rewriting has started.
    pub(super) fn filter(&mut self, mut bytes: &[u8], output: &mut Vec<u8>) -> io::Result<()> {
        while !bytes.is_empty() {
            let pass_through_len = match self.mode {
                FilterMode::PassThrough => bytes.len(),
                _ => self.skip_bytes.min(bytes.len()),
            };
            output.extend_from_slice(&bytes[..pass_through_len]);
            self.skip_bytes -= pass_through_len.min(self.skip_bytes);
            bytes = &bytes[pass_through_len..];
            if self.mode == FilterMode::PassThrough || bytes.is_empty() {
                continue;
            }

            let copy_len = self.missing_frame_bytes().min(bytes.len());
            self.buffered_frames.extend_from_slice(&bytes[..copy_len]);
            bytes = &bytes[copy_len..];
            if self.missing_frame_bytes() > 0 {
                continue;
            }

            if self.process_frame(output).is_err() {
                if self.mode == FilterMode::Rewriting {
                    return Err(io::Error::other("malformed headers"));
                }
                // h2 gets the original bytes and reports the error.
                self.mode = FilterMode::PassThrough;
                output.append(&mut std::mem::take(&mut self.buffered_frames));
            }
        }
        Ok(())
    }

    /// Returns how many more bytes are needed to process the current frame. The payload is only
    /// needed for frames that carry headers.
    fn missing_frame_bytes(&self) -> usize {
        let frame = &self.buffered_frames[self.frame_start..];
        let Some(header) = frame.first_chunk::<FRAME_HEADER_BYTES>() else {
            return FRAME_HEADER_BYTES - frame.len();
        };
        let required_len =
            FRAME_HEADER_BYTES + if should_buffer_frame(header) { payload_len(header) } else { 0 };
        required_len.saturating_sub(frame.len())
    }

    /// Processes a frame header, and the payload if the frame contains headers.
    fn process_frame(&mut self, output: &mut Vec<u8>) -> Result<(), MalformedHeaders> {
        let frame = &self.buffered_frames[self.frame_start..];
        let (header, payload) =
            frame.split_first_chunk::<FRAME_HEADER_BYTES>().ok_or(MalformedHeaders)?;
        let frame_type = header[3];
        let flags = header[4];
        let is_inside_header_block = self.frame_start > 0;
        // No other frame may come between the frames of a header block.
        if is_inside_header_block != (frame_type == CONTINUATION) {
            return Err(MalformedHeaders);
        }

        if !should_buffer_frame(header) && !is_inside_header_block {
            self.skip_bytes = payload_len(header);
            output.append(&mut std::mem::take(&mut self.buffered_frames));
            return Ok(());
        }
        if !should_buffer_frame(header) || self.buffered_frames.len() > self.max_header_bytes {
            return Err(MalformedHeaders);
        }

        let fragment =
            if is_inside_header_block { payload } else { extract_header_fragment(payload, flags)? };
        self.header_block.extend_from_slice(fragment);
        self.frame_start = self.buffered_frames.len();
        if flags & END_HEADERS == 0 {
            return Ok(());
        }

        let rewritten_headers = self.table.rewrite(&self.header_block, self.max_header_bytes)?;
        if rewritten_headers.has_valid_authority && self.mode == FilterMode::Undecided {
            self.mode = FilterMode::PassThrough;
            output.append(&mut std::mem::take(&mut self.buffered_frames));
        } else {
            self.mode = FilterMode::Rewriting;
            write_header_frames(&self.buffered_frames, &rewritten_headers.block, output);
            self.buffered_frames.clear();
        }

        self.frame_start = 0;
        self.header_block = Vec::new();
        Ok(())
    }
}

fn payload_len(header: &[u8; FRAME_HEADER_BYTES]) -> usize {
    usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2])
}

/// Returns whether a frame carries headers and must be buffered. Oversized frames are left for h2
/// to reject.
fn should_buffer_frame(header: &[u8; FRAME_HEADER_BYTES]) -> bool {
    matches!(header[3], HEADERS | CONTINUATION) && payload_len(header) <= PAYLOAD_BYTES_MAX
}

/// Returns the header block fragment of a HEADERS frame.
fn extract_header_fragment(mut payload: &[u8], flags: u8) -> Result<&[u8], MalformedHeaders> {
    let mut padding_len = 0;
    if flags & PADDED != 0 {
        let (&length_byte, rest) = payload.split_first().ok_or(MalformedHeaders)?;
        padding_len = usize::from(length_byte);
        payload = rest;
    }
    if flags & PRIORITY != 0 {
        payload = payload.get(PRIORITY_BYTES..).ok_or(MalformedHeaders)?;
    }

    let fragment_len = payload.len().checked_sub(padding_len).ok_or(MalformedHeaders)?;
    Ok(&payload[..fragment_len])
}

/// Writes a header block in as many frames as needed, copying the stream ID and the END_STREAM flag
/// from `original_frame`.
fn write_header_frames(original_frame: &[u8], header_block: &[u8], output: &mut Vec<u8>) {
    let flags = original_frame[4] & END_STREAM;
    let stream_id = &original_frame[5..FRAME_HEADER_BYTES];
    let frame_count = header_block.len().div_ceil(PAYLOAD_BYTES_MAX).max(1);

    for index in 0..frame_count {
        let offset = index * PAYLOAD_BYTES_MAX;
        let fragment = &header_block[offset..header_block.len().min(offset + PAYLOAD_BYTES_MAX)];
        let [.., high, middle, low] = fragment.len().to_be_bytes();
        let end_headers_flag = if index + 1 == frame_count { END_HEADERS } else { 0 };
        let (frame_type, flags) = if index == 0 { (HEADERS, flags) } else { (CONTINUATION, 0) };

        output.extend_from_slice(&[high, middle, low, frame_type, flags | end_headers_flag]);
        output.extend_from_slice(stream_id);
        output.extend_from_slice(fragment);
    }
}
