//! Health reports from followers. The leader uses them to decide when to transfer leadership, and
//! whether a quorum has free disk space.
//!
//! A report travels in two fields of the heartbeat response that upstream neither sets nor reads:
//! `index` is the follower's first unapplied entry, and `reject` indicates a full disk.

use std::collections::BTreeMap;

use mainstay_raft::{Message, MessageKind, PeerStatus, Raft, Role};
use mainstay_types::{Index, MemberId};

/// Adds this member's applied index and disk status to its heartbeat responses.
pub(crate) fn add_health_report(messages: &mut [Message], applied: Index, is_disk_full: bool) {
    for message in messages.iter_mut().filter(|message| message.kind == MessageKind::HeartbeatResp)
    {
        message.index = applied.next();
        message.reject = is_disk_full;
    }
}

#[derive(Clone, Copy, Debug, Hash)]
struct FollowerReport {
    /// The follower's applied index. Upstream members do not report it.
    applied: Option<Index>,
    /// Always `false` for an upstream member, which exits when its disk is full.
    is_disk_full: bool,
    /// The tick at which the report arrived.
    received_at: u64,
}

/// Measures how long the leader has lagged behind another voter in storing or applying entries.
#[derive(Clone, Debug, Default, Hash)]
struct LeaderLag {
    /// The entry that the leader must persist, and apply if committed, to count as caught up.
    target_index: Index,
    /// The index that a voter must have stored to count as ahead of the leader.
    ///
    /// When storage stalls for all members, some may still finish one more write. They would be no
    /// better as leaders, so this index is raised to the end of the log after half an election
    /// timeout.
    required_match: Index,
    /// The number of ticks during which a voter was ahead of the leader.
    ticks: u64,
}

/// Tracks the followers' recent reports and the leader's own lag. All times are in ticks.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct FollowerMonitor {
    election_ticks: u64,
    now: u64,
    /// The last tick at which this member was not the leader.
    leader_since: u64,
    reports: BTreeMap<MemberId, FollowerReport>,
    lag: LeaderLag,
    /// Whether electing the successor might have to wait for this leader's slow disk, because the
    /// other responsive voters do not form a quorum. This is not certain: an unresponsive voter
    /// may be partitioned from this leader only.
    election_may_need_leader_disk: bool,
}

impl FollowerMonitor {
    pub(crate) fn new(election_ticks: u32) -> FollowerMonitor {
        FollowerMonitor { election_ticks: election_ticks.into(), ..FollowerMonitor::default() }
    }

    /// Records the report in a heartbeat response of the current term.
    pub(crate) fn record(&mut self, response: &Message) {
        let applied = response.index.0.checked_sub(1).map(Index);
        let report =
            FollowerReport { applied, is_disk_full: response.reject, received_at: self.now };
        self.reports.insert(response.from, report);
    }

    /// Advances the clock by one tick. Returns a successor if this leader's disk or applier has
    /// lagged behind another voter for an election timeout.
    ///
    /// Raft alone would never replace such a leader, because it still sends heartbeats on time.
    pub(crate) fn tick(&mut self, raft: &Raft) -> Option<MemberId> {
        self.now += 1;
        self.reports.retain(|_, report| self.now <= report.received_at + self.election_ticks);

        let status = raft.status();
        self.election_may_need_leader_disk &= status.transferee.is_some();
        if status.role != Role::Leader {
            self.leader_since = self.now;
            self.lag = LeaderLag::default();
            self.reports.clear();
            return None;
        }

        let target_index = self.lag.target_index;
        if status.durable >= target_index && status.applied >= target_index.min(status.commit) {
            self.lag =
                LeaderLag { target_index: status.last, required_match: status.last, ticks: 0 };
            return None;
        }

        let successor = self.find_successor(raft)?;
        self.lag.ticks += 1;
        if self.lag.ticks == self.election_ticks / 2 {
            self.lag.required_match = status.last;
        }

        // Start the first transfer after one election timeout. Writes are blocked during a
        // transfer, so retry only after every two further election timeouts.
        if self.lag.ticks % (2 * self.election_ticks) != self.election_ticks {
            return None;
        }

        let responsive_voters =
            voters(raft).filter(|voter| self.reports.contains_key(&voter.id)).count();
        let is_disk_lagging = status.durable < self.lag.required_match;
        self.election_may_need_leader_disk =
            is_disk_lagging && responsive_voters <= voters(raft).count() / 2;
        Some(successor)
    }

    /// Makes the successor run a pre-vote first if its election might depend on this leader's
    /// disk. The request is encoded in the `reject` field of `TimeoutNow`.
    pub(crate) fn request_pre_vote_on_transfer(&self, messages: &mut [Message]) {
        let is_transfer = |message: &Message| message.kind == MessageKind::TimeoutNow;
        if self.election_may_need_leader_disk {
            // Send `TimeoutNow` last, because a heartbeat after it would cancel the pre-vote.
            messages.sort_by_key(is_transfer);
            for message in messages.iter_mut().filter(|message| is_transfer(message)) {
                message.reject = true;
            }
        }
    }

    /// Returns a voter that has stored `required_match` and applied the committed entries up to
    /// `target_index`. Prefers voters with free disk space, then the longest log. Upstream members
    /// are assumed to keep up with applying.
    fn find_successor(&self, raft: &Raft) -> Option<MemberId> {
        let required_applied_index = self.lag.target_index.min(raft.effective_commit());
        let candidates = voters(raft).filter_map(|voter| {
            let report = self.reports.get(&voter.id)?;
            let is_ahead = voter.matched >= self.lag.required_match
                && report.applied.is_none_or(|applied| applied >= required_applied_index);
            is_ahead.then_some((!report.is_disk_full, voter.matched, voter.id))
        });
        candidates.max().map(|(.., id)| id)
    }

    /// Returns whether a quorum depends on a voter whose disk is full, because too few responsive
    /// voters have free space. Returns `None` if this member is not the leader or cannot tell yet.
    pub(crate) fn quorum_depends_on_full_disk(
        &self,
        raft: &Raft,
        is_disk_full: bool,
    ) -> Option<bool> {
        let local_id = raft.status().id;
        let has_full_disk = |voter: PeerStatus| {
            if voter.id == local_id {
                Some(is_disk_full)
            } else {
                self.reports.get(&voter.id).map(|report| report.is_disk_full)
            }
        };
        let disk_full_flags: Vec<Option<bool>> = voters(raft).map(has_full_disk).collect();
        let count_disks = |state| disk_full_flags.iter().filter(|disk| **disk == state).count();

        let healthy_disk_count = count_disks(Some(false));
        if healthy_disk_count > disk_full_flags.len() / 2 {
            return Some(false);
        }

        // A new leader allows one election timeout for missing reports to arrive.
        let full_disk_count = count_disks(Some(true));
        let missing_report_count = count_disks(None);
        let has_waited_for_reports =
            missing_report_count == 0 || self.now > self.leader_since + self.election_ticks;
        (full_disk_count > 0 && has_waited_for_reports).then_some(true)
    }
}

/// Returns the progress of all voters, including the leader. Empty except on the leader.
fn voters(raft: &Raft) -> impl Iterator<Item = PeerStatus> {
    raft.peers().into_iter().filter(|peer| !peer.is_learner)
}

/// Returns whether the leader of a two-voter cluster is being removed. It must not transfer
/// leadership then: only a leader can announce that the removal is committed, and without that
/// announcement the remaining voter would be left without a quorum.
pub(crate) fn is_removing_leader_of_two_voters(raft: &Raft) -> bool {
    voters(raft).count() == 2 && raft.has_pending_removal()
}
