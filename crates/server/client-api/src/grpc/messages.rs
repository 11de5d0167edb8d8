//! Reads gRPC messages from a request body.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use mainstay_connections::MessageReservation;
use mainstay_grpc::{Code, Encoding, PREFIX_BYTES, Status, first_message, message};
use mainstay_protection::Limit;
use mainstay_types::limits::UNTRUSTED_STREAM_BYTES;

use crate::api::{IntoStatus, RequestMessages};

/// Splits a request body into messages. A message within one DATA frame is a slice of that frame. A
/// message that spans several frames is copied into one buffer, whose memory is limited.
pub(crate) struct Messages<B> {
    body: B,
    encoding: Encoding,
    max_bytes: usize,
    /// Unread data in one piece.
    piece: Bytes,
    /// Unread data that was copied together, because a message was incomplete.
    joined: BytesMut,
    /// Memory reservation for the data.
    reservation: MessageReservation,
    /// Whether the call may keep a message after its reservation has ended.
    is_streaming: bool,
}

impl<B> Messages<B> {
    /// Reads messages of up to `max_bytes`, before and after decompression.
    pub(crate) fn new(
        body: B,
        encoding: Encoding,
        max_bytes: usize,
        held: MessageReservation,
    ) -> Messages<B> {
        Messages {
            body,
            encoding,
            max_bytes,
            piece: Bytes::new(),
            joined: BytesMut::new(),
            reservation: held,
            is_streaming: false,
        }
    }

    /// Refuses compressed messages that grow by more than [`Limit::CompressionRatio`].
    pub(crate) fn set_streaming(&mut self) {
        self.is_streaming = true;
    }

    fn unread(&self) -> &[u8] {
        if self.joined.is_empty() { &self.piece } else { &self.joined }
    }

    fn add(&mut self, data: Bytes) {
        if self.unread().is_empty() {
            self.piece = data;
            return;
        }
        self.join();
        self.joined.extend_from_slice(&data);
    }

    /// Copies an incomplete piece. The piece may keep a larger buffer in memory.
    fn join(&mut self) {
        if self.joined.is_empty() {
            self.joined.extend_from_slice(&self.piece);
            self.piece = Bytes::new();
        }
    }

    /// Ready when the rest of the incomplete message may be read.
    fn poll_reserve(&mut self, cx: &Context<'_>) -> Poll<Result<(), Status>> {
        if !self.unread().is_empty() {
            self.join();
        }
        let prefix = self.unread().first_chunk::<PREFIX_BYTES>();
        let announced = prefix.map_or(0, |&[_, len @ ..]| u32::from_be_bytes(len) as usize);
        self.reservation.poll_reserve(announced, cx).map_err(IntoStatus::into_status)
    }

    /// Returns the next message if it is complete.
    fn next_complete(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(len) = first_message(self.unread(), self.encoding, self.max_bytes)? else {
            return Ok(None);
        };
        self.reservation.finish();
        let framed = if self.joined.is_empty() {
            self.piece.split_to(len)
        } else {
            self.joined.split_to(len).freeze()
        };
        // A message of the size of the call's own state is harmless, however short it was.
        let unreserved = len.saturating_mul(Limit::CompressionRatio.size());
        let unreserved = unreserved.max(UNTRUSTED_STREAM_BYTES).min(self.max_bytes);
        let max_bytes = if self.is_streaming { unreserved } else { self.max_bytes };
        let message = message(framed, max_bytes).inspect_err(|status| {
            if status.code == Code::ResourceExhausted && max_bytes < self.max_bytes {
                Limit::CompressionRatio.refuse("");
            }
        })?;
        if message.len() > unreserved {
            // A few bytes of a client can become megabytes.
            self.reservation.keep_decompressed(message.len()).map_err(IntoStatus::into_status)?;
        }
        Ok(Some(message))
    }
}

impl<B> RequestMessages for Messages<B>
where
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match self.next_complete() {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
                Err(status) => return Poll::Ready(Some(Err(status))),
                Ok(None) => {}
            }
            if self.body.is_end_stream() {
                return Poll::Ready(self.at_end());
            }
            ready!(self.poll_reserve(cx))?;
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                // Request trailers have no meaning in gRPC.
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.add(data);
                    }
                }
                // The client has reset the call, or the connection is gone.
                Some(Err(_)) => {
                    let status = Status::new(Code::Canceled, "context canceled");
                    return Poll::Ready(Some(Err(status)));
                }
                None => return Poll::Ready(self.at_end()),
            }
        }
    }
}

impl<B> Messages<B> {
    fn at_end(&self) -> Option<Result<Bytes, Status>> {
        // An incomplete message gets the error text of grpc-go.
        let cut = !self.unread().is_empty();
        cut.then(|| Err(Status::internal("unexpected EOF")))
    }
}
