//! Memory budget for large watch responses, from the outbox until the client has read them.
//!
//! A response has at least one whole revision, so it may have any size. A large one reserves its
//! memory before it enters an outbox. Without room, the hub treats the outbox as full, and the
//! stream waits in a line. Its watchers read the events from history later. While streams wait,
//! clients that hold memory and do not read are disconnected. See `docs/design/watches.md`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_env::Clock;
use mainstay_protection::Limit;
use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, SLOW_READER_BYTES_MIN};
use mainstay_watch::{Events, ReservedEvents, StreamId};
use parking_lot::Mutex;

/// Interval at which waiting streams are resumed and slow readers are disconnected.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a stream may pass the line after its wait. With only one response for each wait,
/// a busy watcher would starve the watchers of its stream that read history.
const TURN_TIME: Duration = Duration::from_secs(1);
/// Memory of events together with their copy in JSON, as a multiple of their size.
const COPY_FACTOR: usize = 3;
/// Time for which a connection that reads other data may leave a response unread, as a multiple of
/// `slow-reader-seconds`.
const UNREAD_TIME_FACTOR: u32 = 10;

/// The client of a watch stream.
pub trait WatchClient: Debug + Send + Sync {
    /// Returns the name for reports.
    fn name(&self) -> Arc<str>;
    /// Returns whether the client gets a copy of the events, such as one in JSON.
    fn needs_copies(&self) -> bool;
    /// Returns the bytes that were written to the client's connection.
    fn written_bytes(&self) -> u64;
    /// Closes the connection, because the client does not read. May be called again.
    fn disconnect(&self);
}

/// The budget and its line of waiting streams. Belongs to the hub's worker.
pub(super) struct ResponseBudget {
    /// Bytes from which further responses wait.
    bytes_max: usize,
    /// Size of the largest response that needs no reservation.
    small_bytes_max: usize,
    clock: Arc<dyn Clock>,
    unread: Arc<Mutex<Unread>>,
    /// Waiting streams by their place, each with the bytes that it needs.
    line: BTreeMap<u64, (StreamId, usize)>,
    /// Places of the streams that wait or were resumed. A stream keeps its place until it reserves.
    places: BTreeMap<StreamId, u64>,
    /// The end of the last turn of each stream that has waited.
    turns: BTreeMap<StreamId, Duration>,
    /// The last number that a place or a response has got.
    serial: u64,
    next_check: Duration,
}

/// The responses with a reservation. The thread that drops a response removes it here.
#[derive(Debug, Default)]
struct Unread {
    bytes: usize,
    /// Number of responses for each piece of memory.
    shares: BTreeMap<MemoryId, usize>,
    readers: BTreeMap<u64, Reader>,
}

/// Identifies memory that counts once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MemoryId {
    /// Events that streams may share, by their address. A reservation keeps them at that address.
    Shared(usize),
    /// The copy for the response with this number.
    Copy(u64),
}

/// The client that has to read one response.
#[derive(Debug)]
struct Reader {
    client: Arc<dyn WatchClient>,
    reserved_at: Duration,
    /// The time of the client's last progress, and the written bytes of its connection then.
    progress: (Duration, u64),
}

/// The events of one response. Dropping them returns their memory to the budget.
#[derive(Debug)]
struct Reservation {
    events: Events,
    unread: Arc<Mutex<Unread>>,
    number: u64,
    memory: MemoryId,
    bytes: usize,
}

impl ResponseBudget {
    pub(super) fn new(
        bytes_max: usize,
        small_bytes_max: usize,
        clock: Arc<dyn Clock>,
    ) -> ResponseBudget {
        ResponseBudget {
            bytes_max,
            small_bytes_max,
            clock,
            unread: Arc::default(),
            line: BTreeMap::new(),
            places: BTreeMap::new(),
            turns: BTreeMap::new(),
            serial: 0,
            next_check: Duration::ZERO,
        }
    }

    /// Adds a reservation to `events`, unless they are small. Returns `false` if the stream has to
    /// wait until [`ResponseBudget::check`] names it.
    pub(super) fn reserve(
        &mut self,
        stream: StreamId,
        client: Option<&Arc<dyn WatchClient>>,
        events: &mut Events,
    ) -> bool {
        let bytes = events.bytes() + events.as_slice().len() * ITEM_OVERHEAD_BYTES as usize;
        if bytes <= self.small_bytes_max {
            return true;
        }
        self.serial += 1;
        let number = self.serial;
        let (memory, bytes) = match events.as_slice() {
            _ if client.is_some_and(|it| it.needs_copies()) => {
                (MemoryId::Copy(number), bytes.saturating_mul(COPY_FACTOR))
            }
            [event] => (MemoryId::Shared(event.as_ptr().addr()), bytes),
            list => (MemoryId::Shared(list.as_ptr().addr()), bytes),
        };
        // One huge response on a slow link must not stop all others.
        let bytes = bytes.min(self.bytes_max.div_ceil(2));
        let (now, mut unread) = (self.clock.now(), self.unread.lock());
        if !unread.shares.contains_key(&memory) {
            let has_turn = self.line.is_empty()
                || self.places.contains_key(&stream)
                || self.turns.get(&stream).is_some_and(|end| now < *end);
            if !has_turn || unread.bytes >= self.bytes_max {
                self.line.insert(*self.places.entry(stream).or_insert(number), (stream, bytes));
                return false;
            }
            unread.bytes += bytes;
        }
        *unread.shares.entry(memory).or_default() += 1;
        if let Some(client) = client.cloned() {
            let progress = (now, client.written_bytes());
            unread.readers.insert(number, Reader { client, reserved_at: now, progress });
        }
        drop(unread);
        if self.places.contains_key(&stream) {
            self.remove(stream);
            self.turns.insert(stream, now + TURN_TIME);
        }
        let unread = Arc::clone(&self.unread);
        let reservation = Reservation { events: events.clone(), unread, number, memory, bytes };
        *events = Events::Reserved(Arc::new(reservation));
        true
    }

    /// Takes a stream out of the line, and ends its turn.
    pub(super) fn remove(&mut self, stream: StreamId) {
        self.turns.remove(&stream);
        if let Some(place) = self.places.remove(&stream) {
            self.line.remove(&place);
        }
    }

    /// Returns the number of streams that wait.
    pub(super) fn waiting_streams(&self) -> usize {
        self.line.len()
    }

    /// Returns when [`ResponseBudget::check`] is due, or `None` while no stream waits.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.line.is_empty()).then_some(self.next_check)
    }

    /// Returns the waiting streams that have room now. If others still wait and most of the budget
    /// is taken, disconnects the slow readers.
    pub(super) fn check(&mut self, now: Duration) -> Vec<StreamId> {
        let mut resumed = Vec::new();
        if self.next_deadline().is_none_or(|deadline| now < deadline) {
            return resumed;
        }
        self.next_check = now + CHECK_INTERVAL;
        let mut unread = self.unread.lock();
        let mut expected = unread.bytes;
        // The last quarter is for further responses in the turns of these streams.
        while expected < self.bytes_max / 4 * 3
            && let Some((_, (stream, bytes))) = self.line.pop_first()
        {
            expected += bytes;
            resumed.push(stream);
        }
        if !self.line.is_empty() && unread.bytes > self.bytes_max / 2 {
            let readers = unread.readers.values_mut();
            let slow: Vec<_> =
                readers.filter_map(|it| it.is_slow(now).then(|| Arc::clone(&it.client))).collect();
            // Shards need the lock, and the log line of a disconnection may block.
            drop(unread);
            slow.iter().for_each(|client| client.disconnect());
        }
        resumed
    }
}

impl Reader {
    /// Notes the progress of the client, and returns whether there was too little.
    fn is_slow(&mut self, now: Duration) -> bool {
        let (written, time_max) = (self.client.written_bytes(), Limit::SlowReaderSeconds.time());
        if written >= self.progress.1 + SLOW_READER_BYTES_MIN {
            self.progress = (now, written);
        }
        now >= self.progress.0 + time_max || now >= self.reserved_at + time_max * UNREAD_TIME_FACTOR
    }
}

impl ReservedEvents for Reservation {
    fn as_slice(&self) -> &[Bytes] {
        self.events.as_slice()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut unread = self.unread.lock();
        unread.readers.remove(&self.number);
        let shares = unread.shares.get_mut(&self.memory).expect("a reservation has a share");
        *shares -= 1;
        if *shares == 0 {
            unread.shares.remove(&self.memory);
            unread.bytes -= self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use super::*;
    use crate::watch::tests::FrozenClock;

    #[derive(Debug, Default)]
    struct Client {
        needs_copies: bool,
        written: AtomicU64,
        is_disconnected: AtomicBool,
    }

    impl WatchClient for Client {
        fn name(&self) -> Arc<str> {
            "client".into()
        }
        fn needs_copies(&self) -> bool {
            self.needs_copies
        }
        fn written_bytes(&self) -> u64 {
            self.written.load(Ordering::Relaxed)
        }
        fn disconnect(&self) {
            self.is_disconnected.store(true, Ordering::Relaxed);
        }
    }

    /// Returns a budget with room for two [`large`] responses.
    fn budget() -> ResponseBudget {
        ResponseBudget::new(10_000, 1_000, Arc::new(FrozenClock))
    }

    fn large() -> Events {
        Events::One(vec![0; 20_000].into())
    }

    fn reserve(budget: &mut ResponseBudget, stream: u64, mut events: Events) -> Option<Events> {
        budget.reserve(StreamId(stream), None, &mut events).then_some(events)
    }

    fn reserve_for(
        budget: &mut ResponseBudget,
        client: &Arc<Client>,
        mut events: Events,
    ) -> Option<Events> {
        budget.reserve(StreamId(0), Some(&(Arc::clone(client) as _)), &mut events).then_some(events)
    }

    #[test]
    fn shared_events_count_once_and_copies_each_time() {
        let (mut budget, list) = (budget(), Events::Many(vec![vec![0; 9_000].into(); 2].into()));
        for events in [large(), list] {
            let shared: Option<Vec<_>> =
                (0..99).map(|n| reserve(&mut budget, n, events.clone())).collect();
            assert!(shared.is_some());
            let json = Arc::new(Client { needs_copies: true, ..Client::default() });
            let copies = [(); 2].map(|()| reserve_for(&mut budget, &json, events.clone()));
            assert_eq!(copies.map(|it| it.is_some()), [true, false]);
        }
        let unread = budget.unread.lock();
        assert_eq!((unread.bytes, unread.shares.len(), unread.readers.len()), (0, 0, 0));
    }

    #[test]
    fn large_responses_wait_in_order_and_small_ones_pass() {
        let mut budget = budget();
        let [first, _second, rest @ ..] = [1, 2, 5, 4, 3].map(|n| reserve(&mut budget, n, large()));
        assert_eq!(rest, [None, None, None]);
        assert!(reserve(&mut budget, 6, Events::One("small".into())).is_some());
        assert_eq!(budget.check(CHECK_INTERVAL), []);
        drop(first);
        assert!(reserve(&mut budget, 1, large()).is_none(), "others came first");
        budget.remove(StreamId(5));
        assert_eq!(budget.check(2 * CHECK_INTERVAL), [StreamId(4)]);
        assert_eq!(budget.check(3 * CHECK_INTERVAL), [StreamId(3)], "4 may have no watcher left");
        reserve(&mut budget, 3, large()).expect("resumed");
        let third = reserve(&mut budget, 3, large()).expect("another watcher in the same turn");
        assert!(reserve(&mut budget, 4, large()).is_none());
        drop(third);
        assert_eq!(budget.check(4 * CHECK_INTERVAL), [StreamId(4)], "4 has kept its place");
    }

    #[test]
    fn clients_that_do_not_read_are_disconnected_only_while_others_wait() {
        let (mut budget, time_max) = (budget(), Limit::SlowReaderSeconds.time());
        let clients: [Arc<Client>; 2] = Default::default();
        let _unread = clients.each_ref().map(|it| reserve_for(&mut budget, it, large()));
        let disconnected_at = |budget: &mut ResponseBudget, now| {
            clients[1].written.fetch_add(SLOW_READER_BYTES_MIN, Ordering::Relaxed);
            budget.check(now);
            clients.each_ref().map(|it| it.is_disconnected.load(Ordering::Relaxed))
        };
        assert_eq!(disconnected_at(&mut budget, time_max), [false, false]);
        assert!(reserve(&mut budget, 1, large()).is_none());
        assert_eq!(disconnected_at(&mut budget, 2 * time_max), [true, false]);
        assert_eq!(disconnected_at(&mut budget, UNREAD_TIME_FACTOR * time_max), [true, true]);
    }
}
