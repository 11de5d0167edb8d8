//! The path of a peer's message to the rule that handles it (raft.md 4).

use std::cmp::Ordering;

use mainstay_types::{Index, MemberId, Term};

use crate::message::CAMPAIGN_TRANSFER;
use crate::raft::{Raft, TERM_OR_INDEX_MAX};
use crate::role_state::{CampaignPhase, CurrentRole};
use crate::{EntryKind, Message, MessageKind, Role, StepError};

impl Raft {
    /// Processes a message from a peer.
    ///
    /// # Errors
    /// Fails if the message is malformed or contradicts this member's state. The caller may log the
    /// error and continue, unless it [is fatal](StepError::is_fatal).
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        self.validate_message(&message)?;

        // Terms are reconciled first, because that can change the role (raft.md 4.2).
        match message.term.cmp(&self.term) {
            _ if message.kind.is_termless() => {}
            Ordering::Less => {
                self.notify_outdated_sender(&message);
                return Ok(());
            }
            Ordering::Greater if self.is_disruptive_vote_request(&message) => return Ok(()),
            Ordering::Greater if !has_tentative_term(&message) => {
                let leader = message.kind.is_leader_message().then_some(message.from);
                self.begin_term(message.term, CurrentRole::Follower { leader });
            }
            Ordering::Greater | Ordering::Equal => {}
        }

        if self.is_diverged_follower(message.from) {
            return Ok(());
        }
        self.dispatch(message)
    }

    /// Rejects a message that no correct peer can have sent (raft.md 4.1).
    fn validate_message(&self, message: &Message) -> Result<(), StepError> {
        let kind = message.kind;
        if kind.is_local() {
            return Err(StepError::Local(kind));
        }
        if message.from == MemberId::NONE || (message.term == Term(0) && !kind.is_termless()) {
            return Err(StepError::Incomplete(kind));
        }

        // A member can receive its own message only if another member has forwarded it back.
        let is_forwardable = kind.is_termless() || kind == MessageKind::TransferLeader;
        if message.from == self.config.id && !is_forwardable {
            return Err(StepError::Malformed(kind, "the sender's id is this member's own"));
        }

        // Mainstay 0.3.0 sends `u64::MAX` in this unused field of a bound proposal.
        let commit = if message.is_bound_proposal() { Index(0) } else { message.commit };
        let indexes = [message.index, commit, message.reject_hint];
        let snapshot_index = message.snapshot.as_ref().map(|snapshot| snapshot.index);
        if message.term.0 > TERM_OR_INDEX_MAX
            || indexes.into_iter().chain(snapshot_index).any(|index| index.0 > TERM_OR_INDEX_MAX)
        {
            return Err(StepError::Malformed(kind, "a number out of range"));
        }
        if kind.is_response() && !self.membership.contains(message.from) {
            return Err(StepError::UnknownPeer(message.from));
        }
        if self.has_impossible_term(message) {
            // Adopting the term of a foreign candidate would hide that it is foreign once it leads.
            return Err(if kind.is_leader_message() {
                StepError::ForeignLeader
            } else {
                StepError::UnknownPeer(message.from)
            });
        }
        Ok(())
    }

    /// Whether `message` has a term that this cluster cannot have reached, because this member is
    /// its only voter. Comparing the logs might not reveal that: two clusters with the same ID both
    /// count their terms and indexes from the start.
    fn has_impossible_term(&self, message: &Message) -> bool {
        if message.term <= self.term || self.membership.contains(message.from) {
            return false;
        }

        // No voter can be added without an entry in the log of the only voter.
        let mut unapplied_entries =
            self.log.entries_between(self.log.applied_index(), self.log.last_index());
        self.is_only_voter()
            && !self.has_lost_promises()
            && unapplied_entries.all(|entry| entry.kind == EntryKind::Normal)
    }

    /// Tells the sender of a message of an older term about the current one, if it might not learn
    /// of it otherwise (raft.md 4.2).
    fn notify_outdated_sender(&mut self, message: &Message) {
        // With either option, this member's campaigns need not raise the term of an old leader.
        let can_go_unnoticed = self.config.check_quorum || self.config.pre_vote;
        match message.kind {
            MessageKind::App | MessageKind::Heartbeat if can_go_unnoticed => {
                self.acknowledge(message.from, Index(0));
            }
            MessageKind::PreVote => self.send_vote_response(message, false),
            _ => {}
        }
    }

    /// Whether `message` is part of a campaign against a working leader (raft.md 4.3).
    fn is_disruptive_vote_request(&self, message: &Message) -> bool {
        matches!(message.kind, MessageKind::PreVote | MessageKind::Vote)
            && self.config.check_quorum
            && self.has_recent_leader()
            && message.context != CAMPAIGN_TRANSFER
    }

    /// Whether this member leads and has found that `id` has diverged (raft.md 4.4).
    fn is_diverged_follower(&self, id: MemberId) -> bool {
        self.role() == Role::Leader
            && self.membership.replica(id).is_some_and(|replica| replica.diverged_index.is_some())
    }

    /// Selects the rule for a message (raft.md 4.5).
    fn dispatch(&mut self, message: Message) -> Result<(), StepError> {
        let from = message.from;
        match message.kind {
            MessageKind::PreVote | MessageKind::Vote => self.on_vote_request(&message),
            MessageKind::PreVoteResp => {
                self.count_vote(CampaignPhase::PreVote, from, !message.reject)
            }
            MessageKind::VoteResp => {
                self.count_vote(CampaignPhase::Election, from, !message.reject)
            }
            MessageKind::TimeoutNow => self.on_timeout_now(&message),
            MessageKind::ForgetLeader => self.role_state.forget_leader(),
            MessageKind::App => self.on_append(&message)?,
            MessageKind::Heartbeat => self.on_heartbeat(message)?,
            MessageKind::Snap => self.on_snapshot(message)?,
            MessageKind::AppResp | MessageKind::HeartbeatResp => {
                if let Some(mut leader) = self.as_leader() {
                    leader.on_response(&message)?;
                }
            }
            MessageKind::Prop => self.on_forwarded_proposals(message)?,
            MessageKind::ReadIndex => self.on_forwarded_read(message)?,
            MessageKind::ReadIndexResp => self.on_read_response(&message)?,
            MessageKind::TransferLeader => self.transfer_leader(from),
            kind => return Err(StepError::Local(kind)),
        }
        Ok(())
    }
}

/// Whether the message's term is only the one that a pre-candidate would like to begin.
fn has_tentative_term(message: &Message) -> bool {
    message.kind == MessageKind::PreVote
        || (message.kind == MessageKind::PreVoteResp && !message.reject)
}
