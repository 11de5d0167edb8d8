//! Reads gRPC messages from an HTTP body within the memory budget.
//!
//! The requests of a trusted client are counted as they arrive. Memory is reserved in advance only
//! where pausing the socket cannot bound it: to decompress a message, for clients without
//! credentials, and for the responses that a proxy receives on a shared connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use mainstay_grpc::{
    Code, MessageEncoding, PREFIX_BYTES, Status, extract_payload, first_message_len,
};
use mainstay_limits::Limit;
use mainstay_limits::memory::{
    ClientBudget, MemoryAccount, MemoryReservation, PendingReservation, ReservationTooLarge,
};
use mainstay_types::limits::{
    CLIENT_PROGRESS_BYTES_MIN, SMALL_MESSAGE_BYTES_MAX, UNKNOWN_LENGTH_BYTES_MAX,
};

use crate::admission::{BodyMonitor, ConnectionAdmission, FramePoll, STREAM_WINDOW_BYTES};

/// Records the rejection of a call that cannot wait for memory, and returns its status.
pub fn reject_excess_call(client: &ClientBudget) -> Status {
    client.record_refusal(Limit::Memory);
    Status::new(
        Code::ResourceExhausted,
        "mainstay: too many calls and watchers are open for the memory limit (--limits=memory-bytes)",
    )
}

/// Returns the status for a call that needs more memory than can be freed.
pub fn too_large_status(error: ReservationTooLarge) -> Status {
    Status::new(Code::ResourceExhausted, error.to_string())
}

/// Accounts for the next message of a call. The default value belongs to no connection, and never
/// waits.
#[derive(Default)]
pub struct MessageReservation {
    admission: Option<Rc<ConnectionAdmission>>,
    is_response: bool,
    /// The bytes of the message that count as the connection's incoming data.
    received_len: usize,
    /// The bytes that a request still lacks.
    missing_len: usize,
    /// The part of `missing_len` for which the budget keeps room.
    expected_len: usize,
    body_monitor: Option<BodyMonitor>,
    is_reserved: bool,
    reservation: Option<MemoryReservation>,
    pending_reservation: Option<PendingReservation>,
    /// Covers the last complete response, until the proxy charges it to the client that asked.
    complete_response: Option<MemoryReservation>,
}

impl MessageReservation {
    /// Creates an empty reservation for the requests of a call. The connection's task must run
    /// [`ConnectionAdmission::run`].
    pub fn new(admission: &Rc<ConnectionAdmission>) -> MessageReservation {
        let mut reservation = MessageReservation::default();
        reservation.admission = Some(Rc::clone(admission));
        reservation.body_monitor = Some(admission.monitor_body());
        reservation
    }

    /// Creates an empty reservation for the responses that a proxy receives.
    pub fn for_responses(admission: &Rc<ConnectionAdmission>) -> MessageReservation {
        let mut reservation = MessageReservation::new(admission);
        reservation.is_response = true;
        reservation.body_monitor = None;
        reservation
    }

    /// Polls the body that carries the messages.
    pub fn poll_body<B: http_body::Body + Unpin>(
        &self,
        body: &mut B,
        cx: &mut Context<'_>,
    ) -> FramePoll<B> {
        match &self.body_monitor {
            Some(monitor) => monitor.poll_frame(body, cx),
            None => Pin::new(body).poll_frame(cx),
        }
    }

    fn set_missing_len(&mut self, missing_len: usize) {
        let Some(admission) = &self.admission else { return };
        let mut incoming = admission.incoming.borrow_mut();
        incoming.missing_bytes = incoming.missing_bytes - self.missing_len + missing_len;
        self.missing_len = missing_len;

        // Announcing a length costs nothing, so expect no more than the client has already sent.
        let expected_len = missing_len.min(self.received_len);
        admission.client().budget().update_expected_bytes(self.expected_len, expected_len);
        self.expected_len = expected_len;
    }

    fn account(&self, admission: &ConnectionAdmission) -> MemoryAccount {
        if self.is_response {
            MemoryAccount::Responses
        } else if admission.counts_data_as_untrusted() {
            MemoryAccount::Untrusted
        } else {
            MemoryAccount::Requests
        }
    }

    /// Returns `Ready` once a message of up to `length` bytes may be read.
    ///
    /// # Errors
    /// Returns `ResourceExhausted` if the message can neither fit nor wait.
    pub fn poll_reserve(
        &mut self,
        length: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Status>> {
        let Some(admission) = self.admission.as_ref().filter(|_| length > SMALL_MESSAGE_BYTES_MAX)
        else {
            return Poll::Ready(Ok(()));
        };

        match self.account(admission) {
            MemoryAccount::Untrusted => self.poll_memory(length, cx),
            // The proxy encodes a response again if it has to remove a namespace.
            MemoryAccount::Responses => self.poll_memory(2 * length, cx),
            _ => {
                self.set_missing_len(length.saturating_sub(self.received_len));
                self.poll_room_for_request(cx).map(Ok)
            }
        }
    }

    /// Returns `Pending` for a large request while memory is full. Pausing the socket is not enough,
    /// because the data that has already arrived can complete hundreds of requests, which would all
    /// be copied.
    fn poll_room_for_request(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(admission) = &self.admission
            && self.received_len > CLIENT_PROGRESS_BYTES_MIN
            && admission.client().budget().is_filled_by_requests()
        {
            // An empty reservation is granted as soon as that state ends.
            let room = self.pending_reservation.get_or_insert_with(|| {
                admission.waiting_messages.update(|count| count + 1);
                admission.client().reserve(MemoryAccount::Incoming, 0)
            });
            drop(ready!(Pin::new(room).poll(cx)));
            self.stop_waiting();
        }
        self.stop_waiting();
        Poll::Ready(())
    }

    /// Waits until a message of up to `length` bytes may be read.
    ///
    /// # Errors
    /// Fails under the same conditions as [`MessageReservation::poll_reserve`].
    pub async fn reserve(&mut self, length: usize) -> Result<(), Status> {
        poll_fn(|cx| self.poll_reserve(length, cx)).await
    }

    /// Returns `Ready` once `bytes` are reserved. An existing reservation is not enlarged.
    fn poll_memory(&mut self, mut bytes: usize, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let Some(admission) = self.admission.clone().filter(|_| !self.is_reserved) else {
            return Poll::Ready(Ok(()));
        };
        let client = admission.client();
        let account = self.account(&admission);
        if account == MemoryAccount::Untrusted {
            // Do not reject the message for its size, because the client may need to learn that
            // its token has expired. Everything that it sends is charged anyway.
            bytes = bytes.min(client.budget().max_untrusted_bytes() / 2);
        }

        let pending_reservation = self.pending_reservation.get_or_insert_with(|| {
            admission.waiting_messages.update(|count| count + 1);
            client.reserve(account, bytes)
        });
        let Poll::Ready(result) = Pin::new(pending_reservation).poll(cx) else {
            if self.is_response && self.reservation.is_none() {
                // Flow control lets this much of the response through while it waits.
                let window_bytes = bytes.min(STREAM_WINDOW_BYTES as usize);
                let window = if admission.waiting_messages.get() == 1 {
                    // One response can always wait, even if the guarantee is less than a window.
                    Some(client.force_reserve(MemoryAccount::Calls, window_bytes))
                } else {
                    client.try_reserve_urgent(MemoryAccount::Calls, window_bytes)
                };
                self.reservation = Some(window.ok_or_else(|| reject_excess_call(client))?);
            }
            return Poll::Pending;
        };
        self.stop_waiting();

        let reservation = result.map_err(too_large_status)?;
        self.is_reserved = true;
        if admission.counts_data_as_untrusted() && reservation.account() == MemoryAccount::Untrusted
        {
            admission.keep_reserved_until_idle(reservation);
        } else {
            self.reservation = Some(reservation);
        }
        Poll::Ready(Ok(()))
    }

    /// Records that part of the message has arrived, which counts as progress by the client.
    pub fn record_received_bytes(&mut self, bytes: usize) {
        if let Some(reservation) = &self.reservation {
            reservation.record_progress(bytes);
        }
        if let Some(admission) = &self.admission
            && !admission.counts_data_as_untrusted()
        {
            self.received_len += bytes;
            if !self.is_response {
                admission.delivered_frames.update(|count| count + 1);
            }
            admission.incoming.borrow_mut().record_delivered(bytes);
        }
    }

    /// Records that the received `bytes` have moved to a larger buffer. Interleaved messages all
    /// grow at about the same time, which must not pass between two measurements.
    fn record_copy(&self, bytes: usize) {
        if let Some(admission) = self.admission.as_ref().filter(|_| bytes > 0) {
            admission.client().budget().record_copy(bytes);
        }
    }

    /// Attributes the complete `message` to the client until it is dropped. A response counts only
    /// while this reservation exists, because all clients of a proxy share its connection.
    pub fn finish(&mut self, mut message: Bytes) -> Bytes {
        let Some(admission) = &self.admission else { return message };
        admission.trust_if_auth_disabled();

        let length = message.len();
        if length > SMALL_MESSAGE_BYTES_MAX && admission.counts_data_as_untrusted() {
            // Charge the decompressed size, because a few received bytes can expand to megabytes.
            admission.charge_buffered_bytes(length);
        } else if length > SMALL_MESSAGE_BYTES_MAX {
            let memory = admission.client().force_reserve(self.account(admission), length);
            if self.is_response {
                self.complete_response = Some(memory);
            } else {
                message = memory.attach(message);
            }
        }
        self.release();
        message
    }

    /// Releases the reserved memory, or stops waiting for it.
    pub fn release(&mut self) {
        self.is_reserved = false;
        self.reservation = None;
        self.set_missing_len(0);
        self.stop_waiting();
        if let Some(admission) = &self.admission {
            admission.incoming.borrow_mut().release_message(std::mem::take(&mut self.received_len));
        }
    }

    fn stop_waiting(&mut self) {
        if self.pending_reservation.take().is_some()
            && let Some(admission) = &self.admission
        {
            admission.waiting_messages.update(|count| count - 1);
        }
    }
}

impl Drop for MessageReservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// Splits a body into gRPC messages. A message within one DATA frame is a slice of that frame.
pub struct GrpcMessageReader<B: http_body::Body<Data = Bytes> + Unpin> {
    body: B,
    encoding: MessageEncoding,
    max_bytes: usize,
    /// Converts an error from the body into the status of the call.
    on_error: fn(&B::Error) -> Status,
    /// The start of a message that spans several frames.
    partial_message: Vec<u8>,
    /// The unread part of the most recent DATA frame.
    chunk: Bytes,
    /// A complete message, including its prefix, that needs memory before it is decompressed.
    compressed_message: Option<Bytes>,
    reservation: MessageReservation,
    trailers: Option<HeaderMap>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin> GrpcMessageReader<B> {
    /// Creates a reader that limits messages to `max_bytes`, before and after decompression.
    pub fn new(
        body: B,
        encoding: MessageEncoding,
        max_bytes: usize,
        reservation: MessageReservation,
        on_error: fn(&B::Error) -> Status,
    ) -> GrpcMessageReader<B> {
        GrpcMessageReader {
            body,
            encoding,
            max_bytes,
            on_error,
            partial_message: Vec::new(),
            chunk: Bytes::new(),
            compressed_message: None,
            reservation,
            trailers: None,
        }
    }

    /// Takes the trailers, which are available once the last message has been read.
    pub fn take_trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take()
    }

    /// Returns the next message, or `None` after the last one. Cancel safe.
    ///
    /// # Errors
    /// Fails if the body cannot be read, the message is malformed or too large, or no memory can
    /// be reserved for it.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The poll-based version of [`GrpcMessageReader::next`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if self.compressed_message.is_none() {
            let Some(framed_message) = ready!(self.poll_framed_message(cx))? else {
                return Poll::Ready(Ok(None));
            };

            // Without a reservation, a message may only decompress to a small size. If that
            // fails, reserve memory and try again below.
            let is_compressed = framed_message[0] == 1;
            let max_bytes = if is_compressed && !self.reservation.is_reserved {
                self.max_bytes.min(SMALL_MESSAGE_BYTES_MAX)
            } else {
                self.max_bytes
            };
            match extract_payload(framed_message.clone(), max_bytes) {
                Err(_) if max_bytes < self.max_bytes => {
                    self.compressed_message = Some(framed_message)
                }
                result => return Poll::Ready(Ok(Some(self.reservation.finish(result?)))),
            }
        }

        ready!(self.reservation.poll_memory(self.max_bytes.min(UNKNOWN_LENGTH_BYTES_MAX), cx))?;
        let framed_message = self.compressed_message.take().expect("stored above");
        let payload = extract_payload(framed_message, self.max_bytes)?;
        Poll::Ready(Ok(Some(self.reservation.finish(payload))))
    }

    /// Returns the next message with its prefix.
    fn poll_framed_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            let unread_bytes = if self.partial_message.is_empty() {
                &self.chunk[..]
            } else {
                &self.partial_message[..]
            };
            let is_complete =
                first_message_len(unread_bytes, self.encoding, self.max_bytes)?.is_some();
            // An incomplete prefix is treated as a length of 0, so that the prefix is read first.
            let [compressed_flag, length_bytes @ ..] =
                unread_bytes.first_chunk::<PREFIX_BYTES>().copied().unwrap_or_default();
            let length = u32::from_be_bytes(length_bytes) as usize;

            // The size of a compressed message is unknown until it has been decompressed.
            let reserve_len = if compressed_flag == 1 && length > SMALL_MESSAGE_BYTES_MAX {
                self.max_bytes.min(UNKNOWN_LENGTH_BYTES_MAX).max(length)
            } else {
                length
            };
            ready!(self.reservation.poll_reserve(reserve_len, cx))?;

            let missing_len = PREFIX_BYTES + length - self.partial_message.len();
            if is_complete && self.partial_message.is_empty() {
                return Poll::Ready(Ok(Some(self.chunk.split_to(missing_len))));
            } else if is_complete {
                return Poll::Ready(Ok(Some(std::mem::take(&mut self.partial_message).into())));
            } else if !self.chunk.is_empty() {
                if self.reservation.is_response && self.reservation.is_reserved {
                    // The whole response has been paid for, so its buffer need not grow in steps.
                    self.partial_message.reserve_exact(missing_len);
                }
                let data = self.chunk.split_to(missing_len.min(self.chunk.len()));
                let moved_bytes = append_to_message(&mut self.partial_message, &data, missing_len);
                self.reservation.record_copy(moved_bytes);
                continue;
            }

            // Even an empty slice would keep the frame's buffer alive.
            self.chunk = Bytes::new();
            match ready!(self.reservation.poll_body(&mut self.body, cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.chunk = data,
                    Err(frame) => self.trailers = frame.into_trailers().ok(),
                },
                Some(Err(error)) => return Poll::Ready(Err((self.on_error)(&error))),
                None if self.partial_message.is_empty() => return Poll::Ready(Ok(None)),
                // The error message matches grpc-go.
                None => return Poll::Ready(Err(Status::internal("unexpected EOF"))),
            }
            self.reservation.record_received_bytes(self.chunk.len());
        }
    }
}

/// Appends `data` to a message that lacks `missing_len` bytes. Its buffer stays within twice the
/// received length, and ends at exactly the announced one. Returns the bytes that were moved to a
/// larger buffer.
///
/// Only received bytes are charged to a client. A buffer of the announced length would often reuse
/// pages that the process has touched, and hold them while the request waits for its turn.
fn append_to_message(message: &mut Vec<u8>, data: &[u8], missing_len: usize) -> usize {
    let mut moved_bytes = 0;
    let received_len = message.len() + data.len();
    if received_len > message.capacity() {
        // Doubling from the first frame could end just short of the length, and copy it all again.
        let mut capacity = message.len() + missing_len;
        while capacity / 2 >= received_len {
            capacity /= 2;
        }
        message.reserve_exact(capacity - message.len());
        moved_bytes = message.len();
    }
    message.extend_from_slice(data);
    moved_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_of_incomplete_message_grows_with_received_data() {
        const MESSAGE_BYTES: usize = 1_000_000;

        for frame_bytes in [1, 1_000, 16 << 10, MESSAGE_BYTES] {
            let mut message = Vec::new();
            let mut copied_bytes = 0;
            for data in vec![7; MESSAGE_BYTES].chunks(frame_bytes) {
                let missing_len = MESSAGE_BYTES - message.len();
                copied_bytes += append_to_message(&mut message, data, missing_len);
                assert!(message.capacity() <= 2 * message.len());
            }
            assert_eq!(message.capacity(), MESSAGE_BYTES);
            assert!(copied_bytes < MESSAGE_BYTES, "{copied_bytes} for frames of {frame_bytes}");
        }
    }
}
