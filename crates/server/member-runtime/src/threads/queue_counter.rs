//! Counts the items, bytes or users of a queue.
//!
//! # Invariants
//!
//! A counter never underflows: an amount is added before its item is queued, and subtracted once.
//! A counter that had wrapped around would make its queue appear full forever.

use std::sync::atomic::{AtomicUsize, Ordering};

/// An atomic counter with checked subtraction. Callers choose the memory ordering, because some
/// counters also order other accesses.
#[derive(Default)]
pub(crate) struct QueueCounter(AtomicUsize);

impl QueueCounter {
    pub(crate) fn new(value: usize) -> QueueCounter {
        QueueCounter(AtomicUsize::new(value))
    }

    #[inline]
    pub(crate) fn load(&self, ordering: Ordering) -> usize {
        self.0.load(ordering)
    }

    /// Adds `amount`, and returns the previous value.
    #[inline]
    pub(crate) fn add(&self, amount: usize, ordering: Ordering) -> usize {
        self.0.fetch_add(amount, ordering)
    }

    /// Subtracts `amount`, and returns the previous value. Panics if that is less than `amount`.
    #[inline]
    #[track_caller]
    pub(crate) fn subtract(&self, amount: usize, ordering: Ordering) -> usize {
        let previous = self.0.fetch_sub(amount, ordering);
        assert!(
            amount <= previous,
            "a queue counter never underflows, but {amount} was subtracted from {previous}"
        );
        previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "never underflows, but 1 was subtracted from 0")]
    fn subtracting_more_than_was_added_panics() {
        let counter = QueueCounter::default();
        counter.add(2, Ordering::Relaxed);
        counter.subtract(2, Ordering::Relaxed);
        counter.subtract(1, Ordering::Relaxed);
    }
}
