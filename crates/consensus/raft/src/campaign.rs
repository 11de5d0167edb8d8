//! Campaigning and voting (raft.md 5).

use bytes::Bytes;
use mainstay_types::{MemberId, Term};

use crate::membership::VoteOutcome;
use crate::message::CAMPAIGN_TRANSFER;
use crate::raft::Raft;
use crate::role_state::{CampaignPhase, CurrentRole, LeaderState, VoteTally};
use crate::{EntryKind, Message, MessageKind, Role};

/// Campaigning.
impl Raft {
    /// Starts an election immediately, if this member is eligible to become the leader.
    pub fn campaign(&mut self) {
        if self.config.pre_vote {
            self.attempt_pre_vote();
        } else if self.can_campaign() {
            self.start_election(Vec::new(), b"");
        }
    }

    /// Campaigns at the leader's request (raft.md 5.2).
    pub(crate) fn on_timeout_now(&mut self, request: &Message) {
        if self.role() != Role::Follower {
            return;
        }

        if request.reject {
            self.attempt_pre_vote();
        } else if self.can_campaign() {
            self.start_election(Vec::new(), CAMPAIGN_TRANSFER);
        }
    }

    /// Whether this member may become the leader (raft.md 5.1).
    pub(crate) fn is_eligible(&self) -> bool {
        self.membership.is_voter(self.config.id)
            && !self.log.is_snapshot_pending()
            && !self.has_lost_promises()
    }

    fn can_campaign(&self) -> bool {
        // Until every committed change is applied, this member might count the wrong quorum.
        let mut entries_to_apply =
            self.log.entries_between(self.log.applied_index(), self.log.committed_index());
        self.role() != Role::Leader
            && self.is_eligible()
            && entries_to_apply.all(|entry| entry.kind == EntryKind::Normal)
    }

    /// Starts a pre-vote if this member can campaign. The timers keep running (raft.md 5.2).
    pub(crate) fn attempt_pre_vote(&mut self) {
        if !self.can_campaign() {
            return;
        }

        self.role_state.role =
            CurrentRole::Candidate(VoteTally::new(CampaignPhase::PreVote, Vec::new()));
        for voter in self.membership.voters().filter(|id| *id != self.config.id) {
            let request = self.build_vote_request(MessageKind::PreVote, voter);
            self.outbox.send(Message { term: self.next_term(), ..request });
        }
        self.count_vote(CampaignPhase::PreVote, self.config.id, true);
    }

    fn start_election(&mut self, pre_vote_grants: Vec<MemberId>, context: &'static [u8]) {
        let tally = VoteTally::new(CampaignPhase::Election, pre_vote_grants);
        self.begin_term(self.next_term(), CurrentRole::Candidate(tally));
        self.vote = self.config.id;

        for voter in self.membership.voters().filter(|id| *id != self.config.id) {
            let request = self.build_vote_request(MessageKind::Vote, voter);
            let context = Bytes::from_static(context);
            self.outbox.send_after_persist(Message { context, ..request });
        }
    }

    fn next_term(&self) -> Term {
        Term(self.term.0 + 1)
    }

    fn build_vote_request(&self, kind: MessageKind, voter: MemberId) -> Message {
        let last_id = self.log.last_id();
        Message {
            log_term: last_id.term,
            index: last_id.index,
            ..self.origin().address(kind, voter)
        }
    }

    /// Counts a candidate's vote for itself, if it has just become durable (raft.md 5.2).
    pub(crate) fn count_own_vote(&mut self) {
        let id = self.config.id;
        if let CurrentRole::Candidate(tally) = &self.role_state.role
            && !tally.votes.contains_key(&id)
            && self.outbox.durable_vote == (self.term, id)
        {
            self.count_vote(CampaignPhase::Election, id, true);
        }
    }

    /// Records a vote and acts on the outcome, if this member is in `phase` (raft.md 5.4).
    pub(crate) fn count_vote(&mut self, phase: CampaignPhase, from: MemberId, is_granted: bool) {
        let CurrentRole::Candidate(tally) = &mut self.role_state.role else { return };
        if tally.phase != phase {
            return;
        }

        tally.votes.entry(from).or_insert(is_granted);
        match (phase, self.membership.vote_outcome(&tally.votes)) {
            (CampaignPhase::PreVote, VoteOutcome::Won) => {
                let pre_vote_grants = tally.granting_members();
                self.start_election(pre_vote_grants, b"");
            }
            (CampaignPhase::PreVote, VoteOutcome::Lost) => self.step_down(),
            (CampaignPhase::PreVote, VoteOutcome::Pending) => {}
            (CampaignPhase::Election, VoteOutcome::Won) => self.on_election_won(),
            (CampaignPhase::Election, VoteOutcome::Lost) => self.on_election_failed(),
            (CampaignPhase::Election, VoteOutcome::Pending) => {
                if self.config.retry_elections_early && tally.have_pre_voters_responded() {
                    self.on_election_failed();
                }
            }
        }
    }

    fn on_election_won(&mut self) {
        // A power failure can keep entries and lose their term. Terms in a log must not decrease,
        // so this member could not append anything.
        let last_id = self.log.last_id();
        if last_id.term > self.term {
            self.begin_term(last_id.term, CurrentRole::Follower { leader: None });
            return;
        }

        self.term_start = last_id.index.next();
        self.reset_role_state(CurrentRole::Leader(LeaderState::default()));
        self.as_leader().expect("a leadership has just begun").initialize();
    }

    fn on_election_failed(&mut self) {
        // Retries on slow disks would collide again, so the extended timeout decides instead.
        if self.was_vote_sync_slow() {
            return;
        }

        self.step_down();
        if self.has_early_retries() {
            self.schedule_early_campaign(MemberId::NONE);
        }
    }
}

/// Voting.
impl Raft {
    /// Responds to a `PreVote` or a `Vote` (raft.md 5.5).
    pub(crate) fn on_vote_request(&mut self, request: &Message) {
        let is_log_outdated = request.position() < self.log.last_id();
        let is_granted =
            !is_log_outdated && !self.has_lost_promises() && self.is_vote_available_for(request);
        self.send_vote_response(request, is_granted);

        match request.kind {
            MessageKind::Vote if is_granted => {
                self.vote = request.from;
                self.role_state.election_timer = 0;
            }
            MessageKind::PreVote if is_log_outdated => self.preempt_outdated_candidate(),
            _ => {}
        }
    }

    fn is_vote_available_for(&self, request: &Message) -> bool {
        if request.kind == MessageKind::PreVote && request.term > self.term {
            return true;
        }

        match self.vote {
            MemberId::NONE => self.leader().is_none(),
            candidate => candidate == request.from,
        }
    }

    pub(crate) fn send_vote_response(&mut self, request: &Message, is_granted: bool) {
        let is_pre_vote = request.kind == MessageKind::PreVote;
        let kind = if is_pre_vote { MessageKind::PreVoteResp } else { MessageKind::VoteResp };
        self.outbox.send_after_persist(Message {
            term: if is_granted { request.term } else { self.term },
            reject: !is_granted,
            ..self.origin().address(kind, request.from)
        });
    }

    /// Whether this member lost durable state and has not caught up yet (see
    /// [`crate::RaftConfig::lost_promises_until`]). Until then its log may
    /// lack committed entries that it had acknowledged, and a vote could be its second one in a
    /// term.
    ///
    /// Let F be the last term with lost promises. The member does not vote, so a quorum of other
    /// members elects each leader of a later term. Every entry committed in terms up to F is also
    /// held by a quorum. The two quorums share a member other than this one, so the new leader has
    /// all these entries.
    ///
    /// The new leader's own first entry follows all of them. When this member's log contains an
    /// entry of the new term, its log is complete and it may vote again. Until then it acknowledges
    /// only entries that it has, like every follower.
    pub fn has_lost_promises(&self) -> bool {
        self.log.last_id().term <= self.config.lost_promises_until
            && self.config.lost_promises_until > Term(0)
    }
}
