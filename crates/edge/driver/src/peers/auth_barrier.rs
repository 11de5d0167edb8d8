//! Keeps entries of an old leader out of the log while authentication may be about to begin.
//!
//! The version fence closes when this member has applied `AuthEnable`. A member that lags would
//! have taken later entries by then, and would apply some of them differently from the others.

use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind, Message};
use mainstay_types::Index;

/// The entry or snapshot that has to be applied before later entries are taken.
#[derive(Default)]
pub(crate) struct AuthBarrier(Index);

impl AuthBarrier {
    /// Cuts the entries behind the barrier off a message of an old leader. Returns `None` if none is
    /// left. The leader sends them again, and its heartbeats bring the commit index.
    pub(crate) fn admit(&mut self, mut message: Message, applied: Index) -> Option<Message> {
        if let Some(snapshot) = &message.snapshot {
            self.0 = snapshot.index;
        } else if self.0 <= applied {
            let mut unapplied = message.entries.iter().filter(|entry| entry.index > applied);
            self.0 =
                unapplied.find(|entry| enables_auth(entry)).map_or(self.0, |entry| entry.index);
        }
        // An entry that is not committed may need the acknowledgment of later ones.
        if self.0 <= applied || message.commit < self.0 || message.entries.is_empty() {
            return Some(message);
        }
        message.entries.retain(|entry| entry.index <= self.0);
        (!message.entries.is_empty()).then_some(message)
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
        let message = Message { kind: MessageKind::App, entries, commit, ..Message::default() };
        let entries = barrier.admit(message, Index(applied)).map(|message| message.entries);
        entries.unwrap_or_default().iter().map(|entry| entry.index.0).collect()
    }

    #[test]
    fn entries_behind_a_committed_auth_enable_wait_until_it_is_applied() {
        let barrier = &mut AuthBarrier::default();
        assert_eq!(admitted(barrier, &[4, 5, 6], 6, 3), [4, 5]);
        assert_eq!(admitted(barrier, &[6, 7], 6, 4), [0; 0]);
        assert_eq!(admitted(barrier, &[6, 7], 6, 5), [6, 7], "the fence decides now");
        assert_eq!(admitted(&mut AuthBarrier::default(), &[5, 6], 4, 3), [5, 6], "not committed");
    }
}
