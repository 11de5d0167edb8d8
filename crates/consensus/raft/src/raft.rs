//! The state of a Raft member, its creation, and the changes of its role and configuration.

use std::hash::{Hash, Hasher};

use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

use crate::leader::Leader;
use crate::log::Log;
use crate::membership::Membership;
use crate::message::Origin;
use crate::outbox::Outbox;
use crate::role_state::{CurrentRole, RoleState};
use crate::{
    ConfChange, ConfChangeKind, ConfChangeV2, ConfState, Entry, EntryKind, HardState,
    InitialRaftLog, InitialVoter, RaftConfig, RaftStartError,
};

/// Upper bound for terms and indexes from peers, so that incrementing them never overflows.
pub(crate) const TERM_OR_INDEX_MAX: u64 = u64::MAX >> 1;
/// Upper bound for stored terms and indexes, which may have grown from [`TERM_OR_INDEX_MAX`].
const STORED_TERM_OR_INDEX_MAX: u64 = TERM_OR_INDEX_MAX + TERM_OR_INDEX_MAX / 2;

/// One member of a Raft group. See the crate documentation for how to drive it.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(crate) config: RaftConfig,
    pub(crate) rng: SplitMix64,
    pub(crate) term: Term,
    pub(crate) vote: MemberId,
    pub(crate) log: Log,
    pub(crate) membership: Membership,
    pub(crate) role_state: RoleState,
    /// How many of this member's elections have timed out since it last knew a leader (capped).
    pub(crate) timed_out_elections: u32,
    /// The index of the first entry that this member appended when it last became the leader.
    pub(crate) term_start: Index,
    /// Proposals that a follower will forward to the leader.
    pub(crate) proposals_to_forward: Vec<Entry>,
    /// The member that was the leader when `proposals_to_forward` was last extended.
    pub(crate) forwarding_target: MemberId,
    /// The term to which `proposals_to_forward` are bound, if any.
    pub(crate) forwarding_term: Option<Term>,
    pub(crate) outbox: Outbox,
}

/// Identifies a state in `mainstay-raft-model`. Randomness is omitted, as it only affects timeouts.
impl Hash for Raft {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Raft {
            config,
            rng: _,
            term,
            vote,
            log,
            membership,
            role_state,
            timed_out_elections,
            term_start,
            proposals_to_forward,
            forwarding_target,
            forwarding_term,
            outbox,
        } = self;

        config.hash(hasher);
        term.hash(hasher);
        vote.hash(hasher);
        log.hash(hasher);
        membership.hash(hasher);
        role_state.hash(hasher);
        timed_out_elections.hash(hasher);
        term_start.hash(hasher);
        proposals_to_forward.hash(hasher);
        forwarding_target.hash(hasher);
        forwarding_term.hash(hasher);
        outbox.hash(hasher);
    }
}

impl Raft {
    /// Creates a member from its stored state, as a follower.
    ///
    /// # Errors
    /// Fails if `config` is invalid or the stored state is inconsistent.
    pub fn new(
        config: RaftConfig,
        hard_state: HardState,
        conf_state: ConfState,
        initial_log: InitialRaftLog,
    ) -> Result<Raft, RaftStartError> {
        config.validate()?;
        let last_term =
            initial_log.entries.last().map_or(initial_log.snapshot_term, |entry| entry.term);
        let highest_number = hard_state.term.max(last_term).0.max(initial_log.snapshot_index.0);
        if highest_number > STORED_TERM_OR_INDEX_MAX {
            return Err(RaftStartError::OutOfRange(highest_number));
        }

        let log = Log::new(initial_log, &config, hard_state.commit)?;
        let membership =
            Membership::load(&conf_state, log.last_index()).map_err(RaftStartError::Conf)?;

        // Mix in the id, so that members with the same seed get different election timeouts.
        let mut rng =
            SplitMix64::new(config.seed ^ config.id.0.wrapping_mul(0xd6e8_feb8_6659_fd93));
        let election_timeout = config.random_election_timeout(&mut rng);
        let mut raft = Raft {
            rng,
            term: hard_state.term,
            vote: hard_state.vote,
            log,
            membership,
            role_state: RoleState::new(CurrentRole::Follower { leader: None }, election_timeout),
            timed_out_elections: 0,
            term_start: Index(0),
            proposals_to_forward: Vec::new(),
            forwarding_target: MemberId::NONE,
            forwarding_term: None,
            outbox: Outbox::default(),
            config,
        };

        raft.outbox.last_hard_state = raft.hard_state();
        raft.outbox.durable_vote = (raft.term, raft.vote);
        Ok(raft)
    }

    /// Creates a member of a new cluster. All initial members start with the same log: one
    /// committed change per peer, in the given order and in term 1, as in etcd.
    ///
    /// # Errors
    /// Fails if `config` is invalid or `peers` is empty.
    pub fn bootstrap(config: RaftConfig, peers: Vec<InitialVoter>) -> Result<Raft, RaftStartError> {
        if peers.is_empty() {
            return Err(RaftStartError::Conf("a cluster has at least one member"));
        }

        let conf = ConfState::default();
        let mut raft = Raft::new(config, HardState::default(), conf, InitialRaftLog::default())?;
        raft.begin_term(Term(1), CurrentRole::Follower { leader: None });

        for InitialVoter { id, context } in peers {
            let change = ConfChange { id: 0, kind: ConfChangeKind::AddNode, node: id, context };
            raft.log.push(Entry {
                term: Term(1),
                index: raft.log.last_index().next(),
                kind: EntryKind::ConfChange,
                data: change.encode(),
            });
            raft.membership
                .apply(&change.into(), raft.log.last_index())
                .map_err(RaftStartError::Conf)?;
        }

        let is_within_log = raft.log.commit_to(raft.log.last_index());
        assert!(is_within_log, "the log must contain its last index");
        Ok(raft)
    }

    /// Applies a configuration change and returns the new configuration. The state machine must
    /// pass every committed change, in order. For a change that it rejects, it passes
    /// [`MemberId::NONE`] as the node.
    ///
    /// # Errors
    /// Fails if the change is invalid in the current configuration, which is left unchanged. The
    /// entry is committed, so every member gets the same error.
    pub fn apply_conf_change(
        &mut self,
        change: impl Into<ConfChangeV2>,
    ) -> Result<ConfState, &'static str> {
        self.membership.apply(&change.into(), self.log.last_index())?;

        // Only a leader acts on the new configuration (raft.md 11.1).
        let is_voter = self.membership.is_voter(self.config.id);
        if let Some(mut leader) = self.as_leader() {
            if is_voter {
                leader.on_membership_changed();
            } else if self.config.step_down_on_removal {
                self.step_down();
            }
        }
        Ok(self.conf_state())
    }

    /// Resets the role state in the current term (raft.md 3.2).
    pub(crate) fn reset_role_state(&mut self, role: CurrentRole) {
        let election_timeout = self.config.random_election_timeout(&mut self.rng);
        self.role_state = RoleState::new(role, election_timeout);
    }

    /// Resets the role state in a newer term, in which this member has not voted yet.
    pub(crate) fn begin_term(&mut self, term: Term, role: CurrentRole) {
        assert!(term > self.term, "only a newer term may clear the vote");
        self.term = term;
        self.vote = MemberId::NONE;
        self.reset_role_state(role);
    }

    /// Gives up a campaign or a leadership (raft.md 3.1).
    pub(crate) fn step_down(&mut self) {
        self.reset_role_state(CurrentRole::Follower { leader: None });
    }

    /// Returns access to the operations of a leader, if this member leads.
    pub(crate) fn as_leader(&mut self) -> Option<Leader<'_>> {
        let origin = self.origin();
        let CurrentRole::Leader(state) = &mut self.role_state.role else { return None };
        Some(Leader {
            origin,
            config: &self.config,
            state,
            election_timer: &mut self.role_state.election_timer,
            log: &mut self.log,
            membership: &mut self.membership,
            outbox: &mut self.outbox,
        })
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin { id: self.config.id, term: self.term }
    }
}
