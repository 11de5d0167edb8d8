//! Follows the snapshots that a member takes and receives, while its log or its committer lags.

use mainstay_member_runtime::simulation::PartName;
use mainstay_raft::Role;
use mainstay_types::{Index, Term};

use super::RunningNode;
use super::paths::wal_dir;
use crate::ctx::Ctx;
use crate::plan::{SECOND, Time};
use crate::schedule::Event;

/// Most snapshots of one leader that may wait for a stalled log. A late response to a heartbeat may
/// ask for the second one.
const UNSAVED_SNAPSHOTS_MAX: usize = 2;
/// Time after the first snapshot within which others do not count. The network delays responses from
/// before that snapshot by up to 5 s, and each may ask for a transfer of up to 10 s.
const IN_FLIGHT: Time = 15 * SECOND;

/// Snapshots of one process.
#[derive(Default)]
pub(super) struct Snapshots {
    /// Indexes of a leader's snapshots that are not installed yet.
    pub(super) received: Vec<Index>,
    /// Number of snapshots that are installed.
    pub(super) installs: u64,
    /// Least index of the own snapshot that is being taken.
    pub(super) wanted: Option<Index>,
    newest_received: Index,
    /// Leader's term and time of arrival of each snapshot since the last turn of the log.
    unsaved: Vec<(Term, Time)>,
}

impl RunningNode {
    /// Stalls the log of some members that receive a snapshot, as the sync of a large db may.
    pub(super) fn maybe_stall_log(&mut self, ctx: &mut Ctx) {
        if ctx.plan.stalling_parts.contains(&PartName::Log) && ctx.rng.one_in(3) {
            let time = ctx.jittered(150 * SECOND);
            self.stall(ctx, PartName::Log, time, false);
        }
    }

    /// Records that the member is to take a snapshot. Some members then fall behind while their
    /// committer stalls, so that a snapshot of the leader overtakes their own.
    pub(super) fn snapshot_wanted(&mut self, ctx: &mut Ctx, index: Index) {
        self.snapshots.wanted = Some(index);
        let may_stall = ctx.faults && ctx.plan.stalling_parts.contains(&PartName::Committer);
        if may_stall && self.status.role == Role::Follower && ctx.rng.one_in(4) {
            // The stall has to outlast the isolation, and then the transfer of the snapshot.
            let time = ctx.jittered(100 * SECOND);
            self.stall(ctx, PartName::Committer, time, false);
            ctx.schedule.after(0, Event::Isolate(self.id));
        }
    }

    /// Checks that a follower whose log hangs does not collect copies of the db.
    pub(super) fn check_received_snapshot(&mut self, ctx: &mut Ctx, index: Index, term: Term) {
        ctx.stats.add("snapshots for a stalled log", self.is_log_stalled().into());
        let Snapshots { received, newest_received, unsaved, .. } = &mut self.snapshots;
        received.push(index);
        *newest_received = index;
        unsaved.push((term, ctx.now()));
        let mut times = unsaved.iter().filter(|(sent_in, _)| *sent_in == term).map(|(_, at)| *at);
        let first = times.next().expect("one was just added");
        let count = 1 + times.filter(|at| *at > first + IN_FLIGHT).count();
        assert!(
            count <= UNSAVED_SNAPSHOTS_MAX,
            "{count} snapshots wait for the log of {}",
            self.id
        );
    }

    /// Returns the snapshot records of the log, if it has a leader's snapshot while an older own one
    /// may still come.
    pub(super) fn records_before_late_one(&self) -> Option<Vec<Index>> {
        let newest = self.snapshots.newest_received;
        self.snapshots.wanted.filter(|wanted| *wanted < newest)?;
        self.snapshot_records().filter(|records| records.contains(&newest))
    }

    /// Checks that a turn of the log has recorded no snapshot behind a newer one, because etcd starts
    /// from the last record. `before` is from [`RunningNode::records_before_late_one`].
    pub(super) fn check_log_turn(&mut self, ctx: &mut Ctx, before: Option<Vec<Index>>) {
        self.snapshots.unsaved.clear();
        let Some(before) = before else { return };
        ctx.stats.count("writes of the log beside a late snapshot");
        let id = self.id;
        let newest = self.snapshots.newest_received;
        for index in self.snapshot_records().unwrap_or_default() {
            let is_late = index < newest && !before.contains(&index);
            assert!(!is_late, "{id} records the snapshot at {index} behind that at {newest}");
        }
    }

    /// Returns `None` when the power has failed.
    fn snapshot_records(&self) -> Option<Vec<Index>> {
        let marks = mainstay_wal::valid_snapshots(&self.disk, &wal_dir()).ok()?;
        Some(marks.iter().map(|mark| mark.index).collect())
    }
}
