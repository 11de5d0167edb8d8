//! One chunk of a response body.

use std::io::IoSlice;

use bytes::{Buf, Bytes};
use mainstay_grpc::{PREFIX_BYTES, encode_prefix};
use mainstay_watch::MessageTail;

use super::unsent::UnsentReservation;

/// The content of one DATA frame: gRPC's length prefix, the head of a message, and a tail that
/// other calls may share. Each of the three may be empty.
#[derive(Debug, Default)]
pub(crate) struct ResponseFrame {
    prefix: [u8; PREFIX_BYTES],
    /// Number of bytes of `prefix` that have already been sent.
    prefix_bytes_sent: usize,
    head: Bytes,
    tail: MessageTail,
    /// Counts the frame as unsent until its last byte is written.
    #[expect(dead_code, reason = "dropped with the frame")]
    unsent: Option<UnsentReservation>,
}

impl ResponseFrame {
    /// Creates a frame of raw bytes, without the gRPC length prefix.
    pub(crate) fn plain(bytes: Bytes) -> ResponseFrame {
        ResponseFrame { prefix_bytes_sent: PREFIX_BYTES, head: bytes, ..ResponseFrame::default() }
    }

    /// Creates a frame that holds one uncompressed gRPC message.
    pub(crate) fn message(head: Bytes, tail: MessageTail) -> ResponseFrame {
        ResponseFrame {
            prefix: encode_prefix(head.len() + tail.remaining()),
            head,
            tail,
            ..ResponseFrame::default()
        }
    }

    /// Counts the frame among the unsent bytes of its call.
    pub(crate) fn with_unsent_reservation(self, reservation: UnsentReservation) -> ResponseFrame {
        ResponseFrame { unsent: Some(reservation), ..self }
    }

    /// Re-encodes the message for a non-gRPC protocol. The new frame keeps all memory reservations.
    pub(crate) fn convert<E>(
        mut self,
        convert: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
    ) -> Result<ResponseFrame, E> {
        let original_head = self.head.clone();
        let mut message = (&mut self.head).chain(&mut self.tail);
        let converted_message = convert(&message.copy_to_bytes(message.remaining()))?;
        let head = crate::api::bytes_with_owner(converted_message, original_head);
        Ok(ResponseFrame { prefix_bytes_sent: PREFIX_BYTES, head, ..self })
    }
}

impl Buf for ResponseFrame {
    fn remaining(&self) -> usize {
        PREFIX_BYTES - self.prefix_bytes_sent + self.head.len() + self.tail.remaining()
    }

    fn chunk(&self) -> &[u8] {
        if self.prefix_bytes_sent < PREFIX_BYTES {
            &self.prefix[self.prefix_bytes_sent..]
        } else if !self.head.is_empty() {
            &self.head
        } else {
            self.tail.chunk()
        }
    }

    fn chunks_vectored<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let parts = [&self.prefix[self.prefix_bytes_sent..], &self.head];
        let mut slice_count = 0;
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            if slice_count == out.len() {
                break;
            }
            out[slice_count] = IoSlice::new(part);
            slice_count += 1;
        }
        slice_count + self.tail.chunks_vectored(&mut out[slice_count..])
    }

    fn advance(&mut self, mut count: usize) {
        let prefix_len = count.min(PREFIX_BYTES - self.prefix_bytes_sent);
        self.prefix_bytes_sent += prefix_len;
        count -= prefix_len;

        let head_len = count.min(self.head.len());
        self.head.advance(head_len);
        self.tail.advance(count - head_len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_frame_yields_same_bytes_for_any_read_size() {
        let new_frame = || {
            ResponseFrame::message(Bytes::from_static(b"head"), Bytes::from_static(b"tail!").into())
        };
        let expected = new_frame().copy_to_bytes(new_frame().remaining());
        assert_eq!(&expected[..], b"\0\0\0\0\x09headtail!");

        for chunk_len in 1..expected.len() {
            let mut frame = new_frame();
            let mut actual = Vec::new();
            while frame.has_remaining() {
                let chunk = frame.copy_to_bytes(chunk_len.min(frame.remaining()));
                actual.extend_from_slice(&chunk);
            }
            assert_eq!(actual, expected);
        }
    }
}
