//! Checks the snapshots that a member takes and receives while its log or its committer lags.

use mainstay_member_runtime::simulation::PartName;
use mainstay_raft::Role;
use mainstay_types::{Index, Term};
use mainstay_wal::WalRecordContent;

use super::RunningNode;
use super::paths::wal_dir;
use crate::ctx::SimContext;
use crate::plan::{SECOND, Time};
use crate::schedule::Event;

/// Maximum number of snapshots from one leader that may queue up for a stalled log. A delayed
/// heartbeat response can trigger the second one.
const UNSAVED_SNAPSHOTS_MAX: usize = 2;
/// Period after the first snapshot in which further ones are not counted. The network can delay
/// earlier responses by up to 5 s, and each may trigger a transfer that takes up to 10 s.
const IN_FLIGHT_GRACE_PERIOD: Time = 15 * SECOND;

/// When a snapshot arrived, and the term of the leader that sent it.
struct SnapshotArrival {
    leader_term: Term,
    time: Time,
}

/// Tracks the snapshots that one process takes and receives.
#[derive(Default)]
pub(super) struct SnapshotTracker {
    /// Indexes of the snapshots that were received from a leader but are not installed yet.
    pub(super) received_indexes: Vec<Index>,
    /// Number of snapshots that this process has installed.
    pub(super) install_count: u64,
    /// Minimum index of the local snapshot that is being taken, if any.
    pub(super) requested_index: Option<Index>,
    last_received_index: Index,
    /// The snapshots that have arrived since the log thread last ran.
    unsaved_arrivals: Vec<SnapshotArrival>,
}

impl RunningNode {
    /// Sometimes stalls the log thread when a snapshot arrives, as syncing a large database can.
    pub(super) fn maybe_stall_log(&mut self, ctx: &mut SimContext) {
        if ctx.plan.stallable_threads.contains(&PartName::Log) && ctx.rng.one_in(3) {
            let duration = ctx.random_delay(150 * SECOND);
            self.stall(ctx, PartName::Log, duration, false);
        }
    }

    /// Records that Raft requested a local snapshot. Sometimes stalls the committer and isolates
    /// the member, so that a snapshot from the leader overtakes the local one.
    pub(super) fn handle_snapshot_request(&mut self, ctx: &mut SimContext, index: Index) {
        self.snapshots.requested_index = Some(index);

        let may_stall =
            ctx.are_faults_enabled && ctx.plan.stallable_threads.contains(&PartName::Committer);
        if may_stall && self.status.role == Role::Follower && ctx.rng.one_in(4) {
            // The stall has to outlast the isolation, and then the transfer of the snapshot.
            let duration = ctx.random_delay(100 * SECOND);
            self.stall(ctx, PartName::Committer, duration, false);
            ctx.schedule.push_after(0, Event::Isolate(self.id));
        }
    }

    /// Checks that a follower whose log thread hangs does not accumulate copies of the database.
    pub(super) fn check_received_snapshot(
        &mut self,
        ctx: &mut SimContext,
        index: Index,
        term: Term,
    ) {
        ctx.stats.add("snapshots for a stalled log", self.is_log_stalled().into());
        let SnapshotTracker { received_indexes, last_received_index, unsaved_arrivals, .. } =
            &mut self.snapshots;
        received_indexes.push(index);
        *last_received_index = index;
        unsaved_arrivals.push(SnapshotArrival { leader_term: term, time: ctx.now() });

        let mut arrival_times = unsaved_arrivals
            .iter()
            .filter(|arrival| arrival.leader_term == term)
            .map(|arrival| arrival.time);
        let first_arrival = arrival_times.next().expect("an arrival was just recorded");
        let unsaved_count = 1 + arrival_times
            .filter(|arrival| *arrival > first_arrival + IN_FLIGHT_GRACE_PERIOD)
            .count();
        assert!(
            unsaved_count <= UNSAVED_SNAPSHOTS_MAX,
            "{unsaved_count} snapshots wait for the log of {}",
            self.id
        );
    }

    /// Returns the WAL's snapshot records if they include a leader's snapshot while an older local
    /// snapshot is still being taken.
    pub(super) fn snapshot_records_if_local_snapshot_is_stale(&self) -> Option<Vec<Index>> {
        let received_index = self.snapshots.last_received_index;
        if self.snapshots.requested_index? >= received_index {
            return None;
        }
        self.read_snapshot_records().filter(|records| records.contains(&received_index))
    }

    /// Checks that the log thread did not record a snapshot after a newer one, because etcd starts
    /// from the last record. `old_records` is the result of
    /// [`RunningNode::snapshot_records_if_local_snapshot_is_stale`] before the log thread ran.
    pub(super) fn check_snapshot_record_order(
        &mut self,
        ctx: &mut SimContext,
        old_records: Option<Vec<Index>>,
    ) {
        if !self.snapshots.unsaved_arrivals.is_empty() && !self.may_be_damaged {
            self.check_snapshot_is_committed_before_entries();
        }
        self.snapshots.unsaved_arrivals.clear();
        let Some(old_records) = old_records else { return };

        ctx.stats.increment("writes of the log beside a late snapshot");
        let id = self.id;
        let received_index = self.snapshots.last_received_index;
        for index in self.read_snapshot_records().unwrap_or_default() {
            let is_late = index < received_index && !old_records.contains(&index);
            assert!(
                !is_late,
                "{id} records the snapshot at {index} after the one at {received_index}"
            );
        }
    }

    /// Checks that no entry continues the received snapshot before a hard state has committed it. A
    /// power failure after that entry would leave a gap in the log, but rarely hits that very write.
    fn check_snapshot_is_committed_before_entries(&self) {
        let snapshot_index = self.snapshots.last_received_index;
        let mut commit_index = Index(0);
        let mut follows_snapshot = false;
        let mut check_record = |record: &mainstay_wal::RawRecord<'_>| {
            match record.content() {
                Some(WalRecordContent::State(state)) => commit_index = state.commit,
                Some(WalRecordContent::Snapshot(snapshot)) => {
                    follows_snapshot = snapshot.index == snapshot_index;
                }
                Some(WalRecordContent::Entry(entry)) => {
                    let continues_snapshot = follows_snapshot && entry.index > snapshot_index;
                    assert!(
                        !continues_snapshot || commit_index >= snapshot_index,
                        "{} logs entry {} after a snapshot that is not committed",
                        self.id,
                        entry.index
                    );
                    follows_snapshot = false;
                }
                _ => {}
            }
            Ok(())
        };

        // The log is unreadable if the power has failed. The next startup then checks it.
        let segments = mainstay_wal::list_segments(&self.disk, &wal_dir()).unwrap_or_default();
        for segment in segments {
            if mainstay_wal::read_raw(&self.disk, &wal_dir(), segment, &mut check_record).is_err() {
                return;
            }
        }
    }

    /// Returns the indexes of the WAL's snapshot records, or `None` if the power has failed.
    fn read_snapshot_records(&self) -> Option<Vec<Index>> {
        let records = mainstay_wal::valid_snapshots(&self.disk, &wal_dir()).ok()?;
        Some(records.iter().map(|record| record.index).collect())
    }
}
