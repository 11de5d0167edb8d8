//! A real Raft node, with a disk and an applier that execute its effects in place of the runtime.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, InitialRaftLog,
    InitialVoter, Message, MessageKind, Role, Snapshot, WriteId,
};
use mainstay_raft_node::{Effect, RaftInput, RaftNode, RaftNodeConfig};
use mainstay_types::{Index, MemberId, Term};

use crate::bug::Bug;
use crate::properties::Milestone;
use crate::scenario::{Event, Scenario};

/// The content of [`Event::Request`].
const CLIENT_WRITE: Bytes = Bytes::from_static(b"request");

/// What the rest of the cluster can observe of a member's step.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) messages: Vec<Message>,
    /// The index that the read must wait for, if it was confirmed.
    pub(crate) read_index: Option<Index>,
    pub(crate) milestones: Vec<Milestone>,
    pub(crate) has_halted: bool,
}

/// The state that survives a restart.
#[derive(Clone, Default, Hash)]
struct Disk {
    hard_state: HardState,
    /// The index and term of the last snapshot from a leader, which `entries` follow.
    snapshot: (Index, Term),
    entries: Vec<Entry>,
    db_index: Index,
    db_conf_state: ConfState,
    /// The term in the `forgotten` marker, or 0.
    lost_promises_until: Term,
}

#[derive(Clone, Hash)]
struct PendingWrite {
    snapshot: Option<Box<Snapshot>>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    write_id: WriteId,
    then_send: Vec<Message>,
}

#[derive(Clone, Hash)]
pub(crate) struct Member {
    pub(crate) id: MemberId,
    pub(crate) node: RaftNode,
    pub(crate) applied_index: Index,
    /// Whether the member has lost its log and is waiting for its repair.
    pub(crate) is_down: bool,
    /// The indexes at which this member has applied the client's write.
    pub(crate) write_indexes: BTreeSet<Index>,
    /// The term in which the client sent its write to this member, while it awaits the response.
    request_term: Option<Term>,
    compacts_log: bool,
    disk: Disk,
    pending_writes: VecDeque<PendingWrite>,
    unapplied_entries: VecDeque<Entry>,
    has_reported_term: bool,
    has_slow_disk: bool,
    has_slow_applier: bool,
    bug: Option<Bug>,
}

/// Returns the production settings, without the two that suppress elections.
fn node_config(id: MemberId, compacts_log: bool) -> RaftNodeConfig {
    let mut config = RaftNodeConfig::new(id);
    config.raft.pre_vote = false;
    config.raft.check_quorum = false;
    if compacts_log {
        config.snapshot_count = 1;
        config.catchup_entries = 0;
    }
    config
}

fn decode_change(entry: &Entry) -> Option<ConfChange> {
    let is_change = entry.kind == EntryKind::ConfChange;
    is_change.then(|| ConfChange::decode(&entry.data).expect("Raft has encoded the change"))
}

impl Member {
    pub(crate) fn new(id: MemberId, scenario: &Scenario) -> Member {
        let config = node_config(id, scenario.compacts_logs);
        let node = if id.0 <= scenario.voter_count {
            let to_voter = |id| InitialVoter { id: MemberId(id), context: Bytes::new() };
            RaftNode::bootstrap(config, (1..=scenario.voter_count).map(to_voter).collect())
        } else {
            RaftNode::new(
                config,
                HardState::default(),
                ConfState::default(),
                InitialRaftLog::default(),
            )
        };
        let mut member = Member {
            id,
            node: node.expect("the initial state is consistent"),
            applied_index: Index(0),
            is_down: false,
            write_indexes: BTreeSet::new(),
            request_term: None,
            compacts_log: scenario.compacts_logs,
            disk: Disk::default(),
            pending_writes: VecDeque::new(),
            unapplied_entries: VecDeque::new(),
            has_reported_term: false,
            has_slow_disk: false,
            has_slow_applier: false,
            bug: scenario.bug,
        };
        member.finish_step(&mut Output::default());
        member.commit_db();

        member.has_slow_disk = scenario.slow_disks.contains(&id.0);
        member.has_slow_applier = scenario.slow_appliers.contains(&id.0);
        member
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.status().role == Role::Leader
    }

    pub(crate) fn durable_term(&self) -> Term {
        self.disk.hard_state.term
    }

    pub(crate) fn can_sync(&self) -> bool {
        !self.pending_writes.is_empty()
    }

    pub(crate) fn can_apply(&self) -> bool {
        !self.unapplied_entries.is_empty()
    }

    pub(crate) fn can_handle(&self, event: Event) -> bool {
        match event {
            Event::Repair => self.is_down,
            _ if self.is_down => false,
            Event::Campaign => !self.is_leader(),
            Event::Heartbeat | Event::Write | Event::Transfer(_) | Event::Change(..) => {
                self.is_leader()
            }
            Event::Read | Event::Request => self.node.status().leader.is_some(),
            Event::CommitDb | Event::Restart | Event::LoseLog => true,
        }
    }

    pub(crate) fn handle(&mut self, event: Event, output: &mut Output) {
        match event {
            Event::Campaign => self.node.feed(RaftInput::Campaign),
            Event::Heartbeat => self.node.feed(RaftInput::Tick),
            Event::Write => self.propose(Bytes::from("put")),
            Event::Request => {
                self.request_term = Some(self.node.status().term);
                self.propose(CLIENT_WRITE);
            }
            Event::Transfer(id) => self.node.feed(RaftInput::TransferLeader(MemberId(id))),
            Event::Change(kind, id) => {
                let change = ConfChange { kind, node: MemberId(id), ..ConfChange::default() };
                self.node.feed(RaftInput::ProposeConfChange { id: 0, change });
            }
            Event::Read => self.start_read(output),
            Event::CommitDb => self.commit_db(),
            Event::Restart | Event::Repair => self.restart(),
            Event::LoseLog => self.lose_log(),
        }
    }

    fn propose(&mut self, data: Bytes) {
        self.node.feed(RaftInput::Propose { id: 0, data, patience_ticks: None });
        if self.bug.is_some_and(Bug::replaces_retry_rule) {
            // The node then forgets the proposal, instead of proposing it again.
            self.node.drop_abandoned_proposals(|_| true);
        }
    }

    /// Proposes the client's write again if `bug` is planted, and `term` is a later one.
    fn retry_for_planted_bug(&mut self, bug: Bug, term: Term) {
        if self.bug == Some(bug) && self.request_term.take_if(|first| *first < term).is_some() {
            self.propose(CLIENT_WRITE);
        }
    }

    fn start_read(&mut self, output: &mut Output) {
        if self.node.can_read_locally() {
            output.milestones.push(Milestone::LocalRead);
            output.read_index = Some(self.applied_index);
        } else if let Some(index) = self.bug.and_then(|bug| bug.unconfirmed_read_index(&self.node))
        {
            output.read_index = Some(index);
        } else {
            if self.node.is_lone_leader() {
                output.milestones.push(Milestone::LocalReadRefused);
            }
            self.node.feed(RaftInput::ReadIndex(1));
        }
    }

    pub(crate) fn receive(&mut self, message: &Message, output: &mut Output) {
        if self.ignores(message.from) {
            output.milestones.push(Milestone::RemovedMemberIgnored);
            return;
        }
        if let Some(response) =
            self.bug.and_then(|bug| bug.unconfirmed_response(&self.node, message))
        {
            output.messages.push(response);
            return;
        }
        if message.kind == MessageKind::ReadIndexResp && message.term < self.node.status().term {
            output.milestones.push(Milestone::OutdatedResponse);
        }

        let altered_message = self.alter_received_message(message, output);
        self.node.feed(RaftInput::Peer(altered_message));
        self.finish_step(output);
        for reaction in &output.messages {
            output.milestones.extend(self.classify_reaction(message, reaction));
        }
    }

    /// Returns `message` as a planted bug reads it.
    fn alter_received_message(&self, message: &Message, output: &mut Output) -> Message {
        let mut message = message.clone();
        if !message.is_bound_proposal() {
            return message;
        }

        if !self.is_leader() || self.node.status().term != message.term {
            output.milestones.push(Milestone::OutdatedProposal);
        }
        if let Some(bug) = self.bug {
            bug.alter_received_proposal(&self.node, &mut message);
        }
        message
    }

    /// Makes `messages` look as a planted bug sends them.
    pub(crate) fn alter_sent_messages(&self, messages: &mut [Message]) {
        for message in messages {
            if let Some(bug) = self.bug.filter(|_| message.is_bound_proposal()) {
                bug.alter_sent_proposal(message);
            }
        }
    }

    /// Returns whether the transport rejects `sender` as removed. Earlier messages may still be
    /// queued for Raft, so this is only relied on after a term report, whose read follows them.
    fn ignores(&self, sender: MemberId) -> bool {
        let applied_entries =
            self.disk.entries.iter().filter(|entry| entry.index <= self.applied_index);
        let mut changes = applied_entries.filter_map(decode_change);
        self.has_reported_term
            && changes
                .any(|change| change.kind == ConfChangeKind::RemoveNode && change.node == sender)
    }

    fn classify_reaction(&self, request: &Message, reaction: &Message) -> Option<Milestone> {
        let was_repaired = self.disk.lost_promises_until > Term(0);
        match (request.kind, reaction.kind) {
            (MessageKind::ReadIndex, MessageKind::ReadIndexResp) => Some(Milestone::ShortcutTaken),
            (MessageKind::ReadIndex, MessageKind::Heartbeat) => Some(Milestone::ShortcutRefused),
            (_, MessageKind::VoteResp) if reaction.reject => {
                self.node.has_lost_promises().then_some(Milestone::VoteWithheld)
            }
            (_, MessageKind::VoteResp) if was_repaired => Some(Milestone::VoteAfterCatchUp),
            _ => None,
        }
    }

    /// Executes effects until only the work of a slow disk or applier remains.
    pub(crate) fn finish_step(&mut self, output: &mut Output) {
        while !self.is_down {
            let mut effects = Vec::new();
            self.node.flush(&mut effects);
            // An effect can lead to a proposal, which only the next flush submits.
            let has_effects = !effects.is_empty();
            for effect in effects {
                self.execute_effect(effect, output);
            }

            if self.can_sync() && !self.has_slow_disk {
                self.sync(output);
            } else if self.can_apply() && !self.has_slow_applier {
                self.apply(output);
            } else if !has_effects {
                return;
            }
        }
    }

    fn execute_effect(&mut self, effect: Effect, output: &mut Output) {
        match effect {
            Effect::Persist { snapshot, entries, hard_state, write_id, then_send, .. } => {
                self.pending_writes.push_back(PendingWrite {
                    snapshot,
                    entries,
                    hard_state,
                    write_id,
                    then_send,
                });
            }
            Effect::Send(messages) => output.messages.extend(messages),
            Effect::Apply(entries) => {
                if self.bug == Some(Bug::ChangeReportedEarly)
                    && let Some(entry) = entries.last()
                {
                    self.node.feed(RaftInput::Applied(entry.index));
                }
                if let Some(entry) = entries.last() {
                    self.retry_for_planted_bug(Bug::RetryBeforeReply, entry.term);
                }
                self.unapplied_entries.extend(entries);
            }
            Effect::ReadReady { index, .. } => {
                output.milestones.push(Milestone::ConfirmedRead);
                output.read_index = Some(index);
            }
            Effect::Ignored { error, .. } => output.has_halted |= error.is_fatal(),
            Effect::ConfChangeFailed { .. } => output.has_halted = true,
            Effect::LeaderChanged { leader: Some(_), term, .. } => {
                self.retry_for_planted_bug(Bug::RetryAtLeaderChange, term);
            }
            Effect::SendSnapshot { to } => self.send_snapshot(to),
            Effect::Refuse { .. }
            | Effect::TakeSnapshot { .. }
            | Effect::LeaderChanged { .. }
            | Effect::TransferringLeadership { .. } => {}
            Effect::ReadLog(_) => panic!("the logs are too short for {effect:?}"),
        }
    }

    fn send_snapshot(&mut self, to: MemberId) {
        let index = self.applied_index;
        let term = self.node.entry_term(index).expect("the applied entry's term is known");
        let conf_state = self.node.conf_state();
        let snapshot = Snapshot { data: Bytes::new(), index, term, conf_state };
        self.node.feed(RaftInput::SnapshotReady { to, snapshot });
        self.node.feed(RaftInput::SnapshotSent { to, was_delivered: true });
    }

    /// Makes the oldest pending write durable.
    pub(crate) fn sync(&mut self, output: &mut Output) {
        let write = self.pending_writes.pop_front().expect("a write is pending");
        if let Some(snapshot) = &write.snapshot {
            self.disk.snapshot = (snapshot.index, snapshot.term);
            self.disk.entries.clear();
        }
        if let Some(first_entry) = write.entries.first() {
            self.disk.entries.retain(|entry| entry.index < first_entry.index);
        }
        self.disk.entries.extend(write.entries);
        self.disk.hard_state = write.hard_state.unwrap_or(self.disk.hard_state);

        output.messages.extend(write.then_send);
        self.node.feed(RaftInput::Persisted(write.write_id));
        if let Some(snapshot) = write.snapshot {
            self.install_snapshot(&snapshot, output);
        }
    }

    fn install_snapshot(&mut self, snapshot: &Snapshot, output: &mut Output) {
        if self.request_term.is_some() {
            output.milestones.push(Milestone::SnapshotDuringWrite);
        }
        self.unapplied_entries.clear();
        self.applied_index = snapshot.index;
        self.node.feed(RaftInput::Applied(snapshot.index));
        self.commit_db();
        self.retry_for_planted_bug(Bug::RetryAfterSnapshot, snapshot.term);
    }

    /// Applies the next committed entry.
    pub(crate) fn apply(&mut self, output: &mut Output) {
        let entry = self.unapplied_entries.pop_front().expect("an entry is waiting");
        if entry.data == CLIENT_WRITE {
            self.write_indexes.insert(entry.index);
            if self.request_term.take().is_some_and(|term| term < entry.term) {
                output.milestones.push(Milestone::WriteProposedAgain);
            }
        }
        if let Some(mut change) = decode_change(&entry) {
            // The state machine refuses to remove the last voter.
            let is_last_voter = self.node.conf_state().voters == [change.node];
            if change.kind == ConfChangeKind::RemoveNode && is_last_voter {
                change.node = MemberId::NONE;
            }
            self.node.feed(RaftInput::ConfChangeApplied { index: entry.index, change });
        }
        self.applied_index = entry.index;
        self.node.feed(RaftInput::Applied(entry.index));
    }

    fn commit_db(&mut self) {
        self.disk.db_index = self.applied_index;
        self.disk.db_conf_state = self.node.conf_state();
    }

    fn restart(&mut self) {
        let Disk { hard_state, snapshot, entries, db_index, db_conf_state, lost_promises_until } =
            self.disk.clone();
        let mut config = node_config(self.id, self.compacts_log);
        config.raft.applied = db_index;
        config.raft.lost_promises_until = lost_promises_until;
        let (snapshot_index, snapshot_term) = snapshot;
        let log = InitialRaftLog { snapshot_index, snapshot_term, entries };

        self.node =
            RaftNode::new(config, hard_state, db_conf_state, log).expect("the disk is consistent");
        self.applied_index = db_index;
        self.pending_writes.clear();
        self.unapplied_entries.clear();
        self.request_term = None;
        self.is_down = false;
    }

    fn lose_log(&mut self) {
        let commit = self.disk.db_index;
        self.disk.entries.retain(|entry| entry.index <= commit);
        let term = self.disk.entries.last().map_or(Term(0), |entry| entry.term);
        self.disk.hard_state = HardState { term, vote: MemberId::NONE, commit };

        // Discard the volatile state too, so that it does not distinguish otherwise equal states.
        self.restart();
        self.is_down = true;
    }

    /// Does what the runtime does before it reports its term to a member that has lost its log.
    pub(crate) fn prepare_term_report(&mut self) {
        self.has_reported_term = true;
        if self.bug != Some(Bug::ReportBeforeDbCommit) {
            self.commit_db();
        }
    }

    /// Stores the `forgotten` marker, and the hard state that startup derives from it.
    pub(crate) fn write_marker(&mut self, reported_term: Term) {
        let term = reported_term.max(self.durable_term());
        if !matches!(self.bug, Some(Bug::PromisesForgotten | Bug::VoteBeforeCatchUp)) {
            self.disk.lost_promises_until = term;
        }
        if !matches!(self.bug, Some(Bug::PromisesForgotten | Bug::TermNotRaised)) {
            self.disk.hard_state = self.disk.hard_state.after_lost_promises(self.id, term);
        }
    }
}
