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
    /// Returns the configuration at `mark` or at the db's applied index, whichever is newer.
    /// `entries` are those behind `mark`.
    ///
    /// The row `confState` is of no use, because a restore keeps that of the old cluster. The rows of
    /// members are right only from etcd 3.6 on.
    pub(crate) fn read(
        run: &Context<'_>,
        dir: &DataDir,
        db: &Db,
        mark: &SnapshotMark,
        entries: &[Entry],
    ) -> Result<Configuration, Failure> {
        let index = db.applied.0.max(mark.index.0);
        let (voters, learners) = if db.storage.is_some() && db.applied.0 == index {
            (db.membership.voters(), db.membership.learners())
        } else {
            let first = Configuration::at_mark(run, dir, mark)?;
            let (voters, learners) = first.after(entries, index)?;
            // The addition of a member without a row was refused.
            let ConfState { voters: old, learners: old_learners, .. } = &first.conf_state;
            let exists =
                |id: &MemberId| db.names(*id) || old.contains(id) || old_learners.contains(id);
            let learners = learners.difference(&voters).copied().filter(exists).collect();
            (voters.into_iter().filter(exists).collect(), learners)
        };
        Ok(Configuration {
            conf_state: ConfState { voters, learners, ..ConfState::default() },
            index,
        })
    }

    fn at_mark(
        run: &Context<'_>,
        dir: &DataDir,
        mark: &SnapshotMark,
    ) -> Result<Configuration, Failure> {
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
                to_failure(format!("log entry {} is not a membership change", entry.index))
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
