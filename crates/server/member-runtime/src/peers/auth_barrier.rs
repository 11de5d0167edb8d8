//! Keeps entries of an old leader out of the log while authentication may be about to begin.
//!
//! The version fence closes when this member has applied `AuthEnable`. A member that lags would
//! have taken later entries by then, and would apply some of them differently from the others.

use std::collections::BTreeSet;

use mainstay_apply::entry::{Command, Request, decode};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind, Message};
use mainstay_types::{Index, Term};

use crate::request::{RequestField, fields_of};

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
    /// Cuts a message of an old leader at the first entry behind the barrier that it may apply
    /// differently. Other entries pass, because they may turn authentication off again.
    ///
    /// The leader sends the rest again. Raft needs the message even without entries: its commit index lifts the barrier. `last` is the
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
            let is_risky = |entry: &Entry| entry.index > barrier && may_differ(entry);
            let cut = message.entries.iter().position(is_risky);
            message.entries.truncate(cut.unwrap_or(usize::MAX));
        }
    }
}

fn enables_auth(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal
        && fields_of(&entry.data).any(|field| field == RequestField::AuthEnable as u32)
}

/// Returns whether an old etcd may decide otherwise about the permission for an entry. Under an
/// alarm some versions check nothing, so only entries that need no check are known to be alike.
fn may_differ(entry: &Entry) -> bool {
    if entry.kind != EntryKind::Normal {
        return false;
    }
    let Ok(request) = pb::InternalRaftRequest::decode(entry.data.clone()) else {
        // Only the v2 requests of etcd 3.5 are harmless. A deep transaction does not decode either.
        use Request::{ClusterVersionSet, MemberAttributesSet, V2NoOp};
        return !matches!(
            decode(entry).map(|decoded| decoded.command),
            Ok(Command::Request(V2NoOp | ClusterVersionSet(_) | MemberAttributesSet(..)))
        );
    };
    if request.header.as_ref().is_some_and(|header| header.username == "root") {
        // Even root is refused these with an outdated token.
        return request.txn.is_some() || request.put.is_some() || request.delete_range.is_some();
    }
    let checked = pb::InternalRaftRequest {
        id: 0,
        header: None,
        authenticate: None,
        cluster_member_attr_set: None,
        cluster_version_set: None,
        ..request
    };
    checked != pb::InternalRaftRequest::default()
}

#[cfg(test)]
mod tests {
    use mainstay_raft::MessageKind;

    use super::*;

    /// Returns the indexes that pass of an append. Entry 5 enables authentication, entries from 10
    /// on disable it as root, and all others add a role without a user.
    fn admitted(barrier: &mut AuthBarrier, indexes: &[u64], commit: u64, applied: u64) -> Vec<u64> {
        let entry = |index: &u64| {
            let mut request = pb::InternalRaftRequest { id: 1, ..Default::default() };
            match index {
                5 => request.auth_enable = Some(pb::AuthEnableRequest {}),
                10.. => {
                    let username = "root".to_owned();
                    request.header = Some(pb::RequestHeader { username, ..Default::default() });
                    request.auth_disable = Some(pb::AuthDisableRequest {});
                }
                _ => request.auth_role_add = Some(pb::AuthRoleAddRequest::default()),
            }
            let data = request.encode_to_vec();
            Entry { index: Index(*index), data: data.into(), ..Entry::default() }
        };
        let entries = indexes.iter().map(entry).collect();
        let commit = Index(commit);
        let kind = MessageKind::App;
        let term = Term(2);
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
    fn entries_that_all_versions_apply_alike_pass_up_to_the_first_other_one() {
        assert_eq!(admitted(&mut AuthBarrier::default(), &[5, 10, 11], 11, 4), [5, 10, 11]);
        assert_eq!(admitted(&mut AuthBarrier::default(), &[5, 10, 6, 11], 11, 4), [5, 10]);
    }

    #[test]
    fn a_deep_transaction_is_risky_and_a_v2_request_is_not() {
        let nest = |txn, _| {
            let request = Some(pb::request_op::Request::RequestTxn(txn));
            pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() }
        };
        let txn = Some((0..60).fold(pb::TxnRequest::default(), nest));
        let deep = pb::InternalRaftRequest { txn, ..Default::default() }.encode_to_vec();
        let method = Some("SYNC".to_owned());
        let v2 =
            pb::Request { method, path: Some("/".into()), ..Default::default() }.encode_to_vec();
        let entry = |data: Vec<u8>| Entry { data: data.into(), ..Entry::default() };
        assert_eq!([deep, v2].map(|data| may_differ(&entry(data))), [true, false]);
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
