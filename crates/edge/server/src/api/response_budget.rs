//! Memory budget for large responses, shared by all shards.
//!
//! A response is built completely before it is sent, and then stays in memory until its client has
//! read it. So each large response reserves its bytes before it is built. A call without a
//! reservation waits. While calls wait, connections that have been reading one response for more
//! than 30 seconds are closed. Small responses, which are nearly all, need no reservation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_grpc::{Code, Status};
use mainstay_net::CancelToken;
use mainstay_types::limits::{LARGE_RESPONSE_BYTES, LARGE_RESPONSES_BYTES_MAX};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Time that a client has to read a large response while other calls wait for memory.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a waiting call closes the connections of slow readers.
const SLOW_READER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The budget. Two shards that reserve at the same moment may exceed it once. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    max: usize,
    state: Mutex<State>,
    /// Notified when a reservation is returned.
    freed: Notify,
    /// Limits how many large responses are built at the same time.
    build_permits: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct State {
    taken: usize,
    /// Reservations by number, so in the order in which they were made.
    large: BTreeMap<u64, LargeResponse>,
    next: u64,
}

#[derive(Debug)]
struct LargeResponse {
    since: Instant,
    bytes: usize,
    cancel: CancelToken,
}

/// Reservation for one response. Dropped, and so returned, with the last byte of the response.
#[derive(Debug)]
pub(crate) struct ResponseReservation {
    budget: ResponseBudget,
    number: u64,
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
        let turns = Arc::new(Semaphore::new(builds_max()));
        ResponseBudget(Arc::new(Inner {
            max,
            state: Mutex::default(),
            freed: Notify::new(),
            build_permits: turns,
        }))
    }

    /// Waits for permission to build a large response, which lasts until the permit is dropped. One
    /// core stays free for small requests.
    pub(crate) async fn build_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed. If it were, no call would have to wait.
        Arc::clone(&self.0.build_permits).acquire_owned().await.ok()
    }

    /// Reserves about `bytes` for a response on the connection of `cancel_token`, and waits up to
    /// `timeout` for them. Returns `None` for a small response.
    ///
    /// # Errors
    /// `ResourceExhausted` when the time is up.
    pub(crate) async fn reserve(
        &self,
        bytes: usize,
        cancel_token: &CancelToken,
        timeout: Duration,
    ) -> Result<Option<ResponseReservation>, Status> {
        if bytes < LARGE_RESPONSE_BYTES {
            return Ok(None);
        }
        let begun = Instant::now();
        loop {
            let freed = self.0.freed.notified();
            if let Some(keep) = self.try_reserve(bytes, cancel_token) {
                return Ok(Some(keep));
            }
            if begun.elapsed() >= timeout {
                let text = "mainstay: too many large answers are under way, try again";
                return Err(Status::new(Code::ResourceExhausted, text));
            }
            // The budget is checked again after a notification and after a timeout.
            let _ = tokio::time::timeout(SLOW_READER_CHECK_INTERVAL.min(timeout), freed).await;
            self.cancel_slow_readers();
        }
    }

    /// Reserves memory for a response that is already built, and larger than estimated. Ignores the
    /// limit.
    pub(crate) fn reserve_unchecked(
        &self,
        bytes: usize,
        cancel_token: &CancelToken,
    ) -> Option<ResponseReservation> {
        (bytes >= LARGE_RESPONSE_BYTES).then(|| self.put(bytes, cancel_token))
    }

    /// Reserves `bytes` if they fit. A response larger than the whole budget is admitted when no
    /// other one is in memory.
    fn try_reserve(&self, bytes: usize, cancel_token: &CancelToken) -> Option<ResponseReservation> {
        let taken = self.0.state.lock().taken;
        let fits = taken == 0 || taken.saturating_add(bytes) <= self.0.max;
        fits.then(|| self.put(bytes, cancel_token))
    }

    fn put(&self, bytes: usize, cancel_token: &CancelToken) -> ResponseReservation {
        let mut state = self.0.state.lock();
        let number = state.next;
        state.next += 1;
        state.taken += bytes;
        let large = LargeResponse { since: Instant::now(), bytes, cancel: cancel_token.clone() };
        state.large.insert(number, large);
        ResponseReservation { budget: self.clone(), number }
    }

    fn cancel_slow_readers(&self) {
        for large in self.0.state.lock().large.values() {
            if large.since.elapsed() >= READ_TIMEOUT {
                large.cancel.cancel();
            }
        }
    }
}

impl ResponseReservation {
    /// Corrects the reservation to the final size of the response.
    pub(crate) fn resize(&self, bytes: usize) {
        let mut state = self.budget.0.state.lock();
        let Some(large) = state.large.get_mut(&self.number) else { return };
        let before = std::mem::replace(&mut large.bytes, bytes);
        state.taken = state.taken - before + bytes;
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        let mut state = self.budget.0.state.lock();
        if let Some(large) = state.large.remove(&self.number) {
            state.taken -= large.bytes;
        }
        drop(state);
        self.budget.0.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BIG: usize = 10 * LARGE_RESPONSE_BYTES;

    fn is_cancelled(cancel_token: &CancelToken) -> bool {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(cancel_token.run_until_cancelled(std::future::ready(()))).is_none()
    }

    #[tokio::test(flavor = "current_thread")]
    async fn large_responses_wait_for_memory() {
        let (answers, cancel_token) = (ResponseBudget::new(BIG), CancelToken::default());
        let room = |bytes| answers.reserve(bytes, &cancel_token, mainstay_testing::TIMEOUT);
        assert!(room(1).await.expect("small").is_none());
        let alone = room(3 * BIG).await.expect("alone").expect("large");
        let waited = answers.reserve(BIG, &cancel_token, Duration::from_millis(50)).await;
        assert_eq!(waited.map(drop).expect_err("no room").code, Code::ResourceExhausted);
        let (next, ()) = tokio::join!(room(BIG), async {
            tokio::task::yield_now().await;
            drop(alone);
        });
        let next = next.expect("room").expect("large");
        next.resize(BIG / 2);
        let other = room(BIG / 2).await.expect("room");
        drop((next, other));
        let state = answers.0.state.lock();
        assert_eq!((state.taken, state.large.len()), (0, 0));
    }

    #[test]
    fn slow_readers_are_closed_while_others_wait() {
        let (answers, slow, quick) =
            (ResponseBudget::new(BIG), CancelToken::default(), CancelToken::default());
        let _one = answers.try_reserve(BIG / 2, &slow).expect("room");
        let _other = answers.try_reserve(BIG / 2, &quick).expect("room");
        let earlier =
            Instant::now().checked_sub(READ_TIMEOUT).expect("the machine runs for longer");
        answers.0.state.lock().large.get_mut(&0).expect("it is there").since = earlier;
        answers.cancel_slow_readers();
        assert!(is_cancelled(&slow));
        assert!(!is_cancelled(&quick));
    }
}
