//! Logs changes of this member's role and of the leader.

use mainstay_raft::Role;
use mainstay_types::{MemberId, Term};

use crate::shared::Shared;

/// Remembers the role and the leader that were last logged.
#[derive(Default)]
pub(super) struct LeadershipLog {
    last_role: Option<(Role, Term)>,
    last_leader: MemberId,
}

impl LeadershipLog {
    /// Logs a change of role or term, with the same messages as upstream's Raft.
    pub(super) fn log_role(&mut self, shared: &Shared, role: Role, term: Term) {
        let previous_role_and_term = self.last_role.replace((role, term));
        if previous_role_and_term == Some((role, term)) {
            return;
        }

        let local_id = shared.identity.member;
        let role_name = match role {
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        };

        if let Some((Role::Follower, previous_term)) = previous_role_and_term
            && role != Role::Follower
        {
            tracing::info!("{local_id} is starting a new election at term {previous_term}");
        }
        // A leader steps down within its term only if it lost the quorum or was removed.
        if previous_role_and_term == Some((Role::Leader, term))
            && shared.published.membership().voters().contains(&local_id)
        {
            mainstay_events::emit!(
                shared.options.events,
                Peer,
                warn,
                "{local_id} stepped down to follower since quorum is not active"
            );
        }
        tracing::info!("{local_id} became {role_name} at term {term}");
    }

    /// Logs a new leader, or the loss of the leader if `leader` is [`MemberId::NONE`].
    pub(super) fn log_leader(&mut self, local_id: MemberId, leader: MemberId, term: Term) {
        let old_leader = std::mem::replace(&mut self.last_leader, leader);
        if leader == MemberId::NONE {
            tracing::info!("raft.node: {local_id} lost leader {old_leader} at term {term}");
        } else if old_leader == MemberId::NONE {
            tracing::info!("raft.node: {local_id} elected leader {leader} at term {term}");
        } else {
            tracing::info!(
                "raft.node: {local_id} changed leader from {old_leader} to {leader} at term {term}"
            );
        }
    }
}
