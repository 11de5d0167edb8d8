//! A bounded queue between threads whose receiver sleeps without spinning first.
//!
//! Spinning pays off when the next item is a microsecond away, but here it often depends on disk
//! I/O. With crossbeam's channels, a single put spent a third of its CPU time on fifteen calls to
//! `sched_yield`. Senders never wait for capacity.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::primitives::{Arc, Condvar, Mutex, MutexGuard};

/// Records that a receiver was woken. Only the watchdog and the simulator read it.
pub type WakeupFlag = std::sync::Arc<AtomicBool>;

/// Why an item was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrySendError {
    /// The queue is at capacity.
    Full,
    /// All receivers have been dropped.
    Closed,
}

/// Why no item was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecvError {
    /// No item arrived before the timeout.
    Timeout,
    /// All senders have been dropped and the queue is empty.
    Closed,
}

struct SharedQueue<T> {
    state: Mutex<QueueState<T>>,
    not_empty: Condvar,
    capacity: usize,
    wakeup_flag: WakeupFlag,
}

struct QueueState<T> {
    items: VecDeque<T>,
    sender_count: usize,
    receiver_count: usize,
    /// See [`Inbox::interrupter`].
    is_interrupted: bool,
}

impl<T> QueueState<T> {
    fn is_closed(&self) -> bool {
        self.receiver_count == 0
    }

    /// Returns whether a receiver has nothing to do but wait for a sender.
    fn is_idle(&self) -> bool {
        self.items.is_empty() && self.sender_count > 0
    }
}

/// The sending half of a queue.
pub struct Sender<T>(Arc<SharedQueue<T>>);

/// The receiving half of a queue. Clones share the queue, and each item goes to one of them.
pub struct Receiver<T>(Arc<SharedQueue<T>>);

/// Creates a queue of at most `capacity` items.
///
/// # Panics
/// Panics if `capacity` is zero.
pub fn bounded<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    assert!(capacity > 0, "a queue with zero capacity would reject every item");

    let state = QueueState {
        items: VecDeque::new(),
        sender_count: 1,
        receiver_count: 1,
        is_interrupted: false,
    };
    let queue = Arc::new(SharedQueue {
        state: Mutex::new(state),
        not_empty: Condvar::new(),
        capacity,
        wakeup_flag: WakeupFlag::default(),
    });
    (Sender(Arc::clone(&queue)), Receiver(queue))
}

impl<T> Sender<T> {
    /// Queues an item.
    ///
    /// # Errors
    /// Fails if the queue is full or closed.
    pub fn try_send(&self, item: T) -> Result<(), TrySendError> {
        self.try_send_without_wakeup(item)?;
        self.wake_if_queued();
        Ok(())
    }

    /// Queues an item like [`Sender::try_send`], but a sleeping receiver wakes only at the next
    /// [`Sender::wake_if_queued`].
    ///
    /// # Errors
    /// Fails if the queue is full or closed.
    pub fn try_send_without_wakeup(&self, item: T) -> Result<(), TrySendError> {
        self.try_send_with_reserve(item, 0)
    }

    /// Like [`Sender::try_send_without_wakeup`], but may exceed the capacity by `reserve` items.
    ///
    /// # Errors
    /// Fails if the queue is full or closed.
    pub fn try_send_with_reserve(&self, item: T, reserve: usize) -> Result<(), TrySendError> {
        let mut state = self.0.state.lock();
        if state.is_closed() {
            return Err(TrySendError::Closed);
        }
        if state.items.len() >= self.0.capacity.saturating_add(reserve) {
            return Err(TrySendError::Full);
        }

        state.items.push_back(item);
        Ok(())
    }

    /// Wakes a sleeping receiver if the queue is not empty.
    pub fn wake_if_queued(&self) {
        let state = self.0.state.lock();
        if !state.items.is_empty() {
            self.wake_receiver(state);
        }
    }

    /// Returns whether all receivers have been dropped.
    pub fn is_closed(&self) -> bool {
        self.0.state.lock().is_closed()
    }

    /// Queues an item even if the queue is full. The caller must limit the
    /// number of such items. The item is dropped if the queue is closed.
    pub fn force_send(&self, item: T) {
        self.push(self.0.state.lock(), item);
    }

    /// Like [`Sender::force_send`], but puts the item at the front of the queue.
    pub fn force_send_first(&self, item: T) {
        let mut state = self.0.state.lock();
        if !state.is_closed() {
            state.items.push_front(item);
            self.wake_receiver(state);
        }
    }

    /// Like [`Sender::force_send`], but first removes the items that `item` makes obsolete, and
    /// returns them.
    pub fn send_replacing(&self, item: T, is_obsolete: impl Fn(&T) -> bool) -> Vec<T> {
        let mut state = self.0.state.lock();
        let mut obsolete_items = Vec::new();
        if state.items.iter().any(&is_obsolete) {
            for queued_item in std::mem::take(&mut state.items) {
                if is_obsolete(&queued_item) {
                    obsolete_items.push(queued_item);
                } else {
                    state.items.push_back(queued_item);
                }
            }
        }

        self.push(state, item);
        obsolete_items
    }

    fn push(&self, mut state: MutexGuard<'_, QueueState<T>>, item: T) {
        if state.is_closed() {
            // Unlock first, because the item's destructor may use the queue.
            drop(state);
            return;
        }

        state.items.push_back(item);
        self.wake_receiver(state);
    }

    /// Returns the number of queued items that satisfy `predicate`.
    pub fn count(&self, predicate: impl Fn(&T) -> bool) -> usize {
        self.0.state.lock().items.iter().filter(|item| predicate(item)).count()
    }

    fn wake_receiver(&self, state: MutexGuard<'_, QueueState<T>>) {
        self.0.wakeup_flag.store(true, Ordering::Relaxed);
        drop(state);
        self.0.not_empty.notify_one();
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        self.0.state.lock().sender_count += 1;
        Sender(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.sender_count -= 1;
        if state.sender_count == 0 {
            self.0.not_empty.notify_all();
        }
    }
}

impl<T> Receiver<T> {
    /// Returns the next item. Blocks until there is one.
    ///
    /// # Errors
    /// Fails if the queue is empty and all senders have been dropped.
    pub fn recv(&self) -> Result<T, RecvError> {
        let mut state = self.0.state.lock();
        while state.is_idle() {
            self.0.not_empty.wait(&mut state);
        }
        state.items.pop_front().ok_or(RecvError::Closed)
    }

    /// Returns the next item, blocking for at most `timeout`.
    ///
    /// # Errors
    /// Fails after the timeout, or if the queue is empty and all senders have been dropped.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvError> {
        let mut state = self.0.state.lock();
        self.0.not_empty.wait_while_for(&mut state, |state| state.is_idle(), timeout);
        if state.is_idle() {
            return Err(RecvError::Timeout);
        }
        state.items.pop_front().ok_or(RecvError::Closed)
    }

    /// Returns the next item, if there is one.
    pub fn try_recv(&self) -> Option<T> {
        self.0.state.lock().items.pop_front()
    }
}

/// A type-erased receiver, which lets a thread or the simulator wait for input.
pub trait Inbox {
    /// Sleeps until the queue has an item, or for `timeout`, but may return earlier. The item stays
    /// in the queue. Returns `false` if the queue is empty and all senders have been dropped.
    fn wait(&self, timeout: Option<Duration>) -> bool;

    /// Returns a function that makes the current or the next [`Inbox::wait`] return.
    fn interrupter(&self) -> Box<dyn Fn() + Send + Sync>;

    /// Returns whether the queue is empty.
    fn is_empty(&self) -> bool;

    /// Returns whether a sender has signaled a wakeup since the last call, and clears the flag.
    fn take_wakeup(&self) -> bool;

    /// Returns a flag that each wake-up sets, and that [`Inbox::wait`] clears before it sleeps.
    fn wakeup_flag(&self) -> WakeupFlag;
}

impl<T: Send + 'static> Inbox for Receiver<T> {
    fn wait(&self, timeout: Option<Duration>) -> bool {
        let mut state = self.0.state.lock();
        if state.is_idle() && !state.is_interrupted {
            self.0.wakeup_flag.store(false, Ordering::Relaxed);
            match timeout {
                // The caller rechecks its queue and deadlines whether or not the wait timed out.
                Some(timeout) => _ = self.0.not_empty.wait_for(&mut state, timeout),
                None => self.0.not_empty.wait(&mut state),
            }
        }

        state.is_interrupted = false;
        !state.items.is_empty() || state.sender_count > 0
    }

    fn interrupter(&self) -> Box<dyn Fn() + Send + Sync> {
        let queue = Arc::clone(&self.0);
        Box::new(move || {
            queue.state.lock().is_interrupted = true;
            queue.not_empty.notify_all();
        })
    }

    fn is_empty(&self) -> bool {
        self.0.state.lock().items.is_empty()
    }

    fn take_wakeup(&self) -> bool {
        self.0.wakeup_flag.load(Ordering::Relaxed)
            && self.0.wakeup_flag.swap(false, Ordering::Relaxed)
    }

    fn wakeup_flag(&self) -> WakeupFlag {
        WakeupFlag::clone(&self.0.wakeup_flag)
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        self.0.state.lock().receiver_count += 1;
        Receiver(Arc::clone(&self.0))
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.receiver_count -= 1;
        if state.is_closed() {
            // Dropping the items closes their reply channels, which releases the waiting callers.
            let unreceived_items = std::mem::take(&mut state.items);
            drop(state);
            drop(unreceived_items);
        }
    }
}
