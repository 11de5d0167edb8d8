//! The queue in which the operations of a volume wait for their latency, or for the end of a hang.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// A handle to the queue, and to the thread that finishes its operations when they are due.
#[derive(Clone, Default)]
pub(crate) struct DelayQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    state_changed: Condvar,
}

#[derive(Default)]
struct State {
    latency: Duration,
    is_hung: bool,
    is_closed: bool,
    operation_count: u64,
    /// The oldest comes first. All have the same latency, so it is also the first to be due.
    pending: VecDeque<Operation>,
}

struct Operation {
    began_at: Instant,
    finish: Box<dyn FnOnce() + Send>,
}

impl DelayQueue {
    /// Creates a queue without latency, and starts its thread.
    pub(crate) fn start() -> io::Result<DelayQueue> {
        let queue = DelayQueue::default();
        let thread_queue = queue.clone();
        thread::Builder::new().name("volume-delay".into()).spawn(move || thread_queue.run())?;
        Ok(queue)
    }

    /// Begins an operation, and calls `finish` when it is due.
    pub(crate) fn begin(&self, finish: impl FnOnce() + Send + 'static) {
        let mut state = self.0.state.lock();
        state.operation_count += 1;
        if state.latency.is_zero() && !state.is_hung {
            drop(state);
            return finish();
        }

        state.pending.push_back(Operation { began_at: Instant::now(), finish: Box::new(finish) });
        self.0.state_changed.notify_one();
    }

    pub(crate) fn set_latency(&self, latency: Duration) {
        self.update(|state| state.latency = latency);
    }

    pub(crate) fn set_hung(&self, is_hung: bool) {
        self.update(|state| state.is_hung = is_hung);
    }

    /// Ends the thread.
    pub(crate) fn close(&self) {
        self.update(|state| state.is_closed = true);
    }

    pub(crate) fn operation_count(&self) -> u64 {
        self.0.state.lock().operation_count
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.0.state.lock().pending.len()
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.0.state.lock());
        self.0.state_changed.notify_one();
    }

    fn run(&self) {
        let mut state = self.0.state.lock();
        while !state.is_closed {
            let oldest = state.pending.front().filter(|_| !state.is_hung);
            let Some(due_at) = oldest.map(|operation| operation.began_at + state.latency) else {
                self.0.state_changed.wait(&mut state);
                continue;
            };

            if Instant::now() < due_at {
                self.0.state_changed.wait_until(&mut state, due_at);
            } else if let Some(operation) = state.pending.pop_front() {
                MutexGuard::unlocked(&mut state, operation.finish);
            }
        }
    }
}
