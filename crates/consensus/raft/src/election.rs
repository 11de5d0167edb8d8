//! Terms, votes and elections (raft paper, 5.2 and 5.4.1; PreVote and CheckQuorum:
//! raft thesis, 9.6 and 6.2).

use bytes::Bytes;
use mainstay_types::{Index, MemberId, Term};

use crate::log::EntryId;
use crate::message::CAMPAIGN_TRANSFER;
use crate::progress::Progress;
use crate::quorum::VoteResult;
use crate::raft::Raft;
use crate::read::ReadRounds;
use crate::{EntryKind, Message, MessageKind, Role};

/// Most times that a candidate doubles its wait for votes.
const DOUBLINGS_MAX: u32 = 3;
/// Most ticks that pass while a fast disk writes a vote. Even the fastest sync may span one.
const FAST_VOTE_TICKS_MAX: u32 = 1;
/// Most election timeouts of the own vote that prolong the wait for a leader. A disk that has hung once
/// must not delay the next election by minutes.
const SLOW_VOTE_ELECTIONS_MAX: u32 = 2;

/// etcd's default election timeout, in ticks.
const USUAL_ELECTION_TICKS: u32 = 10;

/// The kinds of elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CampaignType {
    PreElection,
    Election,
    /// An election that the leader requested. Voters grant it although they still hear the leader.
    Transfer,
}

impl Raft {
    /// Advances the clock by one tick.
    pub fn tick(&mut self) {
        self.outbox.commit_due = true;
        if self.leader != MemberId::NONE {
            (self.timed_out_elections, self.vote_ticks, self.slow_vote_wait) = (0, 0, 0);
        }
        if self.waits_for_own_vote() {
            self.vote_ticks = self.vote_ticks.saturating_add(1);
        } else {
            self.election_elapsed += 1;
            if self.was_vote_slow() && self.slow_vote_wait == 0 {
                self.slow_vote_wait = self.draw_slow_vote_wait();
            }
        }
        match self.role {
            Role::Leader => self.tick_leader(),
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                self.tick_early_campaign();
                let is_due = self.election_elapsed >= self.ticks_until_campaign();
                if is_due && self.is_promotable() && !self.waits_for_own_entries() {
                    self.election_elapsed = 0;
                    if self.role == Role::Candidate && self.has_short_timeouts() {
                        self.timed_out_elections = DOUBLINGS_MAX.min(self.timed_out_elections + 1);
                    }
                    self.campaign();
                    if self.config.retry_elections_early {
                        self.schedule_campaign_retry();
                    }
                }
            }
        }
    }

    fn has_short_timeouts(&self) -> bool {
        self.config.pre_vote && self.config.retry_elections_early
    }

    /// Whether the election waits for this member's disk. That time does not count, as in etcd,
    /// whose ticks wait for the disk. A new campaign would void the vote before anybody has it.
    fn waits_for_own_vote(&self) -> bool {
        self.config.retry_elections_early
            && self.leader == MemberId::NONE
            && self.vote != MemberId::NONE
            && self.outbox.durable_vote != (self.term, self.vote)
    }

    /// Whether entries wait for this member's disk. As in etcd, it does not campaign meanwhile: its
    /// vote would wait as well, and then split the votes with a faster member.
    fn waits_for_own_entries(&self) -> bool {
        self.config.retry_elections_early && self.log.durable() < self.log.last()
    }

    /// A candidate waits longer after each election that has timed out, because the disk of a voter
    /// that it needs may be slower than the timeout.
    fn ticks_until_campaign(&self) -> u32 {
        let doublings = if self.role == Role::Candidate { self.timed_out_elections } else { 0 };
        self.election_timeout.saturating_mul(1 << doublings).saturating_add(self.slow_vote_wait)
    }

    fn was_vote_slow(&self) -> bool {
        self.vote_ticks > FAST_VOTE_TICKS_MAX
    }

    /// Returns the ticks that a member adds to its timeout after its own vote was slow: two to
    /// six times as many as that vote took. Disks are often slow together. The other votes then take
    /// as long, and only campaigns that begin more than one sync apart avoid a split vote.
    fn draw_slow_vote_wait(&mut self) -> u32 {
        let longest = self.config.election_tick.saturating_mul(SLOW_VOTE_ELECTIONS_MAX);
        let sync = u64::from(self.vote_ticks.min(longest));
        u32::try_from(2 * sync + self.rng.below(4 * sync)).unwrap_or(u32::MAX)
    }

    /// Reports that `peer`'s process has exited. If `peer` led, this member forgets its leader and
    /// therefore grants pre-votes at once (etcd's raft: `MsgForgetLeader`).
    ///
    /// The member also starts a pre-vote within ticks: the voter with the smallest id first, each
    /// other voter one tick later. If the report was wrong, the leader's next heartbeat restores
    /// it. No term changes until a quorum has lost the leader.
    pub fn report_peer_exited(&mut self, peer: MemberId) {
        if self.role != Role::Follower || self.leader != peer || !self.config.pre_vote {
            return;
        }
        self.forget_leader();
        self.schedule_early_campaign(peer);
    }

    /// Schedules a pre-vote: at the next tick on the voter with the smallest id, one tick later on
    /// each following voter. The voter `away` does not count.
    fn schedule_early_campaign(&mut self, away: MemberId) {
        let me = self.config.id;
        let before = self.tracker.conf.all_voters().filter(|id| *id != away && *id < me).count();
        let before = u32::try_from(before).unwrap_or(u32::MAX);
        self.early_campaign_in = self.ticks_until_early_campaign().saturating_add(before);
    }

    /// A member whose timeout is longer than the usual one campaigns later by the difference. A long
    /// timeout is how operators keep a weak member from leading (etcd#7566).
    fn ticks_until_early_campaign(&self) -> u32 {
        1 + self.config.election_tick.saturating_sub(USUAL_ELECTION_TICKS)
    }

    /// Schedules another pre-vote, because peers may not have waited long enough yet or may not
    /// have been reached.
    fn schedule_campaign_retry(&mut self) {
        if self.role == Role::PreCandidate {
            let voters = self.tracker.conf.all_voters().count();
            self.early_campaign_in = u32::try_from(voters).unwrap_or(u32::MAX);
        }
    }

    fn tick_early_campaign(&mut self) {
        if self.early_campaign_in == 0 {
            return;
        }
        self.early_campaign_in -= 1;
        let has_leader = self.leader != MemberId::NONE || self.role == Role::Candidate;
        if has_leader {
            self.early_campaign_in = 0;
        } else if self.early_campaign_in == 0 {
            // `election_elapsed` is not reset: members that still wait for the old leader ignore
            // pre-votes.
            self.start_election(CampaignType::PreElection);
            self.schedule_campaign_retry();
        }
    }

    fn tick_leader(&mut self) {
        self.heartbeat_elapsed += 1;
        if self.election_elapsed >= self.config.election_tick {
            self.election_elapsed = 0;
            if self.config.check_quorum {
                self.check_quorum();
            }
            // The transfer target had a whole election timeout to take over.
            self.transferee = MemberId::NONE;
        }
        if self.role == Role::Leader && self.heartbeat_elapsed >= self.config.heartbeat_tick {
            self.heartbeat_elapsed = 0;
            self.heartbeat_due = true;
        }
    }

    fn check_quorum(&mut self) {
        let active = self.tracker.progress.iter().filter(|(_, progress)| !progress.is_learner);
        let active = active.map(|(id, progress)| (*id, progress.recent_active)).collect();
        if self.tracker.conf.vote_result(&active) != VoteResult::Won {
            self.become_follower(self.term, MemberId::NONE);
        }
        let me = self.config.id;
        for (_, progress) in self.tracker.progress.iter_mut().filter(|(id, _)| **id != me) {
            progress.recent_active = false;
        }
    }

    /// Starts an election now, if this member may lead.
    pub fn campaign(&mut self) {
        let kind =
            if self.config.pre_vote { CampaignType::PreElection } else { CampaignType::Election };
        self.start_election(kind);
    }

    /// Starts an election at the leader's request. With `asks_first`, which etcd never sets, pre-votes
    /// come first: the leader grants none, so the election begins only if it does not need the leader.
    pub(crate) fn handle_timeout_now(&mut self, asks_first: bool) {
        if self.role == Role::Follower {
            let kind = if asks_first { CampaignType::PreElection } else { CampaignType::Transfer };
            self.start_election(kind);
        }
    }

    fn start_election(&mut self, kind: CampaignType) {
        // With an unapplied configuration change, this member's quorum may be out of date.
        if self.role == Role::Leader || !self.is_promotable() || self.has_unapplied_conf_change() {
            return;
        }
        self.request_votes(kind);
    }

    fn is_promotable(&self) -> bool {
        let own = self.tracker.progress.get(&self.config.id);
        own.is_some_and(|progress| !progress.is_learner)
            && !self.log.snapshot_pending()
            && !self.has_lost_promises()
    }

    /// Whether this member lost durable state and has not caught up yet (see
    /// [`Config::lost_promises_until`](crate::Config::lost_promises_until)). Until then its log may
    /// lack committed entries that it had acknowledged, and a vote could be its second one in a
    /// term.
    ///
    /// Let F be the last term with lost promises. The member gives no votes, so a quorum of other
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

    fn has_unapplied_conf_change(&self) -> bool {
        let mut unapplied = self.log.between(self.log.applied(), self.log.committed());
        unapplied.any(|entry| entry.kind != EntryKind::Normal)
    }

    fn request_votes(&mut self, kind: CampaignType) {
        let (request, term) = match kind {
            CampaignType::PreElection => {
                self.become_pre_candidate();
                (MessageKind::PreVote, Term(self.term.0 + 1))
            }
            CampaignType::Election | CampaignType::Transfer => {
                self.become_candidate();
                (MessageKind::Vote, self.term)
            }
        };
        let context = match kind {
            CampaignType::Transfer => Bytes::from_static(CAMPAIGN_TRANSFER),
            CampaignType::PreElection | CampaignType::Election => Bytes::new(),
        };
        let last = self.log.last_id();
        let me = self.config.id;
        let voters: Vec<MemberId> = self.tracker.conf.all_voters().filter(|id| *id != me).collect();
        for to in voters {
            let ask = Message {
                kind: request,
                to,
                term,
                index: last.index,
                log_term: last.term,
                context: context.clone(),
                ..Message::default()
            };
            match kind {
                // A pre-vote promises nothing, so nothing has to be durable first.
                CampaignType::PreElection => self.send(ask),
                // A candidate that crashed before its vote is durable could win the same term
                // twice.
                CampaignType::Election | CampaignType::Transfer => self.send_after_persist(ask),
            }
        }
        if kind == CampaignType::PreElection {
            self.count_vote(me, true);
        }
    }

    /// Counts the candidate's own vote once it is durable.
    pub(crate) fn own_vote_is_durable(&mut self) {
        assert!(self.role == Role::Candidate, "only a candidate waits for its vote");
        let me = self.config.id;
        if self.outbox.durable_vote == (self.term, me) && !self.votes.contains_key(&me) {
            self.count_vote(me, true);
        }
    }

    /// Handles the response to a vote request.
    pub(crate) fn handle_vote_response(&mut self, message: &Message) {
        let awaited = match self.role {
            Role::PreCandidate => message.kind == MessageKind::PreVoteResp,
            Role::Candidate => message.kind == MessageKind::VoteResp,
            Role::Follower | Role::Leader => false,
        };
        if awaited {
            self.count_vote(message.from, !message.reject);
        }
    }

    fn count_vote(&mut self, from: MemberId, granted: bool) {
        self.votes.entry(from).or_insert(granted);
        match (self.tracker.conf.vote_result(&self.votes), self.role) {
            // With slow disks, the deciding vote may be on its way. Quick retries would also begin
            // within one sync of each other, and split the votes again and again.
            (VoteResult::Pending | VoteResult::Lost, Role::Candidate) if self.was_vote_slow() => {}
            (VoteResult::Pending, _) if self.cannot_win() => self.lose_election(),
            (VoteResult::Pending, _) => {}
            (VoteResult::Lost, _) => self.lose_election(),
            (VoteResult::Won, Role::PreCandidate) => {
                let granted = self.votes.iter().filter(|(_, granted)| **granted);
                let supporters = granted.map(|(id, _)| *id).collect();
                self.request_votes(CampaignType::Election);
                self.pre_vote_grants = supporters;
            }
            (VoteResult::Won, _) => self.become_leader(),
        }
    }

    /// Whether all members that granted the pre-vote have responded without electing this
    /// candidate. Two candidates have then split the votes. The remaining members did not respond
    /// to the pre-vote and will hardly respond now.
    fn cannot_win(&self) -> bool {
        self.config.retry_elections_early
            && self.role == Role::Candidate
            && !self.pre_vote_grants.is_empty()
            && self.pre_vote_grants.iter().all(|id| self.votes.contains_key(id))
    }

    fn lose_election(&mut self) {
        let had_begun = self.role == Role::Candidate;
        self.become_follower(self.term, MemberId::NONE);
        if had_begun && self.config.retry_elections_early && self.config.pre_vote {
            self.schedule_early_campaign(MemberId::NONE);
        }
    }

    /// Responds to a vote or pre-vote request.
    pub(crate) fn handle_vote_request(&mut self, ask: &Message) {
        let is_real = ask.kind == MessageKind::Vote;
        let may_vote = self.vote == ask.from
            || (self.vote == MemberId::NONE && self.leader == MemberId::NONE)
            || (!is_real && ask.term > self.term);
        let theirs = EntryId { term: ask.log_term, index: ask.index };
        let granted = may_vote && theirs >= self.log.last_id() && !self.has_lost_promises();
        if granted && is_real {
            self.election_elapsed = 0;
            self.vote = ask.from;
        }
        if theirs < self.log.last_id() {
            self.campaign_instead(is_real);
        }
        self.send_after_persist(Message {
            kind: if is_real { MessageKind::VoteResp } else { MessageKind::PreVoteResp },
            to: ask.from,
            // A granted pre-vote carries the future term of the request.
            term: if granted { ask.term } else { self.term },
            reject: !granted,
            ..Message::default()
        });
    }

    /// Schedules a pre-vote for the next tick, after a member with a shorter log has requested one.
    /// The other member cannot win while this member's vote is needed.
    fn campaign_instead(&mut self, is_real: bool) {
        let waits = self.early_campaign_in == 0 && self.role == Role::Follower;
        let is_silent =
            self.leader != MemberId::NONE && self.election_elapsed < self.config.election_tick;
        if self.config.retry_elections_early
            && self.config.pre_vote
            && waits
            && !is_silent
            && !is_real
        {
            self.forget_leader();
            self.early_campaign_in = self.ticks_until_early_campaign();
        }
    }

    /// Compares the message's term with ours, and adopts a newer one. Returns `false` if the
    /// message needs no further handling.
    pub(crate) fn reconcile_term(&mut self, message: &Message) -> bool {
        if message.term == self.term {
            return true;
        }
        if message.term < self.term {
            self.handle_stale_message(message);
            return false;
        }
        if matches!(message.kind, MessageKind::Vote | MessageKind::PreVote) {
            let asked_by_leader = message.context == CAMPAIGN_TRANSFER;
            let has_active_leader = self.config.check_quorum
                && self.leader != MemberId::NONE
                && self.election_elapsed < self.config.election_tick;
            if has_active_leader && !asked_by_leader {
                return false;
            }
        }
        match message.kind {
            // Neither a pre-vote request nor a granted pre-vote changes the term.
            MessageKind::PreVote => {}
            MessageKind::PreVoteResp if !message.reject => {}
            MessageKind::App | MessageKind::Heartbeat | MessageKind::Snap => {
                self.become_follower(message.term, message.from);
            }
            _ => self.become_follower(message.term, MemberId::NONE),
        }
        true
    }

    fn handle_stale_message(&mut self, message: &Message) {
        match message.kind {
            // Any response tells an old leader the newer term. Without the response, a member that
            // returned with a higher term could never rejoin, because CheckQuorum makes the others
            // ignore its campaigns.
            MessageKind::App | MessageKind::Heartbeat
                if self.config.check_quorum || self.config.pre_vote =>
            {
                self.send_after_persist(Message {
                    kind: MessageKind::AppResp,
                    to: message.from,
                    ..Message::default()
                });
            }
            // A candidate without pre-vote, in an old term, may block progress. The rejection tells
            // it the newer term.
            MessageKind::PreVote => self.send_after_persist(Message {
                kind: MessageKind::PreVoteResp,
                to: message.from,
                reject: true,
                ..Message::default()
            }),
            _ => {}
        }
    }

    pub(crate) fn forget_leader(&mut self) {
        if self.role == Role::Follower {
            self.leader = MemberId::NONE;
        }
    }

    pub(crate) fn become_follower(&mut self, term: Term, leader: MemberId) {
        self.reset(term);
        self.leader = leader;
        self.role = Role::Follower;
    }

    fn become_pre_candidate(&mut self) {
        assert!(self.role != Role::Leader, "a leader does not campaign");
        // Neither term nor vote change.
        self.votes.clear();
        self.leader = MemberId::NONE;
        self.role = Role::PreCandidate;
    }

    fn become_candidate(&mut self) {
        assert!(self.role != Role::Leader, "a leader does not campaign");
        self.reset(Term(self.term.0 + 1));
        self.vote = self.config.id;
        self.role = Role::Candidate;
    }

    fn become_leader(&mut self) {
        assert!(self.role == Role::Candidate, "only a candidate wins");
        self.reset(self.term);
        self.leader = self.config.id;
        self.role = Role::Leader;
        let own = self.tracker.progress.get_mut(&self.config.id).expect("a candidate is a member");
        own.become_replicate();
        own.recent_active = true;
        // The uncommitted entries may contain a configuration change, so a new one waits until all
        // are applied.
        self.pending_conf = self.log.last();
        self.append_first_entry();
    }

    fn reset(&mut self, term: Term) {
        if self.term != term {
            assert!(term > self.term, "terms never fall");
            self.term = term;
            self.vote = MemberId::NONE;
        }
        self.leader = MemberId::NONE;
        self.election_elapsed = 0;
        (self.vote_ticks, self.slow_vote_wait) = (0, 0);
        self.heartbeat_elapsed = 0;
        self.election_timeout = self.config.draw_election_timeout(&mut self.rng);
        self.early_campaign_in = 0;
        self.pre_vote_grants.clear();
        self.transferee = MemberId::NONE;
        self.votes.clear();
        self.pending_conf = Index(0);
        self.uncommitted_bytes = 0;
        self.reads = ReadRounds::default();
        self.append_due = false;
        self.heartbeat_due = false;
        let next = self.log.last().next();
        for (id, progress) in &mut self.tracker.progress {
            let is_learner = progress.is_learner;
            *progress = Progress::new(next, self.tracker.window.clone(), is_learner);
            if *id == self.config.id {
                progress.matched = self.log.durable();
            }
        }
    }
}
