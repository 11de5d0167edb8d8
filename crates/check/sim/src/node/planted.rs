//! Reintroduced bugs. Without one, the functions here have no effect.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::Machine;
use mainstay_backend::{Batch, Bucket, meta};
use mainstay_bolt::{Bolt, Options, Reader, ShrinkProgress, WriteBatch};
use mainstay_env::{Disk, OpenMode, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::Booted;
use mainstay_member_runtime::simulation::Step;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{
    ConfChange, ConfChangeKind, Entry, EntryKind, Mark, Message, MessageKind, NodeStatus, Role,
    StepError,
};
use mainstay_raft_node::{Effect, Input, MemberCore};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::Replay;
use mainstay_watch::{HistoryError, HistorySlice};

use super::RunningNode;
use super::outdated_rows::CONF_STATE_BEFORE_RESTORE;
use super::paths::{db_path, received_db, snap_dir};
use crate::bug::Bug;
use crate::ctx::Ctx;

/// A bug in a running member, which acts through the hooks of the driver.
pub(super) struct PlantedBug {
    bug: Bug,
    rng: SimRng,
    disk: SimDisk,
    election_ticks: u64,
    seen: Seen,
}

/// State of the member, as far as any bug needs it.
#[derive(Default)]
struct Seen {
    ticks: u64,
    /// Term and tick of the last read that a quorum confirmed.
    confirmed: Option<(Term, u64)>,
    /// Effects for the next flush.
    effects: Vec<Effect>,
    /// Inputs, each with the tick at which raft gets it.
    delayed: Vec<(u64, Input)>,
    /// Ticks for which this member has been a candidate.
    candidate_ticks: u64,
    /// The newest change of the configuration that went to the applier.
    last_change: Option<(Index, ConfChange)>,
    last_mark: Mark,
    log_waits: bool,
    was_full: bool,
    has_led: bool,
    has_snapshot: bool,
    was_deposed_with_proposals: bool,
}

impl PlantedBug {
    pub(super) fn new(ctx: &mut Ctx, disk: &SimDisk) -> Option<PlantedBug> {
        Some(PlantedBug {
            bug: ctx.bug?,
            rng: ctx.rng.fork(),
            disk: disk.clone(),
            election_ticks: u64::from(ctx.plan.election_ticks),
            seen: Seen::default(),
        })
    }

    pub(super) fn skips(&mut self, step: Step) -> bool {
        match (self.bug, step) {
            (Bug::LostHandOver, Step::HandOverRoundTimer)
            | (Bug::StateWithEntries, Step::CommitReceivedSnapshot)
            | (Bug::SnapshotAhead, Step::CommitBeforeSnapshot)
            | (Bug::WatchLostAtCompaction, Step::ReportCompaction)
            | (Bug::WatchNeverResumed, Step::ResumeWaitingStream)
            | (Bug::WatchLostWhenFull, Step::ReportFullOutbox)
            | (Bug::ReadBesideLearner, Step::CountLearners)
            | (Bug::OverlayUnbounded, Step::WaitForDb)
            | (Bug::ApplyQueueFlooded, Step::MergePublishView)
            | (Bug::ProgressStarved, Step::KeepOldestProgressRequest)
            | (Bug::ChangeOverSnapshot, Step::DropCoveredEntries)
            | (Bug::UnknownLeaseGone, Step::CatchUpForUnknownLease)
            | (Bug::RenewByDeposed, Step::ConfirmLeader)
            | (Bug::RenewAfterApplied, Step::RenewBeforeApplied)
            | (Bug::CheckRenewalAfterApplied, Step::CheckRenewalAtOnce)
            | (Bug::IndexDuringCompaction, Step::CheckpointAfterCompaction)
            | (Bug::RenewAfterQuorum, Step::RenewOnArrival)
            | (Bug::AbandonedWithoutLeader, Step::DropAbandonedProposals)
            | (Bug::SnapshotsRepeated, Step::WithholdHeartbeatResponses)
            | (Bug::LateSnapshotRecord, Step::DropLateSnapshotRecord)
            | (Bug::UsersBeforeView, Step::PublishViewBeforeUsers)
            | (Bug::CorrectionsUncommitted, Step::ReportCorrectedRows)
            | (Bug::LastCommitUnsynced, Step::SyncCommitAfterPause)
            | (Bug::LateCheckpoint, Step::ClearProposedCheckpoint) => true,
            (Bug::DiskAlarmStays, Step::DisarmFullDisk) => !self.seen.was_full,
            (Bug::LeaseNotExtended, Step::RestartCountdown) => self.seen.has_led,
            (Bug::RecordBeforeSnap, Step::SaveSnapFile) => self.rng.one_in(2),
            _ => false,
        }
    }

    pub(super) fn input(&mut self, member: &mut MemberCore, mut input: Input) -> Option<Input> {
        let status = member.status();
        match (self.bug, &mut input) {
            (_, Input::Tick) => {
                self.seen.ticks += 1;
                let due = self.seen.delayed.extract_if(.., |(tick, _)| *tick <= self.seen.ticks);
                due.for_each(|(_, input)| member.feed(input));
                self.campaign_impatiently(member);
            }
            (_, Input::ReadIndex(ctx)) if self.takes_read_for_confirmed(member) => {
                self.seen.effects.push(Effect::ReadReady { ctx: *ctx, index: status.commit });
                return None;
            }
            (_, Input::Propose { id, data }) => return self.proposal(member, *id, data.clone()),
            (Bug::RevokeByDeposed, Input::ProposeAsLeader { id, data, .. })
                if is_revocation(data) =>
            {
                let later = self.seen.ticks + self.rng.below(50);
                self.seen.delayed.push((later, Input::Propose { id: *id, data: data.clone() }));
                return None;
            }
            (Bug::SplitVotesRepeated, Input::Peer(message))
                if message.kind == MessageKind::VoteResp
                    && message.reject
                    && (status.role, status.term) == (Role::Candidate, message.term) =>
            {
                self.seen.delayed.push((self.seen.ticks + 1, Input::Campaign));
            }
            (Bug::DivergenceOverwritten, Input::Peer(message))
                if message.kind == MessageKind::Heartbeat =>
            {
                message.log_term = Term(0);
            }
            (Bug::ConfAtAppend, Input::ConfChangeApplied { .. }) => return None,
            (Bug::ChangeOverSnapshot, Input::ConfChangeApplied { index, .. }) => {
                *index = status.first.max(*index);
            }
            (Bug::LastVoterRemoved, Input::ConfChangeApplied { index, change }) => {
                if let Some((_, asked)) = self.seen.last_change.take_if(|(at, _)| at == index)
                    && asked.kind == ConfChangeKind::RemoveNode
                    && member.conf_state().voters == [asked.node]
                {
                    *change = asked;
                }
            }
            (Bug::LogReadWithoutData, Input::LogRead(_, entries)) => {
                let normal = entries.iter_mut().filter(|entry| entry.kind == EntryKind::Normal);
                normal.for_each(|entry| entry.data.clear());
            }
            (Bug::SnapshotAhead, Input::SnapshotReady { snapshot, .. }) => {
                snapshot.index = status.applied;
                snapshot.term = member.entry_term(status.applied).unwrap_or(snapshot.term);
            }
            _ => {}
        }
        Some(input)
    }

    fn campaign_impatiently(&mut self, member: &mut MemberCore) {
        let waits = self.bug == Bug::ImpatientCandidate && member.status().role == Role::Candidate;
        self.seen.candidate_ticks = if waits { self.seen.candidate_ticks + 1 } else { 0 };
        if self.seen.candidate_ticks > self.election_ticks {
            member.feed(Input::Campaign);
        }
    }

    fn takes_read_for_confirmed(&self, member: &MemberCore) -> bool {
        let status = member.status();
        let is_recent =
            |(term, at)| term == status.term && self.seen.ticks < at + self.election_ticks;
        status.role == Role::Leader
            && match self.bug {
                Bug::ReadWithoutRound => true,
                Bug::ReadAfterPause => self.seen.confirmed.is_some_and(is_recent),
                Bug::ReadBeforeTermCommit => member.entry_term(status.commit) != Some(status.term),
                _ => false,
            }
    }

    fn proposal(&mut self, member: &mut MemberCore, id: u64, data: Bytes) -> Option<Input> {
        let input = || Input::Propose { id, data: data.clone() };
        let was_kept = std::mem::take(&mut self.seen.was_deposed_with_proposals);
        let later = self.seen.ticks + self.rng.below(50);
        match self.bug {
            Bug::KeptForgotten if was_kept => return None,
            Bug::KeptProposedTwice if was_kept => member.feed(input()),
            Bug::ProposedTwice if member.status().leader.is_none() => {
                self.seen.delayed.push((later, input()))
            }
            _ => {}
        }
        Some(input())
    }

    pub(super) fn effects(&mut self, member: &mut MemberCore, effects: &mut Vec<Effect>) {
        if self.bug == Bug::DivergenceIgnored {
            effects.retain(|effect| {
                !matches!(effect, Effect::Ignored { error: StepError::Diverged { .. }, .. })
            });
        }
        for effect in effects.iter_mut() {
            match effect {
                Effect::Persist { .. } => self.persist(member, effect),
                Effect::Send(messages) => {
                    messages.iter_mut().for_each(|message| raise_commit(self.bug, member, message));
                }
                Effect::Apply(entries) => {
                    self.seen.has_led |= member.status().role == Role::Leader;
                    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange)
                    {
                        let change = ConfChange::decode(&entry.data).ok();
                        self.seen.last_change = change.map(|change| (entry.index, change));
                    }
                }
                Effect::ReadReady { index, .. } if self.bug == Bug::ReadUnapplied => {
                    *index = Index(0)
                }
                Effect::ReadReady { .. } => {
                    self.seen.confirmed = Some((member.status().term, self.seen.ticks))
                }
                _ => {}
            }
        }
        if self.bug == Bug::AckWithoutRoom && self.seen.log_waits && !self.seen.has_snapshot {
            member.feed(Input::Persisted(self.seen.last_mark));
        }
        effects.append(&mut self.seen.effects);
    }

    fn persist(&mut self, member: &mut MemberCore, effect: &mut Effect) {
        let Effect::Persist { snapshot, entries, hard_state, mark, then_send, .. } = effect else {
            return;
        };
        self.seen.last_mark = *mark;
        self.seen.has_snapshot |= snapshot.is_some();
        match (self.bug, snapshot) {
            (Bug::AckBeforeSync | Bug::SendBeforePersist, _) => {
                self.seen.effects.push(Effect::Send(std::mem::take(then_send)));
                if self.bug == Bug::AckBeforeSync && !self.seen.has_snapshot {
                    member.feed(Input::Persisted(*mark));
                }
            }
            (Bug::TermForgotten, None) if entries.is_empty() => *hard_state = None,
            (Bug::ConfAtAppend, _) => {
                let changes = entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
                changes.filter_map(change_of).for_each(|change| member.feed(change));
            }
            (Bug::RenameBeforeRecord, Some(snapshot)) => {
                // A copy, because the driver renames the received file later.
                let db = self.disk.contents(received_db(snapshot.index));
                let copy = snap_dir().join("tmp.copy");
                self.disk.install(&copy, &db.unwrap_or_default());
                // If the disk fails here, the next operation reports the error.
                let _ = self.disk.rename(&copy, &db_path());
            }
            _ => {}
        }
    }

    pub(super) fn before_rows(&mut self, machine: &Machine, batch: &Batch) {
        if self.bug == Bug::IndexBeforeRows && self.rng.one_in(100) {
            machine.backend().append(Batch::new(batch.applied()));
            // The power goes in any case.
            let _ = machine.backend().commit();
            self.disk.cut();
        }
    }

    pub(super) fn history(&mut self, result: &mut Result<HistorySlice, HistoryError>) {
        match (self.bug, &mut *result) {
            (Bug::WatchLostAtCompaction, &mut Err(HistoryError::Compacted(at))) => {
                *result =
                    Ok(HistorySlice { batches: Vec::new(), next_revision: at, at_revision: at });
            }
            (Bug::WatchLostAtInstall, Ok(slice)) if self.seen.has_snapshot => {
                self.seen.has_snapshot = false;
                slice.batches.clear();
            }
            _ => {}
        }
    }
}

impl RunningNode {
    pub(super) fn planted_with_kept_proposals(&self) {
        if let Some(planted) = &self.observer.planted {
            planted.lock().seen.was_deposed_with_proposals = true;
        }
    }

    pub(super) fn planted_at_full_disk(&self) {
        if let Some(planted) = &self.observer.planted {
            let seen = &mut planted.lock().seen;
            (seen.log_waits, seen.was_full) = (self.space.log_waits, true);
        }
    }

    /// Truncates the db file before a commit records the new end.
    pub(super) fn planted_before_commit(&self, ctx: &Ctx) {
        let backend = self.handle().backend();
        if ctx.has(Bug::CutBeforeMeta)
            && matches!(backend.shrink_progress(), Ok(ShrinkProgress::Finishing))
        {
            let goal = (backend.size_in_use() + 4096).min(backend.size());
            let file = self.disk.open(&db_path(), OpenMode::ReadWrite);
            // If the disk fails here, the next operation reports the error.
            let _ = file.and_then(|file| file.set_len(goal).and_then(|()| file.sync()));
        }
    }
}

fn is_revocation(data: &Bytes) -> bool {
    pb::InternalRaftRequest::decode(data.clone())
        .is_ok_and(|request| request.lease_revoke.is_some())
}

/// Reports a wrong commit index to a follower, for bugs that commit entries too early.
fn raise_commit(bug: Bug, member: &MemberCore, message: &mut Message) {
    let Some(reached) = early_commit(bug, member) else { return };
    let matched = member.peers().iter().find(|peer| peer.id == message.to).map(|peer| peer.matched);
    match message.kind {
        MessageKind::App => message.commit = message.commit.max(reached),
        MessageKind::Heartbeat => {
            message.commit = message.commit.max(matched.unwrap_or_default().min(reached))
        }
        _ => {}
    }
}

/// Reports a wrong commit index of the leader to the checker, for the bug that counts entries of
/// older terms.
pub(super) fn report_commit(ctx: &mut Ctx, member: &MemberCore) {
    if ctx.has(Bug::CommitOfOldTerm)
        && let Some(commit) = early_commit(Bug::CommitOfOldTerm, member)
    {
        let status = member.status();
        ctx.checkers.raft.check_committed(member, &NodeStatus { commit, ..status }, status.commit);
    }
}

/// Returns the commit index that a leader with the bug computes, if that is too high.
fn early_commit(bug: Bug, member: &MemberCore) -> Option<Index> {
    let status = member.status();
    let counts_wrongly =
        matches!(bug, Bug::CommitOfOldTerm | Bug::LearnerCounts | Bug::HalfIsEnough);
    if !counts_wrongly || status.role != Role::Leader {
        return None;
    }
    let peers = member.peers();
    let voters = peers.iter().filter(|peer| !peer.is_learner).count();
    let learners_count = bug == Bug::LearnerCounts;
    let counted = peers.iter().filter(|peer| learners_count || !peer.is_learner);
    let mut matched: Vec<Index> = counted.map(|peer| peer.matched).collect();
    matched.sort_unstable_by(|a, b| b.cmp(a));
    let quorum = voters / 2 + 1;
    let enough = if bug == Bug::HalfIsEnough { quorum - 1 } else { quorum };
    let reached = matched.get(enough.max(1) - 1).copied().unwrap_or_default();
    let own_term = member.entry_term(reached) == Some(status.term);
    ((own_term || bug == Bug::CommitOfOldTerm) && reached > status.commit).then_some(reached)
}

/// Changes the state that is read at a start.
pub(super) fn at_boot(disk: &Arc<dyn Disk>, ctx: &Ctx, from: Index, replay: &mut Replay) {
    if ctx.has(Bug::VoteForgotten) {
        replay.hard_state.vote = MemberId::NONE;
    }
    if ctx.has(Bug::TailCut) && replay.entries.len() > 1 {
        replay.entries.pop();
        let last = replay.entries.last().map_or(from, |entry| entry.index);
        replay.hard_state.commit = replay.hard_state.commit.min(last);
    }
    if ctx.has(Bug::AppliedTwice) {
        lower_applied(&**disk, from);
    }
    if ctx.has(Bug::PromisesForgotten) {
        // The file rarely exists.
        let _ = disk.remove_file("/m/member/mainstay/forgotten".as_ref());
    }
}

/// Returns the row `confState` of a member that is down, if the bug keeps it.
pub(super) fn kept_conf_state(disk: &dyn Disk, ctx: &Ctx) -> Option<Bytes> {
    let reader = ctx.has(Bug::ConfStateOutdated).then(|| Reader::open(disk, &db_path()))?.ok()?;
    let row = reader.get(Bucket::Meta.name(), meta::CONF_STATE).ok()??;
    (row == CONF_STATE_BEFORE_RESTORE).then_some(row)
}

/// Takes back the correction of the row `confState` that a start has made.
pub(super) fn put_back_conf_state(booted: &Booted, row: Bytes) {
    let mut batch = Batch::new(booted.machine.applied());
    batch.put(Bucket::Meta, meta::CONF_STATE, row);
    booted.backend.append(batch);
}

/// Lowers the applied index in the db, which then lags behind its rows.
fn lower_applied(disk: &dyn Disk, from: Index) {
    let Ok(mut bolt) = Bolt::open(disk, &db_path(), Options::default()) else { return };
    let name = Bucket::Meta.name();
    let Ok(Some(value)) = bolt.reader().get(name, meta::CONSISTENT_INDEX) else { return };
    let Ok(bytes) = <[u8; 8]>::try_from(value.as_ref()) else { return };
    let applied = u64::from_be_bytes(bytes);
    if applied <= from.0 + 8 {
        return;
    }
    let mut batch = WriteBatch::new();
    let lower = Bytes::copy_from_slice(&(applied - 1).to_be_bytes());
    batch.put(name, Bytes::from_static(meta::CONSISTENT_INDEX), lower);
    // If the disk fails here, the next operation reports the error.
    let _ = bolt.commit(batch);
}

/// Returns the logged configuration changes, which the bug applies before they are committed.
pub(super) fn changes_at_boot(ctx: &Ctx, entries: &[Entry]) -> Vec<Entry> {
    if !ctx.has(Bug::ConfAtAppend) {
        return Vec::new();
    }
    entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange).cloned().collect()
}

/// Returns the input that applies the configuration change in an entry.
pub(super) fn change_of(entry: &Entry) -> Option<Input> {
    let change = ConfChange::decode(&entry.data).ok()?;
    Some(Input::ConfChangeApplied { index: entry.index, change })
}

/// Writes a received db without a sync.
pub(super) fn receive_unsynced(disk: &dyn Disk, index: Index, db: &[u8]) -> std::io::Result<()> {
    let temporary = snap_dir().join("tmp.received");
    // Remove the file that an earlier transfer may have left.
    let _ = disk.remove_file(&temporary);
    disk.open(&temporary, OpenMode::CreateNew)?.write_at(0, db)?;
    disk.rename(&temporary, &received_db(index))?;
    disk.sync_dir(&snap_dir())
}
