//! Simulated network between members, which loses, delays, reorders, duplicates and blocks
//! messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstay_env::Rng;
use mainstay_env_sim::SimRng;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;

use crate::plan::{MS, Plan, SECOND, Time};

/// Message between members. A snapshot comes with its db.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) message: Message,
    pub(crate) db: Option<Arc<[u8]>>,
    /// Number of the sender's process. No later process learns what became of the snapshot.
    pub(crate) incarnation: u32,
}

/// State of the links between members.
#[derive(Debug, Default)]
pub(crate) struct Net {
    cut: BTreeSet<(MemberId, MemberId)>,
    /// Slow links.
    slow: BTreeSet<(MemberId, MemberId)>,
    /// Leader whose entries of its current term reach no other member.
    pub(crate) withheld: Option<MemberId>,
    /// Whether messages are no longer lost or duplicated.
    pub(crate) is_reliable: bool,
}

/// Result of sending a message.
pub(crate) enum Delivery {
    Lost,
    /// The message arrives after the first delay, and a duplicate after the second.
    Arrives(Time, Option<Time>),
}

impl Net {
    pub(crate) fn cut(&mut self, from: MemberId, to: MemberId) {
        self.cut.insert((from, to));
    }

    pub(crate) fn slow(&mut self, from: MemberId, to: MemberId) {
        self.slow.insert((from, to));
    }

    /// Restores all links.
    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.slow.clear();
        self.withheld = None;
    }

    pub(crate) fn is_cut(&self, from: MemberId, to: MemberId) -> bool {
        self.cut.contains(&(from, to))
    }

    pub(crate) fn deliver(&self, plan: &Plan, rng: &mut SimRng, message: &Message) -> Delivery {
        if !self.cut.is_empty() && self.cut.contains(&(message.from, message.to)) {
            return Delivery::Lost;
        }
        let roll = rng.below(1000);
        if !self.is_reliable && roll < plan.loss {
            return Delivery::Lost;
        }
        let delay = self.delay(plan, rng, message);
        // TCP never duplicates data. A member may send messages again, which is harmless except for
        // proposals and snapshots.
        let doubles = !self.is_reliable
            && !matches!(message.kind, MessageKind::Prop | MessageKind::Snap)
            && rng.below(1000) < plan.duplicates;
        let second = doubles.then(|| delay + rng.below(2 * SECOND));
        Delivery::Arrives(delay, second)
    }

    fn delay(&self, plan: &Plan, rng: &mut SimRng, message: &Message) -> Time {
        let usual = MS / 10 + rng.below(plan.delay);
        if message.kind == MessageKind::Snap {
            let longest = if self.is_reliable { SECOND } else { 10 * SECOND };
            return usual + rng.below(longest);
        }
        if self.is_reliable {
            return usual;
        }
        let straggles = rng.below(1000) < plan.stragglers;
        let slow = self.slow.contains(&(message.from, message.to));
        if slow || straggles { usual + rng.below(3 * SECOND) } else { usual }
    }
}
