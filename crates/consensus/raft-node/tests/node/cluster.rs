//! A deterministic cluster of Raft nodes, which executes their effects in place of the runtime.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mainstay_raft::{
    ConfChange, Entry, EntryKind, HardState, InitialRaftLog, Message, MessageKind, Role, Snapshot,
    WriteId,
};
use mainstay_raft_node::{Effect, RaftInput, RaftNode, RaftNodeConfig, RefuseReason};
use mainstay_types::{Index, MemberId, Term};

use crate::conf_with_voters;

/// Maximum bytes of unapplied entries on each member of a [`TestCluster`].
pub(crate) const BACKLOG_BYTES_MAX: u64 = 1 << 20;

/// An [`Effect::ReadReady`], and the member that emitted it.
pub(crate) struct ConfirmedRead {
    pub(crate) member: MemberId,
    pub(crate) ctx: u64,
    pub(crate) index: Index,
}

/// An in-memory cluster in which tests can stall disks and appliers, and break network links.
pub(crate) struct TestCluster {
    pub(crate) members: BTreeMap<MemberId, RaftNode>,
    pub(crate) in_flight: VecDeque<Message>,
    /// Members that do not tick, and whose incoming and outgoing messages are dropped.
    pub(crate) offline_members: Vec<MemberId>,
    /// Members whose disk writes never complete.
    pub(crate) stalled_disks: Vec<MemberId>,
    pub(crate) last_stalled_writes: BTreeMap<MemberId, WriteId>,
    /// Number of messages that have waited for a stalled disk.
    pub(crate) stalled_message_count: usize,
    /// A member that receives no entries and no snapshot, as behind a link that drops large packets.
    pub(crate) starved_member: Option<MemberId>,
    /// A member whose own messages are dropped.
    pub(crate) mute_member: Option<MemberId>,
    /// Two members that cannot reach each other.
    pub(crate) broken_link: Option<[MemberId; 2]>,
    /// Members whose state machines are paused, with the entries that each has yet to apply.
    pub(crate) stalled_appliers: BTreeMap<MemberId, Vec<Entry>>,
    pub(crate) applied: BTreeMap<MemberId, Vec<Entry>>,
    pub(crate) installed_snapshots: BTreeMap<MemberId, Index>,
    pub(crate) reads: Vec<ConfirmedRead>,
    pub(crate) refusals: Vec<(u64, RefuseReason)>,
    pub(crate) snapshots_sent: usize,
}

impl TestCluster {
    pub(crate) fn new(member_count: u64) -> TestCluster {
        TestCluster::with_config(member_count, |_| {})
    }

    pub(crate) fn with_config(
        member_count: u64,
        configure: impl Fn(&mut RaftNodeConfig),
    ) -> TestCluster {
        let members = (1..=member_count).map(|id| {
            let mut config = RaftNodeConfig::new(MemberId(id));
            config.catchup_entries = 5;
            config.snapshot_count = 50;
            config.raft.max_unapplied_bytes = BACKLOG_BYTES_MAX;
            config.read_epoch = id << 32;
            configure(&mut config);

            let conf_state = conf_with_voters(member_count);
            let initial_log = InitialRaftLog {
                snapshot_index: Index(1),
                snapshot_term: Term(1),
                ..InitialRaftLog::default()
            };
            let hard_state = HardState { term: Term(1), commit: Index(1), ..HardState::default() };
            (
                MemberId(id),
                RaftNode::new(config, hard_state, conf_state, initial_log)
                    .expect("the initial state is consistent"),
            )
        });

        TestCluster {
            members: members.collect(),
            in_flight: VecDeque::new(),
            offline_members: Vec::new(),
            stalled_disks: Vec::new(),
            last_stalled_writes: BTreeMap::new(),
            stalled_message_count: 0,
            starved_member: None,
            mute_member: None,
            broken_link: None,
            stalled_appliers: BTreeMap::new(),
            applied: BTreeMap::new(),
            installed_snapshots: BTreeMap::new(),
            reads: Vec::new(),
            refusals: Vec::new(),
            snapshots_sent: 0,
        }
    }

    pub(crate) fn leader(&self) -> MemberId {
        let (id, _) = self
            .members
            .iter()
            .find(|(_, member)| member.status().role == Role::Leader)
            .expect("a leader was elected");
        *id
    }

    pub(crate) fn feed(&mut self, id: MemberId, input: RaftInput) {
        let mut effects = Vec::new();
        let member = self.members.get_mut(&id).expect("the member exists");
        member.handle(input, &mut effects);
        for effect in effects {
            self.execute_effect(id, effect);
        }
    }

    pub(crate) fn execute_effect(&mut self, id: MemberId, effect: Effect) {
        match effect {
            Effect::Persist { write_id, then_send, .. } if self.stalled_disks.contains(&id) => {
                self.stalled_message_count += then_send.len();
                self.last_stalled_writes.insert(id, write_id);
            }
            Effect::Persist { snapshot, write_id, then_send, .. } => {
                self.in_flight.extend(then_send);
                self.feed(id, RaftInput::Persisted(write_id));
                if let Some(snapshot) = snapshot {
                    self.installed_snapshots.insert(id, snapshot.index);
                    self.applied.remove(&id);
                    self.feed(id, RaftInput::Applied(snapshot.index));
                }
            }
            Effect::Send(messages) => self.in_flight.extend(messages),
            Effect::Apply(entries) if self.stalled_appliers.contains_key(&id) => {
                self.stalled_appliers.entry(id).or_default().extend(entries);
            }
            Effect::Apply(entries) => {
                let last_index = entries.last().expect("apply batches are never empty").index;
                for entry in entries {
                    if entry.kind == EntryKind::ConfChange {
                        let change =
                            ConfChange::decode(&entry.data).expect("the change is well-formed");
                        self.feed(id, RaftInput::ConfChangeApplied { index: entry.index, change });
                    }
                    self.applied.entry(id).or_default().push(entry);
                }
                self.feed(id, RaftInput::Applied(last_index));
            }
            Effect::ReadReady { ctx, index } => {
                self.reads.push(ConfirmedRead { member: id, ctx, index });
            }
            Effect::Refuse { id, reason } => self.refusals.push((id, reason)),
            Effect::TakeSnapshot { index } => self.feed(id, RaftInput::SnapshotTaken { index }),
            Effect::SendSnapshot { to } => self.send_snapshot(id, to),
            Effect::ReadLog(read) => {
                let log_suffix = self.applied[&id].iter().filter(|entry| entry.index >= read.from);
                let entries = log_suffix.take_while(|entry| entry.index <= read.last.0).take(2);
                self.feed(id, RaftInput::LogRead(read, entries.cloned().collect()));
            }
            Effect::ConfChangeFailed { index, reason } => panic!("entry {index}: {reason}"),
            Effect::LeaderChanged { .. }
            | Effect::TransferringLeadership { .. }
            | Effect::Ignored { .. } => {}
        }
    }

    fn send_snapshot(&mut self, id: MemberId, to: MemberId) {
        self.snapshots_sent += 1;
        let member = &self.members[&id];
        let index = member.status().applied;
        let term = member.entry_term(index).expect("the applied entry is in the log");
        let snapshot =
            Snapshot { data: Bytes::new(), index, term, conf_state: member.conf_state() };

        self.feed(id, RaftInput::SnapshotReady { to, snapshot });
        self.feed(id, RaftInput::SnapshotSent { to, was_delivered: true });
    }

    /// Advances the cluster by `ticks`, delivering all messages after each tick.
    pub(crate) fn run_ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            let ids: Vec<MemberId> = self.members.keys().copied().collect();
            for id in ids {
                if !self.offline_members.contains(&id) {
                    self.feed(id, RaftInput::Tick);
                }
            }
            self.deliver_messages();
        }
    }

    /// Delivers messages until none are in flight.
    pub(crate) fn deliver_messages(&mut self) {
        while let Some(message) = self.in_flight.pop_front() {
            let is_large = message.snapshot.is_some()
                || message.kind == MessageKind::App && !message.entries.is_empty();
            let is_starved = is_large && self.starved_member == Some(message.to);
            if is_starved || self.mute_member == Some(message.from) {
                continue;
            }

            let endpoints = [message.from, message.to];
            let is_link_broken =
                self.broken_link.is_some_and(|link| endpoints.iter().all(|id| link.contains(id)));
            if !is_link_broken && !endpoints.iter().any(|id| self.offline_members.contains(id)) {
                self.feed(message.to, RaftInput::Peer(message));
            }
        }
    }
}
