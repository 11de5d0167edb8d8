//! Reacts to full disks (docs/design/disk.md).
//!
//! While the voters that have free space do not form a quorum, the leader raises a cluster-wide
//! alarm, which saves the remaining space for deletions. A member whose disk is full exits if it
//! falls behind the others.

use std::time::Duration;

use mainstay_apply::FULL_DISK_ALARM;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;

use crate::apply::must_wait_for_committer;
use crate::hooks::SafetyStep;
use crate::request::DiskState;
use crate::shared::Shared;

/// Number of election timeouts that a committed entry may wait for disk space.
const MAX_LAG_ELECTION_TIMEOUTS: u32 = 2;

/// Manages the full-disk alarm, and stops this member if a full disk makes it lag.
#[derive(Default)]
pub(crate) struct FullDiskMonitor {
    /// When a committed entry began waiting for disk space.
    lagging_since: Option<Duration>,
    last_logged_state: DiskState,
    /// Whether the currently active alarm has been logged.
    has_logged_alarm: bool,
}

impl FullDiskMonitor {
    /// Checks the free space and reacts to it. Called twice per second.
    ///
    /// `has_started` is true once the member has caught up after startup. Until then it has no
    /// clients, so it waits for free space instead of exiting.
    pub(crate) fn run(&mut self, shared: &Shared, has_started: bool) {
        shared.space.refresh();

        let has_alarm = shared.published.alarms().has_full_disk();
        let needs_alarm = shared.status.quorum_depends_on_full_disk();
        match needs_alarm {
            Some(true) if !has_alarm => {
                shared.propose_alarm(AlarmAction::Activate, FULL_DISK_ALARM)
            }
            Some(false) if shared.hooks.has_planted_bug(SafetyStep::DisarmFullDisk) => {}
            Some(false) if has_alarm => {
                shared.propose_alarm(AlarmAction::Deactivate, FULL_DISK_ALARM);
            }
            _ => {}
        }

        if has_started && self.has_lagged_too_long(shared) {
            // Clients rarely retry a failed write on another member, but they all avoid an
            // endpoint that is down. Exiting therefore moves them to healthy members.
            let reason = format!(
                "no space left on device: this member cannot keep up with the cluster. Free up \
                 space for {} without deleting etcd's own files, and restart the member",
                shared.options.data_dir.display()
            );
            tracing::error!("{reason}");
            shared.stop.fail(reason);
        }

        self.log_state_change(shared);
        self.log_alarm_change(has_alarm);
    }

    /// Returns whether a committed entry has waited too long for disk space. If the whole
    /// cluster is stalled, nothing is committed, so the member keeps serving reads.
    fn has_lagged_too_long(&mut self, shared: &Shared) -> bool {
        let now = shared.clock.now();
        let space_monitor = &shared.space;
        let is_waiting_for_space = space_monitor.is_log_waiting()
            || (space_monitor.is_db_full() && must_wait_for_committer(shared));
        let is_lagging =
            is_waiting_for_space && shared.published.applied_index() < shared.status.commit_index();
        self.lagging_since = is_lagging.then(|| self.lagging_since.unwrap_or(now));

        let max_lag = MAX_LAG_ELECTION_TIMEOUTS * shared.options.election_timeout;
        self.lagging_since.is_some_and(|since| now >= since + max_lag)
    }

    fn log_state_change(&mut self, shared: &Shared) {
        let state = shared.disk_state();
        if std::mem::replace(&mut self.last_logged_state, state) == state {
            return;
        }

        let path = shared.options.data_dir.display();
        let free_bytes = shared.space.free_bytes();
        match state {
            DiskState::HasFreeSpace => {
                mainstay_events::emit!(
                    shared.options.events,
                    Disk,
                    info,
                    path = %path,
                    "free-bytes" = free_bytes,
                    "there is space on the disk again"
                );
            }
            DiskState::FullAndNotNeeded => mainstay_events::emit!(
                shared.options.events,
                Disk,
                warn,
                path = %path,
                "free-bytes" = free_bytes,
                "the disk is full: this member is not ready, and exits if it falls behind the others"
            ),
            DiskState::FullAndNeeded => mainstay_events::emit!(
                shared.options.events,
                Disk,
                warn,
                path = %path,
                "free-bytes" = free_bytes,
                "the disk is full, and no quorum of other members has free space: rejecting writes"
            ),
        }
    }

    fn log_alarm_change(&mut self, has_alarm: bool) {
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
