//! Memory budget for large responses, shared by all shards.
//!
//! A response stays in memory until its client has read it. So each large response reserves its
//! bytes, or room for a few of its pieces, before it is built. A call without a
//! reservation waits. While calls wait, connections that have read next to nothing for 30
//! seconds are closed. Small responses, which are nearly all, need no reservation.
//!
//! Medium responses, such as a single value, have memory of their own and do not wait behind lists.
//! While that memory is taken, they are treated as large ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_connections::CancelToken;
use mainstay_protection::Limit;
use mainstay_types::limits::{
    LARGE_RESPONSE_BYTES, LARGE_RESPONSES_BYTES_MAX, MEDIUM_RESPONSES_BYTES_MAX,
    SLOW_READER_BYTES_MIN, SMALL_RESPONSE_BYTES_MAX,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Interval at which a waiting call closes the connections of slow readers.
const SLOW_READER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Most pieces that are built at the same time. They overtake other reads, so they must not occupy
/// all threads of the read pool.
const PIECE_BUILDS_MAX: usize = 4;

/// The budget. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    max: usize,
    state: Mutex<State>,
    /// Held by the call whose turn it is to reserve.
    line: tokio::sync::Mutex<()>,
    /// Notified when a reservation is returned.
    freed: Notify,
    /// Limits how many large responses are built at the same time.
    build_permits: Arc<Semaphore>,
    /// The same for pieces, which would otherwise wait for a whole response each.
    piece_permits: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct State {
    /// Bytes of large responses.
    taken: usize,
    /// Bytes of medium responses.
    medium: usize,
    /// Reservations by number, so in the order in which they were made.
    large: BTreeMap<u64, LargeResponse>,
    next: u64,
}

#[derive(Debug)]
struct LargeResponse {
    /// The last progress of the reader, and the written bytes of its connection at that time. `None`
    /// while the response is built.
    progress: Option<(Instant, u64)>,
    /// Whether the member is reading the next piece, for which the client may be waiting.
    awaits_piece: bool,
    /// Reads the written bytes. A websocket has only one call, so all its bytes count.
    written: fn(&CancelToken) -> u64,
    bytes: usize,
    cancel: CancelToken,
}

/// Reservation for one response. Dropped, and so returned, with the last byte of the response.
#[derive(Debug)]
pub(crate) struct ResponseReservation {
    budget: ResponseBudget,
    number: u64,
    /// Size of a medium response, which has no [`LargeResponse`]. 0 for a large one.
    medium_bytes: usize,
    cancel: CancelToken,
}

impl Default for ResponseBudget {
    fn default() -> ResponseBudget {
        ResponseBudget::new(LARGE_RESPONSES_BYTES_MAX)
    }
}

/// Number of large responses that are built at the same time: one less than there are cores.
fn builds_max() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() - 1).max(1)
}

impl ResponseBudget {
    fn new(max: usize) -> ResponseBudget {
        ResponseBudget(Arc::new(Inner {
            max,
            state: Mutex::default(),
            line: tokio::sync::Mutex::new(()),
            freed: Notify::new(),
            build_permits: Arc::new(Semaphore::new(builds_max())),
            piece_permits: Arc::new(Semaphore::new(builds_max().min(PIECE_BUILDS_MAX))),
        }))
    }

    /// Waits for permission to build a large response, which lasts until the permit is dropped. One
    /// core stays free for small requests.
    pub(crate) async fn build_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed. If it were, no call would have to wait.
        Arc::clone(&self.0.build_permits).acquire_owned().await.ok()
    }

    /// Waits like [`ResponseBudget::build_permit`], to build one piece of a response.
    pub(crate) async fn piece_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.piece_permits).acquire_owned().await.ok()
    }

    /// Waits until about `bytes` are reserved for a response on the connection of `cancel_token`.
    /// Returns `None` for a response that need not wait.
    pub(crate) async fn reserve(
        &self,
        bytes: usize,
        cancel_token: &CancelToken,
    ) -> Option<ResponseReservation> {
        if bytes < LARGE_RESPONSE_BYTES && self.covers(None, bytes) {
            return None;
        }
        // Only the first waiter tries, so that smaller responses cannot overtake it for ever.
        let _first = self.0.line.lock().await;
        loop {
            let freed = self.0.freed.notified();
            if let Some(keep) = self.try_reserve(bytes, cancel_token) {
                return Some(keep);
            }
            // The budget is checked again after a notification and after a timeout.
            let _ = tokio::time::timeout(SLOW_READER_CHECK_INTERVAL, freed).await;
            self.cancel_slow_readers();
        }
    }

    /// Returns whether a response of `bytes` may be sent with this reservation, or without one.
    /// Otherwise a read drops its response, and reserves anew.
    pub(crate) fn covers(&self, reservation: Option<&ResponseReservation>, bytes: usize) -> bool {
        if bytes <= SMALL_RESPONSE_BYTES_MAX {
            return true;
        }
        let state = self.0.state.lock();
        match reservation.and_then(|it| state.large.get(&it.number)) {
            Some(large) => bytes / 2 <= large.bytes,
            None => bytes / 2 <= LARGE_RESPONSE_BYTES && state.medium < MEDIUM_RESPONSES_BYTES_MAX,
        }
    }

    /// Returns the reservation for a response that is built and has `bytes`. Ignores the limit.
    pub(crate) fn settle(
        &self,
        reservation: Option<ResponseReservation>,
        bytes: usize,
        cancel_token: &CancelToken,
    ) -> Option<ResponseReservation> {
        let resized = reservation.inspect(|it| it.resize(bytes));
        resized.or_else(|| self.reserve_unchecked(bytes, cancel_token))
    }

    fn reserve_unchecked(
        &self,
        bytes: usize,
        cancel_token: &CancelToken,
    ) -> Option<ResponseReservation> {
        if bytes <= SMALL_RESPONSE_BYTES_MAX {
            return None;
        }
        if !self.covers(None, bytes) {
            return Some(self.put(bytes, cancel_token)).inspect(|it| it.resize(bytes));
        }
        let mut state = self.0.state.lock();
        let (number, cancel) = (state.next, cancel_token.clone());
        state.next += 1;
        state.medium += bytes;
        Some(ResponseReservation { budget: self.clone(), number, medium_bytes: bytes, cancel })
    }

    /// Reserves `bytes` if they fit. A response larger than half of the budget waits only for that
    /// half, so that a stream whose client pauses does not hold up the line.
    fn try_reserve(&self, bytes: usize, cancel_token: &CancelToken) -> Option<ResponseReservation> {
        let fits = self.fits(&self.0.state.lock(), bytes);
        fits.then(|| self.put(bytes, cancel_token))
    }

    fn fits(&self, state: &State, bytes: usize) -> bool {
        state.taken.saturating_add(bytes.min(self.0.max / 2)) <= self.0.max
    }

    fn put(&self, bytes: usize, cancel_token: &CancelToken) -> ResponseReservation {
        let mut state = self.0.state.lock();
        let number = state.next;
        state.next += 1;
        state.taken += bytes;
        let large = LargeResponse {
            progress: None,
            awaits_piece: false,
            written: CancelToken::written,
            bytes,
            cancel: cancel_token.clone(),
        };
        state.large.insert(number, large);
        ResponseReservation {
            budget: self.clone(),
            number,
            medium_bytes: 0,
            cancel: cancel_token.clone(),
        }
    }

    /// Returns the reserved bytes, which may exceed the budget.
    pub(crate) fn taken(&self) -> usize {
        self.0.state.lock().taken
    }

    /// Returns whether a medium or large response is being built or sent.
    pub(crate) fn is_in_use(&self) -> bool {
        let state = self.0.state.lock();
        !state.large.is_empty() || state.medium > 0
    }

    /// Waits until no medium or large response is being built or sent.
    pub(crate) async fn until_unused(&self) {
        loop {
            let freed = self.0.freed.notified();
            if !self.is_in_use() {
                return;
            }
            freed.await;
        }
    }

    /// Closes the connections that read next to nothing. Called while a response waits for memory.
    pub(crate) fn cancel_slow_readers(&self) {
        let mut state = self.0.state.lock();
        // A client may leave its other responses unread while it waits for a slow read pool.
        let waiting = state.large.values().filter(|large| large.awaits_piece);
        let excused: Vec<CancelToken> = waiting.map(|large| large.cancel.clone()).collect();
        for large in state.large.values_mut() {
            let Some((since, before)) = large.progress else { continue };
            let written = (large.written)(&large.cancel);
            if written - before >= SLOW_READER_BYTES_MIN
                || excused.iter().any(|it| it.is_same(&large.cancel))
            {
                large.progress = Some((Instant::now(), written));
            } else if since.elapsed() >= Limit::SlowReaderSeconds.time()
                && !large.cancel.is_cancelled()
            {
                Limit::SlowReaderSeconds.refuse("");
                large.cancel.cancel();
            }
        }
    }
}

/// Guard that calls [`ResponseReservation::begin_counting`] when it is dropped.
struct CountAgain<'a>(&'a ResponseReservation);

impl Drop for CountAgain<'_> {
    fn drop(&mut self) {
        self.0.begin_counting();
    }
}

impl ResponseReservation {
    /// Corrects the reservation to the final size of the response, which the client has to read
    /// from now on.
    fn resize(&self, bytes: usize) {
        let mut state = self.budget.0.state.lock();
        let Some(large) = state.large.get_mut(&self.number) else { return };
        large.progress = Some((Instant::now(), (large.written)(&large.cancel)));
        let before = std::mem::replace(&mut large.bytes, bytes);
        state.taken = state.taken - before + bytes;
    }

    /// Reserves `bytes` more if they fit at once. A response that has begun must not wait in the
    /// line, because the responses there may wait for its end.
    pub(crate) fn try_grow(&self, bytes: usize) -> bool {
        let mut state = self.budget.0.state.lock();
        if !self.budget.fits(&state, bytes) {
            return false;
        }
        let Some(large) = state.large.get_mut(&self.number) else { return false };
        large.bytes += bytes;
        state.taken += bytes;
        true
    }

    /// Runs `build`, which makes the next piece. The client need not make progress until that ends
    /// or is cancelled. A cancelled call may still hold its reservation, through an unsent piece.
    pub(crate) async fn while_building<T>(&self, build: impl Future<Output = T>) -> T {
        if let Some(large) = self.budget.0.state.lock().large.get_mut(&self.number) {
            large.awaits_piece = true;
        }
        let _guard = CountAgain(self);
        build.await
    }

    /// From now on, only bytes of [`ResponseReservation::count_sent`] are progress. Otherwise the
    /// events of a watch would hide a paused stream on the same connection.
    pub(crate) fn begin_counting(&self) {
        if let Some(large) = self.budget.0.state.lock().large.get_mut(&self.number) {
            large.awaits_piece = false;
            large.written = CancelToken::written_of_large;
            large.progress = Some((Instant::now(), self.cancel.written_of_large()));
        }
    }

    /// Counts sent bytes of the response, as progress of all that share its connection.
    pub(crate) fn count_sent(&self, bytes: usize) {
        self.cancel.count_written_of_large(bytes);
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        let mut state = self.budget.0.state.lock();
        if let Some(large) = state.large.remove(&self.number) {
            state.taken -= large.bytes;
        }
        state.medium -= self.medium_bytes;
        drop(state);
        self.budget.0.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const BIG: usize = 10 * LARGE_RESPONSE_BYTES;

    #[tokio::test(flavor = "current_thread")]
    async fn large_responses_wait_for_memory_in_their_order() {
        let (answers, cancel_token) = (ResponseBudget::new(BIG), CancelToken::default());
        let room = |bytes| answers.reserve(bytes, &cancel_token);
        assert!(room(1).await.is_none());
        let alone = room(3 * BIG).await.expect("large");
        alone.resize(BIG / 2);
        assert!(room(3 * BIG).now_or_never().is_some(), "a huge one does not wait for the last");
        alone.resize(BIG * 3 / 5);
        let (mut next, mut small) = (Box::pin(room(BIG)), Box::pin(room(BIG / 5)));
        assert!(next.as_mut().now_or_never().is_none());
        assert!(small.as_mut().now_or_never().is_none(), "it fits, but came later");
        drop(alone);
        drop(next.await.expect("large"));
        drop(small.await.expect("large"));
        let state = answers.0.state.lock();
        assert_eq!((state.taken, state.large.len()), (0, 0));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn medium_responses_wait_only_while_their_own_memory_is_taken() {
        const MEDIUM: usize = LARGE_RESPONSE_BYTES / 2;
        let (budget, token) = (ResponseBudget::new(BIG), CancelToken::default());
        let waits = |bytes| budget.reserve(bytes, &token).now_or_never().is_none();
        let (_list, mut unread) = (budget.settle(None, BIG, &token), Vec::new());
        for _ in 0..MEDIUM_RESPONSES_BYTES_MAX / MEDIUM {
            assert!(!waits(MEDIUM) && budget.covers(None, MEDIUM));
            unread.push(budget.settle(None, MEDIUM, &token));
        }
        assert!(waits(MEDIUM) && !budget.covers(None, MEDIUM));
        assert!(!waits(SMALL_RESPONSE_BYTES_MAX));
        unread.pop();
        assert!(!waits(MEDIUM));
    }

    #[test]
    fn a_watch_does_not_hide_a_paused_stream() {
        let answers = ResponseBudget::new(BIG);
        let tokens: [_; 2] = std::array::from_fn(|_| CancelToken::default());
        let built =
            tokens.each_ref().map(|it| answers.reserve_unchecked(BIG / 4, it).expect("large"));
        built.iter().for_each(ResponseReservation::begin_counting);
        let_time_pass(&answers);
        tokens.iter().for_each(|it| it.count_written(SLOW_READER_BYTES_MIN as usize));
        built[1].count_sent(SLOW_READER_BYTES_MIN as usize);
        answers.cancel_slow_readers();
        assert_eq!(tokens.map(|it| it.is_cancelled()), [true, false]);
    }

    #[test]
    fn a_client_that_waits_for_a_piece_is_no_slow_reader_of_its_other_responses() {
        let answers = ResponseBudget::new(BIG);
        let [waiting, silent] = std::array::from_fn(|_| CancelToken::default());
        let built = [&waiting, &waiting, &silent]
            .map(|it| answers.reserve_unchecked(BIG / 4, it).expect("large"));
        let mut piece = Box::pin(built[0].while_building(std::future::pending::<()>()));
        assert!(piece.as_mut().now_or_never().is_none());
        let_time_pass(&answers);
        answers.cancel_slow_readers();
        assert!(!waiting.is_cancelled() && silent.is_cancelled());
        // The client cancels that call.
        drop(piece);
        let_time_pass(&answers);
        answers.cancel_slow_readers();
        assert!(waiting.is_cancelled());
    }

    fn let_time_pass(answers: &ResponseBudget) {
        for (since, _) in answers.0.state.lock().large.values_mut().flat_map(|it| &mut it.progress)
        {
            *since = since.checked_sub(Limit::SlowReaderSeconds.time()).expect("a longer uptime");
        }
    }

    #[test]
    fn slow_links_stay_open_while_they_read() {
        let answers = ResponseBudget::new(BIG);
        let [silent, slow, unbuilt] = std::array::from_fn(|_| CancelToken::default());
        let _built = [&silent, &slow].map(|token| answers.reserve_unchecked(BIG / 4, token));
        let _unbuilt = answers.try_reserve(BIG / 4, &unbuilt).expect("room");
        let_time_pass(&answers);
        slow.count_written(SLOW_READER_BYTES_MIN as usize);
        answers.cancel_slow_readers();
        assert_eq!([silent, slow, unbuilt].map(|one| one.is_cancelled()), [true, false, false]);
    }
}
