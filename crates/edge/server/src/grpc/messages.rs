//! Reads gRPC messages from a request body.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Encoding, Status, first_message, message};
use mainstay_types::limits::UNRESERVED_EXPANSION_MAX;

use crate::api::{RequestMessages, Reservation};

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
    reservation: Reservation,
    /// Whether the call may keep a message after its reservation has ended.
    is_streaming: bool,
}

impl<B> Messages<B> {
    /// Reads messages of up to `max_bytes`, before and after decompression.
    pub(crate) fn new(
        body: B,
        encoding: Encoding,
        max_bytes: usize,
        held: Reservation,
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

    /// Refuses compressed messages that grow by more than [`UNRESERVED_EXPANSION_MAX`].
    pub(crate) fn set_streaming(&mut self) {
        self.is_streaming = true;
    }

    /// Runs the call that holds the last message, and drops it if the budget needs that memory.
    pub(crate) async fn until_revoked<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let mut call = pin!(call);
        poll_fn(|cx| match call.as_mut().poll(cx) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => self.reservation.poll_revoked(cx).map(|_| None),
        })
        .await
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

    /// Reserves memory for an incomplete message.
    fn reserve_incomplete(&mut self) -> Result<Option<Bytes>, Status> {
        self.reservation.resize(self.unread().len())?;
        if !self.unread().is_empty() {
            self.join();
        }
        Ok(None)
    }

    /// Returns the next message if it is complete.
    fn next_complete(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(len) = first_message(self.unread(), self.encoding, self.max_bytes)? else {
            return self.reserve_incomplete();
        };
        self.reservation.resize(0)?;
        let framed = if self.joined.is_empty() {
            self.piece.split_to(len)
        } else {
            self.joined.split_to(len).freeze()
        };
        let unreserved = len.saturating_mul(UNRESERVED_EXPANSION_MAX).min(self.max_bytes);
        let message = message(framed, if self.is_streaming { unreserved } else { self.max_bytes })?;
        if message.len() > unreserved {
            // A few bytes of a client can become megabytes. The budget counts them until the next
            // message is requested or the call ends.
            self.reservation.resize(message.len())?;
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
            let frame = match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    return self.reservation.poll_revoked(cx).map(|lost| Some(Err(lost)));
                }
            };
            match frame {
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::task::Waker;

    use http_body::Frame;

    use super::*;
    use crate::api::ByteBudget;

    /// A body that arrives in pieces and never ends.
    struct Pieces(Vec<Bytes>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.0.pop().map_or(Poll::Pending, |piece| Poll::Ready(Some(Ok(Frame::data(piece)))))
        }
    }

    #[test]
    fn decompressed_messages_need_room_in_the_budget() {
        use std::io::Write as _;
        let room = ByteBudget::new(1_000);
        let begun = |len: usize| {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
            gzip.write_all(&vec![0; len]).expect("memory");
            let gzip = gzip.finish().expect("memory");
            let prefix = [1, 0, 0, 0, u8::try_from(gzip.len()).expect("short")];
            let body = Pieces(vec![[&prefix[..], &gzip].concat().into()]);
            Messages::new(body, Encoding::Gzip, 10_000, room.reservation())
        };
        let mut cx = Context::from_waker(Waker::noop());
        let mut short = begun(300);
        assert!(matches!(short.poll_next(&mut cx), Poll::Ready(Some(Ok(m))) if m.len() == 300));
        assert!(short.poll_next(&mut cx).is_pending());
        assert!(matches!(begun(1_100).poll_next(&mut cx), Poll::Ready(Some(Err(_)))));
    }

    #[test]
    fn incomplete_messages_share_a_memory_limit() {
        let room = ByteBudget::new(30);
        let begun = |count| {
            let pieces = vec![Bytes::from_static(&[7; 10]); count];
            let first = Bytes::from_static(&[0, 0, 0, 0, 100]);
            let body = Pieces(pieces.into_iter().chain([first]).collect());
            Messages::new(body, Encoding::Identity, 1_000, room.reservation())
        };
        let mut cx = Context::from_waker(Waker::noop());
        let (mut one, mut other) = (begun(1), begun(2));
        assert!(one.poll_next(&mut cx).is_pending());
        room.stop_aging();
        let Poll::Ready(Some(Err(status))) = other.poll_next(&mut cx) else {
            panic!("there is no room for both");
        };
        assert_eq!(status.code, Code::ResourceExhausted);
        drop((one, other));
        assert!(begun(2).poll_next(&mut cx).is_pending(), "what was held is free again");
    }
}
