//! The description of a scenario, which bounds a search.

use mainstay_raft::{ConfChangeKind, Message};

use crate::bug::Bug;
use crate::properties::Milestone;

/// Something that a client, a timer or a fault does to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// The election timeout of a member that does not lead expires.
    Campaign,
    /// A leader sends heartbeats.
    Heartbeat,
    /// A leader proposes a write.
    Write,
    /// A member that knows a leader gets the run's only client request, which is a write.
    Request,
    /// A leader starts to transfer its leadership to this member.
    Transfer(u64),
    /// A leader proposes a membership change.
    Change(ConfChangeKind, u64),
    /// A member that knows a leader begins the run's only read. The run finishes when it is served.
    Read,
    /// The database stores everything that is applied.
    CommitDb,
    /// The member loses its unsynced writes, and restarts from its log and database.
    Restart,
    /// The member stops, and loses its term, its vote and all entries that its database lacks.
    LoseLog,
    /// A member that has lost its log asks the others for their terms, and starts.
    Repair,
}

/// An event that happens at any one of the given members.
pub(crate) type ScriptStep = (&'static [u64], Event);

/// Returns whether the network can deliver a message.
pub(crate) type Connectivity = fn(&Message) -> bool;

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    /// Members are numbered from 1, and those after the initial voters start without data.
    pub(crate) member_count: u64,
    /// The number of initial voters. Member 1 leads them in term 2.
    pub(crate) voter_count: u64,
    /// Events before the search, with their members. The cluster comes to rest after each.
    pub(crate) setup: &'static [(u64, Event, Connectivity)],
    /// The steps of each script happen in order, at any time relative to everything else.
    pub(crate) scripts: &'static [&'static [ScriptStep]],
    pub(crate) connectivity: Connectivity,
    /// How often a message may be lost, be duplicated, or overtake others on its link. Delays are
    /// not limited, so any link can also fail for good. Proposals are never duplicated: as in etcd,
    /// the transport sends each at most once, and a leader would append both copies.
    pub(crate) network_faults: u8,
    /// Members for which each write is a separate step. The others sync immediately.
    pub(crate) slow_disks: &'static [u64],
    /// Members for which applying each entry is a separate step. The others apply immediately.
    pub(crate) slow_appliers: &'static [u64],
    /// Whether members discard every applied entry, so that a lagging follower needs a snapshot.
    pub(crate) compacts_logs: bool,
    /// What the search must reach.
    pub(crate) milestones: &'static [Milestone],
    pub(crate) bug: Option<Bug>,
}

impl Scenario {
    pub(crate) const fn with_voters(voter_count: u64) -> Scenario {
        Scenario {
            member_count: voter_count,
            voter_count,
            setup: &[],
            scripts: &[],
            connectivity: |_| true,
            network_faults: 0,
            slow_disks: &[],
            slow_appliers: &[],
            compacts_logs: false,
            milestones: &[],
            bug: None,
        }
    }

    pub(crate) fn can_lose_log(&self, id: u64) -> bool {
        let mut steps = self.scripts.iter().copied().flatten();
        steps.any(|(ids, event)| *event == Event::LoseLog && ids.contains(&id))
    }
}

/// Returns whether one of `groups` contains both the sender and the receiver of `message`.
pub(crate) fn is_within(message: &Message, groups: &[&[u64]]) -> bool {
    groups.iter().any(|group| group.contains(&message.from.0) && group.contains(&message.to.0))
}
