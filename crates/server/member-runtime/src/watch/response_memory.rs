//! Reserves memory for watch responses, from when they are queued until the client has read them.
//!
//! If the budget is exhausted, the hub treats the outbox as full, and the stream waits in the
//! budget's queue. Once it is granted memory, its watchers read the missed events from history. See
//! `docs/design/watches.md`.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use mainstay_limits::memory::MemoryAccount::Responses;
use mainstay_limits::memory::{ClientBudget, MemoryReservation, PendingReservation};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_watch::{EncodedEvents, ReservedEvents, WatchStreamId};

/// How often to check whether waiting streams have been granted memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which granted but unused memory is released, since its watcher may be cancelled.
const GRANT_LIFETIME: Duration = Duration::from_secs(2);
/// Memory needed for events plus their JSON copy, as a multiple of the events' size.
const COPY_FACTOR: usize = 3;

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
#[derive(Default)]
pub(super) struct ResponseMemory {
    /// Size of the largest response that needs no memory reservation.
    small_bytes_max: usize,
    waiting_streams: BTreeMap<WatchStreamId, PendingMemoryGrant>,
    grants: BTreeMap<WatchStreamId, MemoryGrant>,
    /// Events reserved since the last [`Self::poll_grants`], by address, so that streams with the
    /// same events can share one memory reservation.
    shared_events: BTreeMap<usize, Weak<EventsWithReservation>>,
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

/// Events together with a memory reservation that is released when they are dropped.
#[derive(Debug)]
struct EventsWithReservation {
    events: EncodedEvents,
    _reservation: MemoryReservation,
}

impl ReservedEvents for EventsWithReservation {
    fn as_slice(&self) -> &[Bytes] {
        self.events.as_slice()
    }
}

impl ResponseMemory {
    pub(super) fn new(small_bytes_max: usize) -> ResponseMemory {
        ResponseMemory { small_bytes_max, ..ResponseMemory::default() }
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
        let stream_has_grant = self.grants.contains_key(&stream);
        let watcher_grant =
            self.grants.extract_if(stream..=stream, |_, grant| grant.watch_id == watch_id).next();
        if bytes <= self.small_bytes_max {
            return true;
        }

        let client_budget = &client.memory;
        let size_factor = if client.needs_copies { COPY_FACTOR } else { 1 };
        let events_address = match events.as_slice() {
            [event] => event.as_ptr().addr(),
            list => list.as_ptr().addr(),
        };
        let mut reserved_events = if client.needs_copies {
            None
        } else {
            self.shared_events.get(&events_address).and_then(Weak::upgrade)
        };
        // Cap the reservation instead of failing: the events are already in memory, and a revision
        // cannot be split.
        let bytes =
            bytes.saturating_mul(size_factor).min(client_budget.budget().max_reservation_bytes());

        if reserved_events.is_none() {
            let reservation = match watcher_grant {
                Some((_, MemoryGrant { mut reservation, .. })) => {
                    reservation.try_resize(bytes).then_some(reservation)
                }
                // Another watcher of this stream has been granted memory. Bypass the budget's
                // queue, because waiting would discard that grant and could starve that watcher.
                None if stream_has_grant => client_budget.try_reserve_urgent(Responses, bytes),
                None => client_budget.try_reserve(Responses, bytes),
            };
            if let Some(mut reservation) = reservation {
                reservation.mark_shared();
                let new_events = Arc::new(EventsWithReservation {
                    events: events.clone(),
                    _reservation: reservation,
                });
                self.shared_events.insert(events_address, Arc::downgrade(&new_events));
                reserved_events = Some(new_events);
            }
        } else {
            // Another stream has already reserved memory for these events, so release the grant.
            drop(watcher_grant);
        }

        let Some(reserved_events) = reserved_events else {
            self.grants.remove(&stream);
            self.waiting_streams.entry(stream).or_insert_with(|| PendingMemoryGrant {
                watch_id,
                reservation: client_budget.reserve(Responses, bytes),
            });
            return false;
        };

        // Each stream adds an empty reservation, which marks its client as having unread data.
        let unread_marker = client_budget.force_reserve(Responses, 0);
        unread_marker.set_awaiting_client(true);
        *events = EncodedEvents::Reserved(Arc::new(EventsWithReservation {
            events: EncodedEvents::Reserved(reserved_events),
            _reservation: unread_marker,
        }));
        true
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

    /// Returns a client whose budget fits three responses of [`large_events`].
    fn new_client(needs_copies: bool) -> WatchClient {
        let memory = ClientBudget::new(
            &Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), 4 * MIB)),
            "",
        );
        WatchClient { name: None, memory, needs_copies }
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
            let mut memory = ResponseMemory::new(0);
            let client = new_client(needs_copies);
            let mut responses = vec![large_events(); 99];
            let results = reserve_each(&mut memory, &client, &mut responses);
            assert_eq!(results.into_iter().filter(|fits| *fits).count(), expected_count);

            responses.drain(..1);
            assert!(client.memory.reserved_bytes(Responses) > MIB);

            drop(responses);
            drop(memory);
            assert_eq!(client.memory.reserved_bytes(Responses), 0);
        }
    }

    #[test]
    fn shared_watch_events_count_as_unread_only_for_slow_client() {
        let mut memory = ResponseMemory::new(0);
        let fast_client = new_client(false);
        let slow_client = WatchClient {
            memory: ClientBudget::new(fast_client.memory.budget(), ""),
            ..fast_client.clone()
        };
        let mut read_events = large_events();
        let mut unread_events = read_events.clone();
        assert!(memory.reserve(WatchStreamId(1), 0, &fast_client, &mut read_events));
        assert!(memory.reserve(WatchStreamId(2), 0, &slow_client, &mut unread_events));

        drop(read_events);
        assert!(
            !fast_client.memory.is_awaiting_client() && slow_client.memory.is_awaiting_client()
        );
    }

    #[test]
    fn unused_memory_grant_passes_to_next_waiting_watcher() {
        let mut memory = ResponseMemory::new(0);
        let client = new_client(false);
        let mut responses = [(); 5].map(|()| large_events());
        let results = reserve_each(&mut memory, &client, &mut responses);
        assert_eq!(results, [true, true, true, false, false]);
        assert_eq!(memory.poll_grants(Duration::ZERO), []);
        // Dropping one response frees memory for stream 3, whose grant then expires unused.
        responses[0] = large_events();
        assert_eq!(memory.poll_grants(CHECK_INTERVAL), [WatchStreamId(3)]);
        assert_eq!(memory.poll_grants(CHECK_INTERVAL + GRANT_LIFETIME), [WatchStreamId(4)]);

        // Another watcher on stream 4 can reserve too, without using up the grant.
        assert!(memory.reserve(WatchStreamId(4), 7, &client, &mut responses[3]));
        assert!(memory.reserve(WatchStreamId(4), 0, &client, &mut responses[4]));
        assert_eq!(memory.next_deadline(), None);
    }
}
