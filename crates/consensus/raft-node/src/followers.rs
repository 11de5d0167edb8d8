//! The reports of followers, and what a leader decides from them: when to give up its office, and
//! whether a quorum has room on its disks.
//!
//! A follower reports in two fields of its heartbeat response that etcd neither sets nor reads.
//! `index` is the first entry that the follower has not applied, and `reject` tells of a full disk.

use std::collections::BTreeMap;

use mainstay_raft::{Message, MessageKind, PeerStatus, Raft, Role};
use mainstay_types::{Index, MemberId};

/// Adds this member's report to its heartbeat responses.
pub(crate) fn add_report(messages: &mut [Message], applied: Index, is_disk_full: bool) {
    for message in messages.iter_mut().filter(|it| it.kind == MessageKind::HeartbeatResp) {
        (message.index, message.reject) = (applied.next(), is_disk_full);
    }
}

#[derive(Clone, Copy, Debug)]
struct Report {
    /// `None` from a member of etcd.
    applied: Option<Index>,
    /// False from a member of etcd, which exits on a full disk.
    is_disk_full: bool,
    /// The tick of its arrival.
    at: u64,
}

/// An entry that the leader has not finished, and the time for which another voter has.
#[derive(Debug, Default)]
struct Lag {
    goal: Index,
    /// An entry that the other voter must have stored. It is raised once, halfway, because storage
    /// that stalls for all members lets some of them finish one more write.
    proof: Index,
    ticks: u64,
}

/// A leader's knowledge of its followers. Times are ticks.
#[derive(Debug, Default)]
pub(crate) struct Followers {
    election: u64,
    now: u64,
    /// The last tick at which this member did not lead.
    since: u64,
    reports: BTreeMap<MemberId, Report>,
    lag: Lag,
    /// Whether the running transfer might wait for this leader's slow disk. The other voters that
    /// answer are no quorum, but a silent one may be cut off from this leader only.
    may_need_disk: bool,
}

impl Followers {
    pub(crate) fn new(election_ticks: u32) -> Followers {
        Followers { election: election_ticks.into(), ..Followers::default() }
    }

    /// Records the report in a heartbeat response of the current term.
    pub(crate) fn record(&mut self, response: &Message) {
        let applied = response.index.0.checked_sub(1).map(Index);
        let report = Report { applied, is_disk_full: response.reject, at: self.now };
        self.reports.insert(response.from, report);
    }

    /// Advances the time. Returns a successor if this leader has held the cluster back for an
    /// election timeout: its disk or its applier has not finished an entry, and a voter has.
    ///
    /// Raft waits for neither of the two, so such a leader would stay in office.
    pub(crate) fn tick(&mut self, raft: &Raft) -> Option<MemberId> {
        self.now += 1;
        self.reports.retain(|_, report| self.now <= report.at + self.election);
        let status = raft.status();
        self.may_need_disk &= status.transferee.is_some();
        if status.role != Role::Leader {
            (self.since, self.lag) = (self.now, Lag::default());
            self.reports.clear();
            return None;
        }
        let goal = self.lag.goal;
        if status.durable >= goal && status.applied >= goal.min(status.commit) {
            self.lag = Lag { goal: status.last, proof: status.last, ticks: 0 };
            return None;
        }
        let successor = self.voter_ahead(raft)?;
        self.lag.ticks += 1;
        if self.lag.ticks == self.election / 2 {
            self.lag.proof = status.last;
        }
        // Writes wait during a transfer, so a failed one is not repeated at once.
        if self.lag.ticks % (2 * self.election) != self.election {
            return None;
        }
        let heard = voters(raft).filter(|voter| self.reports.contains_key(&voter.id)).count();
        self.may_need_disk = status.durable < self.lag.proof && heard <= voters(raft).count() / 2;
        Some(successor)
    }

    /// Tells the successor to ask for pre-votes first, if its election might wait for this leader.
    pub(crate) fn mark_transfer(&self, messages: &mut [Message]) {
        let is_transfer = |message: &Message| message.kind == MessageKind::TimeoutNow;
        if self.may_need_disk {
            // A heartbeat right behind it would end the pre-vote.
            messages.sort_by_key(is_transfer);
            messages.iter_mut().filter(|it| is_transfer(it)).for_each(|it| it.reject = true);
        }
    }

    /// Returns the fittest voter that has stored the proof, and has applied the goal as far as it
    /// knows of its commit. A member of etcd is taken to apply what it has.
    fn voter_ahead(&self, raft: &Raft) -> Option<MemberId> {
        let applicable = self.lag.goal.min(raft.effective_commit());
        let ahead = voters(raft).filter_map(|voter| {
            let report = self.reports.get(&voter.id)?;
            let is_ahead = voter.matched >= self.lag.proof
                && report.applied.is_none_or(|applied| applied >= applicable);
            is_ahead.then_some((!report.is_disk_full, voter.matched, voter.id))
        });
        ahead.max().map(|(.., id)| id)
    }

    /// Returns whether the cluster needs the last space of a full disk: the voters that answer and
    /// have room are no quorum. `None` if this member does not lead, or cannot tell yet.
    pub(crate) fn needs_full_disk(&self, raft: &Raft, is_disk_full: bool) -> Option<bool> {
        let me = raft.status().id;
        let is_full = |voter: PeerStatus| match voter.id == me {
            true => Some(is_disk_full),
            false => self.reports.get(&voter.id).map(|report| report.is_disk_full),
        };
        let disks: Vec<Option<bool>> = voters(raft).map(is_full).collect();
        let count = |state| disks.iter().filter(|disk| **disk == state).count();
        if count(Some(false)) > disks.len() / 2 {
            return Some(false);
        }
        let has_heard_all = count(None) == 0 || self.now > self.since + self.election;
        (count(Some(true)) > 0 && has_heard_all).then_some(true)
    }
}

/// Returns the progress of all voters, the leader included. Empty on members that do not lead.
fn voters(raft: &Raft) -> impl Iterator<Item = PeerStatus> {
    raft.peers().into_iter().filter(|peer| !peer.is_learner)
}

/// Returns whether a leadership transfer could leave the only other voter without a quorum. This
/// leader is being removed, and only a leader tells that voter of the commit.
pub(crate) fn strands_last_voter(raft: &Raft) -> bool {
    voters(raft).count() == 2 && raft.has_pending_removal()
}
