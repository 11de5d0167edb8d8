//! Lets a thread that releases a resource skip the lock of the wait queues while they are empty.
//!
//! A waiter announces itself, and then checks the resource again. A releaser returns the resource,
//! and then checks for waiters. The two fences ensure that at least one of them sees the other.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use crate::primitives::{AtomicUsize, fence};

/// The lengths of `N` wait queues, readable without locking them.
#[derive(Debug)]
pub struct WaiterCounts<const N: usize>([AtomicUsize; N]);

impl<const N: usize> Default for WaiterCounts<N> {
    fn default() -> WaiterCounts<N> {
        WaiterCounts(std::array::from_fn(|_| AtomicUsize::new(0)))
    }
}

impl<const N: usize> WaiterCounts<N> {
    /// Records the length of a queue, whose lock the caller holds. After adding a waiter, the
    /// caller must check the resource again.
    pub fn set(&self, queue_index: usize, count: usize) {
        self.0[queue_index].store(count, Relaxed);
        fence(SeqCst); // Orders the announcement before the check of the resource.
    }

    /// Returns a recent length of a queue.
    pub fn get(&self, queue_index: usize) -> usize {
        self.0[queue_index].load(Relaxed)
    }

    /// Returns whether a queue that `is_affected` has a waiter that may have missed the caller's
    /// release of the resource.
    pub fn has_waiters_after_release(&self, is_affected: impl Fn(usize) -> bool) -> bool {
        fence(SeqCst); // Orders the release before the check for waiters.
        (0..N).any(|queue_index| is_affected(queue_index) && self.get(queue_index) > 0)
    }
}
