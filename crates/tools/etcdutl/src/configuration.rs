//! The voters and learners of a data directory whose log is intact.

use std::collections::BTreeSet;

use mainstay_raft::{ConfChangeKind, ConfChangeV2, ConfState, Entry};
use mainstay_types::MemberId;
use mainstay_wal::{SnapshotMark, snap};

use crate::data_dir::{DataDir, to_failure};
use crate::repair::Db;
use crate::{Context, Failure};

/// Raft's configuration at one index.
pub(crate) struct Configuration {
    pub(crate) conf_state: ConfState,
    index: u64,
}

impl Configuration {
    /// Returns the configuration of the db if it is reliable, or else that at `mark`.
    pub(crate) fn read(
        run: &Context<'_>,
        dir: &DataDir,
        db: &Db,
        mark: &SnapshotMark,
    ) -> Result<Configuration, Failure> {
        // A db may be older than a snapshot from a leader.
        if let Some(conf_state) = db.reliable_conf_state().filter(|_| db.applied.0 >= mark.index.0)
        {
            return Ok(Configuration { conf_state, index: db.applied.0 });
        }
        let conf_state = match &mark.conf_state {
            Some(conf_state) => conf_state.clone(),
            None if mark.index.0 == 0 => ConfState::default(),
            // Logs of 3.4 have the members only in the file.
            None => {
                let name = snap::SnapName { term: mark.term, index: mark.index };
                snap::load(&*run.disk, &dir.snap, name).map_err(to_failure)?.conf_state
            }
        };
        Ok(Configuration { conf_state, index: mark.index.0 })
    }

    /// Returns voters and learners after the entries up to index `last` are applied.
    pub(crate) fn after(
        &self,
        entries: &[Entry],
        last: u64,
    ) -> Result<(BTreeSet<MemberId>, BTreeSet<MemberId>), Failure> {
        let state = &self.conf_state;
        let mut voters: BTreeSet<MemberId> =
            state.voters.iter().chain(&state.voters_outgoing).copied().collect();
        let mut learners: BTreeSet<MemberId> = state.learners.iter().copied().collect();
        for entry in entries.iter().filter(|entry| (self.index + 1..=last).contains(&entry.index.0))
        {
            let change = ConfChangeV2::of_entry(entry).map_err(|_| {
                to_failure(format!("log entry {} is no change of members", entry.index))
            })?;
            for single in change.into_iter().flat_map(|change| change.changes) {
                match single.kind {
                    ConfChangeKind::AddNode => {
                        learners.remove(&single.node);
                        voters.insert(single.node);
                    }
                    ConfChangeKind::AddLearnerNode => drop(learners.insert(single.node)),
                    // Every member refuses to remove the last voter.
                    ConfChangeKind::RemoveNode if voters.iter().eq([&single.node]) => {}
                    ConfChangeKind::RemoveNode => {
                        voters.remove(&single.node);
                        learners.remove(&single.node);
                    }
                    ConfChangeKind::UpdateNode => {}
                }
            }
        }
        Ok((voters, learners))
    }
}
