//! Checker for the membership: raft counts the voters that the log defines, and a member never
//! forgets that a change, or the last write before a pause, is committed.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use mainstay_raft::ConfState;
use mainstay_types::{Index, MemberId};

/// History of the configurations.
#[derive(Default)]
pub(crate) struct MemberChecker {
    /// Configuration after each change, by the index of its entry.
    configurations: BTreeMap<Index, ConfState>,
    /// Newest change that each member has applied, in any of its incarnations.
    newest_applied: BTreeMap<MemberId, Index>,
    /// Newest write of each member after which the writes have paused, while its log could sync.
    last_before_pause: BTreeMap<MemberId, Index>,
    /// Entries that each member has committed as a leader.
    committed_by: BTreeMap<MemberId, Vec<RangeInclusive<Index>>>,
}

impl MemberChecker {
    /// Records the configuration that the state machine of `by` has after the change at `index`.
    pub(crate) fn applied(&mut self, by: MemberId, index: Index, conf: ConfState) {
        self.configurations.entry(index).or_insert(conf);
        let newest = self.newest_applied.entry(by).or_default();
        *newest = index.max(*newest);
    }

    /// Records that the writes of a member have paused behind the one at `index`.
    pub(crate) fn writes_paused(&mut self, id: MemberId, index: Index) {
        self.last_before_pause.insert(id, index);
    }

    /// Records that a leader has committed these entries.
    pub(crate) fn committed(&mut self, leader: MemberId, entries: RangeInclusive<Index>) {
        self.committed_by.entry(leader).or_default().push(entries);
    }

    /// Checks that raft's configuration is the one at `index`, up to which raft knows the log to be
    /// applied or replaced by a snapshot.
    pub(crate) fn check_raft(&self, id: MemberId, index: Index, counted: &ConfState) {
        let Some((_, members)) = self.configurations.range(..=index).next_back() else { return };
        assert!(
            counted.is_equivalent(members),
            "{id} counts {counted:?} at {index}, where the members are {members:?}"
        );
    }

    /// Checks that the row `confState` of a db that is applied up to `index` has the configuration
    /// at that index. etcd 3.6 and later start from this row.
    pub(crate) fn check_row(&self, id: MemberId, index: Index, row: &ConfState) {
        let Some((_, members)) = self.configurations.range(..=index).next_back() else { return };
        assert!(
            row.is_equivalent(members),
            "{id} stores the voters {:?} at {index}, where they are {:?}",
            row.voters,
            members.voters
        );
    }

    /// Checks that a starting member knows every change that it has applied to be committed. A
    /// removed member may be gone, and the old configuration may have no quorum any more.
    ///
    /// The same holds for the writes before a pause, which `--force-new-cluster` would drop.
    pub(crate) fn check_start(&mut self, id: MemberId, commit: Index, is_intact: bool) {
        let applied = self.newest_applied.remove(&id).unwrap_or_default();
        assert!(
            commit >= applied || !is_intact,
            "{id} has applied the change at {applied}, and starts with the commit index {commit}"
        );
        let written = self.last_before_pause.remove(&id).unwrap_or_default();
        assert!(
            commit >= written || !is_intact,
            "{id} has paused behind the write at {written}, and starts with the commit index {commit}"
        );
    }

    /// Returns the index of the change, the removed member and the remaining voter, if the newest
    /// change of the voters has left one voter, and the removed member has committed it.
    pub(crate) fn last_voter_left_by_leader(&self) -> Option<(Index, MemberId, MemberId)> {
        let mut configurations = self.configurations.iter().rev();
        let (mut index, newest) = configurations.next()?;
        let [voter] = newest.voters[..] else { return None };
        for (earlier, conf) in configurations {
            if let Some(removed) = conf.voters.iter().find(|id| **id != voter) {
                let ranges = self.committed_by.get(removed)?;
                let has_committed = ranges.iter().any(|range| range.contains(index));
                return has_committed.then_some((*index, *removed, voter));
            }
            index = earlier;
        }
        None
    }
}
