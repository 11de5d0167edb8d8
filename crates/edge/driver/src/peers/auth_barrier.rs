//! Keeps entries of an old leader out of the log while authentication may be about to begin.
//!
//! The version fence closes when this member has applied `AuthEnable`. A member that lags would
//! have taken later entries by then, and would apply some of them differently from the others.

use std::collections::BTreeSet;

use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind, Message};
use mainstay_types::{Index, Term};

/// The entries that have to be applied before later entries are taken.
#[derive(Default)]
pub(crate) struct AuthBarrier {
    /// Term of the old leader that sent last.
    term: Term,
    /// End of the part of the log that was not searched: the entries from before that leader's first
    /// message, and snapshots. Any of them may enable authentication.
    unsearched: Index,
    /// Entries of that leader which enable authentication.
    enabling: BTreeSet<Index>,
}

impl AuthBarrier {
    /// Cuts the entries behind the barrier off a message of an old leader, who sends them again.
    /// Raft needs the message even without entries: its commit index lifts the barrier. `last` is the
    /// end of this member's log.
    pub(crate) fn admit(&mut self, message: &mut Message, applied: Index, last: Index) {
        if message.term > self.term {
            (self.term, self.unsearched) = (message.term, last);
        }
        if let Some(snapshot) = &message.snapshot {
            self.unsearched = self.unsearched.max(snapshot.index);
        }
        let enabling = message.entries.iter().filter(|entry| enables_auth(entry));
        self.enabling.extend(enabling.map(|entry| entry.index));
        self.enabling.retain(|index| *index > applied);
        // An entry that is not committed may need the acknowledgment of later ones.
        let known = self.enabling.first().copied().filter(|index| *index <= message.commit);
        let unknown = Some(self.unsearched.min(message.commit)).filter(|index| *index > applied);
        if let Some(barrier) = known.into_iter().chain(unknown).min() {
            message.entries.retain(|entry| entry.index <= barrier);
        }
    }
}

fn enables_auth(entry: &Entry) -> bool {
    // The request has no content, so its entry is short. Longer ones are not worth decoding.
    const BYTES_MAX: usize = 512;
    let decode = || pb::InternalRaftRequest::decode(entry.data.clone());
    entry.kind == EntryKind::Normal
        && entry.data.len() <= BYTES_MAX
        && decode().is_ok_and(|request| request.auth_enable.is_some())
}

#[cfg(test)]
mod tests {
    use mainstay_raft::MessageKind;

    use super::*;

    /// Returns the indexes that pass of an append, in which entry 5 enables authentication.
    fn admitted(barrier: &mut AuthBarrier, indexes: &[u64], commit: u64, applied: u64) -> Vec<u64> {
        let entry = |index: &u64| {
            let auth_enable = (*index == 5).then_some(pb::AuthEnableRequest {});
            let data =
                pb::InternalRaftRequest { auth_enable, ..Default::default() }.encode_to_vec();
            Entry { index: Index(*index), data: data.into(), ..Entry::default() }
        };
        let (entries, commit) = (indexes.iter().map(entry).collect(), Index(commit));
        let (kind, term) = (MessageKind::App, Term(2));
        let mut message = Message { kind, term, entries, commit, ..Message::default() };
        barrier.admit(&mut message, Index(applied), Index(indexes[0] - 1));
        message.entries.iter().map(|entry| entry.index.0).collect()
    }

    #[test]
    fn entries_behind_a_committed_auth_enable_wait_until_it_is_applied() {
        let barrier = &mut AuthBarrier::default();
        assert_eq!(admitted(barrier, &[4, 5, 6], 6, 3), [4, 5]);
        assert_eq!(admitted(barrier, &[6, 7], 6, 4), [0; 0]);
        assert_eq!(admitted(barrier, &[6, 7], 6, 5), [6, 7], "the fence decides now");
        assert_eq!(admitted(&mut AuthBarrier::default(), &[5, 6], 4, 4), [5, 6], "not committed");
    }

    #[test]
    fn entries_of_a_new_leader_wait_until_the_committed_ones_before_are_applied() {
        let barrier = &mut AuthBarrier::default();
        assert_eq!(admitted(barrier, &[7], 5, 4), [0; 0]);
        assert_eq!(admitted(barrier, &[7], 5, 5), [7], "entry 6 is committed by entry 7");
        assert_eq!(admitted(barrier, &[7], 7, 5), [0; 0]);
        assert_eq!(admitted(barrier, &[7], 7, 6), [7]);
    }
}
