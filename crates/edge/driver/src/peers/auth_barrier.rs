//! Keeps entries of an old leader out of the log while authentication may be about to begin.
//!
//! The version fence closes when this member has applied `AuthEnable`. A member that lags would
//! have taken later entries by then, and would apply some of them differently from the others.

use std::collections::BTreeSet;

use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind, Message};
use mainstay_types::Index;

/// The entries and snapshots that have to be applied before later entries are taken.
pub(crate) struct AuthBarrier(BTreeSet<Index>);

impl AuthBarrier {
    /// Creates the barrier of a log that ends at `last`, which may hold an unapplied `AuthEnable`.
    pub(crate) fn new(last: Index) -> AuthBarrier {
        AuthBarrier(BTreeSet::from([last]))
    }

    /// Cuts the entries behind the barrier off a message of an old leader, who sends them again.
    /// Raft needs the message even without entries: its commit index lifts the barrier.
    pub(crate) fn admit(&mut self, message: &mut Message, applied: Index) {
        let enabling = message.entries.iter().filter(|entry| enables_auth(entry));
        self.0.extend(enabling.map(|entry| entry.index));
        self.0.extend(message.snapshot.as_ref().map(|snapshot| snapshot.index));
        self.0.retain(|index| *index > applied);
        // An entry that is not committed may need the acknowledgment of later ones.
        if let Some(&barrier) = self.0.first().filter(|barrier| **barrier <= message.commit) {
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
        let mut message = Message { kind: MessageKind::App, entries, commit, ..Message::default() };
        barrier.admit(&mut message, Index(applied));
        message.entries.iter().map(|entry| entry.index.0).collect()
    }

    #[test]
    fn entries_behind_a_committed_auth_enable_wait_until_it_is_applied() {
        let barrier = &mut AuthBarrier::new(Index(3));
        assert_eq!(admitted(barrier, &[4, 5, 6], 6, 3), [4, 5]);
        assert_eq!(admitted(barrier, &[6, 7], 6, 4), [0; 0]);
        assert_eq!(admitted(barrier, &[6, 7], 6, 5), [6, 7], "the fence decides now");
        assert_eq!(
            admitted(&mut AuthBarrier::new(Index(3)), &[5, 6], 4, 3),
            [5, 6],
            "not committed"
        );
    }

    #[test]
    fn after_a_start_new_entries_wait_until_the_log_is_applied() {
        let barrier = &mut AuthBarrier::new(Index(6));
        assert_eq!(admitted(barrier, &[7], 7, 4), [0; 0]);
        assert_eq!(admitted(barrier, &[7], 7, 6), [7]);
    }
}
