//! State that all parts of a run share: time, random numbers, network, checkers and statistics.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_member_runtime::PeerFeatures;
use mainstay_membership::Member;
use mainstay_types::MemberId;
use parking_lot::Mutex;

use crate::bug::Bug;
use crate::checkers::Checkers;
use crate::net::Net;
use crate::node::{NodeEnd, NodeEvent};
use crate::ops::{OpId, Reply};
use crate::plan::{MS, Plan, Time};
use crate::prepared_replies::PreparedReplies;
use crate::schedule::{Event, Schedule};
use crate::stats::Stats;

/// Shared state of a run.
pub(crate) struct Ctx {
    pub(crate) schedule: Schedule,
    pub(crate) rng: SimRng,
    pub(crate) plan: Plan,
    pub(crate) bug: Option<Bug>,
    pub(crate) net: Net,
    pub(crate) checkers: Checkers,
    pub(crate) stats: Stats,
    /// New members whose machines must be started.
    pub(crate) new_members: Vec<Member>,
    /// Members that have become leader.
    pub(crate) new_leaders: Vec<MemberId>,
    /// Nodes that have ended, with the reason.
    pub(crate) ended: Vec<(MemberId, NodeEnd)>,
    /// Replies of all peers to a member that starts after it has lost the end of its log.
    pub(crate) term_reports: Arc<PreparedReplies>,
    /// The response of each running member about itself.
    pub(crate) features: Arc<Mutex<BTreeMap<MemberId, PeerFeatures>>>,
    /// Whether faults are injected.
    pub(crate) faults: bool,
    /// Whether old directories may have been restored. The checkers that assume a single history
    /// are then off, see `old_directory`.
    pub(crate) may_fork: bool,
    /// Least duration of a sync of any log.
    pub(crate) sync_min: Time,
    /// Whether events are logged.
    pub(crate) trace: bool,
    ids: OpId,
}

impl Ctx {
    pub(crate) fn new(rng: SimRng, plan: Plan, bug: Option<Bug>, trace: bool) -> Ctx {
        Ctx {
            schedule: Schedule::default(),
            rng,
            plan,
            bug,
            net: Net::default(),
            checkers: Checkers::default(),
            stats: Stats::default(),
            new_members: Vec::new(),
            new_leaders: Vec::new(),
            ended: Vec::new(),
            term_reports: Arc::default(),
            features: Arc::default(),
            faults: true,
            may_fork: false,
            sync_min: 0,
            trace,
            ids: 0,
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.schedule.now()
    }

    /// Returns a new id for a request.
    pub(crate) fn next_id(&mut self) -> OpId {
        self.ids += 1;
        self.ids
    }

    pub(crate) fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Returns a random time between half of `time` and `time`.
    pub(crate) fn jittered(&mut self, time: Time) -> Time {
        time / 2 + self.rng.below(time / 2 + 1)
    }

    pub(crate) fn at_node(&mut self, delay: Time, id: MemberId, incarnation: u32, what: NodeEvent) {
        self.schedule.after(delay, Event::Node { id, incarnation, what });
    }

    /// Kills this node with a probability of one in `one_in`, at once or very soon.
    pub(crate) fn maybe_kill(&mut self, one_in: u64, id: MemberId, story: &'static str) {
        if self.faults && self.rng.one_in(one_in) {
            self.stats.count(story);
            let power = self.rng.one_in(2);
            let longest = [2, 20, 200][self.rng.below(3) as usize] * MS;
            let delay = self.rng.below(longest);
            self.schedule.after(delay, Event::Kill { id, power });
        }
    }

    /// Sends a reply to a client.
    pub(crate) fn reply(&mut self, op: OpId, from: MemberId, reply: Reply) {
        let delay = self.rng.below(2 * MS);
        self.schedule.after(delay, Event::Answer { op, from, reply: Box::new(reply) });
    }

    pub(crate) fn log(&self, story: impl FnOnce() -> String) {
        if self.trace {
            let now = self.now();
            let line = format!("{:4}.{:06} {}\n", now / 1_000_000, now % 1_000_000, story());
            // A closed standard error is ignored.
            let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
        }
    }
}

/// Ends the injection of faults, and repairs the network.
pub(crate) fn end_of_faults(ctx: &mut Ctx) {
    ctx.faults = false;
    ctx.net.heal();
    ctx.net.is_reliable = true;
}
