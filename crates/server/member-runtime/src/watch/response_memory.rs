//! Reserves the memory of watch responses, from the outbox until the client has read them.
//!
//! Without room, the hub treats the outbox as full, and the stream waits in the queue of the budget.
//! Its watchers read the events from history once it has its grant. See `docs/design/watches.md`.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use mainstay_limits::memory::Account::Responses;
use mainstay_limits::memory::{Client, Reservation, Wait};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_watch::{Events, ReservedEvents, StreamId};

/// Interval at which waiting streams are checked for their grants.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which an unused grant is returned. Its watcher may have been cancelled.
const GRANT_TIME: Duration = Duration::from_secs(2);
/// Memory of events together with their copy in JSON, as a multiple of their size.
const COPY_FACTOR: usize = 3;

/// The client of a watch stream.
#[derive(Clone, Debug)]
pub struct WatchClient {
    /// The name for reports.
    pub name: Option<Arc<str>>,
    /// The holder of its memory.
    pub memory: Client,
    /// Whether the client gets a copy of the events, such as one in JSON.
    pub needs_copies: bool,
}

/// The streams that wait for memory or have just got it. Belongs to the hub's worker.
#[derive(Default)]
pub(super) struct ResponseMemory {
    /// Size of the largest response that needs no reservation.
    small_bytes_max: usize,
    /// The watcher whose response did not fit, for each stream.
    waiting: BTreeMap<StreamId, (i64, Wait)>,
    granted: BTreeMap<StreamId, (i64, Reservation, Duration)>,
    /// Events of this turn that streams may share, by their address.
    shared: BTreeMap<usize, Weak<Reserved>>,
    next_check: Duration,
}

/// Events and their memory. Each stream wraps them with an empty reservation, until its client has read them.
#[derive(Debug)]
struct Reserved(Events, #[expect(dead_code, reason = "dropped with the events")] Reservation);

impl ReservedEvents for Reserved {
    fn as_slice(&self) -> &[Bytes] {
        self.0.as_slice()
    }
}

impl ResponseMemory {
    pub(super) fn new(small_bytes_max: usize) -> ResponseMemory {
        ResponseMemory { small_bytes_max, ..ResponseMemory::default() }
    }

    /// Adds a reservation to the `events` of a watcher, unless they are small. Returns `false` if
    /// the stream has to wait until [`ResponseMemory::check`] names it.
    pub(super) fn reserve(
        &mut self,
        (stream, watcher): (StreamId, i64),
        client: &WatchClient,
        events: &mut Events,
    ) -> bool {
        let bytes = events.bytes() + events.as_slice().len() * ITEM_OVERHEAD_BYTES as usize;
        let has_turn = self.granted.contains_key(&stream);
        let grant = self.granted.extract_if(stream..=stream, |_, it| it.0 == watcher).next();
        if bytes <= self.small_bytes_max {
            return true;
        }
        let memory = &client.memory;
        let copies = if client.needs_copies { COPY_FACTOR } else { 1 };
        let address = match events.as_slice() {
            [event] => event.as_ptr().addr(),
            list => list.as_ptr().addr(),
        };
        let first = self.shared.get(&address).filter(|_| copies == 1).and_then(Weak::upgrade);
        // The events exist already, and a revision cannot be split.
        let bytes = bytes.saturating_mul(copies).min(memory.budget().largest(Responses));
        let shared = first.or_else(|| {
            let mut reservation = match grant {
                Some((_, (_, mut grant, _))) => grant.try_resize(bytes).then_some(grant),
                // Otherwise a busy watcher would starve the one of its stream that has the grant.
                None if has_turn => memory.try_reserve_first(Responses, bytes),
                None => memory.try_reserve(Responses, bytes),
            }?;
            reservation.share();
            let shared = Arc::new(Reserved(events.clone(), reservation));
            self.shared.insert(address, Arc::downgrade(&shared));
            Some(shared)
        });
        let Some(shared) = shared else {
            self.granted.remove(&stream);
            self.waiting
                .entry(stream)
                .or_insert_with(|| (watcher, memory.reserve(Responses, bytes)));
            return false;
        };
        let unread = memory.count(Responses, 0);
        unread.set_awaited(true);
        *events = Events::Reserved(Arc::new(Reserved(Events::Reserved(shared), unread)));
        true
    }

    /// Forgets a closed stream.
    pub(super) fn remove(&mut self, stream: StreamId) {
        self.waiting.remove(&stream);
        self.granted.remove(&stream);
    }

    /// Returns when [`ResponseMemory::check`] is due, or `None` while no stream waits.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.waiting.is_empty() || !self.granted.is_empty()).then_some(self.next_check)
    }

    /// Returns the streams whose wait has ended. Called in each turn of the hub.
    pub(super) fn check(&mut self, now: Duration) -> Vec<StreamId> {
        self.shared.clear();
        let mut resumed = Vec::new();
        if now < self.next_check {
            return resumed;
        }
        self.next_check = now + CHECK_INTERVAL;
        self.granted.retain(|_, (_, _, end)| now < *end);
        let mut cx = Context::from_waker(Waker::noop());
        self.waiting.retain(|stream, (watcher, wait)| {
            let Poll::Ready(grant) = Pin::new(wait).poll(&mut cx) else { return true };
            self.granted.extend(grant.map(|grant| (*stream, (*watcher, grant, now + GRANT_TIME))));
            resumed.push(*stream);
            false
        });
        resumed
    }
}

#[cfg(test)]
mod tests {
    use mainstay_limits::memory::Budget;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns a client with room for three [`large`] responses.
    fn client(needs_copies: bool) -> WatchClient {
        let memory = Client::new(&Arc::new(Budget::sharing(16 * MIB, 8 * MIB)), "");
        WatchClient { name: None, memory, needs_copies }
    }

    fn large() -> Events {
        Events::One(vec![0; MIB].into())
    }

    #[test]
    fn shared_events_count_once_and_copies_each_time() {
        for (needs_copies, fitting) in [(false, 99), (true, 1)] {
            let mut memory = ResponseMemory::new(0);
            let client = client(needs_copies);
            let mut all = vec![large(); 99];
            let reserved =
                (0..).zip(&mut all).map(|(n, it)| memory.reserve((StreamId(n), 0), &client, it));
            assert_eq!(reserved.filter(|fits| *fits).count(), fitting);
            all.drain(..1);
            assert!(client.memory.held(Responses) > MIB);
            drop((all, memory));
            assert_eq!(client.memory.held(Responses), 0);
        }
    }

    #[test]
    fn a_client_that_has_read_shared_events_is_not_awaited_for_another() {
        let mut memory = ResponseMemory::new(0);
        let fast = client(false);
        let slow = WatchClient { memory: Client::new(fast.memory.budget(), ""), ..fast.clone() };
        let mut read = large();
        let mut unread = read.clone();
        assert!(memory.reserve((StreamId(1), 0), &fast, &mut read));
        assert!(memory.reserve((StreamId(2), 0), &slow, &mut unread));
        drop(read);
        assert!(!fast.memory.is_awaited() && slow.memory.is_awaited());
    }

    #[test]
    fn a_waiting_watcher_gets_its_grant_and_an_unused_one_expires() {
        let mut memory = ResponseMemory::new(0);
        let client = client(false);
        let mut all = [(); 5].map(|()| large());
        let fits = (0..).zip(&mut all).map(|(n, it)| memory.reserve((StreamId(n), 0), &client, it));
        assert_eq!(fits.collect::<Vec<_>>(), [true, true, true, false, false]);
        assert_eq!(memory.check(Duration::ZERO), []);
        all[0] = large();
        assert_eq!(memory.check(CHECK_INTERVAL), [StreamId(3)]);
        assert_eq!(memory.check(CHECK_INTERVAL + GRANT_TIME), [StreamId(4)]);
        assert!(memory.reserve((StreamId(4), 7), &client, &mut all[3]), "another of its watchers");
        assert!(memory.reserve((StreamId(4), 0), &client, &mut all[4]));
        assert_eq!(memory.next_deadline(), None);
    }
}
