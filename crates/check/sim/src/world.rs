//! Event loop of one run: nodes, clients, faults, and the final recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_member_runtime::Bootstrap;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{ClusterId, Index, MemberId};

use crate::bug::Bug;
use crate::client_state::{AuthSetup, LeaseHolder, Watcher};
use crate::clients::{Clients, propose};
use crate::ctx::{Ctx, end_of_faults};
use crate::figure8::Figure8;
use crate::node::{Node, NodeEvent};
use crate::ops::{OpId, PendingOperation};
use crate::plan::{MS, Plan, SECOND, Time, member};
use crate::prepared_replies::PreparedReplies;
use crate::schedule::Event;
use crate::stats::Stats;

/// Timeout for the recovery after the last fault. Elections, snapshots and the expiry of leases
/// take most of the time.
const RECOVERY_TIMEOUT: Time = 180 * SECOND;
/// Most slow syncs until a new leader has committed an entry. Without a split vote it needs three.
const SLOW_ELECTION_SYNCS_MAX: u64 = 150;

/// State of a run.
pub(crate) struct World {
    pub(crate) ctx: Ctx,
    pub(crate) nodes: BTreeMap<MemberId, Node>,
    /// Id of the cluster.
    pub(crate) cluster: ClusterId,
    /// Members that were removed and have stopped.
    pub(crate) removed_members: BTreeSet<MemberId>,
    pub(crate) ops: BTreeMap<OpId, PendingOperation>,
    pub(crate) clients: Clients,
    pub(crate) auth_setup: AuthSetup,
    pub(crate) lease_holders: Vec<Option<LeaseHolder>>,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) joiners: u64,
    /// Running scenario of figure 8.
    pub(crate) figure8: Option<Figure8>,
    /// Whether the faults have ended.
    pub(crate) faults_ended: bool,
    /// Commit index at the beginning of the election with slow syncs, while that lasts.
    pub(crate) slow_election_from: Option<Index>,
    /// Write that tests the cluster after the faults.
    pub(crate) probe: Option<OpId>,
    pub(crate) probed: bool,
    /// Time from which the cluster has to recover: the end of the faults, or of the slow syncs.
    recovery_from: Time,
    next_check: Time,
}

impl World {
    pub(crate) fn new(seed: u64, minutes: u64, bug: Option<Bug>, trace: bool) -> World {
        let mut rng = SimRng::new(seed);
        let plan = Plan::draw(&mut rng, minutes);
        let mut ctx = Ctx::new(rng, plan, bug, trace);
        ctx.log(|| format!("{:?}", ctx.plan));
        let election = ctx.plan.election_timeout();
        ctx.checkers.kv.lease_ttl_min = (election * 3 / 2).div_ceil(SECOND) as i64;
        let members: Vec<_> =
            (1..=ctx.plan.initial_members as u64).map(|id| member(MemberId(id))).collect();
        let mut nodes = BTreeMap::new();
        for member in &members {
            let node = Node::new(
                member.id,
                Bootstrap::New { me: member.id, members: members.clone() },
                &mut ctx,
            );
            nodes.insert(member.id, node);
            let delay = ctx.rng.below(SECOND);
            ctx.schedule.after(delay, Event::Boot(member.id));
        }
        World {
            auth_setup: AuthSetup::default(),
            lease_holders: vec![None; ctx.plan.lease_holders],
            recovery_from: ctx.plan.end,
            ctx,
            nodes,
            cluster: mainstay_membership::cluster_id(members.iter().map(|member| member.id)),
            removed_members: BTreeSet::new(),
            ops: BTreeMap::new(),
            clients: Clients::default(),
            watchers: Vec::new(),
            joiners: 0,
            figure8: None,
            faults_ended: false,
            slow_election_from: None,
            probe: None,
            probed: false,
            next_check: 0,
        }
    }

    /// Runs until the cluster has recovered after the last fault. Panics if a checker finds a
    /// violation.
    pub(crate) fn run(mut self) -> Stats {
        self.start_clients();
        self.start_watchers();
        let first_fault = 5 * SECOND + self.ctx.rng.below(self.ctx.plan.fault_every);
        self.ctx.schedule.after(first_fault, Event::Fault);
        let first_stall = self.ctx.rng.below(2 * self.ctx.plan.stall_every);
        self.ctx.schedule.after(first_stall, Event::Stall);
        if let Some(every) = self.ctx.plan.change_every {
            let first = self.ctx.jittered(every);
            self.ctx.schedule.after(first, Event::Operator);
        }
        while let Some(event) = self.ctx.schedule.next() {
            self.ctx.stats.events += 1;
            self.handle_event(event);
            if !self.ctx.ended.is_empty() {
                self.handle_ended_nodes();
            }
            if !self.ctx.new_leaders.is_empty() {
                self.test_new_leaders();
            }
            if !self.ctx.new_members.is_empty() {
                self.start_new_members();
            }
            if self.ctx.now() >= self.next_check && self.check_progress() {
                break;
            }
        }
        self.check_registers();
        self.ctx.stats.time = self.ctx.now();
        self.ctx.stats.count("seeds");
        let entries = self.ctx.checkers.raft.applied_index().0;
        self.ctx.stats.add("entries applied", entries);
        let events = self.watchers.iter().map(|watcher| watcher.checker.events).sum();
        self.ctx.stats.add("events watched", events);
        self.ctx.stats.add("leases expired", self.ctx.checkers.leases.expired);
        self.restore_old_directories();
        self.ctx.stats
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Node { id, incarnation, what } => {
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.handle_event(&mut self.ctx, incarnation, what);
                }
            }
            Event::Boot(id) => self.boot(id),
            Event::Kill { id, power } => self.kill(id, power),
            Event::AskPaused(id) => self.request_from_paused(id),
            Event::Resume(id) => self.resume(id),
            Event::Answer { op, from, reply } => self.handle_reply(op, from, &reply),
            Event::Client(client) => self.run_client(client),
            Event::Timeout(op) => self.handle_timeout(op),
            Event::Watcher(watcher) => self.run_watcher(watcher),
            Event::Fault => self.inject_fault(),
            Event::LeaveBehind { stalled, learner } => self.leave_behind(stalled, learner),
            Event::Isolate(id) => self.isolate(id, 20 * SECOND),
            Event::Stall => self.inject_stall(),
            Event::LeaseHolder(holder) => self.run_lease_holder(holder),
            Event::Repair(repair) => self.repair(repair),
            Event::Operator => self.run_operator(),
            Event::Figure8(number) => self.figure8_timeout(number),
            Event::Compare(id) => self.compare(id),
        }
    }

    fn boot(&mut self, id: MemberId) {
        if self.removed_members.contains(&id) {
            return;
        }
        let reports = self.term_reports_for(id);
        let replies = Arc::new(PreparedReplies { reports, ..PreparedReplies::default() });
        self.ctx.term_reports = Arc::clone(&replies);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.boot(&mut self.ctx);
        if node.running.is_some() {
            // A member that has read its files once can read them again, so a flipped bit no longer
            // matters.
            node.faults.flipped = None;
        } else {
            self.remove_if_stranded(id, &replies.asked.lock());
        }
    }

    /// Checks whether the faults should end, and returns whether the cluster has recovered.
    fn check_progress(&mut self) -> bool {
        let now = self.ctx.now();
        self.next_check = now + SECOND;
        self.check_lost_log_end();
        if !self.faults_ended {
            self.continue_auth_setup();
            if now >= self.ctx.plan.end {
                self.end_faults();
            }
            return false;
        }
        self.end_slow_election();
        if self.has_recovered() {
            return true;
        }
        if !self.probed && self.probe.is_none_or(|probe| !self.ops.contains_key(&probe)) {
            self.send_probe();
        }
        if self.slow_election_from.is_some() {
            self.recovery_from = now;
            let late = now > self.ctx.plan.end + SLOW_ELECTION_SYNCS_MAX * self.ctx.sync_min;
            assert!(!late, "no leader is elected while syncs are slow: {}", self.state());
        }
        if now > self.recovery_from + RECOVERY_TIMEOUT / 2 {
            self.enable_pre_vote_if_needed();
        }
        let late = now > self.recovery_from + RECOVERY_TIMEOUT;
        assert!(!late, "the cluster does not become whole: {}", self.state());
        false
    }

    fn send_probe(&mut self) {
        let Some(membership) = self.newest_membership() else { return };
        let members: Vec<MemberId> = membership.members().map(|member| member.id).collect();
        if members.is_empty() {
            return;
        }
        let at = members[self.ctx.rng.below(members.len() as u64) as usize];
        let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
        let what = propose(pb::InternalRaftRequest { put: Some(put), ..Default::default() });
        self.probe = Some(self.send_request(at, None, what));
    }

    /// Repairs all faults, and starts the members that are down.
    fn end_faults(&mut self) {
        self.ctx.log(|| "the faults end".to_owned());
        self.faults_ended = true;
        self.figure8 = None;
        end_of_faults(&mut self.ctx);
        for (id, node) in &mut self.nodes {
            node.resume(&mut self.ctx);
            self.ctx.at_node(3 * MS, *id, 0, NodeEvent::EndStalls);
            node.faults.slow_disk = 0;
            node.faults.full = false;
            node.disk.set_capacity(None);
            let back = Event::Repair(crate::faults::Repair::Bit(*id));
            self.ctx.schedule.after(MS, back);
            self.ctx.schedule.after(SECOND, Event::Boot(*id));
        }
        if self.ctx.plan.has_slow_election {
            self.begin_slow_election();
        }
    }

    /// Stops removed members that have not learned of their removal, as an operator would.
    fn stop_removed(&mut self) {
        let Some(membership) = self.newest_membership() else { return };
        let removed: Vec<MemberId> =
            self.nodes.keys().copied().filter(|id| membership.is_removed(*id)).collect();
        for id in removed {
            self.removed_members.insert(id);
            if let Some(node) = self.nodes.get_mut(&id) {
                node.stop(&mut self.ctx);
            }
        }
    }

    fn has_recovered(&mut self) -> bool {
        self.stop_removed();
        if self.has_last_voter_missed_removal() {
            self.ctx.stats.count("last voters that missed the removal of their leader");
            return true;
        }
        if self.possibly_damaged().is_some() || self.member_without_log_end().is_some() {
            return self.is_beyond_repair();
        }
        let staying = self.nodes.iter().filter(|(id, _)| !self.removed_members.contains(id));
        let incarnations: Option<Vec<_>> = staying.map(|(_, node)| node.running.as_ref()).collect();
        let Some(incarnations) = incarnations else { return false };
        let index = self.ctx.checkers.raft.applied_index();
        let leader = incarnations[0].status.leader;
        let same = incarnations.iter().all(|incarnation| {
            let status = incarnation.status;
            let members = &incarnation.membership;
            incarnation.applied == index
                && (status.commit, status.last) == (index, index)
                && status.leader == leader
                && members.members().len() == incarnations.len()
        });
        let settled = self.probed
            && self.ops.is_empty()
            && self.ctx.checkers.kv.leases().next().is_none()
            && self
                .watchers
                .iter()
                .all(|watcher| watcher.checker.is_up_to_date(&self.ctx.checkers.kv));
        if !same || leader.is_none() || !settled {
            return false;
        }
        for incarnation in incarnations {
            let digest =
                crate::node::digest(&incarnation.member.machine()).expect("a healthy disk");
            let id = incarnation.status.id;
            self.ctx.checkers.raft.check_digest(id, index, digest);
        }
        true
    }

    fn state(&self) -> String {
        let mut text = format!(
            "probed {}, ops {:?}, leases {:?}, alarms {:?}, applied {}",
            self.probed,
            self.ops.keys(),
            self.ctx.checkers.kv.leases().collect::<Vec<_>>(),
            self.ctx.checkers.kv.alarmed_members().collect::<Vec<_>>(),
            self.ctx.checkers.raft.applied_index()
        );
        for watcher in &self.watchers {
            let next = watcher.checker.next;
            text += &format!("\n  watcher at {:?} next {next}", watcher.at);
        }
        for (id, node) in &self.nodes {
            let description = match &node.running {
                Some(incarnation) => format!(
                    "applied {} members {:?} {:?} {:?}",
                    incarnation.applied,
                    incarnation.membership.voters(),
                    incarnation.status,
                    incarnation.member.core().peers()
                ),
                None => format!("down, gone {}", self.removed_members.contains(id)),
            };
            text += &format!("\n  {id}: {description}");
        }
        text
    }
}
