//! Reservations for large messages.
//!
//! A call reserves the announced length of a message before it reads the message. While the
//! reservation waits, the socket is not read, and the data stays with the client.
//!
//! HTTP/2 mixes the frames of all messages of a connection. If a second message waited, the first
//! one could not finish. So only the first message waits, and the others have a high limit.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use mainstay_protection::Limit;
use mainstay_types::limits::SMALL_MESSAGE_BYTES_MAX;
use parking_lot::Mutex;

use super::Admission;
use super::line::{Line, Ticket};

/// The large messages of one connection.
#[derive(Default)]
pub(super) struct Messages {
    first: Cell<Option<First>>,
    /// Number of messages that arrive beside the first one, or began beside it.
    interleaved: Cell<usize>,
    /// Calls that wait for the reservation of the first message.
    waiters: RefCell<Vec<Waker>>,
}

/// Reservation of the first message.
#[derive(Clone, Copy)]
struct First {
    bytes: usize,
    /// Whether the bytes belong to the memory of trusted connections.
    is_trusted: bool,
    state: State,
}

impl First {
    /// Returns the bytes that may arrive for the message. Frames and chunks add some to its length.
    fn credit(self) -> usize {
        self.bytes + self.bytes / 16
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The connection's task has not asked for the bytes yet.
    New,
    Queued(Ticket),
    Granted,
}

/// The error of a message that cannot wait and does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("mainstay: too many large requests arrive at once; send fewer on one connection")]
pub struct TooManyMessages;

impl Admission {
    fn line_of(&self, first: First) -> &Mutex<Line> {
        &self.control.messages[usize::from(first.is_trusted)]
    }

    /// Returns whether the connection waits for a reservation, and must not be read.
    pub(crate) fn awaits_message_memory(&self) -> bool {
        self.messages.first.get().is_some_and(|first| first.state != State::Granted)
    }

    /// Returns whether a large message is arriving.
    pub(crate) fn holds_message_memory(&self) -> bool {
        self.messages.interleaved.get() > 0
            || self.messages.first.get().is_some_and(|first| first.state == State::Granted)
    }

    /// Returns whether an untrusted client has begun a large message, or many small ones.
    pub fn has_large_untrusted_requests(&self) -> bool {
        self.is_counted()
            && (self.excess.get() > 0
                || self.awaits_message_memory()
                || self.holds_message_memory())
    }

    /// Returns whether other connections need the memory of this connection's large messages.
    pub(super) fn is_message_memory_needed(&self) -> bool {
        let first = self.messages.first.get().filter(|first| first.state == State::Granted);
        let interleaved = self.control.interleaved_bytes.load(Ordering::Relaxed);
        first.is_some_and(|first| self.line_of(first).lock().has_waiters())
            || self.messages.interleaved.get() > 0
                && interleaved > Limit::InterleavedBytes.get() / 8
    }

    /// Advances the reservation of the first message. The connection's task does this, because a
    /// call may wait for something else that needs the socket.
    pub(super) fn poll_first_message(&self, cx: &Context<'_>) {
        let Some(mut first) = self.messages.first.get() else { return };
        if first.state == State::Granted {
            return;
        }
        if first.is_trusted != self.is_trusted() {
            self.release_line(first);
            first = First { is_trusted: self.is_trusted(), state: State::New, ..first };
        }
        let mut line = self.line_of(first).lock();
        first.state = match first.state {
            State::New => {
                line.request(first.bytes, cx.waker()).map_or(State::Granted, State::Queued)
            }
            State::Queued(ticket) if line.is_granted(ticket) => State::Granted,
            state => state,
        };
        drop(line);
        self.messages.first.set(Some(first));
        if first.state == State::Granted {
            self.credit.set(self.credit.get().saturating_add(first.credit()));
            self.mark_progress();
            self.messages.waiters.take().into_iter().for_each(Waker::wake);
        }
    }

    fn release_line(&self, first: First) {
        match first.state {
            State::New => {}
            State::Queued(ticket) => self.line_of(first).lock().release(Some(ticket), first.bytes),
            State::Granted => self.line_of(first).lock().release(None, first.bytes),
        }
    }

    fn release_first_message(&self) {
        if let Some(first) = self.messages.first.take() {
            self.release_line(first);
            if first.state == State::Granted {
                // Data that arrived on this credit may stay in memory, in this call or in others.
                self.count_received(first.credit());
            } else {
                self.messages.waiters.take().into_iter().for_each(Waker::wake);
            }
            if self.is_counted() || first.state != State::Granted {
                self.wake();
            }
        }
    }

    /// Counts bytes that cannot wait, and returns how many. The bytes of an untrusted
    /// connection count against the memory for requests instead.
    fn add_interleaved(&self, bytes: usize) -> Result<u64, TooManyMessages> {
        if self.is_counted() {
            return Ok(0);
        }
        let (all, bytes) = (&self.control.interleaved_bytes, bytes as u64);
        if all.fetch_add(bytes, Ordering::Relaxed) + bytes > Limit::InterleavedBytes.get() {
            all.fetch_sub(bytes, Ordering::Relaxed);
            Limit::InterleavedBytes.refuse(&self.remote);
            return Err(TooManyMessages);
        }
        Ok(bytes)
    }
}

/// The memory for the current message of one call. Returned on drop. The default belongs to no
/// connection, and never waits.
#[derive(Default)]
pub struct MessageReservation {
    admission: Option<Rc<Admission>>,
    held: Held,
}

#[derive(Clone, Copy, Default)]
enum Held {
    #[default]
    Nothing,
    First,
    Interleaved(u64),
    Decompressed(u64),
}

impl MessageReservation {
    /// Makes an empty reservation for a call of a connection. The connection's task must run
    /// [`Admission::run`].
    pub fn new(admission: Rc<Admission>) -> MessageReservation {
        MessageReservation { admission: Some(admission), held: Held::Nothing }
    }

    /// Ready when a message of up to `bytes` may be read. The first large length of a message counts.
    ///
    /// # Errors
    /// The message cannot wait, and there is no memory for it.
    pub fn poll_reserve(
        &mut self,
        bytes: usize,
        cx: &Context<'_>,
    ) -> Poll<Result<(), TooManyMessages>> {
        if matches!(self.held, Held::Decompressed(_)) {
            self.release();
        }
        let admission = self.admission.as_ref().filter(|_| bytes > SMALL_MESSAGE_BYTES_MAX);
        let Some(admission) = admission else { return Poll::Ready(Ok(())) };
        let messages = &admission.messages;
        if matches!(self.held, Held::Nothing) {
            if admission.holds_message_memory() {
                // No message of a busy client may ever be complete within the memory for requests.
                if admission.has_access.get() {
                    admission.mark_trusted();
                }
                self.held = Held::Interleaved(admission.add_interleaved(bytes)?);
                messages.interleaved.set(messages.interleaved.get() + 1);
            } else if messages.first.get().is_none() {
                let is_trusted = admission.is_trusted();
                messages.first.set(Some(First { bytes, is_trusted, state: State::New }));
                self.held = Held::First;
                admission.park();
                admission.wake();
            }
        }
        if !admission.awaits_message_memory() {
            return Poll::Ready(Ok(()));
        }
        let mut waiters = messages.waiters.borrow_mut();
        if !waiters.iter().any(|waiter| waiter.will_wake(cx.waker())) {
            waiters.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Waits until a message of up to `bytes` may be read.
    ///
    /// # Errors
    /// As [`MessageReservation::poll_reserve`].
    pub async fn reserve(&mut self, bytes: usize) -> Result<(), TooManyMessages> {
        poll_fn(|cx| self.poll_reserve(bytes, cx)).await
    }

    /// Returns the memory, because the message is complete. An untrusted websocket keeps it.
    pub fn finish(&mut self) {
        match &self.admission {
            Some(admission) if admission.has_access.get() => admission.mark_trusted(),
            // Nothing else counts the message of a websocket, which may stay behind unread responses.
            Some(admission) if admission.exempt.get() && !admission.is_trusted() => return,
            Some(admission) => admission.park(),
            None => {}
        }
        self.release();
    }

    /// Counts a complete message that was far shorter before it was decompressed, until the next
    /// message is reserved or the call ends.
    ///
    /// # Errors
    /// There is no memory for the message.
    pub fn keep_decompressed(&mut self, bytes: usize) -> Result<(), TooManyMessages> {
        self.release();
        if let Some(admission) = &self.admission {
            admission.count_received(bytes);
            self.held = Held::Decompressed(admission.add_interleaved(bytes)?);
        }
        Ok(())
    }

    /// Returns the memory.
    pub fn release(&mut self) {
        let Some(admission) = &self.admission else { return };
        let bytes = match std::mem::take(&mut self.held) {
            Held::Nothing => return,
            Held::First => return admission.release_first_message(),
            Held::Interleaved(bytes) => {
                admission.messages.interleaved.set(admission.messages.interleaved.get() - 1);
                bytes
            }
            Held::Decompressed(bytes) => bytes,
        };
        admission.control.interleaved_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for MessageReservation {
    fn drop(&mut self) {
        self.release();
    }
}
