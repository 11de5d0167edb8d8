//! Queues for proposals that are waiting for a leader, for a leadership transfer to finish, or for
//! space in the backlog of unapplied entries.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstay_raft::{ConfChange, Entry, EntryKind, Message};
use mainstay_types::Index;
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;

/// The window and the backlog for maintenance, each of which holds about 1,700 compactions or alarms.
/// It needs a limit because clients can request maintenance too.
pub const MAINTENANCE_BYTES_MAX: u64 = 256 << 10;

/// Moves the maintenance among the forwarded proposals in `message` to a message of its own.
pub fn take_maintenance(
    message: &mut Message,
    is_maintenance: fn(&[u8]) -> bool,
) -> Option<Message> {
    take_entries(message, |entry| entry.kind != EntryKind::Normal || is_maintenance(&entry.data))
}

/// Moves the selected proposals in `message` to a message of their own.
pub(crate) fn take_entries(
    message: &mut Message,
    is_selected: impl Fn(&Entry) -> bool,
) -> Option<Message> {
    let entries: Vec<Entry> = message
        .entries
        .extract_if(.., |entry| is_selected(entry))
        // A slice would keep the buffer of the whole message alive.
        .map(|entry| Entry { data: Bytes::copy_from_slice(&entry.data), ..entry })
        .collect();
    (!entries.is_empty()).then(|| Message { entries, ..message.clone() })
}

/// A class of proposals that wait only for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Membership changes, which count toward the backlog of maintenance.
    Membership,
    Maintenance,
    Writes,
}

impl Lane {
    /// All lanes, in the order in which they are served.
    pub(crate) const ALL: [Lane; 3] = [Lane::Membership, Lane::Maintenance, Lane::Writes];
}

/// The proposals of one lane that Raft cannot accept yet.
#[derive(Clone, Debug, Hash)]
pub(crate) struct LaneQueues {
    pub(crate) local: WaitQueue<LocalProposal>,
    /// The local proposals that wait for this member to become available, or to be turned away.
    /// They count toward the limit of `local`, to which they may return.
    pub(crate) held: WaitQueue<LocalProposal>,
    pub(crate) forwarded: WaitQueue<ForwardedProposals>,
}

impl LaneQueues {
    pub(crate) fn new(local_bytes_max: u64, forwarded_bytes_max: u64) -> LaneQueues {
        LaneQueues {
            local: WaitQueue::new(local_bytes_max),
            held: WaitQueue::new(local_bytes_max),
            forwarded: WaitQueue::new(forwarded_bytes_max),
        }
    }

    /// Returns the size of the queued and the held local proposals.
    pub(crate) fn local_bytes(&self) -> u64 {
        self.local.bytes() + self.held.bytes()
    }

    /// Queues a new local proposal. Returns `false` if there is no room for it.
    #[must_use]
    pub(crate) fn push_local(&mut self, proposal: LocalProposal) -> bool {
        let bytes = proposal.memory_bytes();
        let expires_at = proposal.expires_at;
        self.has_room_for_local() && self.local.push(proposal, bytes, expires_at)
    }

    /// Holds a new local proposal. Returns `false` if there is no room for it.
    #[must_use]
    pub(crate) fn hold(&mut self, proposal: LocalProposal) -> bool {
        let bytes = proposal.memory_bytes();
        let expires_at = proposal.expires_at;
        self.has_room_for_local() && self.held.push(proposal, bytes, expires_at)
    }

    fn has_room_for_local(&self) -> bool {
        self.local_bytes() < self.local.bytes_max
    }
}

/// The maintenance that a leader has appended but not applied yet.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct MaintenanceBacklog {
    /// The last index and the size of each batch, oldest first.
    batches: VecDeque<(Index, u64)>,
    bytes: u64,
}

impl MaintenanceBacklog {
    pub(crate) fn record_appended(&mut self, last_index: Index, bytes: u64) {
        self.batches.push_back((last_index, bytes));
        self.bytes += bytes;
    }

    pub(crate) fn record_applied(&mut self, applied: Index) {
        while let Some((_, bytes)) = self.batches.pop_front_if(|(index, _)| *index <= applied) {
            self.bytes -= bytes;
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= MAINTENANCE_BYTES_MAX
    }
}

/// Content of a proposal.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Proposal {
    Data(Bytes),
    Change(ConfChange),
}

/// One of this member's own proposals.
#[derive(Clone, Debug, Hash)]
pub(crate) struct LocalProposal {
    pub(crate) id: u64,
    pub(crate) content: Proposal,
    pub(crate) lane: Lane,
    /// The tick from which the proposal is no longer proposed.
    pub(crate) expires_at: u64,
    /// The tick from which an unavailable member refuses the proposal, if its client can use
    /// another member.
    pub(crate) turn_away_at: Option<u64>,
}

impl LocalProposal {
    pub(crate) fn memory_bytes(&self) -> u64 {
        let (Proposal::Data(data) | Proposal::Change(ConfChange { context: data, .. })) =
            &self.content;
        data.len() as u64 + ITEM_OVERHEAD_BYTES
    }
}

/// Proposals received from a follower, or local proposals that failed to reach the leader.
#[derive(Clone, Debug, Hash)]
pub(crate) struct ForwardedProposals {
    pub(crate) message: Message,
    /// The earliest tick at which the proposals may be resent to the same leader.
    pub(crate) retry_at: u64,
}

impl ForwardedProposals {
    pub(crate) fn memory_bytes(&self) -> u64 {
        ITEM_OVERHEAD_BYTES + self.message.entries.iter().map(Entry::memory_bytes).sum::<u64>()
    }
}

#[derive(Clone, Debug, Hash)]
struct QueueSlot<T> {
    item: T,
    bytes: u64,
    /// The tick at which the item expires.
    expires_at: u64,
}

/// A FIFO queue with a size limit in bytes. Items must be pushed in order of expiry.
#[derive(Clone, Debug, Hash)]
pub(crate) struct WaitQueue<T> {
    slots: VecDeque<QueueSlot<T>>,
    bytes: u64,
    bytes_max: u64,
}

impl<T> WaitQueue<T> {
    pub(crate) fn new(bytes_max: u64) -> WaitQueue<T> {
        WaitQueue { slots: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the limit for new items.
    pub(crate) fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    /// Adds an item. Returns `false` if the queue is full.
    #[must_use]
    pub(crate) fn push(&mut self, item: T, bytes: u64, expires_at: u64) -> bool {
        let has_capacity = self.bytes < self.bytes_max;
        if has_capacity {
            self.bytes += bytes;
            self.slots.push_back(QueueSlot { item, bytes, expires_at });
        }
        has_capacity
    }

    /// Returns the oldest item, with the tick at which it expires.
    pub(crate) fn front(&self) -> Option<(u64, &T)> {
        self.slots.front().map(|slot| (slot.expires_at, &slot.item))
    }

    /// Removes and returns the selected items.
    pub(crate) fn take_if(&mut self, is_selected: impl Fn(&T) -> bool) -> Vec<T> {
        let mut selected_items = Vec::new();
        for slot in std::mem::take(&mut self.slots) {
            if is_selected(&slot.item) {
                self.bytes -= slot.bytes;
                selected_items.push(slot.item);
            } else {
                self.slots.push_back(slot);
            }
        }
        selected_items
    }

    /// Removes and returns the oldest item if it expires at or before `tick`.
    pub(crate) fn pop_if_expired_at(&mut self, tick: u64) -> Option<T> {
        let slot = self.slots.pop_front_if(|slot| slot.expires_at <= tick)?;
        self.bytes -= slot.bytes;
        Some(slot.item)
    }
}

impl WaitQueue<LocalProposal> {
    /// Puts back proposals that were admitted earlier, in order of expiry and regardless of the
    /// size limit.
    pub(crate) fn restore(&mut self, proposals: impl Iterator<Item = LocalProposal>) {
        for proposal in proposals {
            let bytes = proposal.memory_bytes();
            self.bytes += bytes;
            self.slots.push_back(QueueSlot {
                bytes,
                expires_at: proposal.expires_at,
                item: proposal,
            });
        }
        self.slots.make_contiguous().sort_by_key(|slot| (slot.expires_at, slot.item.id));
    }
}
