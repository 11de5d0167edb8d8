//! Limit for the commands of all streams that wait for the watch thread.
//!
//! A limit for each stream is not enough, because the commands of a closed stream stay queued.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_types::limits::{WATCH_COMMAND_OVERHEAD_BYTES, WATCH_COMMANDS_BYTES_MAX};
use mainstay_watch::StreamId;
use parking_lot::Mutex;

use super::outbox::Outbox;

/// Counts the bytes of queued commands, and knows the streams that wait for space.
#[derive(Default)]
pub(super) struct CommandBudget {
    bytes: AtomicUsize,
    waiting: Mutex<BTreeMap<StreamId, Arc<Outbox>>>,
}

/// The share of one queued command, returned on drop.
pub(super) struct Reservation {
    budget: Arc<CommandBudget>,
    bytes: usize,
}

impl CommandBudget {
    /// Returns whether another command may be queued. The last one may exceed the limit.
    pub(super) fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::SeqCst) < WATCH_COMMANDS_BYTES_MAX
    }

    /// Like [`CommandBudget::has_capacity`]. After `false`, the task of `outbox` is woken once
    /// there is space.
    pub(super) fn has_capacity_or_wakes(&self, stream: StreamId, outbox: &Arc<Outbox>) -> bool {
        if self.has_capacity() {
            return true;
        }
        self.waiting.lock().insert(stream, Arc::clone(outbox));
        // The queue may have drained before the stream was listed.
        self.has_capacity()
    }

    /// Forgets a closed stream.
    pub(super) fn remove(&self, stream: StreamId) {
        self.waiting.lock().remove(&stream);
    }

    /// Counts a command whose keys have `key_bytes`.
    pub(super) fn reserve(self: &Arc<Self>, key_bytes: usize) -> Reservation {
        let bytes = WATCH_COMMAND_OVERHEAD_BYTES + key_bytes;
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        Reservation { budget: Arc::clone(self), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // Waking at half of the limit keeps each command from waking all streams.
        const WAKE_BELOW: usize = WATCH_COMMANDS_BYTES_MAX / 2;
        let before = self.budget.bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        if before >= WAKE_BELOW && before - self.bytes < WAKE_BELOW {
            let waiting = std::mem::take(&mut *self.budget.waiting.lock());
            waiting.into_values().for_each(|outbox| outbox.wake_task());
        }
    }
}
