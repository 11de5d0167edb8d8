//! Admission control for connections that are not trusted yet.
//!
//! A connection is untrusted until its client certificate is verified or one of its calls succeeds.
//! Untrusted connections share two limits: their number, and the memory for the data that they have
//! sent.
//!
//! - When the number is reached, the oldest connection is closed to admit a new one, but never
//!   within its first second.
//! - When 7/8 of the memory is used, the server stops reading from connections that have sent more
//!   than 64 KiB. A client may begin with thousands of calls, and the first response shows whether
//!   it can be trusted. So such a client waits before it is closed.
//! - When that does not free enough memory, the connection that has sent most is closed.
//!
//! So idle connections, half-open handshakes, partial headers and partial messages use a bounded
//! amount of memory, and cannot lock out other clients for long. Data of closed connections counts
//! until it is freed. Below the limits, no connection is closed.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use mainstay_types::limits::{
    UNTRUSTED_BYTES_MAX, UNTRUSTED_CONNECTION_BYTES, UNTRUSTED_CONNECTIONS_MAX,
    UNTRUSTED_GUARANTEED_BYTES, UNTRUSTED_HEADERS_FACTOR, UNTRUSTED_STREAM_BYTES,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cancel::CancelToken;

/// Minimum time before an untrusted connection is closed. A burst of honest clients is served in
/// this time, while the rest of them wait in the kernel's queue.
pub const EVICTION_AGE_MIN: Duration = Duration::from_secs(1);
/// Time that the connection with the most data waits for its responses, when the memory is used up
/// and no other connection needs any.
const LARGEST_WAIT_MAX: Duration = Duration::from_secs(10);
/// Interval of the log message about closed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Memory of a TLS connection besides its data, in bytes (measured, rounded up).
pub(crate) const TLS_BYTES: usize = 40 << 10;
/// Memory of an HTTP/1 connection besides its data.
pub(crate) const HTTP1_BYTES: usize = 28 << 10;
/// Memory of an HTTP/2 connection besides its data.
pub(crate) const HTTP2_BYTES: usize = 40 << 10;
/// Memory that must be free before a new connection is admitted.
const NEW_CONNECTION_BYTES: usize = UNTRUSTED_CONNECTION_BYTES + TLS_BYTES + HTTP2_BYTES;

/// Admission control of a server.
pub struct AdmissionControl {
    connections_max: usize,
    bytes_max: usize,
    eviction_age: Duration,
    state: Mutex<State>,
    /// Notified when an untrusted connection ends or becomes trusted.
    capacity_freed: Notify,
}

#[derive(Default)]
struct State {
    /// Untrusted connections by number, so the oldest first.
    connections: BTreeMap<u64, UntrustedConnection>,
    next: u64,
    /// Memory of all untrusted connections, and the part of it that belongs to closed ones.
    bytes: usize,
    closing_bytes: usize,
    /// Whether a connection waits for free memory.
    paused: bool,
    /// Number of closed connections since the last log message, and the time of that message.
    evicted: u64,
    last_logged: Option<Instant>,
}

struct UntrustedConnection {
    since: Instant,
    /// Fixed memory of the connection, and its current total.
    base: usize,
    bytes: usize,
    /// Whether the connection is being closed.
    closing: bool,
    /// Waker of the reader, while it waits for free memory.
    paused: Option<Waker>,
    /// When the connection first had to wait with its current data.
    waiting_since: Option<Instant>,
    cancel_token: CancelToken,
}

impl UntrustedConnection {
    /// Returns the memory for received data.
    fn received_bytes(&self) -> usize {
        self.bytes - self.base
    }
}

impl State {
    fn remove(&mut self, number: u64) -> Option<UntrustedConnection> {
        let connection = self.connections.remove(&number)?;
        self.bytes -= connection.bytes;
        if connection.closing {
            self.closing_bytes -= connection.bytes;
        }
        Some(connection)
    }

    fn add(&mut self, number: u64, bytes: usize) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        connection.bytes += bytes;
        self.bytes += bytes;
        if connection.closing {
            self.closing_bytes += bytes;
        }
    }

    /// Returns the open connection with the most data, and whether that is more than
    /// `UNTRUSTED_GUARANTEED_BYTES`.
    fn largest(&self) -> Option<(u64, bool)> {
        let stay = self.connections.iter().filter(|(_, connection)| !connection.closing);
        let (number, connection) =
            stay.max_by_key(|(_, connection)| connection.received_bytes())?;
        Some((*number, connection.received_bytes() > UNTRUSTED_GUARANTEED_BYTES))
    }

    /// Closes a connection. Its memory counts until the connection is dropped.
    fn evict(&mut self, number: u64) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        connection.closing = true;
        self.closing_bytes += connection.bytes;
        connection.cancel_token.cancel();
        self.evicted += 1;
        let now = Instant::now();
        if self.last_logged.is_none_or(|logged_at| now - logged_at >= LOG_INTERVAL) {
            self.last_logged = Some(now);
            let count = std::mem::take(&mut self.evicted);
            tracing::warn!(
                count,
                "closed connections that have not made a successful call, to make room for others"
            );
        }
    }
}

impl AdmissionControl {
    /// Makes the admission control of a server with up to `connections` connections. The memory
    /// limit is large enough for a message of `message` bytes.
    pub fn for_server(connections: usize, message: usize) -> AdmissionControl {
        // A message may be twice as long as JSON.
        let bytes = UNTRUSTED_BYTES_MAX.max(message.saturating_mul(4));
        AdmissionControl::new(UNTRUSTED_CONNECTIONS_MAX.min(connections / 2).max(1), bytes)
    }

    /// Sets the age from which an untrusted connection is closed to admit a new one.
    #[must_use]
    pub fn with_eviction_age(self, eviction_age: Duration) -> AdmissionControl {
        AdmissionControl { eviction_age, ..self }
    }

    fn new(connections_max: usize, bytes_max: usize) -> AdmissionControl {
        AdmissionControl {
            connections_max,
            bytes_max,
            eviction_age: EVICTION_AGE_MIN,
            state: Mutex::default(),
            capacity_freed: Notify::new(),
        }
    }

    /// Waits until a new connection may be admitted.
    pub(crate) async fn wait_for_capacity(&self) {
        while let Err(wait) = self.check_capacity() {
            // The limits are checked again after a notification and after a timeout.
            let _ = tokio::time::timeout(wait, self.capacity_freed.notified()).await;
        }
    }

    /// Closes the oldest connection if a limit is reached. The error is the time to wait before the
    /// next check.
    fn check_capacity(&self) -> Result<(), Duration> {
        let mut state = self.state.lock();
        // The first connection is always admitted.
        let has_capacity = |count: usize, bytes: usize| {
            count == 0
                || (count < self.connections_max && bytes + NEW_CONNECTION_BYTES <= self.bytes_max)
        };
        if has_capacity(state.connections.len(), state.bytes) {
            return Ok(());
        }
        // A busy shard drops a closed connection late, which must not cost further connections.
        let open = state.connections.values().filter(|connection| !connection.closing).count();
        if has_capacity(open, state.bytes - state.closing_bytes) {
            return Err(EVICTION_AGE_MIN);
        }
        let first = state.connections.iter().find(|(_, connection)| !connection.closing);
        let Some((&first, connection)) = first else { return Err(EVICTION_AGE_MIN) };
        let age = connection.since.elapsed();
        if age < self.eviction_age {
            return Err(self.eviction_age - age);
        }
        state.evict(first);
        // The new connection is admitted once the old one is dropped.
        Err(EVICTION_AGE_MIN)
    }

    /// Admits a connection.
    pub fn admit(self: &Arc<AdmissionControl>) -> Admission {
        let cancel_token = CancelToken::default();
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        let (since, base, bytes) =
            (Instant::now(), UNTRUSTED_CONNECTION_BYTES, UNTRUSTED_CONNECTION_BYTES);
        let connection = UntrustedConnection {
            since,
            base,
            bytes,
            closing: false,
            paused: None,
            waiting_since: None,
            cancel_token: cancel_token.clone(),
        };
        state.connections.insert(number, connection);
        state.bytes += bytes;
        drop(state);
        Admission {
            control: Arc::clone(self),
            number,
            cancel_token,
            trusted: Cell::new(false),
            exempt: Cell::new(false),
        }
    }

    /// Returns the memory that connections with much data may fill. The rest is for those with
    /// little.
    fn large_senders_bytes_max(&self) -> usize {
        self.bytes_max - self.bytes_max / 8
    }

    fn remove_connection(&self, number: u64) {
        let mut state = self.state.lock();
        if state.remove(number).is_none() {
            return;
        }
        self.resume(&mut state);
        drop(state);
        self.capacity_freed.notify_one();
    }

    /// Wakes all waiting readers if enough memory is free.
    fn resume(&self, state: &mut State) {
        if state.paused && state.bytes <= self.large_senders_bytes_max() {
            state.paused = false;
            let paused =
                state.connections.values_mut().filter_map(|connection| connection.paused.take());
            paused.for_each(Waker::wake);
        }
    }

    fn reset_received(&self, number: u64) {
        let mut state = self.state.lock();
        let Some(connection) = state.connections.get_mut(&number) else { return };
        let (freed, leaving) = (connection.received_bytes(), connection.closing);
        connection.bytes = connection.base;
        connection.waiting_since = None;
        state.bytes -= freed;
        if leaving {
            state.closing_bytes -= freed;
        }
        self.resume(&mut state);
    }

    fn poll_read(&self, number: u64, cx: &Context<'_>) -> Poll<()> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(connection) = state.connections.get_mut(&number) else { return Poll::Ready(()) };
        let is_small = connection.received_bytes() <= UNTRUSTED_GUARANTEED_BYTES;
        if state.bytes <= if is_small { self.bytes_max } else { self.large_senders_bytes_max() } {
            return Poll::Ready(());
        }
        connection.paused = Some(cx.waker().clone());
        let waited = connection.waiting_since.get_or_insert_with(Instant::now).elapsed();
        state.paused = true;
        // Closed connections may free enough memory soon, so their share is left out.
        if state.bytes - state.closing_bytes > self.large_senders_bytes_max()
            && let Some((most, is_large)) = state.largest()
        {
            let timeout = match most == number {
                true => LARGEST_WAIT_MAX,
                false if is_small && is_large => Duration::ZERO,
                false => EVICTION_AGE_MIN,
            };
            if waited >= timeout {
                state.evict(most);
            }
        }
        Poll::Pending
    }
}

/// The admission of one connection.
pub struct Admission {
    control: Arc<AdmissionControl>,
    number: u64,
    cancel_token: CancelToken,
    /// Whether the connection is trusted.
    trusted: Cell<bool>,
    /// Whether another component limits the received data.
    exempt: Cell<bool>,
}

impl Admission {
    /// Returns the handle that closes the connection.
    pub fn cancel_token(&self) -> &CancelToken {
        &self.cancel_token
    }

    /// Returns whether the connection is trusted.
    pub fn is_trusted(&self) -> bool {
        self.trusted.get()
    }

    /// Returns whether received data counts against the limits here.
    pub(crate) fn is_counted(&self) -> bool {
        !self.trusted.get() && !self.exempt.get()
    }

    /// Sets whether another component limits the received data, so that it does not count here. The
    /// snapshot of a member that is not trusted yet may be longer than the memory limit.
    pub fn set_exempt(&self, elsewhere: bool) {
        self.exempt.set(elsewhere);
        self.reset_received();
    }

    /// Marks the connection as trusted, after its certificate was verified or a call succeeded.
    pub fn mark_trusted(&self) {
        if !self.trusted.replace(true) {
            self.control.remove_connection(self.number);
        }
    }

    /// Adds `bytes` to the fixed memory of the connection.
    pub(crate) fn add_fixed_bytes(&self, bytes: usize) {
        if self.trusted.get() {
            return;
        }
        let mut state = self.control.state.lock();
        state.add(self.number, bytes);
        if let Some(connection) = state.connections.get_mut(&self.number) {
            connection.base += bytes;
        }
    }

    /// Ready while the connection may be read. A waiting reader must call again after
    /// [`EVICTION_AGE_MIN`], because the action depends on the time that it has waited.
    pub(crate) fn poll_read(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_counted() { self.control.poll_read(self.number, cx) } else { Poll::Ready(()) }
    }

    /// Counts received bytes, which may be held in memory.
    pub(crate) fn count_received(&self, bytes: usize) {
        if self.is_counted() {
            self.control.state.lock().add(self.number, bytes);
        }
    }

    /// Counts a new call with `headers` bytes of compressed headers.
    pub(crate) fn count_call(&self, headers: usize) {
        self.count_received(UNTRUSTED_STREAM_BYTES + UNTRUSTED_HEADERS_FACTOR * headers);
    }

    /// Resets the count of received data, because no request is in progress and the data was freed.
    pub fn reset_received(&self) {
        if !self.trusted.get() {
            self.control.reset_received(self.number);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if !self.trusted.get() {
            self.control.remove_connection(self.number);
        }
    }
}
