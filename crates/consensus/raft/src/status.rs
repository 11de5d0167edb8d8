//! Read-only accessors for the status of a member and its peers.

use mainstay_types::{Index, MemberId, Term};

use crate::raft::Raft;
use crate::replica::Replica;
use crate::role_state::{CampaignPhase, CurrentRole};
use crate::{ConfChangeKind, ConfChangeV2, ConfState, ProgressState, Role, SoftState};

/// The status of a member. Cheap to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftNodeStatus {
    /// The member's id.
    pub id: MemberId,
    /// The member's current term.
    pub term: Term,
    /// The candidate that got this member's vote, or [`MemberId::NONE`].
    pub vote: MemberId,
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// The member's role.
    pub role: Role,
    /// The highest index that this member knows to be committed.
    pub commit: Index,
    /// The applied index that was reported last.
    pub applied: Index,
    /// The index of the first entry in memory.
    pub first: Index,
    /// The last index of the log.
    pub last: Index,
    /// The term of the entry at `last`.
    pub last_term: Term,
    /// The last index known to be durable on this member.
    pub durable: Index,
    /// The target of the current leadership transfer.
    pub transferee: Option<MemberId>,
    /// Whether this member is a learner.
    pub is_learner: bool,
}

/// The replication progress of one member, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The member's id.
    pub id: MemberId,
    /// The last index known to be durable on the member.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// The replication state.
    pub state: ProgressState,
    /// The index of the snapshot on its way, or 0.
    pub pending_snapshot: Index,
    /// Whether sending appends is paused until the member responds.
    pub paused: bool,
    /// Whether the member responded since the last quorum check.
    pub recent_active: bool,
    /// Number of unacknowledged appends.
    pub inflight: usize,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

impl Raft {
    /// Returns the status of this member.
    pub fn status(&self) -> RaftNodeStatus {
        RaftNodeStatus {
            id: self.config.id,
            term: self.term,
            vote: self.vote,
            leader: self.leader(),
            role: self.role(),
            commit: self.log.committed_index(),
            applied: self.log.applied_index(),
            first: self.log.first_index(),
            last: self.log.last_index(),
            last_term: self.log.last_id().term,
            durable: self.log.durable_index(),
            transferee: self.role_state.transferee(),
            is_learner: self.membership.is_learner(self.config.id),
        }
    }

    /// Returns the leader, if one is known.
    pub fn leader(&self) -> Option<MemberId> {
        match self.role_state.role {
            CurrentRole::Follower { leader } => leader,
            CurrentRole::Candidate(_) => None,
            CurrentRole::Leader(_) => Some(self.config.id),
        }
    }

    /// Returns the highest index that this member knows to be committed.
    pub fn commit_index(&self) -> Index {
        self.log.committed_index()
    }

    /// Returns the role of this member.
    pub fn role(&self) -> Role {
        match &self.role_state.role {
            CurrentRole::Follower { .. } => Role::Follower,
            CurrentRole::Candidate(tally) if tally.phase == CampaignPhase::PreVote => {
                Role::PreCandidate
            }
            CurrentRole::Candidate(_) => Role::Candidate,
            CurrentRole::Leader(_) => Role::Leader,
        }
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        SoftState { leader: self.leader(), term: self.term, role: self.role() }
    }

    /// Returns the applied configuration.
    pub fn conf_state(&self) -> ConfState {
        self.membership.to_conf_state()
    }

    /// Returns the progress of all members, including this one. Empty unless this is the leader.
    pub fn peers(&self) -> Vec<PeerStatus> {
        if self.role() != Role::Leader {
            return Vec::new();
        }
        let to_peer_status = |(id, replica): (MemberId, &Replica)| PeerStatus {
            id,
            matched: replica.match_index(),
            next: replica.next_index(),
            state: replica.mode(),
            pending_snapshot: replica.snapshot_index(),
            paused: replica.is_paused(),
            recent_active: replica.is_active,
            inflight: replica.window().len(),
            is_learner: self.membership.is_learner(id),
        };
        self.membership.replicas().map(to_peer_status).collect()
    }

    /// Whether this member is transferring its leadership. Proposals are rejected meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.role_state.transferee().is_some()
    }

    /// Returns the commit index that is announced to followers. It does not advance to a
    /// configuration change until the commit of that change is durable.
    pub fn effective_commit(&self) -> Index {
        self.log.effective_commit()
    }

    /// Returns the oldest index that storage must retain for lagging followers. Returns `None` if
    /// this member is not the leader, or if no follower needs entries from storage.
    pub fn oldest_entry_for_followers(&self) -> Option<Index> {
        if self.role() != Role::Leader {
            return None;
        }

        let min_matched_index =
            self.membership.replicas().map(|(_, replica)| replica.match_index()).min()?;
        let oldest_index = min_matched_index.max(self.log.compacted_index());
        let (last_evicted_index, _) = self.log.last_evicted();
        (oldest_index < last_evicted_index).then_some(oldest_index)
    }

    /// Whether an unapplied entry, committed or not, removes this member.
    pub fn has_pending_removal(&self) -> bool {
        self.log
            .entries_between(self.log.applied_index(), self.log.last_index())
            .filter_map(|entry| ConfChangeV2::from_entry(entry).ok().flatten())
            .flat_map(|change| change.changes)
            .any(|change| {
                change.kind == ConfChangeKind::RemoveNode && change.node == self.config.id
            })
    }

    /// Whether the unapplied entries exceed [`crate::RaftConfig::max_unapplied_bytes`].
    pub fn is_backlog_full(&self) -> bool {
        self.log.unapplied_bytes() > self.config.max_unapplied_bytes
    }

    /// Returns the memory used by log entries that have been applied, in bytes.
    pub fn applied_bytes(&self) -> u64 {
        self.log.applied_bytes()
    }

    /// Returns the memory used by log entries that have not been applied yet, in bytes.
    pub fn unapplied_bytes(&self) -> u64 {
        self.log.unapplied_bytes()
    }

    /// Whether this member forms a quorum alone.
    pub fn is_only_voter(&self) -> bool {
        self.membership.is_sole_voter(self.config.id)
    }

    /// Whether the configuration has other members, learners included.
    pub fn has_peers(&self) -> bool {
        self.membership.ids().any(|id| id != self.config.id)
    }

    /// Whether an entry of the current term is committed. From then on, a leader's commit index is
    /// up to date and can be used for reads.
    pub fn has_committed_in_term(&self) -> bool {
        self.log.term(self.log.committed_index()) == Some(self.term)
    }

    /// Returns the current randomized election timeout, in ticks.
    pub fn election_timeout(&self) -> u32 {
        self.role_state.election_timeout
    }

    /// Returns the term of the entry at `index`, if it is in memory or the last compacted one.
    pub fn entry_term(&self, index: Index) -> Option<Term> {
        self.log.term(index)
    }
}
