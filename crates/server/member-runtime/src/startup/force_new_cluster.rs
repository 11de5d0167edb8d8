//! `--force-new-cluster`: turns a member whose peers are lost into a single-member cluster (etcd,
//! `CreateConfigChangeEnts`).
//!
//! Uncommitted entries are dropped. Changes that remove every other member are appended as
//! committed entries of the newest term, as if the cluster had agreed on them. A log that is
//! missing committed entries is rejected, because the changes would follow a gap.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_apply::StateMachine;
use mainstay_membership::{Member, MembershipChange};
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, RaftStartError,
};
use mainstay_types::{Index, MemberId};
use mainstay_wal::Wal;

use crate::startup::error::BootError;

/// The open WAL and the entries that were read from it at startup.
pub(super) struct LoadedLog<'a> {
    pub(super) wal: &'a mut Wal,
    pub(super) entries: &'a mut Vec<Entry>,
    pub(super) snapshot_index: Index,
}

/// Rewrites the end of the log to make `local_id` the only member. Returns the new hard state.
pub(super) fn rewrite_log(
    log: &mut LoadedLog<'_>,
    local_id: MemberId,
    state_machine: &StateMachine,
    conf_state: &ConfState,
    hard_state: HardState,
) -> Result<HardState, BootError> {
    let last_index = log.entries.last().map_or(log.snapshot_index, |entry| entry.index);
    if hard_state.commit > last_index {
        return Err(RaftStartError::CommitBeyondLog {
            commit: hard_state.commit,
            last: last_index,
        }
        .into());
    }

    let original_entry_count = log.entries.len();
    log.entries.retain(|entry| entry.index <= hard_state.commit);
    if log.entries.len() < original_entry_count {
        tracing::info!(
            "number-of-discarded-wal-entries" = original_entry_count - log.entries.len(),
            "commit-index-from-wal" = hard_state.commit.0,
            "discarding uncommitted WAL entries"
        );
    }

    let last_index = log.entries.last().map_or(log.snapshot_index, |entry| entry.index);
    let membership = state_machine.membership_after(log.entries)?;
    // A database that predates the first configuration change has no members, so also use the IDs
    // in `conf_state`.
    let initial_ids = conf_state.voters.iter().chain(&conf_state.learners).copied();
    let mut member_ids: BTreeSet<MemberId> =
        initial_ids.filter(|id| !membership.is_removed(*id)).collect();
    member_ids.extend(membership.members().map(|member| member.id));

    let mut new_entries = Vec::new();
    let mut append_conf_change = |kind, node, context: Vec<u8>| {
        let index = Index(last_index.0 + 1 + new_entries.len() as u64);
        let change = ConfChange { id: 0, kind, node, context: Bytes::from(context) };
        new_entries.push(Entry {
            term: hard_state.term,
            index,
            kind: EntryKind::ConfChange,
            data: change.encode(),
        });
    };

    if !member_ids.contains(&local_id) {
        // The URLs are etcd's defaults. Add this member first: the last voter cannot be removed.
        let member = Member {
            id: local_id,
            peer_urls: vec!["http://localhost:2380".to_owned(), "http://localhost:7001".to_owned()],
            ..Member::default()
        };
        append_conf_change(ConfChangeKind::AddNode, local_id, member.to_json());
    } else if membership
        .member(local_id)
        .map_or(conf_state.learners.contains(&local_id), |member| member.is_learner)
    {
        let promotion_context =
            MembershipChange::Promote(local_id).encode(0).context.unwrap_or_default();
        append_conf_change(ConfChangeKind::AddNode, local_id, promotion_context.to_vec());
    }
    for &peer_id in member_ids.iter().filter(|id| **id != local_id) {
        append_conf_change(ConfChangeKind::RemoveNode, peer_id, Vec::new());
    }

    let commit_index = Index(last_index.0 + new_entries.len() as u64);
    let hard_state = HardState { commit: commit_index, ..hard_state };
    tracing::warn!(
        "removed-members" = new_entries.len(),
        "commit-index" = commit_index.0,
        "forcing restart member: the other members are removed from the membership"
    );
    log.wal.save(Some(&hard_state), &new_entries, true)?;
    log.entries.extend(new_entries);
    Ok(hard_state)
}
