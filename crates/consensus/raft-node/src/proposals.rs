//! Proposals that wait: for a leader, for the end of a leadership transfer, or for room in the
//! backlog of unapplied entries.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstay_raft::{ConfChange, Entry, Message};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;

/// Content of a proposal.
#[derive(Debug)]
pub(crate) enum Proposal {
    Data(Bytes),
    Change(ConfChange),
}

impl Proposal {
    pub(crate) fn memory_bytes(&self) -> u64 {
        let (Proposal::Data(data) | Proposal::Change(ConfChange { context: data, .. })) = self;
        data.len() as u64 + ITEM_OVERHEAD_BYTES
    }
}

/// Forwarded proposals: a follower's, or our own that did not reach the leader.
#[derive(Debug)]
pub(crate) struct Forwarded {
    pub(crate) message: Message,
    /// First tick at which the current leader may get them again.
    pub(crate) retry_at: u64,
}

impl Forwarded {
    pub(crate) fn memory_bytes(&self) -> u64 {
        ITEM_OVERHEAD_BYTES + self.message.entries.iter().map(Entry::memory_bytes).sum::<u64>()
    }
}

/// Queue with a limit in bytes, whose items expire in their order.
#[derive(Debug)]
pub(crate) struct WaitQueue<T> {
    /// Each item with the tick at which it expires, and its bytes.
    items: VecDeque<(u64, u64, T)>,
    bytes: u64,
    bytes_max: u64,
}

impl<T> WaitQueue<T> {
    pub(crate) fn new(bytes_max: u64) -> WaitQueue<T> {
        WaitQueue { items: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds an item. Returns `false` if the queue is full.
    #[must_use]
    pub(crate) fn push(&mut self, item: T, bytes: u64, expires_at: u64) -> bool {
        let has_room = self.bytes < self.bytes_max;
        if has_room {
            self.bytes += bytes;
            self.items.push_back((expires_at, bytes, item));
        }
        has_room
    }

    /// Returns the oldest item, with the tick at which it expires.
    pub(crate) fn front(&self) -> Option<(u64, &T)> {
        self.items.front().map(|(expires_at, _, item)| (*expires_at, item))
    }

    /// Removes the items for which `is_kept` is false.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(&T) -> bool) {
        self.items.retain(|(_, _, item)| is_kept(item));
        self.bytes = self.items.iter().map(|(_, bytes, _)| bytes).sum();
    }

    /// Removes the oldest item if it expires at `tick` or before.
    pub(crate) fn pop_until(&mut self, tick: u64) -> Option<T> {
        let (_, bytes, item) = self.items.pop_front_if(|(expires_at, ..)| *expires_at <= tick)?;
        self.bytes -= bytes;
        Some(item)
    }
}
