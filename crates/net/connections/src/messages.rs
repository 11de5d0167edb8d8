//! Reads messages from a body within the memory budget.
//!
//! A large message reserves its announced length before it is read. Meanwhile flow control keeps
//! its data with the client, and the other calls of the connection go on.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use mainstay_grpc::{Code, Encoding, PREFIX_BYTES, Status, first_message, message};
use mainstay_limits::Limit;
use mainstay_limits::memory::{Account, Client, Reservation, TooLarge, Wait};
use mainstay_types::limits::{SMALL_MESSAGE_BYTES_MAX, UNKNOWN_LENGTH_BYTES_MAX};

use crate::admission::{Admission, stream_window};

/// Memory of a message as a multiple of its length. A request is copied into its log entry.
const MESSAGE_COPIES: usize = 2;

/// Counts and returns the refusal of a call that cannot wait for memory.
pub fn too_many_calls(client: &Client) -> Status {
    Limit::Memory.refuse(client.name());
    let text = "mainstay: too many calls and watchers are open for the memory limit (--limits=memory-bytes)";
    Status::new(Code::ResourceExhausted, text)
}

/// Returns the status of a call that can never get its memory.
pub fn too_large(error: TooLarge) -> Status {
    Status::new(Code::ResourceExhausted, error.to_string())
}

/// The memory for the next message of one call. The default belongs to no connection, and never
/// waits.
#[derive(Default)]
pub struct MessageReservation {
    admission: Option<Rc<Admission>>,
    /// The account, if the messages are no requests.
    account: Option<Account>,
    /// The length that has room.
    length: usize,
    held: Option<Reservation>,
    /// The place in the queue, and the memory for the data that arrives meanwhile.
    wait: Option<(Wait, Option<Reservation>)>,
}

impl MessageReservation {
    /// Makes an empty reservation for the requests of a call. The connection's task must run
    /// [`Admission::run`].
    pub fn new(admission: &Rc<Admission>) -> MessageReservation {
        let admission = Some(Rc::clone(admission));
        MessageReservation { admission, account: None, length: 0, held: None, wait: None }
    }

    /// Makes an empty reservation for the responses that a proxy receives.
    pub fn for_responses(admission: &Rc<Admission>) -> MessageReservation {
        let mut reservation = MessageReservation::new(admission);
        reservation.account = Some(Account::Responses);
        reservation
    }

    fn account(&self, admission: &Admission, bytes: usize) -> Account {
        // Without authentication, a first request may be as large as any other.
        let is_large = || bytes > admission.client().budget().largest(Account::Untrusted);
        let is_trusted = admission.is_trusted() || !admission.is_counted() && is_large();
        self.account.unwrap_or(if is_trusted { Account::Requests } else { Account::Untrusted })
    }

    /// Ready when a message of up to `length` bytes may be read. The first large length counts.
    ///
    /// # Errors
    /// The message can never fit, or too many others wait.
    pub fn poll_reserve(
        &mut self,
        length: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Status>> {
        let is_needed = self.length == 0 && length > SMALL_MESSAGE_BYTES_MAX;
        let Some(admission) = self.admission.clone().filter(|_| is_needed) else {
            return Poll::Ready(Ok(()));
        };
        admission.begin_large_message();
        let client = admission.client();
        let mut bytes = length.saturating_mul(MESSAGE_COPIES);
        let account = self.account(&admission, bytes);
        if admission.is_counted() {
            // The client has to learn that its token is outdated. All that it sends counts anyway.
            bytes = bytes.min(client.budget().largest(account));
        }
        let granted = match self.wait.is_none().then(|| client.try_reserve(account, bytes)) {
            Some(Some(granted)) => granted,
            _ => {
                if self.wait.is_none() {
                    // Frames keep the buffers in which they have arrived.
                    let window = 2 * length.min(stream_window(client.budget()) as usize);
                    let room = (!admission.is_counted())
                        .then(|| client.try_reserve(Account::Calls, window));
                    if matches!(room, Some(None)) || !admission.has_window_to_wait() {
                        return Poll::Ready(Err(too_many_calls(client)));
                    }
                    admission.waiting_messages.update(|count| count + 1);
                    self.wait = Some((client.reserve(account, bytes), room.flatten()));
                }
                let (wait, _) = self.wait.as_mut().expect("it was just set");
                let granted = ready!(Pin::new(wait).poll(cx));
                self.release();
                granted.map_err(too_large)?
            }
        };
        self.length = length;
        if admission.is_counted() && account == Account::Untrusted {
            admission.keep(granted);
        } else {
            self.held.insert(granted).set_awaited(true);
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until a message of up to `length` bytes may be read.
    ///
    /// # Errors
    /// As [`MessageReservation::poll_reserve`].
    pub async fn reserve(&mut self, length: usize) -> Result<(), Status> {
        poll_fn(|cx| self.poll_reserve(length, cx)).await
    }

    /// Counts bytes of the message that have arrived.
    pub fn count_received(&self, bytes: usize) {
        self.held.iter().for_each(|held| held.count_moved(bytes));
    }

    /// Returns the complete message, which keeps its memory reserved until it is dropped.
    pub fn finish(&mut self, message: Bytes) -> Bytes {
        let held = self.held.take();
        let bytes = message.len() * MESSAGE_COPIES;
        self.release();
        let Some(admission) = &self.admission else { return message };
        admission.complete_request();
        if message.len() <= SMALL_MESSAGE_BYTES_MAX {
            return message;
        }
        if admission.is_counted() {
            // A few compressed bytes can become megabytes.
            admission.count_received(message.len());
            return message;
        }
        let mut held =
            held.unwrap_or_else(|| admission.client().count(self.account(admission, bytes), 0));
        held.set_awaited(false);
        held.resize(bytes);
        held.attach(message)
    }

    /// Returns the memory.
    pub fn release(&mut self) {
        (self.length, self.held) = (0, None);
        if let (Some(_), Some(admission)) = (self.wait.take(), &self.admission) {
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
pub struct Messages<B: http_body::Body> {
    body: B,
    encoding: Encoding,
    max_bytes: usize,
    /// Returns the status of a call whose body has failed.
    on_error: fn(&B::Error) -> Status,
    /// The start of a message that spans several frames, and the unread rest of the last frame.
    joined: BytesMut,
    piece: Bytes,
    /// A complete message with its prefix, which waits for memory to be decompressed.
    framed: Option<Bytes>,
    reservation: MessageReservation,
    trailers: Option<HeaderMap>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin> Messages<B> {
    /// Reads messages of up to `max_bytes`, before and after decompression.
    pub fn new(
        body: B,
        (encoding, max_bytes): (Encoding, usize),
        reservation: MessageReservation,
        on_error: fn(&B::Error) -> Status,
    ) -> Messages<B> {
        let (joined, piece, framed, trailers) = Default::default();
        Messages {
            body,
            encoding,
            max_bytes,
            on_error,
            joined,
            piece,
            framed,
            reservation,
            trailers,
        }
    }

    /// Returns the trailers, after the last message was read.
    pub fn trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take()
    }

    /// Returns the next message, or `None` after the last one. Cancel safe.
    ///
    /// # Errors
    /// The body fails, or the message is malformed or gets no memory.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls [`Messages::next`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if self.framed.is_none() {
            let Some(framed) = ready!(self.poll_framed(cx))? else { return Poll::Ready(Ok(None)) };
            let max_bytes = match framed[0] == 1 && self.reservation.length == 0 {
                true => self.max_bytes.min(SMALL_MESSAGE_BYTES_MAX),
                false => self.max_bytes,
            };
            match message(framed.clone(), max_bytes) {
                Err(_) if max_bytes < self.max_bytes => self.framed = Some(framed),
                message => return Poll::Ready(Ok(Some(self.reservation.finish(message?)))),
            }
        }
        ready!(self.reservation.poll_reserve(self.max_bytes.min(UNKNOWN_LENGTH_BYTES_MAX), cx))?;
        let message = message(self.framed.take().expect("it was kept"), self.max_bytes)?;
        Poll::Ready(Ok(Some(self.reservation.finish(message))))
    }

    /// Returns the next message with its prefix.
    fn poll_framed(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            let unread = if self.joined.is_empty() { &self.piece[..] } else { &self.joined[..] };
            let is_complete = first_message(unread, self.encoding, self.max_bytes)?.is_some();
            let [flag, length @ ..] =
                unread.first_chunk::<PREFIX_BYTES>().copied().unwrap_or_default();
            let length = u32::from_be_bytes(length) as usize;
            // The real length of a compressed message is unknown.
            let may_grow = flag == 1 && length > SMALL_MESSAGE_BYTES_MAX;
            ready!(self.reservation.poll_reserve(
                if may_grow {
                    self.max_bytes.min(UNKNOWN_LENGTH_BYTES_MAX).max(length)
                } else {
                    length
                },
                cx
            ))?;
            let missing = PREFIX_BYTES + length - self.joined.len();
            if is_complete && self.joined.is_empty() {
                return Poll::Ready(Ok(Some(self.piece.split_to(missing))));
            } else if is_complete {
                return Poll::Ready(Ok(Some(std::mem::take(&mut self.joined).freeze())));
            } else if !self.piece.is_empty() {
                self.joined.reserve(missing);
                self.joined.extend_from_slice(&self.piece.split_to(missing.min(self.piece.len())));
                continue;
            }
            // An empty slice would keep the buffer of its frame.
            self.piece = Bytes::new();
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.piece = data,
                    Err(frame) => self.trailers = frame.into_trailers().ok(),
                },
                Some(Err(error)) => return Poll::Ready(Err((self.on_error)(&error))),
                None if self.joined.is_empty() => return Poll::Ready(Ok(None)),
                // The text of grpc-go.
                None => return Poll::Ready(Err(Status::internal("unexpected EOF"))),
            }
            self.reservation.count_received(self.piece.len());
        }
    }
}
