//! Queue of events in simulated time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use mainstay_types::MemberId;

use crate::node::NodeEvent;
use crate::ops::{OpId, Reply};
use crate::plan::Time;

/// Event of the simulation.
#[derive(Debug)]
pub(crate) enum Event {
    /// Event for a node. `incarnation` is the number of the process that may handle it, or 0 for
    /// any.
    Node { id: MemberId, incarnation: u32, what: NodeEvent },
    /// Start of a node's machine.
    Boot(MemberId),
    /// End of a node's pause.
    Resume(MemberId),
    /// End of a node's process, with `power` by a power failure.
    Kill { id: MemberId, power: bool },
    /// Requests to a node whose pause will soon end.
    AskPaused(MemberId),
    /// Reply to a client.
    Answer { op: OpId, from: MemberId, reply: Box<Reply> },
    /// Next action of a client.
    Client(usize),
    /// Timeout of a client's request.
    Timeout(OpId),
    /// Read of a client's watch stream.
    Watcher(usize),
    /// Injection of a fault.
    Fault,
    /// Isolation of a member whose applier is stalled, and a further change of a new learner.
    LeaveBehind { stalled: MemberId, learner: MemberId },
    /// Isolation of a member for up to 20 s.
    Isolate(MemberId),
    /// Stall of threads.
    Stall,
    /// Next action of a client that keeps a lease alive.
    LeaseHolder(usize),
    /// Repair of a fault.
    Repair(crate::faults::Repair),
    /// Next action of the operator.
    Operator,
    /// End of a phase in the scenario of figure 8.
    Figure8(u64),
    /// Comparison of this member's hash with others.
    Compare(MemberId),
}

#[derive(Debug)]
struct Scheduled {
    at: Time,
    number: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    /// A `BinaryHeap` returns the greatest event, so the earliest counts as greatest. For equal
    /// times, the first scheduled event comes first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

/// Queue of events, and the current time.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    now: Time,
    numbers: u64,
    queue: BinaryHeap<Scheduled>,
}

impl Schedule {
    pub(crate) fn now(&self) -> Time {
        self.now
    }

    pub(crate) fn after(&mut self, delay: Time, event: Event) {
        self.numbers += 1;
        let at = self.now + delay;
        self.queue.push(Scheduled { at, number: self.numbers, event });
    }

    /// Returns the next event, and advances the time to it.
    pub(crate) fn next(&mut self) -> Option<Event> {
        let next = self.queue.pop()?;
        self.now = next.at;
        Some(next.event)
    }
}
