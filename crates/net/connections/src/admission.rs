//! Admission control: the memory of a connection and its calls.
//!
//! A connection is untrusted until it shows a certificate or a valid token, or logs in.
//! Without authentication a complete request is enough. The calls of an untrusted connection count
//! until they are answered, and so does its data while authentication is on. It is read only as far
//! as that has room. `docs/design/memory.md` has the reasons.

mod open_request;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::server::conn::http2;
use mainstay_limits::Limit;
use mainstay_limits::memory::{Account, Budget, Client, Reservation, STALL_TICKS, Wait};
use mainstay_types::limits::{
    CONNECTION_BYTES, PROGRESS_BYTES, RESET_CALLS_MAX, UNTRUSTED_GUARANTEED_BYTES,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};

use super::connection_permit::connection_permit;
pub use open_request::{Counted, OpenRequest};

/// Interval at which a connection without a place looks for one to close. A probe has shown itself
/// before the first look.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// The window of an HTTP/2 connection, in windows of its streams.
const CONNECTION_WINDOWS: usize = 2_048;

/// Returns the flow control window of an HTTP/2 stream in bytes: 32 KiB at a limit of 256 MiB, and
/// 1 MiB from 8 GiB on. A message that waits for memory holds at most this much.
pub fn stream_window(budget: &Budget) -> u32 {
    (budget.limit() / 8_192).clamp(32 << 10, 1 << 20) as u32
}

/// Sets the limits of an HTTP/2 server. Only memory limits the number of calls, unless
/// `max_concurrent_streams` does.
pub fn limit_http2<E>(
    builder: &mut http2::Builder<E>,
    budget: &Budget,
    max_concurrent_streams: u32,
) {
    let window = stream_window(budget);
    builder
        .max_concurrent_streams(Some(max_concurrent_streams).filter(|max| *max < u32::MAX))
        .max_pending_accept_reset_streams(RESET_CALLS_MAX)
        .max_header_list_size(u32::try_from(Limit::HeaderBytes.get()).unwrap_or(u32::MAX))
        .initial_stream_window_size(window)
        .initial_connection_window_size((window * CONNECTION_WINDOWS as u32).min(i32::MAX as u32));
}

/// The memory and the file descriptors that the connections of some listeners share.
pub struct AdmissionControl {
    budget: Arc<Budget>,
    stall_timeout: Duration,
    descriptors: Arc<Semaphore>,
    /// Untrusted connections with a place and its time, by number, so the oldest first.
    untrusted: Mutex<BTreeMap<u64, (Instant, Client)>>,
    next_number: AtomicU64,
}

impl AdmissionControl {
    /// Makes the admission control for up to `connections` connections. A connection may hold memory
    /// for `stall_timeout` without progress while others wait.
    pub fn new(
        budget: Arc<Budget>,
        connections: usize,
        stall_timeout: Duration,
    ) -> AdmissionControl {
        let descriptors = Arc::new(Semaphore::new(connections.clamp(1, Semaphore::MAX_PERMITS)));
        let (untrusted, next_number) = Default::default();
        AdmissionControl { budget, stall_timeout, descriptors, untrusted, next_number }
    }

    /// Closes the oldest untrusted connection, unless it is younger than the stall timeout.
    fn evict_oldest(&self) -> bool {
        let mut untrusted = self.untrusted.lock();
        let oldest =
            untrusted.first_entry().filter(|it| it.get().0.elapsed() >= self.stall_timeout);
        let Some((_, oldest)) = oldest.map(|oldest| oldest.remove()) else { return false };
        drop(untrusted);
        oldest.close(Limit::Memory);
        true
    }
}

/// The admission of one connection.
pub struct Admission {
    control: Arc<AdmissionControl>,
    number: u64,
    client: Client,
    /// The memory of the connection itself.
    place: Cell<Option<Reservation>>,
    is_trusted: Cell<bool>,
    /// Whether another component limits the received data.
    is_exempt: Cell<bool>,
    /// Whether authentication is off.
    has_access: Cell<bool>,
    /// Counted bytes since the connection was idle, and the reservation for those beyond its own.
    received: Cell<usize>,
    reservation: RefCell<Option<Reservation>>,
    wait: RefCell<Option<Wait>>,
    /// Number of [`OpenRequest`]s.
    open_requests: Cell<usize>,
    /// Number of messages that wait for memory.
    pub(crate) waiting_messages: Cell<usize>,
}

impl std::fmt::Debug for Admission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admission").field("is_trusted", &self.is_trusted).finish_non_exhaustive()
    }
}

impl Default for Admission {
    /// Returns the admission of a trusted client with a large budget of its own.
    fn default() -> Admission {
        let control = AdmissionControl::new(Arc::default(), 1, Duration::MAX);
        let admission = Admission::new(&Arc::new(control), "");
        admission.mark_trusted();
        admission
    }
}

impl Admission {
    /// Begins the admission of a connection from `remote`, which is empty on a unix socket.
    pub fn new(control: &Arc<AdmissionControl>, remote: &str) -> Admission {
        Admission {
            control: Arc::clone(control),
            number: control.next_number.fetch_add(1, Ordering::Relaxed),
            client: Client::new(&control.budget, remote),
            place: Cell::default(),
            is_trusted: Cell::default(),
            is_exempt: Cell::default(),
            has_access: Cell::default(),
            received: Cell::default(),
            reservation: RefCell::default(),
            wait: RefCell::default(),
            open_requests: Cell::default(),
            waiting_messages: Cell::default(),
        }
    }

    /// Returns the holder of the connection's memory.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the remote address.
    pub fn remote(&self) -> &str {
        self.client.name()
    }

    /// Returns whether the connection is trusted.
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.get()
    }

    /// Returns whether the calls count in [`Account::Untrusted`], and reading waits for that.
    pub(crate) fn is_paced(&self) -> bool {
        !self.is_trusted.get() && !self.is_exempt.get()
    }

    /// Returns whether all received data counts there too.
    pub(crate) fn is_counted(&self) -> bool {
        self.is_paced() && !self.has_access.get()
    }

    /// Returns whether a client without credentials has begun a large message, or many small ones.
    pub fn has_large_untrusted_requests(&self) -> bool {
        self.is_counted()
            && (self.waiting_messages.get() > 0 || self.client.held(Account::Untrusted) > 0)
    }

    /// Returns whether another message may wait. Waiting ones must leave a part of the connection's
    /// window to those that have their memory.
    pub(crate) fn has_window_to_wait(&self) -> bool {
        self.waiting_messages.get() < CONNECTION_WINDOWS / 4 * 3
    }

    /// Sets whether another component limits the received data, so that it does not count here. The
    /// snapshot of a member that is not trusted yet may be longer than the memory limit.
    pub fn set_exempt(&self, elsewhere: bool) {
        self.is_exempt.set(elsewhere);
        self.mark_idle();
    }

    /// Sets whether any client has access, so that its data need not count as that of a stranger.
    pub fn set_access(&self, has_access: bool) {
        self.has_access.set(has_access);
    }

    /// Notes a complete request, which is enough for trust while authentication is off.
    pub(crate) fn complete_request(&self) {
        if self.has_access.get() {
            self.mark_trusted();
        }
    }

    /// Notes a large message. If its frames are mixed with those of other calls, no request may be
    /// complete within the memory for untrusted connections.
    pub(crate) fn begin_large_message(&self) {
        if self.open_requests.get() > 1 {
            self.complete_request();
        }
    }

    /// Marks the connection as trusted.
    pub fn mark_trusted(&self) {
        if !self.is_trusted.replace(true) {
            self.mark_idle();
            self.control.untrusted.lock().remove(&self.number);
        }
    }

    /// Waits for the memory of a connection and for a file descriptor, and closes untrusted
    /// connections to free them. The caller keeps the permit while the socket is open.
    pub async fn take_place(&self) -> OwnedSemaphorePermit {
        let control = &self.control;
        let evicting = async {
            loop {
                sleep(EVICTION_INTERVAL).await;
                if control.evict_oldest() {
                    // A busy shard drops the connection late, which must not cost further ones.
                    sleep(control.stall_timeout).await;
                }
            }
        };
        let placing = async {
            let memory = self.client.reserve(Account::Connections, CONNECTION_BYTES);
            if control.budget.waiting(Account::Connections) == 1 {
                tracing::warn!(
                    "connections have used up their memory: new connections wait until others \
                     close; raise the memory limit (--limits=memory-bytes)"
                );
            }
            let memory = memory.await;
            self.place.set(memory.ok());
            connection_permit(&control.descriptors).await.expect("it is never closed")
        };
        let permit = tokio::select! {
            biased;
            permit = placing => permit,
            never = evicting => never,
        };
        if !self.is_trusted() {
            control.untrusted.lock().insert(self.number, (Instant::now(), self.client.clone()));
        }
        permit
    }

    /// Runs the work of the connection's task. Returns `None` if the connection must be closed.
    ///
    /// The connection judges itself, and counts ticks instead of time. A thread that pauses for a
    /// minute sees one tick, so a stall of the server is never taken for one of the client.
    pub async fn run<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        let client = &self.client;
        let mut timer = None::<Pin<Box<Sleep>>>;
        let mut is_known = false;
        poll_fn(|cx| {
            if !std::mem::replace(&mut is_known, true) {
                client.set_task(cx.waker());
            }
            while !client.is_closed() {
                if let Poll::Ready(outcome) = work.as_mut().poll(cx) {
                    return Poll::Ready(Some(outcome));
                }
                if timer.is_none() && !client.is_awaited() {
                    return Poll::Pending;
                }
                let tick = || Box::pin(sleep(self.control.stall_timeout / STALL_TICKS));
                ready!(timer.get_or_insert_with(tick).as_mut().poll(cx));
                timer = None;
                if client.is_stalled() {
                    client.close(Limit::StallSeconds);
                }
            }
            Poll::Ready(None)
        })
        .await
    }

    /// Ready while an untrusted connection may be read.
    pub(crate) fn poll_read(&self, cx: &mut Context<'_>) -> Poll<()> {
        let reserved = self.reservation.borrow().as_ref().map_or(0, Reservation::bytes);
        let missing = self.received.get().saturating_sub(UNTRUSTED_GUARANTEED_BYTES + reserved);
        let mut wait = self.wait.borrow_mut();
        if missing > 0 {
            // The bytes are in memory already, and only the next ones can wait.
            self.keep(self.client.count(Account::Untrusted, missing));
            wait.get_or_insert_with(|| self.client.reserve(Account::Untrusted, PROGRESS_BYTES));
        }
        if let Some(waiting) = &mut *wait {
            ready!(Pin::new(waiting).poll(cx)).into_iter().for_each(|more| self.keep(more));
        }
        *wait = None;
        Poll::Ready(())
    }

    /// Adds room for received bytes, until the connection is idle.
    pub(crate) fn keep(&self, more: Reservation) {
        match &mut *self.reservation.borrow_mut() {
            Some(reservation) => reservation.merge(more),
            none => none.insert(more).set_awaited(true),
        }
        if self.wait.try_borrow_mut().is_ok_and(|mut wait| wait.take().is_some()) {
            self.client.wake();
        }
    }

    /// Counts received bytes, which may be held in memory.
    pub(crate) fn count_received(&self, bytes: usize) {
        if !self.has_access.get() {
            self.count_calls(bytes);
        }
    }

    /// Counts the memory of new calls.
    pub(crate) fn count_calls(&self, bytes: usize) {
        if self.is_paced() {
            self.received.set(self.received.get().saturating_add(bytes));
        }
    }

    /// Returns the memory for received data, because that was freed.
    pub fn mark_idle(&self) {
        self.received.set(0);
        self.reservation.take();
        if self.wait.take().is_some() {
            self.client.wake();
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.mark_trusted();
    }
}
