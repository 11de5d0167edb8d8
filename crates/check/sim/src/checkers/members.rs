//! Checks that Raft uses the voters that the log defines, and that a member's commit index does not
//! fall back too far in a restart.
//!
//! The commit index is synced lazily. After a restart it must still cover every configuration
//! change that the member applied, and every write that was followed by a *pause* without writes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use mainstay_raft::ConfState;
use mainstay_types::{Index, MemberId};

/// Tracks the cluster's configurations and the commits that each member must remember.
#[derive(Default)]
pub(crate) struct MembershipChecker {
    /// Configuration after each change, by the index of its entry.
    configurations: BTreeMap<Index, ConfState>,
    /// Index of the last configuration change that each member has applied.
    last_applied_change: BTreeMap<MemberId, Index>,
    /// Index of each member's last write after which it was idle long enough to sync the commit
    /// index.
    last_write_before_pause: BTreeMap<MemberId, Index>,
    /// Entries that each member has committed as a leader.
    commits_by_leader: BTreeMap<MemberId, Vec<RangeInclusive<Index>>>,
}

/// A configuration change in which a leader removed itself and left a single voter.
pub(crate) struct LeaderRemoval {
    pub(crate) index: Index,
    pub(crate) leader: MemberId,
    pub(crate) remaining_voter: MemberId,
}

impl MembershipChecker {
    /// Records the configuration of a member's state machine after the change at `index`.
    pub(crate) fn record_conf_change(&mut self, id: MemberId, index: Index, conf: ConfState) {
        self.configurations.entry(index).or_insert(conf);
        let last_index = self.last_applied_change.entry(id).or_default();
        *last_index = index.max(*last_index);
    }

    /// Records that a member has seen no writes for a while after the one at `index`.
    pub(crate) fn record_write_pause(&mut self, id: MemberId, index: Index) {
        self.last_write_before_pause.insert(id, index);
    }

    /// Records that a leader has committed these entries.
    pub(crate) fn record_commit(&mut self, leader: MemberId, entries: RangeInclusive<Index>) {
        self.commits_by_leader.entry(leader).or_default().push(entries);
    }

    /// Checks Raft's configuration against the one at `index`, the last index that Raft knows to be
    /// applied or covered by a snapshot.
    pub(crate) fn check_raft_conf(&self, id: MemberId, index: Index, raft_conf: &ConfState) {
        let Some((_, expected)) = self.configurations.range(..=index).next_back() else { return };
        assert!(
            raft_conf.is_equivalent(expected),
            "Raft on {id} uses {raft_conf:?} at index {index}, expected {expected:?}"
        );
    }

    /// Checks the `confState` row of a database against the configuration at its applied `index`.
    /// etcd 3.6 and later read their configuration from this row at startup.
    pub(crate) fn check_conf_state_row(&self, id: MemberId, index: Index, row: &ConfState) {
        let Some((_, expected)) = self.configurations.range(..=index).next_back() else { return };
        assert!(
            row.is_equivalent(expected),
            "{id} stores the voters {:?} at index {index}, expected {:?}",
            row.voters,
            expected.voters
        );
    }

    /// Checks that a member's commit index at startup covers every configuration change it has
    /// applied. Otherwise it would fall back to an old configuration, which may have no quorum
    /// because a removed member is gone.
    ///
    /// The commit index must also cover every write that was followed by an idle period, because
    /// `--force-new-cluster` drops the entries after the commit index.
    pub(crate) fn check_commit_at_startup(&mut self, id: MemberId, commit: Index, is_intact: bool) {
        let change_index = self.last_applied_change.remove(&id).unwrap_or_default();
        assert!(
            commit >= change_index || !is_intact,
            "{id} applied conf change {change_index}, but restarts with commit index {commit}"
        );

        let write_index = self.last_write_before_pause.remove(&id).unwrap_or_default();
        assert!(
            commit >= write_index || !is_intact,
            "{id} was idle after write {write_index}, but restarts with commit index {commit}"
        );
    }

    /// Returns the latest change of the voters if it left a single voter and was committed by the
    /// member that it removed.
    pub(crate) fn find_leader_removal(&self) -> Option<LeaderRemoval> {
        let mut configurations = self.configurations.iter().rev();
        let (mut index, newest_conf) = configurations.next()?;
        let [voter] = newest_conf.voters[..] else { return None };

        for (earlier_index, conf) in configurations {
            if let Some(removed_id) = conf.voters.iter().find(|id| **id != voter) {
                let ranges = self.commits_by_leader.get(removed_id)?;
                let has_committed = ranges.iter().any(|range| range.contains(index));
                return has_committed.then_some(LeaderRemoval {
                    index: *index,
                    leader: *removed_id,
                    remaining_voter: voter,
                });
            }
            index = earlier_index;
        }
        None
    }
}
