//! Admission control: connections wait for memory, and only stalled ones are closed.
//!
//! A connection is untrusted until it shows a certificate or a valid token, or logs in.
//! Without authentication a complete request is enough.
//!
//! - An untrusted connection reserves memory before a handshake and before a request, and waits in
//!   a [line](line) for it. The reservation is enough to finish, so waiting cannot deadlock.
//! - A connection that waits for its client or for the server has no reservation, except in a
//!   handshake. Only the number of connections limits those.
//! - Any connection reserves the announced length of a [large message](messages) before it is read.
//! - A connection that holds memory and [makes no progress](stall) is closed while others wait.
//!
//! `docs/design/admission-control.md` has the reasons.

mod control;
mod line;
mod messages;
mod open_request;
mod read_pause;
mod stall;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use http::HeaderMap;
use mainstay_types::limits::{
    UNTRUSTED_GUARANTEED_BYTES, UNTRUSTED_HEADERS_FACTOR, UNTRUSTED_STREAM_BYTES,
};
use tokio::sync::OwnedSemaphorePermit;

use super::cancel::CancelToken;
use super::connection_permit::connection_permit;
pub use control::AdmissionControl;
use control::{Evictable, Requests};
use line::Ticket;
use messages::Messages;
pub use messages::{MessageReservation, TooManyMessages};
pub use open_request::{Counted, OpenRequest};
pub use read_pause::ReadPause;

/// Memory of a TLS handshake, in bytes (measured, rounded up).
pub(crate) const TLS_BYTES: usize = 48 << 10;
/// Memory of a new HTTP connection and its first request.
pub(crate) const FIRST_REQUEST_BYTES: usize = (40 << 10) + UNTRUSTED_GUARANTEED_BYTES;
/// Fields that fit into the headers of a call, in which each counts at least 32 bytes.
const HEADER_FIELDS: usize = 2 << 10;

/// Position of an untrusted connection in the memory for requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The connection has nothing in progress.
    Idle,
    /// The connection waits for a reservation of this many bytes.
    Queued(Ticket, usize),
    /// A handshake or a request arrives, with a reservation of this many bytes.
    Reading(usize),
    /// A request waits for the server, or for more bytes of the client. The connection has returned
    /// its reservation and keeps its credit. So thousands of logins or slow senders can wait without
    /// keeping other clients out.
    Parked,
}

/// The admission of one connection.
pub struct Admission {
    control: Arc<AdmissionControl>,
    number: u64,
    remote: String,
    cancel_token: CancelToken,
    trusted: Cell<bool>,
    /// Whether another component limits the received data.
    exempt: Cell<bool>,
    /// Whether a complete request makes the connection trusted.
    has_access: Cell<bool>,
    untrusted_place: Cell<Option<OwnedSemaphorePermit>>,
    stage: Cell<Stage>,
    /// Reserved bytes that have not arrived yet.
    credit: Cell<usize>,
    /// Counted bytes beyond all reservations.
    excess: Cell<usize>,
    /// Whether a part of a request has arrived since the connection was idle.
    has_request: Cell<bool>,
    /// Number of [`OpenRequest`]s.
    open_requests: Cell<usize>,
    /// Number of [`ReadPause`]s.
    pauses: Cell<usize>,
    /// Counted memory for each block of headers whose real size is not known yet, oldest first.
    header_estimates: RefCell<VecDeque<usize>>,
    /// Received bytes since the last sign of progress.
    progress: Cell<usize>,
    /// Whether the server keeps the connection from being read, for the sake of others.
    held_back: Cell<bool>,
    /// Whether a read has found nothing since the last tick of the stall timeout.
    was_silent: Cell<bool>,
    messages: Messages,
    /// Waker of the connection's task.
    task: RefCell<Option<Waker>>,
}

impl std::fmt::Debug for Admission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admission").field("trusted", &self.trusted).finish_non_exhaustive()
    }
}

impl Admission {
    /// Begins the admission of a connection from `remote`.
    pub fn new(control: &Arc<AdmissionControl>, remote: &str) -> Admission {
        Admission {
            control: Arc::clone(control),
            number: control.next_number.fetch_add(1, Ordering::Relaxed),
            remote: remote.to_owned(),
            cancel_token: CancelToken::default(),
            trusted: Cell::new(false),
            exempt: Cell::new(false),
            has_access: Cell::new(false),
            untrusted_place: Cell::new(None),
            stage: Cell::new(Stage::Idle),
            credit: Cell::new(0),
            excess: Cell::new(0),
            has_request: Cell::new(false),
            open_requests: Cell::new(0),
            pauses: Cell::new(0),
            header_estimates: RefCell::default(),
            progress: Cell::new(0),
            held_back: Cell::new(false),
            was_silent: Cell::new(false),
            messages: Messages::default(),
            task: RefCell::default(),
        }
    }

    /// Returns the handle that closes the connection.
    pub fn cancel_token(&self) -> &CancelToken {
        &self.cancel_token
    }

    /// Returns the remote address. Empty on a unix socket.
    pub fn remote(&self) -> &str {
        &self.remote
    }

    /// Returns whether the connection is trusted.
    pub fn is_trusted(&self) -> bool {
        self.trusted.get()
    }

    /// Returns whether received data counts against the memory for requests.
    pub(crate) fn is_counted(&self) -> bool {
        !self.trusted.get() && !self.exempt.get()
    }

    /// Sets whether another component limits the received data, so that it does not count here. The
    /// snapshot of a member that is not trusted yet may be longer than the memory limit.
    pub fn set_exempt(&self, elsewhere: bool) {
        self.exempt.set(elsewhere);
        self.mark_idle();
    }

    /// Sets whether any client has access, so that a complete request makes the connection trusted.
    pub fn set_access(&self, has_access: bool) {
        self.has_access.set(has_access);
    }

    /// Marks the connection as trusted.
    pub fn mark_trusted(&self) {
        if !self.trusted.get() {
            self.mark_idle();
            self.trusted.set(true);
            self.leave_untrusted();
            self.wake();
        }
    }

    fn leave_untrusted(&self) {
        if self.untrusted_place.take().is_some() {
            self.control.untrusted.lock().remove(&self.number);
        }
    }

    /// Waits for a place among the connections. The caller keeps the permit while the socket is open.
    pub(crate) async fn take_place(&self) -> OwnedSemaphorePermit {
        let control = &self.control;
        let untrusted_place =
            control.take_place(Arc::clone(&control.untrusted_places).acquire_owned()).await;
        let place = control.take_place(connection_permit(&control.places)).await;
        if !self.trusted.get() {
            self.untrusted_place.set(Some(untrusted_place));
            let (remote, cancel_token) = (self.remote.clone(), self.cancel_token.clone());
            let evictable = Evictable { since: Instant::now(), remote, cancel_token };
            control.untrusted.lock().insert(self.number, evictable);
        }
        place
    }

    /// Waits until `bytes` are reserved for a handshake or a first request. A probe passes the line
    /// while there is any room for it.
    pub(crate) async fn reserve(&self, bytes: usize, is_probe: bool) {
        if is_probe && self.is_counted() {
            let mut requests = self.control.requests.lock();
            if requests.line.taken + bytes <= self.control.bytes_max {
                requests.line.taken += bytes;
                drop(requests);
                self.begin_reading(bytes);
            }
        }
        if self.is_counted() {
            poll_fn(|cx| self.poll_reserve(bytes, cx)).await;
        }
    }

    fn poll_reserve(&self, bytes: usize, cx: &Context<'_>) -> Poll<()> {
        match self.stage.get() {
            Stage::Reading(_) | Stage::Parked => {}
            Stage::Idle => {
                let ticket = self.control.requests.lock().line.request(bytes, cx.waker());
                if let Some(ticket) = ticket {
                    self.stage.set(Stage::Queued(ticket, bytes));
                    return Poll::Pending;
                }
                self.begin_reading(bytes);
            }
            Stage::Queued(ticket, bytes) => {
                if !self.control.requests.lock().line.is_granted(ticket) {
                    return Poll::Pending;
                }
                self.begin_reading(bytes);
            }
        }
        Poll::Ready(())
    }

    fn begin_reading(&self, bytes: usize) {
        self.stage.set(Stage::Reading(bytes));
        self.credit.set(UNTRUSTED_GUARANTEED_BYTES);
        self.mark_progress();
    }

    /// Ready while an untrusted connection may be read.
    pub(crate) fn poll_read(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_counted() {
            return Poll::Ready(());
        }
        if self.pauses.get() > 0 && self.excess.get() > 0 {
            return Poll::Pending;
        }
        ready!(self.poll_reserve(UNTRUSTED_GUARANTEED_BYTES, cx));
        // One read can begin a hundred calls, so even a reservation is no right to exceed the limit.
        let max = match self.credit.get() {
            0 => self.control.unreserved_bytes_max(),
            _ => self.control.bytes_max,
        };
        let mut requests = self.control.requests.lock();
        if requests.line.taken <= max {
            return Poll::Ready(());
        }
        requests.paused.insert(self.number, cx.waker().clone());
        Poll::Pending
    }

    /// Counts received bytes, which may be held in memory.
    pub(crate) fn count_received(&self, bytes: usize) {
        if !self.is_counted() {
            return;
        }
        let excess = bytes.saturating_sub(self.credit.get());
        self.credit.set(self.credit.get() - (bytes - excess));
        if excess > 0 {
            self.excess.set(self.excess.get() + excess);
            self.control.requests.lock().line.taken += excess;
        }
    }

    /// Counts a new call.
    pub(crate) fn count_call(&self) {
        self.count_received(UNTRUSTED_STREAM_BYTES);
    }

    /// Counts the memory for a frame with `bytes` of compressed headers, once they are unpacked.
    pub(crate) fn count_headers(&self, bytes: usize) {
        if self.is_counted() {
            let estimate = UNTRUSTED_HEADERS_FACTOR * bytes.min(HEADER_FIELDS);
            self.header_estimates.borrow_mut().push_back(estimate);
            self.count_received(estimate);
        }
    }

    /// Replaces the oldest estimate by the size of the unpacked headers of an HTTP/2 request. A long
    /// cookie takes far less than the worst case.
    pub fn settle_headers(&self, headers: &HeaderMap) {
        if !self.is_counted() {
            return;
        }
        let values: usize = headers.values().map(|value| value.len()).sum();
        let size = values + UNTRUSTED_HEADERS_FACTOR * headers.len();
        let Some(estimate) = self.header_estimates.borrow_mut().pop_front() else {
            // Another request of the same read has ended first, and left the connection idle.
            if self.stage.get() == Stage::Idle {
                self.stage.set(Stage::Parked);
                self.credit.set(UNTRUSTED_GUARANTEED_BYTES);
            }
            self.mark_request();
            self.count_received(UNTRUSTED_STREAM_BYTES + size);
            return self.wake();
        };
        let refund = estimate.saturating_sub(size);
        let of_excess = refund.min(self.excess.get());
        self.excess.set(self.excess.get() - of_excess);
        self.credit.set(self.credit.get() + refund - of_excess);
        if of_excess > 0 {
            self.return_memory(&mut self.control.requests.lock(), of_excess);
        }
    }

    /// Notes that a part of a request has arrived.
    pub(crate) fn mark_request(&self) {
        self.has_request.set(true);
    }

    /// Returns the reservation, because the client has nothing to send.
    pub(crate) fn mark_silent(&self) {
        if self.has_request.get() {
            self.park();
        } else if self.is_counted() {
            self.mark_idle();
        }
    }

    /// Returns all memory for requests, because none is in progress and the data was freed.
    pub fn mark_idle(&self) {
        if !self.trusted.get() {
            self.credit.set(0);
            self.header_estimates.take();
            self.release(Stage::Idle, self.excess.take(), self.has_request.take());
        }
    }

    /// Returns the reservation, and keeps the credit.
    pub fn park(&self) {
        if self.is_counted() && matches!(self.stage.get(), Stage::Reading(_)) {
            self.release(Stage::Parked, 0, false);
        }
    }

    fn release(&self, next: Stage, excess: usize, is_served: bool) {
        let mut requests = self.control.requests.lock();
        if let Some(reader) = requests.paused.remove(&self.number) {
            reader.wake();
        }
        match self.stage.replace(next) {
            Stage::Queued(ticket, bytes) => {
                requests.line.release(Some(ticket), bytes);
                self.wake();
            }
            Stage::Reading(bytes) => requests.line.release(None, bytes),
            Stage::Idle | Stage::Parked => {}
        }
        if is_served {
            requests.count_served();
        }
        self.return_memory(&mut requests, excess);
    }

    /// Returns bytes beyond the reservations, and wakes the connections that have room now.
    fn return_memory(&self, requests: &mut Requests, bytes: usize) {
        requests.line.release(None, bytes);
        if requests.line.taken <= self.control.unreserved_bytes_max() {
            std::mem::take(&mut requests.paused).into_values().for_each(Waker::wake);
        }
    }

    /// Wakes the connection's task.
    fn wake(&self) {
        if let Some(task) = &*self.task.borrow() {
            task.wake_by_ref();
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.has_request.set(false);
        self.mark_idle();
        self.leave_untrusted();
    }
}
