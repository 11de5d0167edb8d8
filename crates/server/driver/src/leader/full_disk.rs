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

/// Election timeouts for which a voter without a connection still counts as one with room. A
/// restart of that voter must not stop the writes of the cluster.
const AWAY_ELECTIONS: u32 = 5;
/// Election timeouts between two attempts to transfer leadership. Writes wait during an attempt.
const TRANSFER_ELECTIONS: u32 = 5;
/// Election timeouts for which a read may wait before the member counts as left behind.
const BEHIND_ELECTIONS: u32 = 2;

/// A member's knowledge of another voter.
#[derive(Default)]
struct Voter {
    /// Time since which there is no connection to the voter.
    away_since: Option<Duration>,
    query: Option<PendingAnswer>,
    /// The last response, while this member asks.
    features: Option<PeerFeatures>,
}

impl Voter {
    /// Takes the response if it has arrived, and keeps one query on its way.
    fn ask(&mut self, shared: &Shared, id: MemberId) {
        match self.query.as_mut().map(PendingAnswer::try_recv) {
            Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(Ok(PeerAnswer::Features(features)))) => self.features = Some(features),
            // A Go member that answers has room, because a full disk ends it.
            Some(Ok(Err(CallError::Refused { status: 404, .. }))) => {
                self.features = Some(PeerFeatures::default());
            }
            _ => {}
        }
        self.query = Some(shared.transport.call(id, PeerCall::Features));
    }

    /// Returns whether the voter is known to be full or gone. A missing answer proves neither,
    /// because this member's own thread for queries may stall.
    fn lacks_room(&self, shared: &Shared) -> bool {
        let patience = AWAY_ELECTIONS * shared.options.election_timeout;
        self.features.is_some_and(|features| features.is_disk_full)
            || self.away_since.is_some_and(|since| shared.clock.now() > since + patience)
    }
}

/// A member's view of the disks. Other members are asked only while a disk is known to be full.
#[derive(Default)]
pub(crate) struct FullDisk {
    others: BTreeMap<MemberId, Voter>,
    /// A read that tells whether this member keeps up.
    read: Option<PendingRead>,
    /// Time since which no such read has succeeded.
    unconfirmed_since: Option<Duration>,
    /// Time until which a slow read is explained by a thread that lags for other reasons than space.
    thread_lags_until: Duration,
    next_transfer: Duration,
    /// The state that was logged last.
    logged: DiskState,
    /// Whether the log has told of the alarm that is raised now.
    has_logged_alarm: bool,
}

impl FullDisk {
    /// Checks the disk and acts. Called twice a second. `has_started` tells that the member has
    /// caught up since its start.
    pub(crate) fn run(&mut self, shared: &Shared, has_started: bool) {
        shared.space.refresh();
        let voters = shared.membership.load().voters();
        let (is_full, has_alarm) = (shared.space.is_full(), shared.alarms.load().has_full_disk());
        let was_out = *shared.out_of_service.borrow();
        self.observe(shared, &voters, is_full || has_alarm);
        let (quorum, is_voter) = (voters.len() / 2 + 1, voters.contains(&shared.identity.member));
        let may_have_room = self.others.values().filter(|voter| !voter.lacks_room(shared)).count();
        let is_needed = is_voter && may_have_room < quorum;
        shared.status.disk_is_needed.store(is_needed, Ordering::Release);
        let has_leader = shared.status.leader.load(Ordering::Acquire) != 0;
        // If the whole cluster stands still, clients are best served by its errors.
        let is_behind = self.is_behind(shared, (is_full || was_out) && (has_leader || !is_needed));
        // If the needed members left for a slow entry or sync, no lease could be renewed.
        let stays = is_needed && self.only_thread_lags(shared);
        let is_out = is_behind && (!stays || shared.hooks.skips(Step::StayInService));
        if is_out != was_out {
            // The others may be out of service too, and then no renewal reaches this leader.
            shared
                .leases
                .set_out_of_service(is_out && !shared.hooks.skips(Step::PauseOutOfService));
            shared.out_of_service.send_replace(is_out);
            log_service(is_out);
        }
        // A member that is behind may count voters that were replaced long ago.
        if is_full && is_needed && !has_alarm && has_leader && has_started && !is_behind {
            shared.propose_alarm(AlarmAction::Activate, FULL_DISK_ALARM);
        }
        let with_room = self.with_room().count() + usize::from(is_voter && !is_full);
        if has_alarm && with_room >= quorum && !shared.hooks.skips(Step::DisarmFullDisk) {
            shared.propose_alarm(AlarmAction::Deactivate, FULL_DISK_ALARM);
        }
        if is_full && with_room >= quorum && shared.leads() {
            self.hand_over(shared);
        }
        self.log_state(shared);
        self.log_alarm(has_alarm);
    }

    /// Records which other voters are connected. With `asks`, asks them about their disks.
    fn observe(&mut self, shared: &Shared, voters: &[MemberId], asks: bool) {
        let now = shared.clock.now();
        self.others.retain(|id, _| voters.contains(id));
        for &id in voters.iter().filter(|id| **id != shared.identity.member) {
            let voter = self.others.entry(id).or_default();
            let is_away = shared.transport.connected_for(id).is_none();
            voter.away_since = is_away.then(|| voter.away_since.unwrap_or(now));
            if asks {
                voter.ask(shared, id);
            } else {
                (voter.query, voter.features) = (None, None);
            }
        }
    }

    /// Returns the other voters that are connected, and have said that they have room.
    fn with_room(&self) -> impl Iterator<Item = (MemberId, PeerFeatures)> {
        let connected = self.others.iter().filter(|(_, voter)| voter.away_since.is_none());
        let features = connected.filter_map(|(id, voter)| Some((*id, voter.features?)));
        features.filter(|(_, features)| !features.is_disk_full)
    }

    fn hand_over(&mut self, shared: &Shared) {
        let now = shared.clock.now();
        let best = self.with_room().max_by_key(|(_, about)| about.applied);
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

    /// Returns whether a slow read is due to a thread that has, or has just had, room for its work.
    /// An idle follower may instead lack the room for a snapshot.
    fn only_thread_lags(&mut self, shared: &Shared) -> bool {
        let (now, status) = (shared.clock.now(), &shared.status);
        let has_work = shared.leads()
            || shared.log.progress().is_writing()
            || status.applied.load(Ordering::Acquire) < status.committed.load(Ordering::Acquire);
        if has_work
            && shared.backend.pending_bytes() < shared.options.limits.overlay_on_full_disk()
            && !shared.space.is_log_waiting()
        {
            self.thread_lags_until = now + BEHIND_ELECTIONS * shared.options.election_timeout;
        }
        now < self.thread_lags_until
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
                "the disk is full, and no quorum of other members has room: refusing writes"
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

fn log_service(is_out: bool) {
    if is_out {
        tracing::warn!(
            "this member cannot keep up on a full disk: closing the connections of clients, which \
             go on at other members"
        );
    } else {
        tracing::info!("this member serves clients again");
    }
}
