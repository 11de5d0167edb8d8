//! Checks that overload never holds up maintenance (docs/design/memory.md).
//!
//! As long as the leader stays the same, a member must append or forward each such proposal within
//! a few of its own ticks, however many writes are waiting.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{Entry, EntryKind, Message, MessageKind, Role};
use mainstay_raft_node::{Effect, RaftInput, RaftNode};
use mainstay_types::{MemberId, Term};

/// After a pause, a member holds all proposals for two ticks.
const WAIT_TICKS_MAX: u64 = 4;

/// Follows the maintenance proposals of one member through its Raft node.
#[derive(Default)]
pub(super) struct MaintenanceChecker {
    leadership: Option<(MemberId, Term)>,
    ticks: u64,
    pending: Vec<PendingMaintenance>,
    /// A stalled Raft may receive these proposals long after their callers have given up.
    abandoned_ids: BTreeSet<u64>,
}

struct PendingMaintenance {
    /// See [`identify`].
    key: Bytes,
    /// The ID of a local proposal, whose caller may give up.
    proposal_id: Option<u64>,
    due_tick: u64,
}

impl MaintenanceChecker {
    /// Checks an input before Raft sees it. Returns whether it must overtake waiting proposals.
    pub(super) fn check_input(&mut self, raft: &RaftNode, input: &RaftInput) -> bool {
        let status = raft.status();
        let stable_leader = status.leader.filter(|_| status.transferee.is_none());
        let leadership = stable_leader.map(|leader| (leader, status.term));
        if leadership != self.leadership || matches!(input, RaftInput::Resumed) {
            self.leadership = leadership;
            self.pending.clear();
        }
        if leadership.is_none() {
            return false;
        }

        let old_count = self.pending.len();
        let is_leader = status.role == Role::Leader;
        // Raft would discard a membership change now, so it has to wait (docs/design/elections.md).
        let must_hold_changes = is_leader
            && raft.entry_term(status.applied.next()).is_some_and(|term| term < status.term);
        match input {
            RaftInput::Tick => self.check_deadline(raft),
            // An unavailable member may hold a proposal whose client can use another one.
            RaftInput::Propose { id, data, patience_ticks: None } if is_maintenance(data) => {
                self.track(data.clone(), Some(*id));
            }
            RaftInput::ProposeConfChange { id, .. } if !must_hold_changes => {
                self.track(Bytes::new(), Some(*id));
            }
            RaftInput::ProposeAsLeader { term, data, .. } if is_leader && *term == status.term => {
                self.track(data.clone(), None);
            }
            // Its sender proposes it again.
            RaftInput::Peer(message)
                if message.is_bound_proposal() && message.term != status.term => {}
            RaftInput::Peer(message) if is_leader && message.kind == MessageKind::Prop => {
                for entry in &message.entries {
                    let is_due = match entry.kind {
                        EntryKind::Normal => is_maintenance(&entry.data),
                        _ => !must_hold_changes,
                    };
                    if is_due {
                        self.track(identify(entry), None);
                    }
                }
            }
            _ => {}
        }
        self.pending.len() > old_count && raft.has_waiting_proposals()
    }

    fn track(&mut self, key: Bytes, proposal_id: Option<u64>) {
        if proposal_id.is_some_and(|id| self.abandoned_ids.contains(&id)) {
            return;
        }
        let due_tick = self.ticks + WAIT_TICKS_MAX;
        self.pending.push(PendingMaintenance { key, proposal_id, due_tick });
    }

    /// Stops expecting a proposal whose caller has given up, because the member must then drop it.
    pub(super) fn abandon(&mut self, proposal_id: u64) {
        self.abandoned_ids.insert(proposal_id);
        self.pending.retain(|pending| pending.proposal_id != Some(proposal_id));
    }

    fn check_deadline(&mut self, raft: &RaftNode) {
        self.ticks += 1;
        let Some(oldest) = self.pending.first() else { return };
        let id = raft.status().id;
        // A leader that has been removed accepts no proposals.
        assert!(
            self.ticks <= oldest.due_tick || !raft.conf_state().voters.contains(&id),
            "{id} has dropped or delayed the maintenance proposal {:?}",
            oldest.key
        );
    }

    /// Records the proposals that `effect` appends or forwards.
    pub(super) fn record_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Persist { entries, then_send, .. } => {
                self.record_entries(entries);
                self.record_messages(then_send);
            }
            Effect::Send(messages) => self.record_messages(messages),
            _ => {}
        }
    }

    fn record_messages(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|message| message.kind == MessageKind::Prop) {
            self.record_entries(&message.entries);
        }
    }

    fn record_entries(&mut self, entries: &[Entry]) {
        self.pending.retain(|pending| entries.iter().all(|entry| identify(entry) != pending.key));
    }
}

/// Returns the data of an entry, or nothing for a configuration change, because Raft appends an
/// empty entry instead while another change is in progress.
fn identify(entry: &Entry) -> Bytes {
    if entry.kind == EntryKind::Normal { entry.data.clone() } else { Bytes::new() }
}

/// Classifies a request independently of the member's own code.
fn is_maintenance(data: &Bytes) -> bool {
    pb::InternalRaftRequest::decode(data.clone()).is_ok_and(|request| {
        request.compaction.is_some()
            || request.alarm.is_some()
            || request.lease_checkpoint.is_some()
            || request.cluster_version_set.is_some()
            || request.cluster_member_attr_set.is_some()
    })
}
