//! Holds back entries from a leader that runs an old etcd version while authentication may be
//! about to be enabled.
//!
//! Such a leader is rejected (see `version_fence`) only once this member has applied `AuthEnable`.
//! A lagging member could have accepted later entries by then, and would apply some of them
//! differently from its peers. The *barrier* is the log index after which such entries must wait.

use std::collections::BTreeSet;

use mainstay_apply::entry::{EntryCommand, Request, decode};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind, Message};
use mainstay_types::{Index, Term};

use crate::request::{RequestField, field_numbers};

/// Tracks the entries that must be applied before later entries are accepted.
#[derive(Default)]
pub(crate) struct AuthBarrier {
    /// The highest term seen from a leader that runs an old etcd version.
    term: Term,
    /// The last index that was not scanned for `AuthEnable`, because it precedes that leader's
    /// first message or is covered by a snapshot. Any entry up to it may enable authentication.
    last_unscanned_index: Index,
    /// Indexes of the received `AuthEnable` entries that are not applied yet.
    auth_enable_indexes: BTreeSet<Index>,
}

impl AuthBarrier {
    /// Truncates `message` at the first entry past the barrier that an old etcd version may
    /// apply differently. Other entries pass, because they may disable authentication again.
    /// `last_index` is the last index of this member's log.
    ///
    /// The leader resends the removed entries. Raft must receive the message even if no entries
    /// remain, because its commit index is what eventually lifts the barrier.
    pub(crate) fn admit(&mut self, message: &mut Message, applied_index: Index, last_index: Index) {
        if message.term > self.term {
            self.term = message.term;
            self.last_unscanned_index = last_index;
        }
        if let Some(snapshot) = &message.snapshot {
            self.last_unscanned_index = self.last_unscanned_index.max(snapshot.index);
        }

        let auth_enable_entries = message.entries.iter().filter(|entry| enables_auth(entry));
        self.auth_enable_indexes.extend(auth_enable_entries.map(|entry| entry.index));
        self.auth_enable_indexes.retain(|index| *index > applied_index);

        // Only a committed entry can be a barrier, because committing an entry may require
        // this member to acknowledge later ones.
        let known_barrier =
            self.auth_enable_indexes.first().copied().filter(|index| *index <= message.commit);
        let possible_barrier = Some(self.last_unscanned_index.min(message.commit))
            .filter(|index| *index > applied_index);
        if let Some(barrier) = known_barrier.into_iter().chain(possible_barrier).min() {
            let is_risky = |entry: &Entry| entry.index > barrier && may_apply_differently(entry);
            let first_risky_position = message.entries.iter().position(is_risky);
            message.entries.truncate(first_risky_position.unwrap_or(usize::MAX));
        }
    }
}

fn enables_auth(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal
        && field_numbers(&entry.data).any(|field| field == RequestField::AuthEnable as u32)
}

/// Returns whether an old etcd version may reach a different permission decision for `entry`.
/// Some versions skip all checks during an alarm, so only entries that need no check are safe.
fn may_apply_differently(entry: &Entry) -> bool {
    if entry.kind != EntryKind::Normal {
        return false;
    }

    let Ok(request) = pb::InternalRaftRequest::decode(entry.data.clone()) else {
        // Both etcd 3.5's v2 requests and deeply nested transactions fail to decode. Only the
        // v2 requests are safe.
        use Request::{ClusterVersionSet, MemberAttributesSet, V2NoOp};
        return !matches!(
            decode(entry).map(|decoded| decoded.command),
            Ok(EntryCommand::Request(V2NoOp | ClusterVersionSet(_) | MemberAttributesSet(..)))
        );
    };

    if request.header.as_ref().is_some_and(|header| header.username == "root") {
        // Root needs no permissions, but these requests can still fail on an outdated token.
        return request.txn.is_some() || request.put.is_some() || request.delete_range.is_some();
    }

    // Clear the fields that need no permission check, and see whether anything remains.
    let restricted_fields = pb::InternalRaftRequest {
        id: 0,
        header: None,
        authenticate: None,
        cluster_member_attr_set: None,
        cluster_version_set: None,
        ..request
    };
    restricted_fields != pb::InternalRaftRequest::default()
}

#[cfg(test)]
mod tests {
    use mainstay_raft::MessageKind;

    use super::*;

    /// Passes an append through the barrier and returns the admitted indexes. Entry 5 enables
    /// authentication, entries 10 and up disable it as root, and the rest add a role anonymously.
    fn admit_entries(
        barrier: &mut AuthBarrier,
        indexes: &[u64],
        commit: u64,
        applied: u64,
    ) -> Vec<u64> {
        let build_entry = |index: &u64| {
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

        let mut message = Message {
            kind: MessageKind::App,
            term: Term(2),
            entries: indexes.iter().map(build_entry).collect(),
            commit: Index(commit),
            ..Message::default()
        };
        barrier.admit(&mut message, Index(applied), Index(indexes[0] - 1));
        message.entries.iter().map(|entry| entry.index.0).collect()
    }

    #[test]
    fn auth_barrier_delays_entries_until_auth_enable_is_applied() {
        let barrier = &mut AuthBarrier::default();
        assert_eq!(admit_entries(barrier, &[4, 5, 6], 6, 3), [4, 5]);
        assert_eq!(admit_entries(barrier, &[6, 7], 6, 4), [0; 0]);
        assert_eq!(admit_entries(barrier, &[6, 7], 6, 5), [6, 7], "the version fence takes over");
        assert_eq!(
            admit_entries(&mut AuthBarrier::default(), &[5, 6], 4, 4),
            [5, 6],
            "not committed"
        );
    }

    #[test]
    fn auth_barrier_admits_entries_that_all_versions_apply_identically() {
        assert_eq!(admit_entries(&mut AuthBarrier::default(), &[5, 10, 11], 11, 4), [5, 10, 11]);
        assert_eq!(admit_entries(&mut AuthBarrier::default(), &[5, 10, 6, 11], 11, 4), [5, 10]);
    }

    #[test]
    fn auth_barrier_treats_deeply_nested_txn_as_unsafe_and_v2_request_as_safe() {
        let nest_txn = |txn, _| {
            let request = Some(pb::request_op::Request::RequestTxn(txn));
            pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() }
        };
        let txn = Some((0..60).fold(pb::TxnRequest::default(), nest_txn));
        let nested_txn = pb::InternalRaftRequest { txn, ..Default::default() }.encode_to_vec();

        let method = Some("SYNC".to_owned());
        let v2_request =
            pb::Request { method, path: Some("/".into()), ..Default::default() }.encode_to_vec();

        let build_entry = |data: Vec<u8>| Entry { data: data.into(), ..Entry::default() };
        assert_eq!(
            [nested_txn, v2_request].map(|data| may_apply_differently(&build_entry(data))),
            [true, false]
        );
    }

    #[test]
    fn auth_barrier_delays_entries_from_new_leader_until_member_catches_up() {
        let barrier = &mut AuthBarrier::default();
        assert_eq!(admit_entries(barrier, &[7], 5, 4), [0; 0]);
        assert_eq!(admit_entries(barrier, &[7], 5, 5), [7], "entry 6 is committed by entry 7");
        assert_eq!(admit_entries(barrier, &[7], 7, 5), [0; 0]);
        assert_eq!(admit_entries(barrier, &[7], 7, 6), [7]);
    }
}
