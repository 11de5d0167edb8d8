//! The passing of time, and the deadlines at which a member campaigns (raft.md 6).

use mainstay_types::MemberId;

use crate::Role;
use crate::leader::TickOutcome;
use crate::raft::Raft;

/// Maximum number of times that a candidate doubles its election timeout.
const TIMEOUT_DOUBLINGS_MAX: u32 = 3;
/// Persisting a vote counts as fast if it takes at most this many ticks. The limit is not 0,
/// because a tick may happen during even the fastest sync.
const FAST_VOTE_TICKS_MAX: u32 = 1;
/// Cap on the measured duration of a vote sync, in election timeouts. A disk that stalled once must
/// not delay the next election by minutes.
const SLOW_VOTE_TIMEOUTS_MAX: u32 = 2;

/// etcd's default election timeout, in ticks.
const DEFAULT_ELECTION_TICKS: u32 = 10;

impl Raft {
    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.outbox.is_commit_write_due = true;
        self.count_tick();

        if let Some(mut leader) = self.as_leader() {
            match leader.on_tick() {
                TickOutcome::RemainLeader => {}
                TickOutcome::StepDown => self.step_down(),
            }
        } else {
            self.tick_early_campaign();
            self.campaign_if_timed_out();
        }
    }

    /// Counts a tick toward either the sync time or the election timer (raft.md 6.2).
    fn count_tick(&mut self) {
        if self.leader().is_some() {
            self.role_state.vote_sync_ticks = 0;
            self.role_state.slow_vote_delay_ticks = 0;
            self.timed_out_elections = 0;
        }

        if self.is_waiting_for_vote_sync() {
            self.role_state.vote_sync_ticks = self.role_state.vote_sync_ticks.saturating_add(1);
            return;
        }

        self.role_state.election_timer = self.role_state.election_timer.saturating_add(1);
        if self.was_vote_sync_slow() && self.role_state.slow_vote_delay_ticks == 0 {
            self.role_state.slow_vote_delay_ticks = self.random_slow_vote_delay();
        }
    }

    /// Attempts to campaign if the election timeout has expired (raft.md 6.3).
    fn campaign_if_timed_out(&mut self) {
        let has_expired = self.role_state.election_timer >= self.ticks_until_campaign();
        if !has_expired || !self.is_eligible() || self.is_waiting_for_log_sync() {
            return;
        }

        self.role_state.election_timer = 0;
        if self.role() == Role::Candidate && self.has_early_retries() {
            self.timed_out_elections = (self.timed_out_elections + 1).min(TIMEOUT_DOUBLINGS_MAX);
        }

        self.campaign();
        if self.config.retry_elections_early {
            self.schedule_campaign_retry();
        }
    }

    /// Whether early retries are enabled, which shorten election timeouts (raft.md 6.1).
    pub(crate) fn has_early_retries(&self) -> bool {
        self.config.pre_vote && self.config.retry_elections_early
    }

    /// Whether this member leads, or has recently heard from its leader (raft.md 4.3).
    pub fn has_recent_leader(&self) -> bool {
        self.leader().is_some() && self.role_state.election_timer < self.config.election_tick
    }

    /// Whether this member's vote is not durable yet. The election timer is paused meanwhile, as in
    /// etcd, whose ticks block on the disk. A new campaign would void the vote before it is sent.
    fn is_waiting_for_vote_sync(&self) -> bool {
        self.config.retry_elections_early
            && self.leader().is_none()
            && self.vote != MemberId::NONE
            && self.outbox.durable_vote != (self.term, self.vote)
    }

    /// Whether some entries are not durable yet. As in etcd, the member does not campaign
    /// meanwhile. Its vote requests would have to wait for the same slow disk, and could then
    /// collide with the campaign of a faster member.
    fn is_waiting_for_log_sync(&self) -> bool {
        self.config.retry_elections_early && self.log.durable_index() < self.log.last_index()
    }

    /// Returns the effective election timeout. A candidate backs off after each election that times
    /// out, because a voter that it needs may take longer than the timeout to sync.
    fn ticks_until_campaign(&self) -> u32 {
        let timeout_doublings =
            if self.role() == Role::Candidate { self.timed_out_elections } else { 0 };
        self.role_state
            .election_timeout
            .saturating_mul(1 << timeout_doublings)
            .saturating_add(self.role_state.slow_vote_delay_ticks)
    }

    pub(crate) fn was_vote_sync_slow(&self) -> bool {
        self.role_state.vote_sync_ticks > FAST_VOTE_TICKS_MAX
    }

    /// Returns a random number of ticks to add to the election timeout after a slow vote sync: two
    /// to six times the duration of that sync.
    ///
    /// The disks of a cluster are often slow at the same time, so the other members probably need
    /// just as long to vote. Two campaigns then split the vote unless they start more than one sync
    /// apart, which the wide random range makes likely.
    fn random_slow_vote_delay(&mut self) -> u32 {
        let max_sync_ticks = self.config.election_tick.saturating_mul(SLOW_VOTE_TIMEOUTS_MAX);
        let sync_ticks = u64::from(self.role_state.vote_sync_ticks.min(max_sync_ticks));
        u32::try_from(2 * sync_ticks + self.rng.below(4 * sync_ticks)).unwrap_or(u32::MAX)
    }

    /// Reports that `peer`'s process has exited. If `peer` was the leader, this member forgets it
    /// and can therefore grant pre-votes immediately (`MsgForgetLeader` in etcd's Raft library).
    ///
    /// The member also schedules a pre-vote: the voter with the smallest id goes first, and the
    /// others follow one tick apart. If the report was wrong, the next heartbeat restores the
    /// leader. The term does not change until a quorum has lost the leader.
    pub fn report_peer_exited(&mut self, peer: MemberId) {
        let leader = self.leader().unwrap_or(MemberId::NONE);
        if self.role() != Role::Follower || leader != peer || !self.config.pre_vote {
            return;
        }

        self.role_state.forget_leader();
        self.schedule_early_campaign(peer);
    }

    /// Schedules a pre-vote, staggered by one tick for each voter with a smaller id, not counting
    /// `excluded_voter`.
    pub(crate) fn schedule_early_campaign(&mut self, excluded_voter: MemberId) {
        let local_id = self.config.id;
        let preceding_voters =
            self.membership.voters().filter(|id| *id != excluded_voter && *id < local_id);
        let stagger_ticks = u32::try_from(preceding_voters.count()).unwrap_or(u32::MAX);
        self.role_state.early_campaign_countdown =
            self.ticks_until_early_campaign().saturating_add(stagger_ticks);
    }

    /// Returns one tick, plus the amount by which the election timeout exceeds the default.
    /// Operators use a long timeout to keep a weak member from becoming the leader (etcd#7566).
    fn ticks_until_early_campaign(&self) -> u32 {
        1 + self.config.election_tick.saturating_sub(DEFAULT_ELECTION_TICKS)
    }

    /// Schedules another pre-vote in case this one fails. Peers may miss the request, or ignore it
    /// because they still consider the old leader active.
    fn schedule_campaign_retry(&mut self) {
        if self.role() == Role::PreCandidate {
            let voter_count = self.membership.voters().count();
            self.role_state.early_campaign_countdown =
                u32::try_from(voter_count).unwrap_or(u32::MAX);
        }
    }

    fn tick_early_campaign(&mut self) {
        if self.role_state.early_campaign_countdown == 0 {
            return;
        }

        self.role_state.early_campaign_countdown -= 1;
        let should_cancel = self.leader().is_some() || self.role() == Role::Candidate;
        if should_cancel {
            self.role_state.early_campaign_countdown = 0;
        } else if self.role_state.early_campaign_countdown == 0 {
            // Members that still follow the old leader ignore this pre-vote. The election timer is
            // therefore not reset, so that the regular election still starts on time.
            self.attempt_pre_vote();
            self.schedule_campaign_retry();
        }
    }

    /// Schedules a pre-vote for the next tick, after a member with a shorter log has requested one.
    /// The other member cannot win while this member's vote is needed.
    pub(crate) fn preempt_outdated_candidate(&mut self) {
        let is_idle_follower =
            self.role_state.early_campaign_countdown == 0 && self.role() == Role::Follower;
        if self.has_early_retries() && is_idle_follower && !self.has_recent_leader() {
            self.role_state.forget_leader();
            self.role_state.early_campaign_countdown = self.ticks_until_early_campaign();
        }
    }
}
