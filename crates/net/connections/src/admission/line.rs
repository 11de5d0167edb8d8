//! A line of connections that wait for memory.

use std::collections::BTreeMap;
use std::task::Waker;

/// Memory that is granted to waiting connections.
///
/// The oldest and the newest connection take turns. So no connection waits for ever, and a new
/// client does not wait behind thousands of attackers, each of which has to stall first.
pub(super) struct Line {
    /// Bytes up to which requests are granted.
    max: usize,
    /// Bytes in use. The owner of the line may add some without a grant.
    pub(super) taken: usize,
    waiting: BTreeMap<Ticket, (usize, Waker)>,
    next: Ticket,
    is_turn_of_newest: bool,
}

/// A place in the line.
pub(super) type Ticket = u64;

impl Line {
    pub(super) fn new(max: usize) -> Line {
        Line { max, taken: 0, waiting: BTreeMap::new(), next: 0, is_turn_of_newest: false }
    }

    /// Returns whether `bytes` fit. A request for more than the limit fits when nothing is taken.
    fn fits(&self, bytes: usize) -> bool {
        self.taken == 0 || self.taken + bytes <= self.max
    }

    /// Takes `bytes`, or returns a place in the line. `task` is woken when they are taken.
    pub(super) fn request(&mut self, bytes: usize, task: &Waker) -> Option<Ticket> {
        if self.waiting.is_empty() && self.fits(bytes) {
            self.taken += bytes;
            return None;
        }
        self.next += 1;
        self.waiting.insert(self.next, (bytes, task.clone()));
        self.grant();
        Some(self.next)
    }

    /// Returns whether the bytes of a ticket are taken.
    pub(super) fn is_granted(&self, ticket: Ticket) -> bool {
        !self.waiting.contains_key(&ticket)
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the `bytes` of a request, or leaves the line if `ticket` still waits.
    pub(super) fn release(&mut self, ticket: Option<Ticket>, bytes: usize) {
        if ticket.and_then(|ticket| self.waiting.remove(&ticket)).is_none() {
            self.taken -= bytes;
        }
        self.grant();
    }

    fn grant(&mut self) {
        loop {
            let mut all = self.waiting.iter();
            let next = if self.is_turn_of_newest { all.next_back() } else { all.next() };
            let Some((&ticket, &(bytes, _))) = next else { return };
            if !self.fits(bytes) {
                return;
            }
            self.taken += bytes;
            self.is_turn_of_newest = !self.is_turn_of_newest;
            self.waiting.remove(&ticket).into_iter().for_each(|(_, task)| task.wake());
        }
    }
}
