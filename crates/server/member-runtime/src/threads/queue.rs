//! Bounded queue between threads, whose receiver sleeps without spinning first.
//!
//! Spinning pays when the next item is a microsecond away. Here the next item often waits for a
//! disk: with crossbeam's channels a lone put cost fifteen `sched_yield`s and a third of its CPU
//! time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Why an item was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrySendError {
    /// The bound is reached.
    Full,
    /// The receiver is gone.
    Closed,
}

/// Why no item was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecvError {
    /// No item came in time.
    Timeout,
    /// All senders are gone and the queue is empty.
    Closed,
}

struct Inner<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
    emptied: Condvar,
    bound: usize,
    senders: AtomicUsize,
    /// See [`Inbox::take_wakeup`].
    woken: Arc<AtomicBool>,
}

struct State<T> {
    items: VecDeque<T>,
    closed: bool,
    /// Number of sleeping receivers. While there is none, a send needs no wake-up.
    asleep: usize,
    blocked: usize,
}

/// The sending end.
pub(crate) struct Sender<T>(Arc<Inner<T>>);

/// Receiving end. Clones receive from one queue.
pub(crate) struct Receiver<T>(Arc<Inner<T>>);

/// Creates a queue of at most `bound` items.
pub(crate) fn bounded<T>(bound: usize) -> (Sender<T>, Receiver<T>) {
    assert!(bound > 0, "a queue without room blocks for ever");
    let state = State { items: VecDeque::new(), closed: false, asleep: 0, blocked: 0 };
    let inner = Arc::new(Inner {
        state: Mutex::new(state),
        filled: Condvar::new(),
        emptied: Condvar::new(),
        bound,
        senders: AtomicUsize::new(1),
        woken: Arc::default(),
    });
    (Sender(Arc::clone(&inner)), Receiver(inner))
}

impl<T> Sender<T> {
    /// Queues an item. Fails when the queue is full or closed.
    pub(crate) fn try_send(&self, item: T) -> Result<(), TrySendError> {
        self.try_send_unannounced(item)?;
        self.wake_if_queued();
        Ok(())
    }

    /// Queues an item like [`Sender::try_send`], but a sleeping receiver wakes only at the next
    /// [`Sender::wake_if_queued`].
    pub(crate) fn try_send_unannounced(&self, item: T) -> Result<(), TrySendError> {
        let mut state = self.0.state.lock();
        if state.closed {
            return Err(TrySendError::Closed);
        }
        if state.items.len() >= self.0.bound {
            return Err(TrySendError::Full);
        }
        state.items.push_back(item);
        Ok(())
    }

    /// Wakes a sleeping receiver if the queue is not empty.
    pub(crate) fn wake_if_queued(&self) {
        let state = self.0.state.lock();
        if !state.items.is_empty() {
            self.wake(state);
        }
    }

    /// Returns whether the receiver is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.state.lock().closed
    }

    /// Queues an item without waiting, also beyond the bound. The sender must limit such items
    /// itself. The item is dropped if the receiver is gone.
    pub(crate) fn force_send(&self, item: T) {
        self.push(self.0.state.lock(), item);
    }

    /// Like [`Sender::force_send`], but the item is received before those that wait.
    pub(crate) fn force_send_first(&self, item: T) {
        let mut state = self.0.state.lock();
        if !state.closed {
            state.items.push_front(item);
            self.wake(state);
        }
    }

    /// Like [`Sender::force_send`], but first removes the items that `item` makes obsolete, and
    /// returns them.
    pub(crate) fn send_replacing(&self, item: T, is_obsolete: impl Fn(&T) -> bool) -> Vec<T> {
        let mut state = self.0.state.lock();
        let mut removed = Vec::new();
        if state.items.iter().any(&is_obsolete) {
            let kept: Vec<T>;
            (removed, kept) = state.items.drain(..).partition(is_obsolete);
            state.items.extend(kept);
        }
        self.push(state, item);
        removed
    }

    fn push(&self, mut state: parking_lot::MutexGuard<'_, State<T>>, item: T) {
        if !state.closed {
            state.items.push_back(item);
            self.wake(state);
        }
    }

    /// Returns the number of queued items that `matches` accepts.
    pub(crate) fn count(&self, matches: impl Fn(&T) -> bool) -> usize {
        self.0.state.lock().items.iter().filter(|item| matches(item)).count()
    }

    /// Queues an item. Blocks while the queue is full, and fails only when the receiver is gone.
    pub(crate) fn send(&self, item: T) -> Result<(), TrySendError> {
        let mut state = self.0.state.lock();
        while !state.closed && state.items.len() >= self.0.bound {
            state.blocked += 1;
            self.0.emptied.wait(&mut state);
            state.blocked -= 1;
        }
        if state.closed {
            return Err(TrySendError::Closed);
        }
        state.items.push_back(item);
        self.wake(state);
        Ok(())
    }

    fn wake(&self, state: parking_lot::MutexGuard<'_, State<T>>) {
        self.0.woken.store(true, Ordering::Relaxed);
        let wake = state.asleep > 0;
        drop(state);
        if wake {
            self.0.filled.notify_one();
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Sender(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            // Notified under the lock, so that no receiver falls asleep between its check and this
            // call.
            let _state = self.0.state.lock();
            self.0.filled.notify_all();
        }
    }
}

impl<T> Receiver<T> {
    /// Returns the next item. Blocks until there is one.
    pub(crate) fn recv(&self) -> Result<T, RecvError> {
        self.recv_with(|inner, state| {
            inner.filled.wait(state);
            true
        })
    }

    /// Returns the next item. Blocks for `timeout` at most.
    pub(crate) fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvError> {
        let mut woken = true;
        self.recv_with(|inner, state| {
            let again = std::mem::replace(&mut woken, false);
            again && !inner.filled.wait_for(state, timeout).timed_out()
        })
    }

    /// Returns the next item, if there is one.
    pub(crate) fn try_recv(&self) -> Option<T> {
        let mut state = self.0.state.lock();
        let item = state.items.pop_front();
        self.wake_blocked_sender(&state);
        item
    }

    /// Returns the next item. `wait` sleeps once, and returns false if the next check is the last.
    fn recv_with(
        &self,
        mut wait: impl FnMut(&Inner<T>, &mut parking_lot::MutexGuard<'_, State<T>>) -> bool,
    ) -> Result<T, RecvError> {
        let mut state = self.0.state.lock();
        let mut may_wait = true;
        loop {
            if let Some(item) = state.items.pop_front() {
                self.wake_blocked_sender(&state);
                return Ok(item);
            }
            if self.0.senders.load(Ordering::Acquire) == 0 {
                return Err(RecvError::Closed);
            }
            if !may_wait {
                return Err(RecvError::Timeout);
            }
            state.asleep += 1;
            may_wait = wait(&self.0, &mut state);
            state.asleep -= 1;
        }
    }

    fn wake_blocked_sender(&self, state: &State<T>) {
        if state.blocked > 0 {
            self.0.emptied.notify_one();
        }
    }
}

/// The receiving end of a queue, for the thread or the simulator that runs its owner.
pub trait Inbox {
    /// Sleeps until the queue has an item, or for `timeout`. The item stays in the queue. Returns
    /// `false` if no item can come any more.
    fn wait(&self, timeout: Option<Duration>) -> bool;

    /// Returns whether the queue has no item.
    fn is_empty(&self) -> bool;

    /// Returns whether a sender would have ended [`Inbox::wait`] since the last call.
    fn take_wakeup(&self) -> bool;

    /// Returns a flag that each wake-up sets, and that [`Inbox::wait`] clears before it sleeps.
    fn wakeup_flag(&self) -> Arc<AtomicBool>;
}

impl<T> Inbox for Receiver<T> {
    fn wait(&self, timeout: Option<Duration>) -> bool {
        let has_senders = || self.0.senders.load(Ordering::Acquire) > 0;
        let mut state = self.0.state.lock();
        if state.items.is_empty() && has_senders() {
            self.0.woken.store(false, Ordering::Relaxed);
            state.asleep += 1;
            match timeout {
                // In time or not, the caller checks everything.
                Some(timeout) => _ = self.0.filled.wait_for(&mut state, timeout),
                None => self.0.filled.wait(&mut state),
            }
            state.asleep -= 1;
        }
        !state.items.is_empty() || has_senders()
    }

    fn is_empty(&self) -> bool {
        self.0.state.lock().items.is_empty()
    }

    fn take_wakeup(&self) -> bool {
        self.0.woken.load(Ordering::Relaxed) && self.0.woken.swap(false, Ordering::Relaxed)
    }

    fn wakeup_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0.woken)
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        Receiver(Arc::clone(&self.0))
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        // The queue closes with its last receiver.
        let ends = self.0.senders.load(Ordering::Acquire) + 1;
        if Arc::strong_count(&self.0) <= ends {
            let mut state = self.0.state.lock();
            state.closed = true;
            let left = std::mem::take(&mut state.items);
            self.0.emptied.notify_all();
            drop(state);
            drop(left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_come_in_order_and_the_bound_holds() {
        let (sender, receiver) = bounded(2);
        assert_eq!(sender.try_send(1), Ok(()));
        assert_eq!(sender.try_send(2), Ok(()));
        assert_eq!(sender.try_send(3), Err(TrySendError::Full));
        assert_eq!(
            (receiver.recv(), receiver.try_recv(), receiver.try_recv()),
            (Ok(1), Some(2), None)
        );
        assert_eq!(receiver.recv_timeout(Duration::from_millis(1)), Err(RecvError::Timeout));
    }

    #[test]
    fn either_end_learns_that_the_other_is_gone() {
        let (sender, receiver) = bounded(1);
        sender.send(1).expect("room");
        drop(sender);
        assert_eq!((receiver.recv(), receiver.recv()), (Ok(1), Err(RecvError::Closed)));
        let (sender, receiver) = bounded(1);
        drop(receiver);
        assert_eq!(
            (sender.send(1), sender.try_send(1)),
            (Err(TrySendError::Closed), Err(TrySendError::Closed))
        );
    }

    #[test]
    fn many_senders_and_a_full_queue_lose_nothing() {
        let (sender, receiver) = bounded(3);
        let threads: Vec<_> = (0..4)
            .map(|t| {
                let sender = sender.clone();
                std::thread::spawn(move || {
                    (0..1000).for_each(|n| sender.send(t * 1000 + n).expect("open"))
                })
            })
            .collect();
        drop(sender);
        let mut all: Vec<i32> = std::iter::from_fn(|| receiver.recv().ok()).collect();
        threads.into_iter().for_each(|t| t.join().expect("sent"));
        all.sort_unstable();
        assert_eq!(all, (0..4000).collect::<Vec<_>>());
    }

    #[test]
    fn a_sleeping_receiver_wakes_when_the_last_sender_goes() {
        let (sender, receiver) = bounded::<u8>(1);
        let waits = std::thread::spawn(move || receiver.recv());
        drop(sender);
        assert_eq!(waits.join().expect("no panic"), Err(RecvError::Closed));
    }
}
