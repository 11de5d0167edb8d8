//! Draws the consequences of a full disk (docs/design/full-disk.md).
//!
//! The leader raises one alarm for the cluster while the voters with room are no quorum, so that
//! the last space is left to deletions. A full member that the others leave behind exits.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_apply::FULL_DISK_ALARM;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;

use crate::apply::waits_for_db;
use crate::hooks::Step;
use crate::request::DiskState;
use crate::shared::Shared;

/// Election timeouts for which a committed entry may wait for space.
const BEHIND_ELECTIONS: u32 = 2;

/// A member's view of the disks.
#[derive(Default)]
pub(crate) struct FullDisk {
    /// Time since which a committed entry waits for space.
    behind_since: Option<Duration>,
    /// The state that was logged last.
    logged: DiskState,
    /// Whether the log has told of the alarm that is raised now.
    has_logged_alarm: bool,
}

impl FullDisk {
    /// Checks the disk and acts. Called twice per second. `has_started` tells that the member has
    /// caught up since its start. Until then it has no clients, and waits for room.
    pub(crate) fn run(&mut self, shared: &Shared, has_started: bool) {
        shared.space.refresh();
        let has_alarm = shared.alarms.load().has_full_disk();
        let needs_full_disk = *shared.needs_full_disk.lock();
        match needs_full_disk {
            Some(true) if !has_alarm => {
                shared.propose_alarm(AlarmAction::Activate, FULL_DISK_ALARM)
            }
            Some(false) if has_alarm && !shared.hooks.skips(Step::DisarmFullDisk) => {
                shared.propose_alarm(AlarmAction::Deactivate, FULL_DISK_ALARM);
            }
            _ => {}
        }
        if has_started && self.is_left_behind(shared) {
            // Clients repeat few failed writes elsewhere, but all of them avoid a dead endpoint.
            let reason = format!(
                "no space left on device: this member cannot keep up with the cluster. Free up \
                 space for {} without deleting etcd's own files, and restart the member",
                shared.options.data_dir.display()
            );
            tracing::error!("{reason}");
            shared.stop.fail(reason);
        }
        self.log_state(shared);
        self.log_alarm(has_alarm);
    }

    /// Returns whether a committed entry has waited for space too long. If the whole cluster stands
    /// still, no entry is committed, and the member goes on to serve reads.
    fn is_left_behind(&mut self, shared: &Shared) -> bool {
        let now = shared.clock.now();
        let status = &shared.status;
        let space = &shared.space;
        let is_behind = (space.is_log_waiting() || space.is_db_full() && waits_for_db(shared))
            && status.applied.load(Ordering::Acquire) < status.committed.load(Ordering::Acquire);
        self.behind_since = is_behind.then(|| self.behind_since.unwrap_or(now));
        let patience = BEHIND_ELECTIONS * shared.options.election_timeout;
        self.behind_since.is_some_and(|since| now >= since + patience)
    }

    fn log_state(&mut self, shared: &Shared) {
        let state = shared.disk_state();
        if std::mem::replace(&mut self.logged, state) == state {
            return;
        }
        let path = shared.options.data_dir.display();
        let free = shared.space.free();
        match state {
            DiskState::HasRoom => {
                mainstay_events::emit!(
                    shared.options.events,
                    Disk,
                    info,
                    path = %path,
                    "free-bytes" = free,
                    "there is space on the disk again"
                );
            }
            DiskState::NotNeeded => mainstay_events::emit!(
                shared.options.events,
                Disk,
                warn,
                path = %path,
                "free-bytes" = free,
                "the disk is full: this member is not ready, and exits if it falls behind the others"
            ),
            DiskState::Needed => mainstay_events::emit!(
                shared.options.events,
                Disk,
                warn,
                path = %path,
                "free-bytes" = free,
                "the disk is full, and no quorum of other members has free space: rejecting writes"
            ),
        }
    }

    fn log_alarm(&mut self, has_alarm: bool) {
        if std::mem::replace(&mut self.has_logged_alarm, has_alarm) == has_alarm {
            return;
        }
        if has_alarm {
            tracing::warn!(
                "NOSPACE is raised because disks are full, not because of the quota: `etcdctl \
                 endpoint status --cluster` lists the members"
            );
        } else {
            tracing::info!("the NOSPACE alarm for full disks is disarmed");
        }
    }
}
