//! Finds the damaged members from the hashes of all. Pure functions.

use std::collections::BTreeMap;

use mainstay_mvcc::HashKv;
use mainstay_types::MemberId;

use super::PeerReport;

/// A leader's own hashes, made before and after it asked its followers for theirs. The second hash
/// was made after a read round, so that no follower can be ahead of it.
pub(super) struct PeriodicCheck {
    pub(super) me: MemberId,
    pub(super) before: HashKv,
    pub(super) after: HashKv,
}

impl PeriodicCheck {
    /// Returns the first member that must be wrong, and why. As in etcd, each check reports one
    /// member at most.
    pub(super) fn find_corrupt(&self, peers: &[PeerReport]) -> Option<(MemberId, &'static str)> {
        let PeriodicCheck { me, before, after } = self;
        let same_revisions =
            before.revision == after.revision && before.compact_revision == after.compact_revision;
        if same_revisions && before.hash != after.hash {
            return Some((*me, "found hash mismatch"));
        }
        peers.iter().find_map(|(peer, report)| {
            let report = report.as_ref()?;
            let why = if report.revision > after.revision {
                "revision from follower must be less than or equal to leader's"
            } else if report.compact_revision > after.compact_revision {
                "compact revision from follower must be less than or equal to leader's"
            } else if report.compact_revision == before.compact_revision
                && report.hash != before.hash
            {
                "same compact revision then hashes must match"
            } else {
                return None;
            };
            Some((*peer, why))
        })
    }
}

/// The members' hashes of one compaction.
pub(super) struct HashTally {
    /// Members by hash.
    by_hash: BTreeMap<u32, Vec<MemberId>>,
    members: usize,
    reported: usize,
}

/// Result of comparing the hashes of one compaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// All members have the same hash.
    Same,
    /// The known hashes agree, but some members have none.
    Incomplete,
    /// Members that differ from the majority; [`MemberId::NONE`] when there is no majority.
    Corrupt(Vec<MemberId>),
}

impl HashTally {
    pub(super) fn count(me: MemberId, own: &HashKv, peers: &[PeerReport]) -> HashTally {
        let mut by_hash = BTreeMap::from([(own.hash, vec![me])]);
        let mut reported = 1;
        for (peer, answer) in peers {
            // Hashes over different compactions cannot be compared.
            let comparable =
                answer.filter(|answer| answer.compact_revision == own.compact_revision);
            if let Some(answer) = comparable {
                by_hash.entry(answer.hash).or_default().push(*peer);
                reported += 1;
            }
        }
        HashTally { by_hash, members: peers.len() + 1, reported }
    }

    pub(super) fn outcome(&self) -> Outcome {
        if self.by_hash.len() == 1 {
            return if self.reported == self.members { Outcome::Same } else { Outcome::Incomplete };
        }
        let quorum = self.members / 2 + 1;
        let right = self.by_hash.values().find(|members| members.len() >= quorum);
        let Some(right) = right else { return Outcome::Corrupt(vec![MemberId::NONE]) };
        let wrong = self.by_hash.values().flatten().filter(|member| !right.contains(member));
        Outcome::Corrupt(wrong.copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::transport::PeerHash;

    const ME: MemberId = MemberId(1);
    const A: MemberId = MemberId(2);
    const B: MemberId = MemberId(3);

    fn own(hash: u32, compact_revision: i64, revision: i64) -> HashKv {
        HashKv { hash, compact_revision, revision }
    }

    fn report(peer: MemberId, hash: u32, compact_revision: i64, revision: i64) -> PeerReport {
        (peer, Some(PeerHash { hash, compact_revision, hash_revision: revision, revision }))
    }

    fn find_corrupt(before: HashKv, after: HashKv, peers: &[PeerReport]) -> Option<MemberId> {
        PeriodicCheck { me: ME, before, after }.find_corrupt(peers).map(|(member, _)| member)
    }

    #[test]
    fn a_leader_finds_itself_or_one_follower_wrong() {
        let now = own(7, 5, 10);
        assert_eq!(find_corrupt(now, now, &[report(A, 7, 5, 10), (B, None)]), None);
        assert_eq!(
            find_corrupt(now, own(8, 5, 10), &[]),
            Some(ME),
            "it changed with nothing written"
        );
        assert_eq!(find_corrupt(now, own(8, 5, 11), &[]), None, "something was written");
        assert_eq!(find_corrupt(now, now, &[report(A, 8, 5, 10), report(B, 9, 5, 10)]), Some(A));
        assert_eq!(find_corrupt(now, now, &[report(A, 8, 4, 10)]), None, "another compaction");
        assert_eq!(find_corrupt(now, now, &[report(A, 7, 5, 11)]), Some(A), "ahead of the leader");
        assert_eq!(
            find_corrupt(now, now, &[report(A, 7, 6, 10)]),
            Some(A),
            "compacted ahead of it"
        );
        assert_eq!(
            find_corrupt(now, own(9, 6, 12), &[report(A, 1, 6, 12)]),
            None,
            "it moved on meanwhile"
        );
    }

    #[test]
    fn most_are_right_about_a_compaction() {
        let mine = own(7, 5, 10);
        let outcome = |peers: &[PeerReport]| HashTally::count(ME, &mine, peers).outcome();
        assert_eq!(outcome(&[report(A, 7, 5, 10), report(B, 7, 5, 10)]), Outcome::Same);
        assert_eq!(outcome(&[report(A, 7, 5, 10), (B, None)]), Outcome::Incomplete);
        assert_eq!(outcome(&[report(A, 7, 5, 10), report(B, 9, 4, 10)]), Outcome::Incomplete);
        assert_eq!(outcome(&[report(A, 7, 5, 10), report(B, 8, 5, 10)]), Outcome::Corrupt(vec![B]));
        assert_eq!(
            outcome(&[report(A, 8, 5, 10), report(B, 8, 5, 10)]),
            Outcome::Corrupt(vec![ME])
        );
        let nobody = Outcome::Corrupt(vec![MemberId::NONE]);
        assert_eq!(outcome(&[report(A, 8, 5, 10), report(B, 9, 5, 10)]), nobody);
        assert_eq!(outcome(&[report(A, 8, 5, 10), (B, None)]), nobody, "one against one");
    }
}
