//! Determines the voters and learners of a data directory whose log is intact.

use std::collections::BTreeSet;

use mainstay_raft::{ConfChangeKind, ConfChangeV2, ConfState, Entry};
use mainstay_types::MemberId;
use mainstay_wal::{SnapshotRecord, snap};

use crate::data_dir::{DataDir, to_failure};
use crate::repair::DbState;
use crate::{EtcdutlContext, EtcdutlFailure};

/// The member IDs of a cluster, divided into voters and learners.
pub(crate) struct MembersByRole {
    pub(crate) voters: BTreeSet<MemberId>,
    pub(crate) learners: BTreeSet<MemberId>,
}

/// The Raft configuration at a specific log index.
pub(crate) struct RaftConfiguration {
    pub(crate) conf_state: ConfState,
    index: u64,
}

impl RaftConfiguration {
    /// Returns the configuration at `snapshot_record` or at the database's applied index, whichever
    /// is newer. `entries` are the log entries after `snapshot_record`.
    ///
    /// The `confState` row cannot be used, because after a restore it still describes the old
    /// cluster. The member rows are reliable only since etcd 3.6.
    pub(crate) fn read(
        context: &EtcdutlContext<'_>,
        dir: &DataDir,
        db: &DbState,
        snapshot_record: &SnapshotRecord,
        entries: &[Entry],
    ) -> Result<RaftConfiguration, EtcdutlFailure> {
        let index = db.applied_index.max(snapshot_record.index.0);
        let (voters, learners) = if db.storage_version.is_some() && db.applied_index == index {
            (db.membership.voters(), db.membership.learners())
        } else {
            let snapshot_config = RaftConfiguration::at_snapshot(context, dir, snapshot_record)?;
            let MembersByRole { voters, learners } =
                snapshot_config.members_after(entries, index)?;

            // If a member has no row, the entry that added it was rejected.
            let ConfState { voters: old_voters, learners: old_learners, .. } =
                &snapshot_config.conf_state;
            let is_known_member = |id: &MemberId| {
                db.mentions_member(*id) || old_voters.contains(id) || old_learners.contains(id)
            };
            let learners = learners.difference(&voters).copied().filter(is_known_member).collect();
            (voters.into_iter().filter(is_known_member).collect(), learners)
        };

        Ok(RaftConfiguration {
            conf_state: ConfState { voters, learners, ..ConfState::default() },
            index,
        })
    }

    fn at_snapshot(
        context: &EtcdutlContext<'_>,
        dir: &DataDir,
        snapshot_record: &SnapshotRecord,
    ) -> Result<RaftConfiguration, EtcdutlFailure> {
        let conf_state = match &snapshot_record.conf_state {
            Some(conf_state) => conf_state.clone(),
            None if snapshot_record.index.0 == 0 => ConfState::default(),
            // etcd 3.4 stores the configuration only in the `.snap` file, not in the WAL.
            None => {
                let name =
                    snap::SnapName { term: snapshot_record.term, index: snapshot_record.index };
                snap::load(&*context.disk, &dir.snap, name).map_err(to_failure)?.conf_state
            }
        };
        Ok(RaftConfiguration { conf_state, index: snapshot_record.index.0 })
    }

    /// Returns the voters and the learners after applying the entries up to `last_index`.
    pub(crate) fn members_after(
        &self,
        entries: &[Entry],
        last_index: u64,
    ) -> Result<MembersByRole, EtcdutlFailure> {
        let state = &self.conf_state;
        let mut voters: BTreeSet<MemberId> =
            state.voters.iter().chain(&state.voters_outgoing).copied().collect();
        let mut learners: BTreeSet<MemberId> = state.learners.iter().copied().collect();

        let pending_indexes = self.index.saturating_add(1)..=last_index;
        for entry in entries.iter().filter(|entry| pending_indexes.contains(&entry.index.0)) {
            let conf_change = ConfChangeV2::from_entry(entry).map_err(|_| {
                to_failure(format!("log entry {} is not a membership change", entry.index))
            })?;
            for change in conf_change.into_iter().flat_map(|conf_change| conf_change.changes) {
                match change.kind {
                    ConfChangeKind::AddNode => {
                        learners.remove(&change.node);
                        voters.insert(change.node);
                    }
                    ConfChangeKind::AddLearnerNode => {
                        learners.insert(change.node);
                    }
                    // Every member refuses to remove the last voter.
                    ConfChangeKind::RemoveNode if voters.iter().eq([&change.node]) => {}
                    ConfChangeKind::RemoveNode => {
                        voters.remove(&change.node);
                        learners.remove(&change.node);
                    }
                    ConfChangeKind::UpdateNode => {}
                }
            }
        }
        Ok(MembersByRole { voters, learners })
    }
}
