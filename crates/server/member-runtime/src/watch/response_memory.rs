//! Reserves memory for watch responses, from when they are queued until the client has read them.
//!
//! Under memory pressure, the hub treats the outbox as full, and the stream waits in the
//! budget's queue. Once it is granted memory, its watchers read the missed events from history. See
//! `docs/design/watches.md`.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use mainstay_limits::memory::MemoryAccount::Responses;
use mainstay_limits::memory::{ClientBudget, MemoryReservation, PendingReservation};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_watch::{EncodedEvents, ReservedEvents, WatchStreamId};

/// How often to check whether waiting streams and history reads have been granted memory.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which granted but unused memory is released, since its watcher may be cancelled.
const GRANT_LIFETIME: Duration = Duration::from_secs(2);
/// Memory needed to convert events to JSON, as a multiple of their size.
pub(super) const COPY_FACTOR: usize = 2;

/// The client of a watch stream.
#[derive(Clone, Debug)]
pub struct WatchClient {
    /// The name shown when watchers are listed.
    pub name: Option<Arc<str>>,
    /// The budget that the stream's memory is charged to.
    pub memory: ClientBudget,
    /// Whether the client needs its own copy of the events, for example in JSON.
    pub needs_copies: bool,
}

/// Tracks the streams that are waiting for memory or have just been granted some.
pub(super) struct ResponseMemory {
    /// Size of the largest response that needs no memory reservation.
    small_bytes_max: usize,
    waiting_streams: BTreeMap<WatchStreamId, PendingMemoryGrant>,
    grants: BTreeMap<WatchStreamId, MemoryGrant>,
    /// Events reserved since the last [`Self::poll_grants`], by address, so that streams with the
    /// same events can share one memory reservation.
    shared_events: BTreeMap<usize, Weak<SharedEvents>>,
    /// The memory that was promised for the chunk of history that is being delivered.
    pub(super) chunk_reservation: Option<MemoryReservation>,
    /// Is charged for events that belong to no single client.
    common_budget: ClientBudget,
    next_check: Duration,
}

/// A request for memory on behalf of a watcher whose response did not fit in the budget.
struct PendingMemoryGrant {
    watch_id: i64,
    reservation: PendingReservation,
}

/// Memory set aside for the next response of a watcher that had to wait.
struct MemoryGrant {
    watch_id: i64,
    reservation: MemoryReservation,
    expires_at: Duration,
}

/// Events that one or more streams have yet to send.
#[derive(Debug)]
struct SharedEvents {
    events: EncodedEvents,
    common_budget: ClientBudget,
    /// Replaces the first stream's reservation if the other streams are slower.
    common_reservation: OnceLock<MemoryReservation>,
}

/// One stream's reference to [`SharedEvents`].
#[derive(Debug)]
struct StreamEvents {
    shared: Arc<SharedEvents>,
    /// Marks the client as having unread data. Empty for all streams but the first.
    reservation: MemoryReservation,
    _copy_promise: Option<MemoryReservation>,
}

impl ReservedEvents for StreamEvents {
    fn as_slice(&self) -> &[Bytes] {
        self.shared.events.as_slice()
    }
}

impl Drop for StreamEvents {
    /// Passes the charge on. A client must not wait or be closed for what others have not read.
    fn drop(&mut self) {
        let bytes = self.reservation.bytes();
        if bytes > 0 && Arc::strong_count(&self.shared) > 1 {
            let SharedEvents { common_budget, common_reservation, .. } = &*self.shared;
            common_reservation.get_or_init(|| common_budget.force_reserve(Responses, bytes));
        }
    }
}

impl ResponseMemory {
    pub(super) fn new(small_bytes_max: usize, common_budget: ClientBudget) -> ResponseMemory {
        ResponseMemory {
            small_bytes_max,
            waiting_streams: BTreeMap::new(),
            grants: BTreeMap::new(),
            shared_events: BTreeMap::new(),
            chunk_reservation: None,
            common_budget,
            next_check: Duration::ZERO,
        }
    }

    /// Reserves memory for a watcher's `events`, unless they are small. Returns `false` if
    /// the stream must wait until [`ResponseMemory::poll_grants`] returns it.
    pub(super) fn reserve(
        &mut self,
        stream: WatchStreamId,
        watch_id: i64,
        client: &WatchClient,
        events: &mut EncodedEvents,
    ) -> bool {
        let bytes = events.encoded_len() + events.as_slice().len() * ITEM_OVERHEAD_BYTES as usize;
        let watcher_grant =
            self.grants.extract_if(stream..=stream, |_, grant| grant.watch_id == watch_id).next();
        if bytes <= self.small_bytes_max {
            return true;
        }

        let events_address = match events.as_slice() {
            [event] => event.as_ptr().addr(),
            list => list.as_ptr().addr(),
        };
        let known_events = self.shared_events.get(&events_address).and_then(Weak::upgrade);
        let new_bytes = if known_events.is_some() { 0 } else { bytes };

        // The events are already allocated, so keeping them needs permission only under pressure.
        let mut copy_promise = None;
        if client.needs_copies || (new_bytes > 0 && client.memory.budget().is_under_pressure()) {
            let needed_bytes = if client.needs_copies { bytes * COPY_FACTOR } else { bytes };
            let grant = watcher_grant.map(|(_, grant)| grant.reservation);
            let Some(mut promise) =
                self.reserve_or_enqueue(stream, watch_id, &client.memory, needed_bytes, grant)
            else {
                return false;
            };
            promise.mark_shared();
            copy_promise = Some(promise);
        }

        let reservation = client.memory.force_reserve(Responses, new_bytes);
        reservation.set_awaiting_client(true);
        let shared = known_events.unwrap_or_else(|| {
            Arc::new(SharedEvents {
                events: events.clone(),
                common_budget: self.common_budget.clone(),
                common_reservation: OnceLock::new(),
            })
        });
        self.shared_events.insert(events_address, Arc::downgrade(&shared));
        *events = EncodedEvents::Reserved(Arc::new(StreamEvents {
            shared,
            reservation,
            _copy_promise: copy_promise.filter(|_| client.needs_copies),
        }));
        true
    }

    /// Returns a promise of `bytes`, or adds the stream to the budget's queue.
    fn reserve_or_enqueue(
        &mut self,
        stream: WatchStreamId,
        watch_id: i64,
        client_budget: &ClientBudget,
        bytes: usize,
        grant: Option<MemoryReservation>,
    ) -> Option<MemoryReservation> {
        if let Some(promise) = self.chunk_reservation.take_if(|promise| promise.bytes() >= bytes) {
            return Some(promise);
        }

        // Cap the reservation instead of failing, because a revision cannot be split. One that is
        // too large for the member has already failed in its history read.
        let bytes = bytes.min(client_budget.budget().max_reservation_bytes());
        let has_waited = grant.is_some() || self.grants.contains_key(&stream);
        let promise = match grant.filter(|grant| grant.bytes() >= bytes) {
            Some(grant) => Some(grant),
            // Bypass the budget's queue, because waiting again could starve the stream's watchers.
            None if has_waited => client_budget.try_reserve_urgent(Responses, bytes),
            None => client_budget.try_reserve(Responses, bytes),
        };

        if promise.is_none() {
            self.grants.remove(&stream);
            self.waiting_streams.entry(stream).or_insert_with(|| PendingMemoryGrant {
                watch_id,
                reservation: client_budget.reserve(Responses, bytes),
            });
        }
        promise
    }

    /// Drops the pending request and the grant of a closed stream.
    pub(super) fn remove(&mut self, stream: WatchStreamId) {
        self.waiting_streams.remove(&stream);
        self.grants.remove(&stream);
    }

    /// Returns when [`ResponseMemory::poll_grants`] is next due, or `None` if it has nothing to do.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.waiting_streams.is_empty() || !self.grants.is_empty()).then_some(self.next_check)
    }

    /// Expires unused grants, and returns the streams that can resume. Called on each hub run.
    pub(super) fn poll_grants(&mut self, now: Duration) -> Vec<WatchStreamId> {
        self.shared_events.clear();
        let mut resumed_streams = Vec::new();
        if now < self.next_check {
            return resumed_streams;
        }

        self.next_check = now + CHECK_INTERVAL;
        self.grants.retain(|_, grant| now < grant.expires_at);

        let mut cx = Context::from_waker(Waker::noop());
        self.waiting_streams.retain(|stream, PendingMemoryGrant { watch_id, reservation }| {
            let Poll::Ready(result) = Pin::new(reservation).poll(&mut cx) else { return true };
            if let Ok(reservation) = result {
                let grant = MemoryGrant {
                    watch_id: *watch_id,
                    reservation,
                    expires_at: now + GRANT_LIFETIME,
                };
                self.grants.insert(*stream, grant);
            }
            resumed_streams.push(*stream);
            false
        });
        resumed_streams
    }
}

#[cfg(test)]
mod tests {
    use mainstay_limits::ClientLimits;
    use mainstay_limits::memory::MemoryBudget;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns a client whose budget is under pressure with four responses of [`large_events`].
    fn set_up(needs_copies: bool) -> (ResponseMemory, WatchClient) {
        let budget = Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), 4 * MIB));
        let client =
            WatchClient { name: None, memory: ClientBudget::new(&budget, ""), needs_copies };
        (ResponseMemory::new(0, ClientBudget::new(&budget, "")), client)
    }

    fn large_events() -> EncodedEvents {
        EncodedEvents::One(vec![0; MIB].into())
    }

    /// Reserves each response on a separate stream, and returns which reservations succeeded.
    fn reserve_each(
        memory: &mut ResponseMemory,
        client: &WatchClient,
        responses: &mut [EncodedEvents],
    ) -> Vec<bool> {
        let mut results = Vec::new();
        for (id, events) in (0..).zip(responses) {
            results.push(memory.reserve(WatchStreamId(id), 0, client, events));
        }
        results
    }

    #[test]
    fn watch_streams_share_event_memory_unless_they_need_copies() {
        for (needs_copies, expected_count) in [(false, 99), (true, 1)] {
            let (mut memory, client) = set_up(needs_copies);
            let mut responses = vec![large_events(); 99];
            let results = reserve_each(&mut memory, &client, &mut responses);
            assert_eq!(results.into_iter().filter(|fits| *fits).count(), expected_count);

            responses.drain(..1);
            assert!(client.memory.budget().used_bytes(Responses) > MIB);

            drop(responses);
            drop(memory);
            assert_eq!(client.memory.budget().used_bytes(Responses), 0);
        }
    }

    #[test]
    fn shared_watch_events_count_as_unread_only_for_slow_client() {
        let (mut memory, fast_client) = set_up(false);
        let slow_client = WatchClient {
            memory: ClientBudget::new(fast_client.memory.budget(), ""),
            ..fast_client.clone()
        };
        let mut read_events = large_events();
        let mut unread_events = read_events.clone();
        assert!(memory.reserve(WatchStreamId(1), 0, &fast_client, &mut read_events));
        assert!(memory.reserve(WatchStreamId(2), 0, &slow_client, &mut unread_events));

        drop(read_events);
        assert_eq!(fast_client.memory.reserved_bytes(Responses), 0);
        assert!(
            !fast_client.memory.is_awaiting_client() && slow_client.memory.is_awaiting_client()
        );
    }

    #[test]
    fn unused_memory_grant_passes_to_next_waiting_watcher() {
        let (mut memory, client) = set_up(false);
        let mut responses = [(); 6].map(|()| large_events());
        let results = reserve_each(&mut memory, &client, &mut responses);
        assert_eq!(results, [true, true, true, true, false, false]);
        assert_eq!(memory.poll_grants(Duration::ZERO), []);
        // Dropping two responses frees memory for stream 4, whose grant then expires unused.
        responses[..2].fill_with(large_events);
        assert_eq!(memory.poll_grants(CHECK_INTERVAL), [WatchStreamId(4)]);
        assert_eq!(memory.poll_grants(CHECK_INTERVAL + GRANT_LIFETIME), [WatchStreamId(5)]);

        // Another watcher on stream 5 can reserve too, without using up the grant.
        assert!(memory.reserve(WatchStreamId(5), 7, &client, &mut responses[4]));
        assert!(memory.reserve(WatchStreamId(5), 0, &client, &mut responses[5]));
        assert_eq!(memory.next_deadline(), None);
    }
}
