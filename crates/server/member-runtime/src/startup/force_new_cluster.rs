//! `--force-new-cluster`: turns the directory of a member whose peers are lost into a cluster of
//! one (etcd, `CreateConfigChangeEnts`).
//!
//! Uncommitted entries are dropped. Changes that remove every other member are appended as
//! committed entries of the newest term, as if the cluster had agreed on them. A log
//! without its committed end is refused, because the changes would follow a gap.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_apply::Machine;
use mainstay_membership::{Change, Member};
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, StartError,
};
use mainstay_types::{Index, MemberId};
use mainstay_wal::Wal;

use crate::startup::error::BootError;

/// The log, as this start has read it.
pub(super) struct LoadedLog<'a> {
    pub(super) wal: &'a mut Wal,
    pub(super) entries: &'a mut Vec<Entry>,
    pub(super) snapshot_index: Index,
}

/// Rewrites the end of the log, and returns the new hard state.
pub(super) fn rewrite_log(
    log: &mut LoadedLog<'_>,
    me: MemberId,
    (machine, conf_state): (&Machine, &ConfState),
    state: HardState,
) -> Result<HardState, BootError> {
    let last = log.entries.last().map_or(log.snapshot_index, |entry| entry.index);
    if state.commit > last {
        return Err(StartError::CommitBeyondLog { commit: state.commit, last }.into());
    }
    let before = log.entries.len();
    log.entries.retain(|entry| entry.index <= state.commit);
    if log.entries.len() < before {
        tracing::info!(
            "number-of-discarded-wal-entries" = before - log.entries.len(),
            "commit-index-from-wal" = state.commit.0,
            "discarding uncommitted WAL entries"
        );
    }
    let last = log.entries.last().map_or(log.snapshot_index, |entry| entry.index);
    let after = machine.membership_after(log.entries)?;
    // A db that is older than its own configuration has no members yet.
    let before = conf_state.voters.iter().chain(&conf_state.learners).copied();
    let mut members: BTreeSet<MemberId> = before.filter(|id| !after.is_removed(*id)).collect();
    members.extend(after.members().map(|member| member.id));
    let mut added = Vec::new();
    let mut append = |kind, node, context: Vec<u8>| {
        let index = Index(last.0 + 1 + added.len() as u64);
        let change = ConfChange { id: 0, kind, node, context: Bytes::from(context) };
        added.push(Entry {
            term: state.term,
            index,
            kind: EntryKind::ConfChange,
            data: change.encode(),
        });
    };
    if !members.contains(&me) {
        // As in etcd. The entry comes first, because the last voter cannot be removed.
        let member = Member {
            id: me,
            peer_urls: vec!["http://localhost:2380".to_owned(), "http://localhost:7001".to_owned()],
            ..Member::default()
        };
        append(ConfChangeKind::AddNode, me, member.to_json());
    } else if after.member(me).map_or(conf_state.learners.contains(&me), |it| it.is_learner) {
        let promotion = Change::Promote(me).encode(0).context.unwrap_or_default();
        append(ConfChangeKind::AddNode, me, promotion.to_vec());
    }
    for &other in members.iter().filter(|id| **id != me) {
        append(ConfChangeKind::RemoveNode, other, Vec::new());
    }
    let commit = Index(last.0 + added.len() as u64);
    let state = HardState { commit, ..state };
    tracing::warn!(
        "removed-members" = added.len(),
        "commit-index" = commit.0,
        "forcing restart member: the other members are removed from the membership"
    );
    log.wal.save(Some(&state), &added, true)?;
    log.entries.extend(added);
    Ok(state)
}
