//! Decides what a full disk means for the cluster (docs/design/full-disk.md).
//!
//! While the other voters with room are a quorum, a member with a full disk steps aside. Otherwise
//! it raises one alarm for the cluster, so that the last space is left to deletions. Any member
//! disarms that alarm once a quorum has room, because the full member may be gone by then.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_apply::FULL_DISK_ALARM;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_types::MemberId;
use tokio::sync::oneshot::error::TryRecvError;

use crate::consensus::command::{Command, PendingRead};
use crate::hooks::Step;
use crate::peers::transport::{CallError, PeerAnswer, PeerCall, PeerFeatures, PendingAnswer};
use crate::request::DiskState;
use crate::shared::Shared;

/// Election timeouts for which a silent voter still counts as one with room. A restart of that
/// voter must not stop the writes of the cluster.
const SILENCE_ELECTIONS: u32 = 5;
/// Election timeouts between two attempts to transfer leadership. Writes wait during an attempt.
const TRANSFER_ELECTIONS: u32 = 5;
/// Election timeouts for which a read may wait before the member counts as left behind.
const BEHIND_ELECTIONS: u32 = 2;

/// What a member knows of another voter.
struct Voter {
    query: PendingAnswer,
    /// The last answer; `None` before the first one.
    features: Option<PeerFeatures>,
    /// Time of the last answer, or of the first query.
    heard_at: Duration,
}

/// A member's view of the disks. Other members are asked only while a disk is known to be full.
#[derive(Default)]
pub(crate) struct FullDisk {
    others: BTreeMap<MemberId, Voter>,
    /// A read that tells whether this member keeps up.
    read: Option<PendingRead>,
    /// Time since which no such read has succeeded.
    unconfirmed_since: Option<Duration>,
    next_transfer: Duration,
    /// The state that was logged last.
    logged: DiskState,
    /// Whether the log has told of the alarm that is raised now.
    has_logged_alarm: bool,
}

impl FullDisk {
    /// Checks the disk and acts. Called twice a second.
    pub(crate) fn run(&mut self, shared: &Shared) {
        shared.space.refresh();
        let (me, voters) = (shared.identity.member, shared.membership.load().voters());
        let (is_full, has_alarm) = (shared.space.is_full(), shared.alarms.load().has_full_disk());
        let was_behind = *shared.out_of_service.borrow();
        let others: Vec<MemberId> = voters.iter().copied().filter(|id| *id != me).collect();
        self.ask(shared, if is_full || has_alarm || was_behind { &others } else { &[] });
        let (quorum, is_voter) = (voters.len() / 2 + 1, voters.contains(&me));
        let is_needed = is_voter && others.len() - self.count_without_room(shared) < quorum;
        shared.status.disk_is_needed.store(is_needed, Ordering::Release);
        let with_room = self.with_room(shared).count() + usize::from(is_voter && !is_full);
        let has_leader = shared.status.leader.load(Ordering::Acquire) != 0;
        if is_full && is_needed && !has_alarm && has_leader {
            shared.propose_alarm(AlarmAction::Activate, FULL_DISK_ALARM);
        }
        if has_alarm && with_room >= quorum && !shared.hooks.skips(Step::DisarmFullDisk) {
            shared.propose_alarm(AlarmAction::Deactivate, FULL_DISK_ALARM);
        }
        if is_full && with_room >= quorum && shared.leads() {
            self.hand_over(shared);
        }
        let is_behind = self.is_behind(shared, (is_full || was_behind) && !is_needed);
        if is_behind != was_behind {
            shared.out_of_service.send_replace(is_behind);
            log_service(is_behind);
        }
        self.log_state(shared);
        self.log_alarm(has_alarm);
    }

    /// Takes the answers that have arrived, and keeps one query to each of `voters` on its way.
    fn ask(&mut self, shared: &Shared, voters: &[MemberId]) {
        let now = shared.clock.now();
        self.others.retain(|id, _| voters.contains(id));
        for &id in voters {
            let ask = || shared.transport.call(id, PeerCall::Features);
            let first = || Voter { query: ask(), features: None, heard_at: now };
            let voter = self.others.entry(id).or_insert_with(first);
            let features = match voter.query.try_recv() {
                Err(TryRecvError::Empty) => continue,
                Ok(Ok(PeerAnswer::Features(features))) => Some(features),
                // A Go member that answers has room, because a full disk ends it.
                Ok(Err(CallError::Refused { status: 404, .. })) => Some(PeerFeatures::default()),
                _ => None,
            };
            if features.is_some() {
                (voter.features, voter.heard_at) = (features, now);
            }
            voter.query = ask();
        }
    }

    /// Returns the other voters that have recently said that they have room.
    fn with_room(&self, shared: &Shared) -> impl Iterator<Item = (MemberId, PeerFeatures)> {
        let heard = self.others.iter().filter(|(_, voter)| !is_silent(shared, voter));
        let features = heard.filter_map(|(id, voter)| Some((*id, voter.features?)));
        features.filter(|(_, features)| !features.is_disk_full)
    }

    fn count_without_room(&self, shared: &Shared) -> usize {
        self.others.values().filter(|voter| is_silent(shared, voter) || is_full(voter)).count()
    }

    fn hand_over(&mut self, shared: &Shared) {
        let now = shared.clock.now();
        // The applied index alone would choose a voter that has just stopped answering.
        let recency = |id: &MemberId| self.others.get(id).map(|voter| voter.heard_at);
        let best = self.with_room(shared).max_by_key(|(id, about)| (recency(id), about.applied));
        let Some((to, _)) = best.filter(|_| now >= self.next_transfer) else { return };
        self.next_transfer = now + TRANSFER_ELECTIONS * shared.options.election_timeout;
        // With a full queue, the next attempt follows after the same time.
        let _ = shared.consensus.try_send(Command::TransferLeader(to));
        tracing::warn!("transferee-member-id" = %to, "the disk is full: transferring leadership");
    }

    /// Returns whether a linearizable read takes too long here. A member that is behind does not
    /// know that from raft, because a heartbeat tells only of entries that the member has.
    fn is_behind(&mut self, shared: &Shared, is_watched: bool) -> bool {
        if !is_watched {
            (self.read, self.unconfirmed_since) = (None, None);
            return false;
        }
        let (now, answer) = (shared.clock.now(), self.read.as_mut().map(PendingRead::try_recv));
        if answer == Some(Ok(Ok(()))) {
            self.unconfirmed_since = None;
        }
        if answer != Some(Err(TryRecvError::Empty)) {
            self.read = shared.begin_read().ok();
        }
        let since = *self.unconfirmed_since.get_or_insert(now);
        now >= since + BEHIND_ELECTIONS * shared.options.election_timeout
    }

    fn log_state(&mut self, shared: &Shared) {
        let state = shared.disk_state();
        if std::mem::replace(&mut self.logged, state) == state {
            return;
        }
        let (path, free) = (shared.options.data_dir.display(), shared.space.free());
        match state {
            DiskState::HasRoom => {
                tracing::info!(%path, "free-bytes" = free, "there is space on the disk again");
            }
            DiskState::SteppedAside => tracing::warn!(
                %path,
                "free-bytes" = free,
                "the disk is full: this member steps aside until there is room, and the others go on"
            ),
            DiskState::Needed => tracing::warn!(
                %path,
                "free-bytes" = free,
                "the disk is full, and no quorum of other members has room: raising NOSPACE"
            ),
        }
    }

    fn log_alarm(&mut self, has_alarm: bool) {
        if std::mem::replace(&mut self.has_logged_alarm, has_alarm) == has_alarm {
            return;
        }
        if has_alarm {
            tracing::warn!(
                "NOSPACE is raised because disks are full, not for the quota: `etcdctl endpoint \
                 status --cluster` names the members"
            );
        } else {
            tracing::info!("the NOSPACE alarm for full disks is disarmed");
        }
    }
}

fn is_silent(shared: &Shared, voter: &Voter) -> bool {
    shared.clock.now() > voter.heard_at + SILENCE_ELECTIONS * shared.options.election_timeout
}

fn is_full(voter: &Voter) -> bool {
    voter.features.is_some_and(|features| features.is_disk_full)
}

fn log_service(is_behind: bool) {
    if is_behind {
        tracing::warn!(
            "this member cannot keep up on a full disk: closing the connections of clients, which \
             go on at other members"
        );
    } else {
        tracing::info!("this member serves clients again");
    }
}
