//! Simulation of the consensus thread: feeds the real `member`, and executes its effects.

use mainstay_env::Rng as _;
use mainstay_member::{Effect, Input};
use mainstay_proto::Message as _;
use mainstay_raft::{ConfChange, EntryKind, Message, MessageKind, Role};
use mainstay_types::MemberId;

use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::net::{Delivery, Packet};
use crate::node::apply::ApplyCommand;
use crate::node::log::{LogCommand, Persist};
use crate::ops::{Operation, Reply, Request};
use crate::plan::{MS, SECOND};

impl RunningNode {
    pub(super) fn tick(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.ticks += 1;
        let next = self.clocks.simulated_duration(ctx.plan.tick);
        self.after(ctx, next, NodeEvent::Tick);
        self.member.feed(Input::Tick);
        self.schedule_turn(ctx)
    }

    /// Schedules the processing of new input. Usually it runs at once, but sometimes more input
    /// arrives first.
    pub(super) fn schedule_turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        if self.turn_due {
            return Ok(());
        }
        if ctx.rng.one_in(8) {
            self.turn_due = true;
            let delay = ctx.rng.below(2 * MS);
            self.after(ctx, delay, NodeEvent::Turn);
            return Ok(());
        }
        self.turn(ctx)
    }

    /// Executes all effects of the member.
    pub(super) fn turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.turn_due = false;
        let mut effects = std::mem::take(&mut self.effects);
        self.member.flush(&mut effects);
        while !effects.is_empty() {
            for effect in effects.drain(..) {
                self.execute_effect(ctx, effect)?;
            }
            self.member.flush(&mut effects);
        }
        self.effects = effects;
        self.report_to_checkers(ctx);
        Ok(())
    }

    fn execute_effect(&mut self, ctx: &mut Ctx, effect: Effect) -> Result<(), NodeEnd> {
        match effect {
            Effect::Persist { snapshot, entries, hard_state, must_sync, mark, then_send } => {
                let before = entries.first().map(|entry| entry.index.0 - 1);
                let before =
                    before.and_then(|at| self.member.entry_term(mainstay_types::Index(at)));
                ctx.checkers.raft.check_logged(self.id, before, &entries);
                self.check_conf |= entries.iter().any(|entry| entry.kind != EntryKind::Normal);
                self.planted_at_append(ctx, &entries);
                let persist = Persist { hard_state, entries, must_sync, mark, then_send };
                self.persist(ctx, snapshot, persist);
            }
            Effect::Send(messages) => self.send(ctx, messages),
            Effect::Apply(entries) => {
                self.apply.push_back(ApplyCommand::Apply(entries));
                self.schedule_apply(ctx);
            }
            Effect::ReadReady { ctx: round, index } => self.read_ready(ctx, round, index),
            Effect::Refuse { id, reason } => {
                ctx.log(|| format!("{} refuses {id}: {reason}", self.id));
                if self.waiters.remove(&id) {
                    ctx.checkers.record_refused(id);
                    ctx.reply(id, self.id, Reply::Refused);
                }
            }
            Effect::TakeSnapshot { .. } => {
                self.apply.push_back(ApplyCommand::RequestSnapshot);
                self.schedule_apply(ctx);
            }
            // The log was already released when the record was written.
            Effect::ReleaseLog { .. } => {}
            Effect::LeaderChanged { leader, term, role } => {
                ctx.log(|| format!("{} is {role} of {leader:?} in term {term}", self.id));
                if role != Role::Leader && !ctx.has(Bug::LeaseNotExtended) {
                    self.timer = None;
                }
                self.confirmed = None;
            }
            Effect::SendSnapshot { to } => {
                let delay = ctx.rng.below(50 * MS);
                self.after(ctx, delay, NodeEvent::MakeSnapshot(to));
            }
            Effect::Ignored { from, error } => {
                ctx.stats.count("messages ignored");
                self.check_ignored(ctx, from, &error);
            }
        }
        Ok(())
    }

    fn check_ignored(&self, ctx: &Ctx, from: MemberId, error: &mainstay_raft::StepError) {
        use mainstay_raft::StepError as E;
        ctx.log(|| format!("{} ignores a message of {from}: {error}", self.id));
        match error {
            // A late message, a message from a removed member, or a proposal without a leader.
            E::UnknownPeer(_) | E::Dropped(_) => {}
            E::Local(_)
            | E::Incomplete(_)
            | E::Malformed(..)
            | E::TwoLeaders(..)
            | E::CommitBeyondLog { .. }
            | E::ReplacesCommitted(_) => panic!("{} gets nonsense from {from}: {error}", self.id),
        }
    }

    fn persist(
        &mut self,
        ctx: &mut Ctx,
        snapshot: Option<Box<mainstay_raft::Snapshot>>,
        mut persist: Persist,
    ) {
        if ctx.has(Bug::SendBeforePersist) || ctx.has(Bug::AckBeforeSync) {
            let messages = std::mem::take(&mut persist.then_send);
            self.send(ctx, messages);
        }
        if ctx.has(Bug::AckBeforeSync) && snapshot.is_none() {
            self.member.feed(Input::Persisted(persist.mark));
        }
        self.log.push_back(match snapshot {
            Some(snapshot) => LogCommand::Install(snapshot, persist),
            None => LogCommand::Persist(persist),
        });
        self.schedule_log(ctx);
    }

    pub(super) fn send(&mut self, ctx: &mut Ctx, messages: Vec<Message>) {
        for mut message in messages {
            ctx.stats.events += 1;
            if message.kind == MessageKind::VoteResp && !message.reject {
                ctx.maybe_kill(10, self.id, "fault: killed after a vote");
            }
            self.planted_in_message(ctx, &mut message);
            let to = message.to;
            let db = match message.kind {
                MessageKind::Snap => self.outgoing_dbs.remove(&to),
                _ => None,
            };
            if !self.knows(to) {
                if db.is_some() {
                    self.after(ctx, MS, NodeEvent::SnapshotOutcome { to, ok: false });
                }
                continue;
            }
            match ctx.net.deliver(&ctx.plan, &mut ctx.rng, &message) {
                Delivery::Lost => self.lost(ctx, to, db.is_some()),
                Delivery::Arrives(delay, again) => {
                    if let Some(later) = again {
                        let packet = Packet { message: message.clone(), db: None };
                        ctx.at_node(later, to, 0, NodeEvent::Packet(Box::new(packet)));
                    }
                    let packet = NodeEvent::Packet(Box::new(Packet { message, db }));
                    ctx.at_node(delay, to, 0, packet);
                }
            }
        }
    }

    fn lost(&self, ctx: &mut Ctx, to: MemberId, snapshot: bool) {
        let delay = ctx.rng.below(SECOND);
        if snapshot {
            self.after(ctx, 5 * delay, NodeEvent::SnapshotOutcome { to, ok: false });
        } else if ctx.rng.one_in(4) {
            self.after(ctx, delay, NodeEvent::Unreachable(to));
        }
    }

    /// Returns whether there is a connection to `to`. Three kinds of members are connected: members
    /// in the applied membership, initial members, and members that have sent a message. The last
    /// kind are etcd's remotes: a member that lags behind does not know the newest members yet.
    fn knows(&self, to: MemberId) -> bool {
        let membership = self.machine.membership();
        if membership.members().len() == 0
            && self.options.bootstrap.members().iter().any(|m| m.id == to)
        {
            return true;
        }
        membership.member(to).is_some()
            || (self.remotes.contains(&to) && !membership.is_removed(to))
    }

    pub(super) fn receive(&mut self, ctx: &mut Ctx, packet: Packet) -> Result<(), NodeEnd> {
        let Packet { message, db } = packet;
        // The transport refuses removed members. Messages in transit are lost when a link is cut.
        let refused = self.machine.membership().is_removed(message.from);
        if refused || ctx.net.is_cut(message.from, self.id) {
            if message.kind == MessageKind::Snap {
                let what = NodeEvent::SnapshotOutcome { to: self.id, ok: false };
                ctx.at_node(MS, message.from, 0, what);
            }
            return Ok(());
        }
        if ctx.net.withheld == Some(message.from) && self.would_append_new(&message) {
            return Ok(());
        }
        if !self.knows(message.from) {
            self.remotes.insert(message.from);
        }
        ctx.log(|| format!("{} hears {message:?}", self.id));
        if message.kind == MessageKind::Snap {
            let Some(db) = db else { return Ok(()) };
            if !self.receive_db(ctx, &message, &db)? {
                return Ok(());
            }
        }
        self.member.feed(Input::Peer(message));
        self.schedule_turn(ctx)
    }

    /// Returns whether this message would add entries of its leader's own term to the log.
    fn would_append_new(&self, message: &Message) -> bool {
        message.entries.iter().any(|entry| entry.term == message.term)
            && self.member.entry_term(message.index) == Some(message.log_term)
    }

    pub(super) fn snapshot_outcome(
        &mut self,
        ctx: &mut Ctx,
        to: MemberId,
        ok: bool,
    ) -> Result<(), NodeEnd> {
        self.member.feed(Input::SnapshotSent { to, ok });
        self.schedule_turn(ctx)
    }

    pub(super) fn return_unsent(&mut self, ctx: &mut Ctx, message: Message) -> Result<(), NodeEnd> {
        self.member.feed(Input::ReturnUnsent(message));
        self.schedule_turn(ctx)
    }

    pub(super) fn unreachable(&mut self, ctx: &mut Ctx, peer: MemberId) -> Result<(), NodeEnd> {
        self.member.feed(Input::Unreachable(peer));
        self.schedule_turn(ctx)
    }

    pub(super) fn peer_exited(&mut self, ctx: &mut Ctx, peer: MemberId) -> Result<(), NodeEnd> {
        self.member.feed(Input::PeerExited(peer));
        self.schedule_turn(ctx)
    }

    pub(super) fn transfer(&mut self, ctx: &mut Ctx, to: MemberId) -> Result<(), NodeEnd> {
        self.member.feed(Input::TransferLeader(to));
        self.schedule_turn(ctx)
    }

    pub(super) fn leads(&self) -> bool {
        self.member.status().role == Role::Leader
    }

    pub(super) fn request(&mut self, ctx: &mut Ctx, request: Request) -> Result<(), NodeEnd> {
        match &request.operation {
            Operation::Propose(body) => {
                self.waiters.insert(request.op);
                let data = body.encode_to_vec().into();
                self.member.feed(Input::Propose { id: request.op, data });
                self.planted_at_proposal(ctx, &request);
                self.schedule_turn(ctx)
            }
            Operation::Change(change) => {
                self.waiters.insert(request.op);
                let encoded = change.encode(request.op).encode_to_vec();
                let change = ConfChange::decode(&encoded.into()).expect("we encoded it");
                self.member.feed(Input::ProposeConfChange { id: request.op, change });
                self.schedule_turn(ctx)
            }
            Operation::Range { .. } | Operation::KeepAlive(_) => self.read_request(ctx, request),
        }
    }

    pub(super) fn propose_again(&mut self, ctx: &mut Ctx, request: Request) -> Result<(), NodeEnd> {
        if let Operation::Propose(body) = &request.operation
            && self.waiters.contains(&request.op)
        {
            let data = body.encode_to_vec().into();
            self.member.feed(Input::Propose { id: request.op, data });
        }
        self.schedule_turn(ctx)
    }

    /// Checks that raft's configuration is the applied one, and does not include proposed or
    /// refused changes.
    fn check_configuration(&self, ctx: &Ctx) {
        let applied = self.machine.applied().0;
        let comes = self.apply.iter().any(|command| matches!(command, ApplyCommand::Install(_)))
            || self.log.iter().any(|command| matches!(command, LogCommand::Install(..)));
        // Raft uses the configuration of a received snapshot, and the initial members, before they
        // are applied.
        if comes || applied.0 < ctx.plan.initial_members as u64 {
            return;
        }
        let (raft, members) = (self.member.conf_state(), self.machine.conf_state());
        assert!(
            raft.is_equivalent(&members),
            "{} counts {raft:?} at {applied}, where the members are {members:?}",
            self.id
        );
    }

    /// Reports the state to the checkers, after every turn.
    fn report_to_checkers(&mut self, ctx: &mut Ctx) {
        let status = self.member.status();
        if std::mem::take(&mut self.check_conf) {
            self.check_configuration(ctx);
        }
        self.planted_commit(ctx, &status);
        let raft = &mut ctx.checkers.raft;
        if status.commit != self.seen_commit {
            raft.check_committed(&self.member, &status, self.seen_commit);
            self.seen_commit = status.commit;
        }
        if status.role == Role::Leader && status.term != self.seen_lead {
            self.seen_lead = status.term;
            ctx.stats.count("elections");
            ctx.new_leaders.push(self.id);
            raft.check_elected(&self.member, &status);
        }
    }
}
