//! One piece of a response body.

use std::io::IoSlice;

use bytes::{Buf, Bytes};
use mainstay_grpc::{PREFIX_BYTES, prefix};
use mainstay_watch::Tail;

use super::unsent::UnsentReservation;

/// Up to three parts that are sent in one DATA frame: gRPC's prefix, the head of a message, and its
/// shared tail.
#[derive(Debug, Default)]
pub(crate) struct Frame {
    prefix: [u8; PREFIX_BYTES],
    /// Number of bytes of `prefix` that are sent.
    prefix_sent: usize,
    head: Bytes,
    tail: Tail,
    /// Counts the frame as unsent until its last byte is written.
    #[expect(dead_code, reason = "dropped with the frame")]
    unsent: Option<UnsentReservation>,
}

impl Frame {
    /// Makes a frame of plain bytes, without gRPC's prefix.
    pub(crate) fn plain(bytes: Bytes) -> Frame {
        Frame { prefix_sent: PREFIX_BYTES, head: bytes, ..Frame::default() }
    }

    /// Makes a frame of an uncompressed gRPC message.
    pub(crate) fn message(head: Bytes, tail: Tail) -> Frame {
        Frame { prefix: prefix(head.len() + tail.remaining()), head, tail, ..Frame::default() }
    }

    /// Counts the frame among the unsent bytes of its call.
    pub(crate) fn with_unsent(self, part: UnsentReservation) -> Frame {
        Frame { unsent: Some(part), ..self }
    }
}

impl Frame {
    /// Converts the message for another protocol than gRPC. The new frame keeps all reservations.
    pub(crate) fn convert<E>(
        mut self,
        convert: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
    ) -> Result<Frame, E> {
        let source = self.head.clone();
        let mut message = (&mut self.head).chain(&mut self.tail);
        let copy = convert(&message.copy_to_bytes(message.remaining()))?;
        let head = crate::api::bytes_with_source(copy, source);
        Ok(Frame { prefix_sent: PREFIX_BYTES, head, ..self })
    }
}

impl Buf for Frame {
    fn remaining(&self) -> usize {
        PREFIX_BYTES - self.prefix_sent + self.head.len() + self.tail.remaining()
    }

    fn chunk(&self) -> &[u8] {
        if self.prefix_sent < PREFIX_BYTES {
            &self.prefix[self.prefix_sent..]
        } else if !self.head.is_empty() {
            &self.head
        } else {
            self.tail.chunk()
        }
    }

    fn chunks_vectored<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let pieces = [&self.prefix[self.prefix_sent..], &self.head];
        let mut filled = 0;
        for piece in pieces.into_iter().filter(|piece| !piece.is_empty()) {
            if filled == out.len() {
                break;
            }
            out[filled] = IoSlice::new(piece);
            filled += 1;
        }
        filled + self.tail.chunks_vectored(&mut out[filled..])
    }

    fn advance(&mut self, mut count: usize) {
        let prefix = count.min(PREFIX_BYTES - self.prefix_sent);
        self.prefix_sent += prefix;
        count -= prefix;
        let head = count.min(self.head.len());
        self.head.advance(head);
        self.tail.advance(count - head);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_same_in_steps_of_any_size() {
        let frame =
            || Frame::message(Bytes::from_static(b"head"), Bytes::from_static(b"tail!").into());
        let whole = frame().copy_to_bytes(frame().remaining());
        assert_eq!(&whole[..], b"\0\0\0\0\x09headtail!");
        for step in 1..whole.len() {
            let mut frame = frame();
            let mut seen = Vec::new();
            while frame.has_remaining() {
                let piece = frame.copy_to_bytes(step.min(frame.remaining()));
                seen.extend_from_slice(&piece);
            }
            assert_eq!(seen, whole);
        }
    }
}
