//! Memory limit for the incomplete request messages of a shard.
//!
//! Clients may send such messages before they authenticate. When the memory is used up, the oldest
//! incomplete message is dropped and its request fails. Messages of honest clients are complete
//! within moments. Only a client that sends a byte every few seconds is affected.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use mainstay_grpc::{Code, Status};

/// Minimum time before an incomplete message is dropped.
const REVOCABLE_AFTER: Duration = Duration::from_secs(1);

/// Memory budget of a shard. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ByteBudget(Rc<Inner>);

struct Inner {
    max: usize,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    taken: usize,
    /// Reservations by number, so the oldest first.
    reservations: BTreeMap<u64, ReservationState>,
    next: u64,
}

struct ReservationState {
    since: Instant,
    bytes: usize,
    waker: Option<Waker>,
}

/// Memory reservation of one request, returned on drop.
pub(crate) struct Reservation {
    budget: ByteBudget,
    /// `None` while nothing is reserved.
    number: Option<u64>,
}

impl ByteBudget {
    /// Makes a budget of `max` bytes.
    pub(crate) fn new(max: usize) -> ByteBudget {
        ByteBudget(Rc::new(Inner { max, state: RefCell::default() }))
    }

    pub(crate) fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), number: None }
    }

    /// Keeps the current reservations from becoming revocable while a test stalls.
    #[cfg(test)]
    pub(crate) fn stop_aging(&self) {
        for holder in self.0.state.borrow_mut().reservations.values_mut() {
            holder.since += mainstay_testing::TIMEOUT;
        }
    }
}

impl State {
    fn remove(&mut self, number: u64) -> Option<ReservationState> {
        let holder = self.reservations.remove(&number)?;
        self.taken -= holder.bytes;
        Some(holder)
    }

    /// Revokes the oldest reservations until at most `most` bytes are taken. Returns whether that
    /// succeeded.
    fn revoke_oldest(&mut self, most: usize, except: Option<u64>) -> bool {
        while self.taken > most {
            let others = self.reservations.iter().filter(|(number, _)| Some(**number) != except);
            let Some((&first, holder)) = others.take(1).next() else { return false };
            if holder.since.elapsed() < REVOCABLE_AFTER {
                return false;
            }
            if let Some(waker) = self.remove(first).and_then(|holder| holder.waker) {
                waker.wake();
            }
        }
        true
    }
}

fn exhausted() -> Status {
    let text = "mainstay: too many request bodies are being read, try again";
    Status::new(Code::ResourceExhausted, text)
}

impl Reservation {
    /// Changes the reservation to `bytes`.
    ///
    /// # Errors
    /// `ResourceExhausted` if the budget is used up or the reservation was revoked.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        let mut state = self.budget.0.state.borrow_mut();
        let before = match self.number {
            None => 0,
            Some(number) => state.reservations.get(&number).ok_or_else(exhausted)?.bytes,
        };
        if bytes == 0 {
            self.number.take().map(|number| state.remove(number));
            return Ok(());
        }
        if bytes > before {
            let most = self.budget.0.max.checked_sub(bytes - before).ok_or_else(exhausted)?;
            if !state.revoke_oldest(most, self.number) {
                return Err(exhausted());
            }
        }
        state.taken = state.taken - before + bytes;
        match self.number.and_then(|number| state.reservations.get_mut(&number)) {
            Some(holder) => holder.bytes = bytes,
            None => {
                let number = state.next;
                state.next += 1;
                state
                    .reservations
                    .insert(number, ReservationState { since: Instant::now(), bytes, waker: None });
                self.number = Some(number);
            }
        }
        Ok(())
    }

    /// Ready once the reservation was revoked.
    pub(crate) fn poll_revoked(&self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(number) = self.number else { return Poll::Pending };
        match self.budget.0.state.borrow_mut().reservations.get_mut(&number) {
            None => Poll::Ready(exhausted()),
            Some(holder) => {
                if !holder.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                    holder.waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
        }
    }

    /// Waits until the reservation is revoked.
    pub(crate) async fn revoked(&self) -> Status {
        poll_fn(|cx| self.poll_revoked(cx)).await
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.budget.0.state.borrow_mut().remove(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn age(room: &ByteBudget) {
        for holder in room.0.state.borrow_mut().reservations.values_mut() {
            let earlier = Instant::now().checked_sub(REVOCABLE_AFTER);
            holder.since = earlier.expect("the machine runs for longer");
        }
    }

    #[test]
    fn reservations_are_returned() {
        let room = ByteBudget::new(10);
        let (mut one, mut other) = (room.reservation(), room.reservation());
        one.resize(6).expect("room");
        room.stop_aging();
        assert!(other.resize(5).is_err());
        other.resize(4).expect("room");
        one.resize(2).expect("less always fits");
        drop(other);
        one.resize(10).expect("room again");
        assert!(one.resize(11).is_err(), "more than there is");
        drop(one);
        let state = room.0.state.borrow();
        assert_eq!((state.taken, state.reservations.len()), (0, 0));
    }

    #[test]
    fn oldest_reservation_is_revoked() {
        let room = ByteBudget::new(10);
        let (mut first, mut second, mut third) =
            (room.reservation(), room.reservation(), room.reservation());
        first.resize(4).expect("room");
        second.resize(4).expect("room");
        room.stop_aging();
        assert!(third.resize(5).is_err(), "nobody has held for long");
        age(&room);
        third.resize(5).expect("the first gives up");
        assert!(first.resize(4).is_err(), "and is told");
        second.resize(5).expect("room");
        age(&room);
        second.resize(6).expect("its own room is not taken from it");
        assert!(third.resize(1).is_err());
        drop((first, second, third));
        assert_eq!(room.0.state.borrow().taken, 0);
    }
}
