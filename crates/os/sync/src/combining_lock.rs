//! A lock whose holder does the work of the threads that find it taken.
//!
//! This is flat combining (Hendler, Incze, Shavit, Tzafrir, 2010). A thread first makes its input
//! available, for example in a queue, and then calls [`CombiningLock::combine`]. A *pass* processes
//! all available input. One thread, the *owner*, runs the passes that the others leave to it.

use std::ops::ControlFlow;

use crate::primitives::{Mutex, MutexGuard};

/// Protects state that any thread with new input may update.
pub struct CombiningLock<T> {
    state: Mutex<T>,
    /// Whether input has arrived that the holder may have missed. Held while `state` is tried or
    /// released, so that a thread either gets the state or is noticed by its holder.
    needs_recheck: Mutex<bool>,
}

/// The result of [`CombiningLock::run_owner_pass`].
#[must_use]
pub struct PassOutcome<R> {
    /// What the pass returned.
    pub result: R,
    /// Whether the owner must run another pass before it sleeps.
    pub needs_recheck: bool,
}

impl<T> CombiningLock<T> {
    /// Creates a lock around `state`.
    pub fn new(state: T) -> CombiningLock<T> {
        CombiningLock { state: Mutex::new(state), needs_recheck: Mutex::new(false) }
    }

    /// Ensures that some thread sees the caller's input, without waiting for a running pass.
    ///
    /// Calls `wake_owner` if `pass` breaks, or if input is still arriving after `passes_max` passes.
    pub fn combine(
        &self,
        passes_max: usize,
        mut pass: impl FnMut(&mut T) -> ControlFlow<()>,
        wake_owner: impl FnOnce(),
    ) {
        for _ in 0..passes_max {
            let Some(mut state) = self.lock_or_request_recheck() else { return };
            let control = pass(&mut state);
            let has_new_input = self.unlock(state);
            if control.is_break() {
                break;
            }
            if !has_new_input {
                return;
            }
        }

        wake_owner();
    }

    /// Waits for the lock, and runs one pass.
    pub fn run_owner_pass<R>(&self, pass: impl FnOnce(&mut T) -> R) -> PassOutcome<R> {
        let mut state = self.state.lock();
        *self.needs_recheck.lock() = false;
        let result = pass(&mut state);
        PassOutcome { result, needs_recheck: self.unlock(state) }
    }

    /// Requests another pass after the current one.
    pub fn request_recheck(&self) {
        *self.needs_recheck.lock() = true;
    }

    /// Locks the state for setup, inspection or teardown. Input that arrives in the meantime is not
    /// processed until the next pass.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.state.lock()
    }

    fn lock_or_request_recheck(&self) -> Option<MutexGuard<'_, T>> {
        let mut needs_recheck = self.needs_recheck.lock();
        let state = self.state.try_lock();
        *needs_recheck = state.is_none();
        state
    }

    /// Releases the state, and returns whether another pass is needed.
    fn unlock(&self, state: MutexGuard<'_, T>) -> bool {
        let needs_recheck = self.needs_recheck.lock();
        drop(state);
        *needs_recheck
    }
}
