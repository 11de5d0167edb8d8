//! Pure functions that identify corrupt members by comparing their hashes.

use std::collections::BTreeMap;

use mainstay_mvcc::KvHash;
use mainstay_types::MemberId;

use super::PeerHashReport;

/// The leader's own hashes, computed before and after it requested the followers' hashes. The
/// second one follows a linearizable read, so no healthy follower can have been ahead of it.
pub(super) struct PeriodicHashCheck {
    pub(super) local_id: MemberId,
    pub(super) hash_before: KvHash,
    pub(super) hash_after: KvHash,
}

impl PeriodicHashCheck {
    /// Returns the first member that is found to be corrupt, and the reason. As in etcd, each
    /// check reports at most one member.
    pub(super) fn find_corrupt_member(
        &self,
        peers: &[PeerHashReport],
    ) -> Option<(MemberId, &'static str)> {
        let PeriodicHashCheck { local_id, hash_before, hash_after } = self;
        let has_same_revisions = hash_before.revision == hash_after.revision
            && hash_before.compact_revision == hash_after.compact_revision;
        if has_same_revisions && hash_before.hash != hash_after.hash {
            return Some((*local_id, "found hash mismatch"));
        }

        peers.iter().find_map(|(peer, report)| {
            let report = report.as_ref()?;
            let reason = if report.revision > hash_after.revision {
                "revision from follower must be less than or equal to leader's"
            } else if report.compact_revision > hash_after.compact_revision {
                "compact revision from follower must be less than or equal to leader's"
            } else if report.compact_revision == hash_before.compact_revision
                && report.hash != hash_before.hash
            {
                "same compact revision then hashes must match"
            } else {
                return None;
            };
            Some((*peer, reason))
        })
    }
}

/// The members, grouped by the hash that they reported for one compaction.
pub(super) struct HashTally {
    members_by_hash: BTreeMap<u32, Vec<MemberId>>,
    member_count: usize,
    /// Number of members that reported a comparable hash, including the leader.
    report_count: usize,
}

/// Result of comparing the hashes of one compaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HashVerdict {
    /// All members have the same hash.
    AllMatch,
    /// The reported hashes match, but some members did not report a comparable hash.
    Incomplete,
    /// Members that differ from the majority; [`MemberId::NONE`] when there is no majority.
    Corrupt(Vec<MemberId>),
}

impl HashTally {
    pub(super) fn from_reports(
        local_id: MemberId,
        local_hash: &KvHash,
        peers: &[PeerHashReport],
    ) -> HashTally {
        let mut members_by_hash = BTreeMap::from([(local_hash.hash, vec![local_id])]);
        let mut report_count = 1;
        for (peer, report) in peers {
            // Hashes over different compactions cannot be compared.
            let comparable_report =
                report.filter(|report| report.compact_revision == local_hash.compact_revision);
            if let Some(report) = comparable_report {
                members_by_hash.entry(report.hash).or_default().push(*peer);
                report_count += 1;
            }
        }
        HashTally { members_by_hash, member_count: peers.len() + 1, report_count }
    }

    pub(super) fn verdict(&self) -> HashVerdict {
        if self.members_by_hash.len() == 1 {
            let is_complete = self.report_count == self.member_count;
            return if is_complete { HashVerdict::AllMatch } else { HashVerdict::Incomplete };
        }

        let quorum = self.member_count / 2 + 1;
        let majority = self.members_by_hash.values().find(|members| members.len() >= quorum);
        let Some(majority) = majority else { return HashVerdict::Corrupt(vec![MemberId::NONE]) };
        let minority =
            self.members_by_hash.values().flatten().filter(|member| !majority.contains(member));
        HashVerdict::Corrupt(minority.copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::transport::PeerHash;

    const LEADER: MemberId = MemberId(1);
    const PEER_A: MemberId = MemberId(2);
    const PEER_B: MemberId = MemberId(3);

    fn local_hash(hash: u32, compact_revision: i64, revision: i64) -> KvHash {
        KvHash { hash, compact_revision, revision }
    }

    fn report(peer: MemberId, hash: u32, compact_revision: i64, revision: i64) -> PeerHashReport {
        (peer, Some(PeerHash { hash, compact_revision, hash_revision: revision, revision }))
    }

    fn find_corrupt_member(
        hash_before: KvHash,
        hash_after: KvHash,
        peers: &[PeerHashReport],
    ) -> Option<MemberId> {
        PeriodicHashCheck { local_id: LEADER, hash_before, hash_after }
            .find_corrupt_member(peers)
            .map(|(member, _)| member)
    }

    #[test]
    fn periodic_hash_check_identifies_first_corrupt_member() {
        let baseline = local_hash(7, 5, 10);
        assert_eq!(
            find_corrupt_member(baseline, baseline, &[report(PEER_A, 7, 5, 10), (PEER_B, None)]),
            None
        );
        assert_eq!(
            find_corrupt_member(baseline, local_hash(8, 5, 10), &[]),
            Some(LEADER),
            "the hash changed without a write"
        );
        assert_eq!(
            find_corrupt_member(baseline, local_hash(8, 5, 11), &[]),
            None,
            "a write explains the new hash"
        );
        assert_eq!(
            find_corrupt_member(
                baseline,
                baseline,
                &[report(PEER_A, 8, 5, 10), report(PEER_B, 9, 5, 10)]
            ),
            Some(PEER_A)
        );
        assert_eq!(
            find_corrupt_member(baseline, baseline, &[report(PEER_A, 8, 4, 10)]),
            None,
            "different compaction revision"
        );
        assert_eq!(
            find_corrupt_member(baseline, baseline, &[report(PEER_A, 7, 5, 11)]),
            Some(PEER_A),
            "ahead of the leader"
        );
        assert_eq!(
            find_corrupt_member(baseline, baseline, &[report(PEER_A, 7, 6, 10)]),
            Some(PEER_A),
            "compacted further than the leader"
        );
        assert_eq!(
            find_corrupt_member(baseline, local_hash(9, 6, 12), &[report(PEER_A, 1, 6, 12)]),
            None,
            "the leader advanced during the check"
        );
    }

    #[test]
    fn compaction_hash_check_reports_members_that_differ_from_majority() {
        let leader_hash = local_hash(7, 5, 10);
        let verdict_for = |peers: &[PeerHashReport]| {
            HashTally::from_reports(LEADER, &leader_hash, peers).verdict()
        };
        assert_eq!(
            verdict_for(&[report(PEER_A, 7, 5, 10), report(PEER_B, 7, 5, 10)]),
            HashVerdict::AllMatch
        );
        assert_eq!(
            verdict_for(&[report(PEER_A, 7, 5, 10), (PEER_B, None)]),
            HashVerdict::Incomplete
        );
        assert_eq!(
            verdict_for(&[report(PEER_A, 7, 5, 10), report(PEER_B, 9, 4, 10)]),
            HashVerdict::Incomplete
        );
        assert_eq!(
            verdict_for(&[report(PEER_A, 7, 5, 10), report(PEER_B, 8, 5, 10)]),
            HashVerdict::Corrupt(vec![PEER_B])
        );
        assert_eq!(
            verdict_for(&[report(PEER_A, 8, 5, 10), report(PEER_B, 8, 5, 10)]),
            HashVerdict::Corrupt(vec![LEADER])
        );

        let no_majority = HashVerdict::Corrupt(vec![MemberId::NONE]);
        assert_eq!(verdict_for(&[report(PEER_A, 8, 5, 10), report(PEER_B, 9, 5, 10)]), no_majority);
        assert_eq!(
            verdict_for(&[report(PEER_A, 8, 5, 10), (PEER_B, None)]),
            no_majority,
            "a tie has no majority"
        );
    }
}
