//! Reads gRPC messages from an HTTP body within the memory budget.
//!
//! Memory for a large message is reserved before the message is read. While it waits, flow control
//! holds its data back at the client, and the connection's other calls continue.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use mainstay_grpc::{
    Code, MessageEncoding, PREFIX_BYTES, Status, extract_payload, first_message_len,
};
use mainstay_limits::Limit;
use mainstay_limits::memory::{
    ClientBudget, MemoryAccount, MemoryReservation, PendingReservation, ReservationTooLarge,
};
use mainstay_types::limits::{SMALL_MESSAGE_BYTES_MAX, UNKNOWN_LENGTH_BYTES_MAX};

use crate::admission::{ConnectionAdmission, stream_window};

/// Memory is reserved for this many copies of a message, as a request is copied into a log entry.
const MESSAGE_COPIES: usize = 2;

/// Records the rejection of a call that cannot wait for memory, and returns its status.
pub fn reject_excess_call(client: &ClientBudget) -> Status {
    client.record_refusal(Limit::Memory);
    Status::new(
        Code::ResourceExhausted,
        "mainstay: too many calls and watchers are open for the memory limit (--limits=memory-bytes)",
    )
}

/// Returns the status for a call that needs more memory than its account can grant.
pub fn too_large_status(error: ReservationTooLarge) -> Status {
    Status::new(Code::ResourceExhausted, error.to_string())
}

/// Reserves memory for the next message of a call. The default value belongs to no connection,
/// and never waits.
#[derive(Default)]
pub struct MessageReservation {
    admission: Option<Rc<ConnectionAdmission>>,
    /// Overrides the account to charge, for messages that are not requests.
    account: Option<MemoryAccount>,
    /// The message length that memory was reserved for, or 0 if there is no reservation.
    reserved_len: usize,
    reservation: Option<MemoryReservation>,
    queued_message: Option<QueuedMessage>,
}

/// A message that is waiting for its memory.
struct QueuedMessage {
    pending_reservation: PendingReservation,
    /// Memory reserved for the data that flow control lets through while the message waits.
    _window_memory: Option<MemoryReservation>,
}

impl MessageReservation {
    /// Creates an empty reservation for the requests of a call. The connection's task must run
    /// [`ConnectionAdmission::run`].
    pub fn new(admission: &Rc<ConnectionAdmission>) -> MessageReservation {
        MessageReservation {
            admission: Some(Rc::clone(admission)),
            account: None,
            reserved_len: 0,
            reservation: None,
            queued_message: None,
        }
    }

    /// Creates an empty reservation for the responses that a proxy receives.
    pub fn for_responses(admission: &Rc<ConnectionAdmission>) -> MessageReservation {
        let mut reservation = MessageReservation::new(admission);
        reservation.account = Some(MemoryAccount::Responses);
        reservation
    }

    fn select_memory_account(
        &self,
        admission: &ConnectionAdmission,
        bytes: usize,
    ) -> MemoryAccount {
        // With authentication disabled, the untrusted account must not limit the size of a
        // connection's first request.
        let exceeds_untrusted_account =
            || bytes > admission.client().budget().max_reservation_bytes(MemoryAccount::Untrusted);
        let is_trusted = admission.is_trusted()
            || (!admission.counts_data_as_untrusted() && exceeds_untrusted_account());
        self.account.unwrap_or(if is_trusted {
            MemoryAccount::Requests
        } else {
            MemoryAccount::Untrusted
        })
    }

    /// Returns `Ready` once a message of up to `length` bytes may be read. Small messages need
    /// no reservation, and an existing reservation is not enlarged.
    ///
    /// # Errors
    /// Returns `ResourceExhausted` if the message can never fit, or if too many are waiting.
    pub fn poll_reserve(
        &mut self,
        length: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Status>> {
        let needs_reservation = self.reserved_len == 0 && length > SMALL_MESSAGE_BYTES_MAX;
        let Some(admission) = self.admission.clone().filter(|_| needs_reservation) else {
            return Poll::Ready(Ok(()));
        };

        admission.begin_large_message();
        let client = admission.client();
        let mut required_bytes = length.saturating_mul(MESSAGE_COPIES);
        let account = self.select_memory_account(&admission, required_bytes);
        if admission.counts_data_as_untrusted() {
            // Do not reject the message for its size, because the client may need to learn that
            // its token has expired. Everything that it sends is charged anyway.
            required_bytes = required_bytes.min(client.budget().max_reservation_bytes(account));
        }

        let mut immediate_grant = None;
        if self.queued_message.is_none() {
            immediate_grant = client.try_reserve(account, required_bytes);
            if immediate_grant.is_none() {
                let window_memory = reserve_stream_window(&admission, length)?;
                admission.waiting_messages.update(|count| count + 1);
                self.queued_message = Some(QueuedMessage {
                    pending_reservation: client.reserve(account, required_bytes),
                    _window_memory: window_memory,
                });
            }
        }

        let reservation = match immediate_grant {
            Some(reservation) => reservation,
            None => {
                let queued_message = self.queued_message.as_mut().expect("queued above");
                let result = ready!(Pin::new(&mut queued_message.pending_reservation).poll(cx));
                self.release();
                result.map_err(too_large_status)?
            }
        };

        self.reserved_len = length;
        // The reservation may not be in `account`, if authentication was enabled while it waited.
        if admission.counts_data_as_untrusted() && reservation.account() == MemoryAccount::Untrusted
        {
            admission.keep_reserved_until_idle(reservation);
        } else {
            self.reservation.insert(reservation).set_awaiting_client(true);
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until a message of up to `length` bytes may be read.
    ///
    /// # Errors
    /// Fails under the same conditions as [`MessageReservation::poll_reserve`].
    pub async fn reserve(&mut self, length: usize) -> Result<(), Status> {
        poll_fn(|cx| self.poll_reserve(length, cx)).await
    }

    /// Records that part of the message has arrived, which counts as progress by the client.
    pub fn record_received_bytes(&self, bytes: usize) {
        if let Some(reservation) = &self.reservation {
            reservation.record_progress(bytes);
        }
    }

    /// Attaches the memory reservation to the complete `message`. Dropping the message frees it.
    pub fn finish(&mut self, message: Bytes) -> Bytes {
        let reservation = self.reservation.take();
        let required_bytes = message.len() * MESSAGE_COPIES;
        self.release();

        let Some(admission) = &self.admission else { return message };
        admission.trust_if_auth_disabled();
        if message.len() <= SMALL_MESSAGE_BYTES_MAX {
            return message;
        }
        if admission.counts_data_as_untrusted() {
            // Charge the decompressed size, because a few received bytes can expand to megabytes.
            admission.charge_buffered_bytes(message.len());
            return message;
        }

        let mut reservation = reservation.unwrap_or_else(|| {
            admission
                .client()
                .force_reserve(self.select_memory_account(admission, required_bytes), 0)
        });
        reservation.set_awaiting_client(false);
        reservation.resize(required_bytes);
        reservation.attach(message)
    }

    /// Releases the reserved memory, or stops waiting for it.
    pub fn release(&mut self) {
        self.reserved_len = 0;
        self.reservation = None;

        let queued_message = self.queued_message.take();
        if queued_message.is_some()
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

/// Reserves memory for the data that can arrive while a message is waiting for its reservation.
/// Returns `None` if the connection is already charged for all received data.
///
/// # Errors
/// Returns `ResourceExhausted` if the message cannot wait, for lack of memory or connection window.
fn reserve_stream_window(
    admission: &ConnectionAdmission,
    message_len: usize,
) -> Result<Option<MemoryReservation>, Status> {
    let client = admission.client();
    // Doubled, because each frame keeps alive the whole buffer that it arrived in.
    let window_bytes = 2 * message_len.min(stream_window(client.budget()) as usize);

    let mut window_memory = None;
    if !admission.counts_data_as_untrusted() {
        window_memory = client.try_reserve(MemoryAccount::Calls, window_bytes);
        if window_memory.is_none() {
            return Err(reject_excess_call(client));
        }
    }

    if !admission.can_queue_message() {
        return Err(reject_excess_call(client));
    }
    Ok(window_memory)
}

/// Splits a body into gRPC messages. A message within one DATA frame is a slice of that frame.
pub struct GrpcMessageReader<B: http_body::Body> {
    body: B,
    encoding: MessageEncoding,
    max_bytes: usize,
    /// Converts an error from the body into the status of the call.
    on_error: fn(&B::Error) -> Status,
    /// The start of a message that spans several frames.
    partial_message: BytesMut,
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
            partial_message: BytesMut::new(),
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
            let max_bytes = if is_compressed && self.reservation.reserved_len == 0 {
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

        ready!(self.reservation.poll_reserve(self.max_bytes.min(UNKNOWN_LENGTH_BYTES_MAX), cx))?;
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
                return Poll::Ready(Ok(Some(std::mem::take(&mut self.partial_message).freeze())));
            } else if !self.chunk.is_empty() {
                self.partial_message.reserve(missing_len);
                let copy_len = missing_len.min(self.chunk.len());
                self.partial_message.extend_from_slice(&self.chunk.split_to(copy_len));
                continue;
            }

            // Even an empty slice would keep the frame's buffer alive.
            self.chunk = Bytes::new();
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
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
