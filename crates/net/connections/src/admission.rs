//! Admission control, which accounts for the memory used by a connection and its calls.
//!
//! A connection is untrusted until it presents a certificate or a valid token, or logs in. If
//! authentication is disabled, a complete request is enough. An untrusted connection is *throttled*:
//! it is read in small chunks. Unless a request has found authentication disabled, its calls and
//! data are also charged to [`MemoryAccount::Untrusted`], and reading pauses while that account is
//! full. A connection is *idle* when it has no open request. See `docs/design/memory.md`.

mod body_monitor;
mod incoming;
mod open_request;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::server::conn::http2;
use mainstay_limits::Limit;
use mainstay_limits::memory::{
    ClientBudget, MemoryAccount, MemoryBudget, MemoryReservation, PendingReservation, STALL_TICKS,
};
use mainstay_types::limits::{
    CLIENT_PROGRESS_BYTES_MIN, CONNECTION_BYTES, RESET_CALLS_MAX, SMALL_MESSAGE_BYTES_MAX,
    UNTRUSTED_GUARANTEED_BYTES,
};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};

use super::connection_permit::ConnectionPermits;
pub use body_monitor::BodyMonitor;
pub(crate) use body_monitor::FramePoll;
pub(crate) use incoming::FRAME_OVERHEAD_BYTES;
use incoming::IncomingData;
pub use open_request::{OpenRequest, TrackedResponse};

/// How often a connection that is waiting for a slot tries to evict another one. The initial delay
/// gives a probe, which needs no slot, time to identify itself.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// The flow control window of an HTTP/2 stream, which lets most requests arrive in one round trip.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Configures the limits of an HTTP/2 server. If `max_concurrent_streams` is `u32::MAX`, the
/// number of calls is limited only by memory.
pub fn configure_http2_limits<E>(
    builder: &mut http2::Builder<E>,
    budget: &MemoryBudget,
    max_concurrent_streams: u32,
) {
    let max_header_bytes = budget.client_limits().get(Limit::HeaderBytes);
    builder
        .max_concurrent_streams(Some(max_concurrent_streams).filter(|max| *max < u32::MAX))
        .max_pending_accept_reset_streams(RESET_CALLS_MAX)
        // h2 resets a stream whose data arrives after the response, and would close the connection
        // after 1,024 such resets in its lifetime. `FloodGuard` bounds the unsent ones instead.
        .max_local_error_reset_streams(None)
        .max_header_list_size(u32::try_from(max_header_bytes).unwrap_or(u32::MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        // A call that does not read its requests must not block the other calls.
        .initial_connection_window_size(i32::MAX as u32);
}

/// The memory and file descriptors shared by all connections of a group of listeners.
pub struct AdmissionControl {
    budget: Arc<MemoryBudget>,
    stall_timeout: Duration,
    descriptor_permits: ConnectionPermits,
    /// Untrusted connections that hold a slot, keyed by connection ID and thus oldest first.
    untrusted_connections: Mutex<BTreeMap<u64, UntrustedConnection>>,
    next_connection_id: AtomicU64,
}

/// A connection that may be evicted in favor of a new one.
struct UntrustedConnection {
    admitted_at: Instant,
    client: ClientBudget,
}

impl AdmissionControl {
    /// Admits up to `max_connections` connections. A connection that makes no progress for
    /// `stall_timeout` is closed if others are waiting for its memory.
    pub fn new(
        budget: Arc<MemoryBudget>,
        max_connections: usize,
        stall_timeout: Duration,
    ) -> AdmissionControl {
        AdmissionControl {
            budget,
            stall_timeout,
            descriptor_permits: ConnectionPermits::new(max_connections),
            untrusted_connections: Mutex::default(),
            next_connection_id: AtomicU64::default(),
        }
    }

    /// Closes the oldest untrusted connection, unless it is younger than the stall timeout.
    /// Returns whether a connection was closed.
    fn evict_oldest_connection(&self) -> bool {
        let mut untrusted_connections = self.untrusted_connections.lock();
        let Some(oldest_entry) = untrusted_connections.first_entry() else { return false };
        if oldest_entry.get().admitted_at.elapsed() < self.stall_timeout {
            return false;
        }

        let connection = oldest_entry.remove();
        drop(untrusted_connections);
        connection.client.close(Limit::Memory);
        true
    }
}

/// The trust state and memory accounting of one connection.
pub struct ConnectionAdmission {
    control: Arc<AdmissionControl>,
    connection_id: u64,
    client: ClientBudget,
    /// Memory reserved for the fixed overhead of an open connection.
    connection_memory: Cell<Option<MemoryReservation>>,
    is_trusted: Cell<bool>,
    /// Whether received data is exempt from accounting, because another component limits it.
    is_exempt_from_accounting: Cell<bool>,
    is_auth_disabled: Cell<bool>,
    /// Bytes charged to the connection since it was last idle.
    received_bytes: Cell<usize>,
    /// Memory reserved for the part of `received_bytes` above [`UNTRUSTED_GUARANTEED_BYTES`].
    reservation: RefCell<Option<MemoryReservation>>,
    /// Memory that must be granted before reading can resume.
    pending_reservation: RefCell<Option<PendingReservation>>,
    /// Number of [`OpenRequest`]s.
    open_requests: Cell<usize>,
    /// Number of request bodies for which h2 may be holding data.
    unread_bodies: Arc<AtomicUsize>,
    /// Number of messages that are waiting for memory.
    pub(crate) waiting_messages: Cell<usize>,
    /// Number of request frames that calls have read.
    pub(crate) delivered_frames: Cell<u64>,
    pub(crate) incoming: RefCell<IncomingData>,
}

impl std::fmt::Debug for ConnectionAdmission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admission").field("is_trusted", &self.is_trusted).finish_non_exhaustive()
    }
}

impl Default for ConnectionAdmission {
    /// Creates a trusted connection that belongs to no member, for tests and the fuzzer.
    fn default() -> ConnectionAdmission {
        let control = AdmissionControl::new(MemoryBudget::for_tests(), 1, Duration::MAX);
        let admission = ConnectionAdmission::new(&Arc::new(control), "");
        admission.mark_trusted();
        admission
    }
}

impl ConnectionAdmission {
    /// Creates the state for a new, untrusted connection. `remote` is the client's address, or
    /// empty for a unix socket.
    pub fn new(control: &Arc<AdmissionControl>, remote: &str) -> ConnectionAdmission {
        let client = ClientBudget::new(&control.budget, remote);
        ConnectionAdmission {
            control: Arc::clone(control),
            connection_id: control.next_connection_id.fetch_add(1, Ordering::Relaxed),
            incoming: RefCell::new(IncomingData::new(&client)),
            client,
            connection_memory: Cell::default(),
            is_trusted: Cell::default(),
            is_exempt_from_accounting: Cell::default(),
            is_auth_disabled: Cell::default(),
            received_bytes: Cell::default(),
            reservation: RefCell::default(),
            pending_reservation: RefCell::default(),
            open_requests: Cell::default(),
            unread_bodies: Arc::default(),
            waiting_messages: Cell::default(),
            delivered_frames: Cell::default(),
        }
    }

    /// Returns the handle through which the connection reserves memory.
    pub fn client(&self) -> &ClientBudget {
        &self.client
    }

    /// Returns a guard to hold along with an HTTP/2 request body, so that its unread data is
    /// attributed to this connection. A [`MessageReservation`](crate::MessageReservation) has one.
    pub fn monitor_body(&self) -> BodyMonitor {
        BodyMonitor::new(&self.unread_bodies)
    }

    /// Forgets the data that h2 has discarded. Calls must have had a chance to start since the
    /// socket was last read.
    fn forget_discarded_data(&self) {
        let max_bytes = self.unread_bodies.load(Ordering::Relaxed) * STREAM_WINDOW_BYTES as usize;
        self.incoming.borrow_mut().cap_buffered_bytes(max_bytes);
    }

    /// Returns the remote address.
    pub fn remote(&self) -> &str {
        self.client.name()
    }

    /// Returns whether the connection is trusted.
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.get()
    }

    /// Returns whether the connection is read in small chunks.
    pub(crate) fn is_throttled(&self) -> bool {
        !self.is_trusted.get() && !self.is_exempt_from_accounting.get()
    }

    /// Returns whether calls and received data are charged to [`MemoryAccount::Untrusted`].
    pub(crate) fn counts_data_as_untrusted(&self) -> bool {
        self.is_throttled() && !self.is_auth_disabled.get()
    }

    /// Returns whether an unauthenticated client is sending a large message or many small ones.
    pub fn has_large_untrusted_requests(&self) -> bool {
        self.counts_data_as_untrusted()
            && (self.waiting_messages.get() > 0
                || self.client.reserved_bytes(MemoryAccount::Untrusted) > 0)
    }

    /// Sets whether received data is exempt from accounting because another component limits
    /// it. A snapshot from a peer that is not yet trusted may exceed the memory limit.
    pub fn set_exempt_from_accounting(&self, is_exempt: bool) {
        self.is_exempt_from_accounting.set(is_exempt);
        self.mark_idle();
    }

    /// Sets whether authentication is disabled. If so, every client has full access, and its
    /// data need not be charged as untrusted.
    pub fn set_auth_disabled(&self, is_auth_disabled: bool) {
        let was_auth_disabled = self.is_auth_disabled.replace(is_auth_disabled);
        if is_auth_disabled && !was_auth_disabled {
            self.mark_idle();
        }
    }

    /// Marks the connection as trusted if authentication is disabled. Call this after a
    /// complete request.
    pub(crate) fn trust_if_auth_disabled(&self) {
        if self.is_auth_disabled.get() {
            self.mark_trusted();
        }
    }

    /// Marks the connection as trusted, which lifts its throttling and prevents its eviction.
    pub fn mark_trusted(&self) {
        if !self.is_trusted.replace(true) {
            self.mark_idle();
            self.control.untrusted_connections.lock().remove(&self.connection_id);
        }
    }

    /// Waits for the memory and the file descriptor that a connection needs, evicting untrusted
    /// connections if necessary. The caller must hold the permit while the socket is open.
    pub async fn acquire_slot(&self) -> OwnedSemaphorePermit {
        let control = &self.control;
        let eviction_loop = async {
            loop {
                sleep(EVICTION_INTERVAL).await;
                if control.evict_oldest_connection() {
                    // A busy shard may be slow to drop the evicted connection. Give it time,
                    // so that no further connections are evicted needlessly.
                    sleep(control.stall_timeout).await;
                }
            }
        };

        let acquire_memory_and_descriptor = async {
            let pending_memory = self.client.reserve(MemoryAccount::Connections, CONNECTION_BYTES);
            if control.budget.waiter_count(MemoryAccount::Connections) == 1 {
                tracing::warn!(
                    "memory is nearly full: new connections wait until some is freed; \
                     raise the memory limit (--limits=memory-bytes)"
                );
            }
            self.connection_memory.set(pending_memory.await.ok());
            control.descriptor_permits.acquire().await
        };

        let permit = tokio::select! {
            biased;
            permit = acquire_memory_and_descriptor => permit,
            never = eviction_loop => never,
        };

        if !self.is_trusted() {
            let mut untrusted_connections = control.untrusted_connections.lock();
            let connection =
                UntrustedConnection { admitted_at: Instant::now(), client: self.client.clone() };
            untrusted_connections.insert(self.connection_id, connection);
        }
        permit
    }

    /// Drives the connection's main future. Returns `None` if the connection stalled or was
    /// evicted, and must be closed.
    ///
    /// Stalls are detected on the connection's own task, in ticks rather than elapsed time. A
    /// thread that pauses for a minute sees one tick, so the pause never counts as a client stall.
    pub async fn run<T>(
        &self,
        mut connection_future: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        let client = &self.client;
        let mut stall_timer = None::<Pin<Box<Sleep>>>;
        let mut is_waker_registered = false;

        poll_fn(|cx| {
            if !is_waker_registered {
                is_waker_registered = true;
                client.set_waker(cx.waker());
            }

            self.forget_discarded_data();
            while !client.is_closed() {
                if let Poll::Ready(outcome) = connection_future.as_mut().poll(cx) {
                    return Poll::Ready(Some(outcome));
                }
                if client.is_closed() {
                    break;
                }

                let needs_ticks = client.is_awaiting_client()
                    || client.reserved_bytes(MemoryAccount::Incoming) > 0
                    || self.incoming.borrow().is_taking_turns();
                if stall_timer.is_none() && !needs_ticks {
                    return Poll::Pending;
                }

                let start_tick_timer = || Box::pin(sleep(self.control.stall_timeout / STALL_TICKS));
                ready!(stall_timer.get_or_insert_with(start_tick_timer).as_mut().poll(cx));
                stall_timer = None;
                self.incoming.borrow_mut().tick(cx);
                if self.incoming.borrow().is_paused() || client.budget().is_filled_by_requests() {
                    // The client cannot make progress while its data is not read.
                    client.record_progress(MemoryAccount::Incoming, CLIENT_PROGRESS_BYTES_MIN);
                    client.record_progress(MemoryAccount::Untrusted, CLIENT_PROGRESS_BYTES_MIN);
                }
                if client.tick_stall_detector() {
                    client.close(Limit::StallSeconds);
                }
            }
            Poll::Ready(None)
        })
        .await
    }

    /// Returns `Ready` once there is enough memory to continue reading.
    pub(crate) fn poll_read_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_exempt_from_accounting.get() {
            return Poll::Ready(());
        }
        if self.is_throttled() {
            ready!(self.poll_untrusted_capacity(cx));
        }
        self.incoming.borrow_mut().poll_ready(cx)
    }

    fn poll_untrusted_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        let reserved_bytes = self.reservation.borrow().as_ref().map_or(0, MemoryReservation::bytes);
        let unreserved_bytes =
            self.received_bytes.get().saturating_sub(UNTRUSTED_GUARANTEED_BYTES + reserved_bytes);
        let mut pending_reservation = self.pending_reservation.borrow_mut();
        if unreserved_bytes > 0 {
            // These bytes are already in memory, so only the next read can be delayed.
            self.keep_reserved_until_idle(
                self.client.force_reserve(MemoryAccount::Untrusted, unreserved_bytes),
            );
            pending_reservation.get_or_insert_with(|| {
                self.client.reserve(MemoryAccount::Untrusted, CLIENT_PROGRESS_BYTES_MIN)
            });
        }

        if let Some(future) = &mut *pending_reservation {
            let result = ready!(Pin::new(future).poll(cx));
            if let Ok(reservation) = result {
                self.keep_reserved_until_idle(reservation);
            }
        }
        *pending_reservation = None;
        Poll::Ready(())
    }

    /// Adds `extra_memory` to the reservation for received data, and resumes reading.
    pub(crate) fn keep_reserved_until_idle(&self, extra_memory: MemoryReservation) {
        match &mut *self.reservation.borrow_mut() {
            Some(reservation) => reservation.merge(extra_memory),
            empty_slot => empty_slot.insert(extra_memory).set_awaiting_client(true),
        }

        // The borrow fails when called from `poll_untrusted_capacity`, which needs no wakeup.
        let Ok(mut pending_reservation) = self.pending_reservation.try_borrow_mut() else { return };
        let was_waiting = pending_reservation.take().is_some();
        drop(pending_reservation);
        if was_waiting {
            self.client.wake();
        }
    }

    /// Records request data that was read from the socket. `is_buffered` tells whether it is held
    /// until a call reads it, as in HTTP/2, or is only read on demand.
    pub(crate) fn record_request_data(&self, bytes: usize, is_buffered: bool) {
        if self.counts_data_as_untrusted() || self.is_exempt_from_accounting.get() {
            return;
        }

        let mut incoming = self.incoming.borrow_mut();
        incoming.record_read(bytes);
        if is_buffered {
            incoming.record_buffered(bytes);
        }
    }

    /// Returns whether a call must run after a DATA frame of `len` bytes, because it determines how
    /// much more may be read.
    pub(crate) fn must_yield_after_frame(&self, len: usize) -> bool {
        len > SMALL_MESSAGE_BYTES_MAX
            && (self.is_throttled()
                || !self.client.budget().has_room_for_requests()
                || self.incoming.borrow().is_taking_turns())
    }

    /// Charges buffered data or new calls to an untrusted connection, unless authentication is
    /// disabled.
    pub(crate) fn charge_buffered_bytes(&self, bytes: usize) {
        if self.counts_data_as_untrusted() {
            self.received_bytes.set(self.received_bytes.get().saturating_add(bytes));
        }
    }

    /// Releases the reservation for received data. Call this once that data has been freed.
    pub fn mark_idle(&self) {
        self.received_bytes.set(0);
        self.reservation.take();
        if self.pending_reservation.take().is_some() {
            self.client.wake();
        }
    }
}

impl Drop for ConnectionAdmission {
    fn drop(&mut self) {
        // Removes the connection from the candidates for eviction.
        self.mark_trusted();
    }
}
