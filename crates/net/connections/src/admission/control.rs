//! The memory and the connections that all clients of some listeners share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::Waker;
use std::time::{Duration, Instant};

use mainstay_protection::Limit;
use mainstay_types::limits::MESSAGES_UNFINISHED_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::line::Line;
use crate::cancel::CancelToken;

/// Interval at which a connection without a place looks for one to close. A probe has shown itself
/// before the first look.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// Number of stalled connections, less the served ones, from which the server assumes an attack.
const ATTACK_STALLS: u32 = 64;

/// Admission control of some listeners.
pub struct AdmissionControl {
    /// Memory for the handshakes and requests of untrusted connections.
    pub(super) bytes_max: usize,
    pub(super) stall_timeout: Duration,
    pub(super) requests: Mutex<Requests>,
    /// Large messages of untrusted and of trusted connections.
    pub(super) messages: [Mutex<Line>; 2],
    /// Bytes of the messages that cannot wait.
    pub(super) interleaved_bytes: AtomicU64,
    pub(super) places: Arc<Semaphore>,
    pub(super) untrusted_places: Arc<Semaphore>,
    /// Untrusted connections with a place, by number, so the oldest first.
    pub(super) untrusted: Mutex<BTreeMap<u64, Evictable>>,
    pub(super) next_number: AtomicU64,
}

/// An untrusted connection that may be closed for a new one.
pub(super) struct Evictable {
    pub(super) since: Instant,
    pub(super) remote: String,
    pub(super) cancel_token: CancelToken,
}

/// Handshakes and requests of untrusted connections.
pub(super) struct Requests {
    pub(super) line: Line,
    /// Readers that wait for free memory in the middle of a request, by number.
    pub(super) paused: BTreeMap<u64, Waker>,
    /// Connections that were closed for a stall, less those that were served since.
    stalls: u32,
    last_stall: Option<Instant>,
}

impl Requests {
    pub(super) fn count_served(&mut self) {
        self.stalls = self.stalls.saturating_sub(1);
    }
}

impl AdmissionControl {
    /// Makes the admission control for up to `connections` connections. A connection may hold memory
    /// for `stall_timeout` without progress while others wait.
    pub fn new(connections: usize, stall_timeout: Duration) -> AdmissionControl {
        AdmissionControl::with_memory(connections, stall_timeout, Limit::UntrustedBytes.size())
    }

    pub(super) fn with_memory(
        connections: usize,
        stall_timeout: Duration,
        bytes_max: usize,
    ) -> AdmissionControl {
        let places =
            |count: usize| Arc::new(Semaphore::new(count.clamp(1, Semaphore::MAX_PERMITS)));
        // New requests leave a quarter, so that those in progress can finish.
        let line = Line::new(bytes_max - bytes_max / 4);
        let requests = Requests { line, paused: BTreeMap::new(), stalls: 0, last_stall: None };
        let messages = [bytes_max, bytes_max.max(MESSAGES_UNFINISHED_BYTES_MAX)];
        AdmissionControl {
            bytes_max,
            stall_timeout,
            requests: Mutex::new(requests),
            messages: messages.map(|max| Mutex::new(Line::new(max))),
            interleaved_bytes: AtomicU64::new(0),
            places: places(connections),
            untrusted_places: places(Limit::UntrustedConnections.size()),
            untrusted: Mutex::default(),
            next_number: AtomicU64::new(0),
        }
    }

    /// Returns the memory up to which connections are read beyond their reservations.
    pub(super) fn unreserved_bytes_max(&self) -> usize {
        self.bytes_max - self.bytes_max / 8
    }

    /// Waits until `acquiring` has a place, and closes untrusted connections to free one.
    pub(super) async fn take_place(
        &self,
        acquiring: impl Future<Output = Result<OwnedSemaphorePermit, AcquireError>>,
    ) -> OwnedSemaphorePermit {
        let evicting = async {
            loop {
                tokio::time::sleep(EVICTION_INTERVAL).await;
                if self.evict_oldest() {
                    // A busy shard drops the connection late, which must not cost further ones.
                    tokio::time::sleep(self.stall_timeout).await;
                }
            }
        };
        tokio::select! {
            biased;
            place = acquiring => place.expect("it is never closed"),
            never = evicting => never,
        }
    }

    /// Closes the oldest untrusted connection, unless it is younger than the stall timeout.
    fn evict_oldest(&self) -> bool {
        let mut untrusted = self.untrusted.lock();
        let oldest = untrusted.first_entry();
        let oldest = oldest.filter(|oldest| oldest.get().since.elapsed() >= self.stall_timeout);
        let Some(oldest) = oldest.map(|oldest| oldest.remove()) else { return false };
        drop(untrusted);
        Limit::UntrustedConnections.refuse(&oldest.remote);
        oldest.cancel_token.cancel();
        true
    }

    /// Returns whether far more connections have lately stalled than were served.
    pub(super) fn is_attacked(&self, requests: &Requests) -> bool {
        requests.stalls >= ATTACK_STALLS && self.is_recent(requests.last_stall)
    }

    pub(super) fn count_stall(&self) {
        let mut requests = self.requests.lock();
        let before = if self.is_recent(requests.last_stall) { requests.stalls } else { 0 };
        requests.stalls = (before + 1).min(4 * ATTACK_STALLS);
        requests.last_stall = Some(Instant::now());
    }

    fn is_recent(&self, time: Option<Instant>) -> bool {
        time.is_some_and(|time| time.elapsed() < self.stall_timeout)
    }
}
