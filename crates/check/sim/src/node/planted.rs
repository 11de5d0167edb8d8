//! Implements the bugs that `--bug` deliberately enables ("plants"). Without one, the functions
//! here have no effect.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::StateMachine;
use mainstay_backend::{Batch, Bucket, meta};
use mainstay_bolt::{Bolt, BoltOptions, BoltReader, ShrinkProgress, WriteBatch};
use mainstay_env::{Disk, OpenMode, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::BootedMember;
use mainstay_member_runtime::simulation::SafetyStep;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{
    ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageKind, RaftNodeStatus, Role,
    StepError, WriteId,
};
use mainstay_raft_node::{Effect, RaftInput, RaftNode};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::WalReplay;
use mainstay_watch::{HistoryChunk, HistoryError};

use super::RunningNode;
use super::outdated_rows::CONF_STATE_BEFORE_RESTORE;
use super::paths::{db_path, received_db_path, snap_dir};
use super::planted_floods::Floods;
use crate::bug::Bug;
use crate::ctx::SimContext;

/// A bug planted in a running member. It acts through the runtime's hooks.
pub(super) struct PlantedBug {
    bug: Bug,
    rng: SimRng,
    disk: SimDisk,
    election_ticks: u64,
    state: BugState,
}

/// When a quorum last confirmed this member's leadership for a linearizable read.
#[derive(Clone, Copy)]
struct ReadConfirmation {
    term: Term,
    tick: u64,
}

/// A Raft input that a planted bug holds back until a later tick.
struct DelayedInput {
    due_tick: u64,
    input: RaftInput,
}

/// What the planted bugs remember about the member between calls.
#[derive(Default)]
struct BugState {
    ticks: u64,
    last_confirmed_read: Option<ReadConfirmation>,
    /// Effects to append to Raft's next batch of effects.
    extra_effects: Vec<Effect>,
    delayed_inputs: Vec<DelayedInput>,
    /// Ticks for which this member has been a candidate.
    candidate_ticks: u64,
    /// The last configuration change that was passed to the applier.
    last_conf_change: Option<(Index, ConfChange)>,
    last_write_id: WriteId,
    is_log_out_of_space: bool,
    was_disk_full: bool,
    has_been_leader: bool,
    has_received_snapshot: bool,
    was_deposed: bool,
    floods: Floods,
}

impl PlantedBug {
    pub(super) fn new(ctx: &mut SimContext, disk: &SimDisk) -> Option<PlantedBug> {
        Some(PlantedBug {
            bug: ctx.bug?,
            rng: ctx.rng.fork(),
            disk: disk.clone(),
            election_ticks: u64::from(ctx.plan.election_ticks),
            state: BugState::default(),
        })
    }

    /// Returns whether the bug makes the runtime skip this safety step.
    pub(super) fn skips_safety_step(&mut self, step: SafetyStep) -> bool {
        match (self.bug, step) {
            (Bug::AckBeforeSync | Bug::AckOnFullDisk, SafetyStep::ApplyOnlyDurableEntries)
            | (Bug::StateWithEntries, SafetyStep::CommitReceivedSnapshot)
            | (Bug::VoteForgotten, SafetyStep::RestoreVote)
            | (Bug::LastEntryDropped, SafetyStep::RestoreLastEntry)
            | (Bug::SnapshotAhead, SafetyStep::CommitBeforeSnapshot)
            | (Bug::WatchLostAtCompaction, SafetyStep::ReportCompaction)
            | (Bug::WatchNeverResumed, SafetyStep::ResumeWaitingStream)
            | (Bug::WatchLostWhenFull, SafetyStep::ReportFullOutbox)
            | (Bug::ReadIgnoresLearner, SafetyStep::CountLearners)
            | (Bug::OverlayUnbounded, SafetyStep::WaitForDb)
            | (Bug::ApplyQueueFlooded, SafetyStep::MergePublishView)
            | (Bug::ProgressStarved, SafetyStep::KeepOldestProgressRequest)
            | (Bug::ChangeOverSnapshot, SafetyStep::DropCoveredEntries)
            | (Bug::UnknownLeaseGone, SafetyStep::CatchUpForUnknownLease)
            | (Bug::RenewByDeposed, SafetyStep::ConfirmLeader)
            | (Bug::RenewAfterApplied, SafetyStep::RenewBeforeApplied)
            | (Bug::CheckRenewalAfterApplied, SafetyStep::CheckRenewalImmediately)
            | (Bug::IndexDuringCompaction, SafetyStep::CheckpointAfterCompaction)
            | (Bug::RenewAfterQuorum, SafetyStep::RenewOnArrival)
            | (Bug::AbandonedWithoutLeader, SafetyStep::DropAbandonedProposals)
            | (Bug::SnapshotsRepeated, SafetyStep::WithholdHeartbeatResponses)
            | (Bug::LateSnapshotRecord, SafetyStep::DropLateSnapshotRecord)
            | (Bug::UsersBeforeView, SafetyStep::PublishViewBeforeUsers)
            | (Bug::CorrectionsUncommitted, SafetyStep::ReportCorrectedRows)
            | (Bug::LastCommitUnsynced, SafetyStep::SyncCommitAfterPause)
            | (Bug::LateCheckpoint, SafetyStep::ClearProposedCheckpoint) => true,
            (Bug::DiskAlarmStays, SafetyStep::DisarmFullDisk) => !self.state.was_disk_full,
            (Bug::LeaseNotExtended, SafetyStep::RestartCountdown) => self.state.has_been_leader,
            (Bug::RecordBeforeSnap, SafetyStep::SaveSnapFile) => self.rng.one_in(2),
            _ => false,
        }
    }

    /// Lets the bug alter an input before Raft sees it. Returns `None` to drop the input.
    #[expect(clippy::too_many_lines, reason = "one short arm per bug")]
    pub(super) fn intercept_input(
        &mut self,
        raft: &mut RaftNode,
        mut input: RaftInput,
    ) -> Option<RaftInput> {
        let status = raft.status();
        self.state.floods.observe_input(self.bug, raft, &input);
        match (self.bug, &mut input) {
            (_, RaftInput::Tick) => {
                self.state.ticks += 1;
                let due_inputs = self
                    .state
                    .delayed_inputs
                    .extract_if(.., |input| input.due_tick <= self.state.ticks);
                for DelayedInput { input, .. } in due_inputs {
                    raft.feed(input);
                }
                self.maybe_campaign_early(raft);
            }
            (_, RaftInput::ReadIndex(ctx)) if self.skips_read_confirmation(raft) => {
                self.state
                    .extra_effects
                    .push(Effect::ReadReady { ctx: *ctx, index: status.commit });
                return None;
            }
            (_, RaftInput::Propose { id, data, patience_ticks }) => {
                return self.intercept_proposal(raft, *id, data.clone(), *patience_ticks);
            }
            (Bug::TermUnchecked, RaftInput::Peer(message)) if message.is_bound_proposal() => {
                message.term = Term(0);
            }
            (Bug::RevokeByDeposed, RaftInput::ProposeAsLeader { id, data, .. })
                if is_revocation(data) =>
            {
                let due_tick = self.state.ticks + self.rng.below(50);
                let proposal =
                    RaftInput::Propose { id: *id, data: data.clone(), patience_ticks: None };
                self.state.delayed_inputs.push(DelayedInput { due_tick, input: proposal });
                return None;
            }
            (Bug::ExpiryStarved, RaftInput::ProposeAsLeader { .. })
                if raft.has_waiting_proposals() =>
            {
                return None;
            }
            (Bug::SplitVotesRepeated, RaftInput::Peer(message))
                if message.kind == MessageKind::VoteResp
                    && message.reject
                    && (status.role, status.term) == (Role::Candidate, message.term) =>
            {
                let due_tick = self.state.ticks + 1;
                self.state
                    .delayed_inputs
                    .push(DelayedInput { due_tick, input: RaftInput::Campaign });
            }
            (Bug::DivergenceOverwritten, RaftInput::Peer(message))
                if message.kind == MessageKind::Heartbeat =>
            {
                message.log_term = Term(0);
            }
            (Bug::ConfAtAppend, RaftInput::ConfChangeApplied { .. }) => return None,
            (Bug::ChangeOverSnapshot, RaftInput::ConfChangeApplied { index, .. }) => {
                *index = status.first.max(*index);
            }
            (Bug::LastVoterRemoved, RaftInput::ConfChangeApplied { index, change }) => {
                if let Some((_, proposed_change)) =
                    self.state.last_conf_change.take_if(|(change_index, _)| change_index == index)
                    && proposed_change.kind == ConfChangeKind::RemoveNode
                    && raft.conf_state().voters == [proposed_change.node]
                {
                    *change = proposed_change;
                }
            }
            (Bug::LogReadWithoutData, RaftInput::LogRead(_, entries)) => {
                for entry in entries.iter_mut().filter(|entry| entry.kind == EntryKind::Normal) {
                    entry.data.clear();
                }
            }
            (Bug::SnapshotAhead, RaftInput::SnapshotReady { snapshot, .. }) => {
                snapshot.index = status.applied;
                snapshot.term = raft.entry_term(status.applied).unwrap_or(snapshot.term);
            }
            _ => {}
        }
        Some(input)
    }

    fn maybe_campaign_early(&mut self, raft: &mut RaftNode) {
        let is_awaiting_votes =
            self.bug == Bug::ImpatientCandidate && raft.status().role == Role::Candidate;
        self.state.candidate_ticks =
            if is_awaiting_votes { self.state.candidate_ticks + 1 } else { 0 };
        if self.state.candidate_ticks > self.election_ticks {
            raft.feed(RaftInput::Campaign);
        }
    }

    fn skips_read_confirmation(&self, raft: &RaftNode) -> bool {
        let status = raft.status();
        let is_recent = |read: ReadConfirmation| {
            read.term == status.term && self.state.ticks < read.tick + self.election_ticks
        };
        status.role == Role::Leader
            && match self.bug {
                Bug::ReadWithoutQuorum => true,
                Bug::ReadAfterPause => self.state.last_confirmed_read.is_some_and(is_recent),
                Bug::ReadBeforeTermCommit => raft.entry_term(status.commit) != Some(status.term),
                _ => false,
            }
    }

    fn intercept_proposal(
        &mut self,
        raft: &mut RaftNode,
        id: u64,
        data: Bytes,
        patience_ticks: Option<u64>,
    ) -> Option<RaftInput> {
        let make_input = || RaftInput::Propose { id, data: data.clone(), patience_ticks };
        let was_deposed = std::mem::take(&mut self.state.was_deposed);
        let due_tick = self.state.ticks + self.rng.below(50);

        match self.bug {
            Bug::QueuedProposalLost if was_deposed => return None,
            Bug::QueuedProposalDuplicated if was_deposed => raft.feed(make_input()),
            Bug::TurnedAwayButProposed
                if patience_ticks.is_some() && raft.unavailability().is_some() =>
            {
                raft.feed(RaftInput::Propose { id, data: data.clone(), patience_ticks: None });
            }
            Bug::ProposedTwice if raft.status().leader.is_none() => {
                self.state.delayed_inputs.push(DelayedInput { due_tick, input: make_input() })
            }
            _ => {}
        }
        Some(make_input())
    }

    /// Lets the bug alter Raft's effects before the runtime executes them.
    pub(super) fn intercept_effects(&mut self, raft: &mut RaftNode, effects: &mut Vec<Effect>) {
        self.state.floods.intercept_effects(self.bug, effects);
        if self.bug == Bug::DivergenceIgnored {
            effects.retain(|effect| {
                !matches!(effect, Effect::Ignored { error: StepError::Diverged { .. }, .. })
            });
        }

        for effect in effects.iter_mut() {
            match effect {
                Effect::Persist { .. } => self.intercept_persist(raft, effect),
                Effect::Send(messages) => {
                    for message in messages {
                        inflate_message_commit(self.bug, raft, message);
                    }
                }
                Effect::Apply(entries) => {
                    self.state.has_been_leader |= raft.status().role == Role::Leader;
                    for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange)
                    {
                        let change = ConfChange::decode(&entry.data).ok();
                        self.state.last_conf_change = change.map(|change| (entry.index, change));
                    }
                }
                Effect::ReadReady { index, .. } if self.bug == Bug::ReadUnapplied => {
                    *index = Index(0)
                }
                Effect::ReadReady { .. } => {
                    self.state.last_confirmed_read =
                        Some(ReadConfirmation { term: raft.status().term, tick: self.state.ticks })
                }
                _ => {}
            }
        }

        if self.bug == Bug::AckOnFullDisk
            && self.state.is_log_out_of_space
            && !self.state.has_received_snapshot
        {
            raft.feed(RaftInput::Persisted(self.state.last_write_id));
        }
        effects.append(&mut self.state.extra_effects);
    }

    fn intercept_persist(&mut self, raft: &mut RaftNode, effect: &mut Effect) {
        let Effect::Persist { snapshot, entries, hard_state, write_id, then_send, .. } = effect
        else {
            return;
        };
        self.state.last_write_id = *write_id;
        self.state.has_received_snapshot |= snapshot.is_some();

        match (self.bug, snapshot) {
            (Bug::AckBeforeSync | Bug::SendBeforePersist, _) => {
                self.state.extra_effects.push(Effect::Send(std::mem::take(then_send)));
                if self.bug == Bug::AckBeforeSync && !self.state.has_received_snapshot {
                    raft.feed(RaftInput::Persisted(*write_id));
                }
            }
            (Bug::TermForgotten, None) if entries.is_empty() => *hard_state = None,
            (Bug::ConfAtAppend, _) => {
                let changes = entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
                for change in changes.filter_map(conf_change_input) {
                    raft.feed(change);
                }
            }
            (Bug::RenameBeforeRecord, Some(snapshot)) => {
                // Rename a copy, because the runtime renames the received file itself later.
                let db = self.disk.contents(received_db_path(snapshot.index));
                let copy_path = snap_dir().join("tmp.copy");
                self.disk.install(&copy_path, &db.unwrap_or_default());
                // If the disk fails here, the next operation reports the error.
                let _ = self.disk.rename(&copy_path, &db_path());
            }
            _ => {}
        }
    }

    /// Implements [`Bug::IndexBeforeRows`]: commits an entry's index alone, then cuts the power.
    pub(super) fn maybe_commit_index_before_rows(
        &mut self,
        state_machine: &StateMachine,
        batch: &Batch,
    ) {
        if self.bug == Bug::IndexBeforeRows && self.rng.one_in(100) {
            state_machine.backend().append(Batch::new(batch.log_position()));
            // The result does not matter, because the power is cut next.
            let _ = state_machine.backend().commit();
            self.disk.cut_power();
        }
    }

    /// Lets the bug alter the history that was read for an unsynced watcher.
    pub(super) fn intercept_history(&mut self, result: &mut Result<HistoryChunk, HistoryError>) {
        match (self.bug, &mut *result) {
            (Bug::WatchLostAtCompaction, &mut Err(HistoryError::Compacted(revision))) => {
                *result = Ok(HistoryChunk { batches: Vec::new(), next_revision: revision });
            }
            (Bug::WatchLostAtInstall, Ok(chunk)) if self.state.has_received_snapshot => {
                self.state.has_received_snapshot = false;
                chunk.batches.clear();
            }
            _ => {}
        }
    }
}

impl RunningNode {
    pub(super) fn notify_bug_of_step_down(&self) {
        if let Some(bug) = &self.observer.planted_bug {
            bug.lock().state.was_deposed = true;
        }
    }

    pub(super) fn notify_bug_of_full_disk(&self) {
        if let Some(bug) = &self.observer.planted_bug {
            let state = &mut bug.lock().state;
            state.is_log_out_of_space = self.space.is_log_waiting;
            state.was_disk_full = true;
        }
    }

    /// Implements [`Bug::TruncateBeforeCommit`]: truncates the database before a commit records its
    /// new size.
    pub(super) fn maybe_truncate_db_early(&self, ctx: &SimContext) {
        let backend = self.handle().backend();
        if ctx.has_bug(Bug::TruncateBeforeCommit)
            && matches!(backend.shrink_progress(), Ok(ShrinkProgress::Finishing))
        {
            let new_len = (backend.size_in_use() + 4096).min(backend.size());
            let file = self.disk.open(&db_path(), OpenMode::ReadWrite);
            // If the disk fails here, the next operation reports the error.
            let _ = file.and_then(|file| file.set_len(new_len).and_then(|()| file.sync()));
        }
    }
}

fn is_revocation(data: &Bytes) -> bool {
    pb::InternalRaftRequest::decode(data.clone())
        .is_ok_and(|request| request.lease_revoke.is_some())
}

/// Reports a wrong commit index to a follower, for bugs that commit entries too early.
fn inflate_message_commit(bug: Bug, raft: &RaftNode, message: &mut Message) {
    let Some(commit_index) = premature_commit_index(bug, raft) else { return };
    let match_index =
        raft.peers().iter().find(|peer| peer.id == message.to).map(|peer| peer.matched);
    match message.kind {
        MessageKind::App => message.commit = message.commit.max(commit_index),
        MessageKind::Heartbeat => {
            message.commit = message.commit.max(match_index.unwrap_or_default().min(commit_index))
        }
        _ => {}
    }
}

/// Reports to the checker the premature commit index of a leader with [`Bug::CommitOfOldTerm`].
pub(super) fn report_premature_commit(ctx: &mut SimContext, raft: &RaftNode) {
    if ctx.has_bug(Bug::CommitOfOldTerm)
        && let Some(commit) = premature_commit_index(Bug::CommitOfOldTerm, raft)
    {
        let status = raft.status();
        ctx.checkers.raft.check_committed(
            raft,
            &RaftNodeStatus { commit, ..status },
            status.commit,
        );
    }
}

/// Returns the commit index that a leader with this bug computes, if it exceeds the correct one.
fn premature_commit_index(bug: Bug, raft: &RaftNode) -> Option<Index> {
    let status = raft.status();
    let is_quorum_bug =
        matches!(bug, Bug::CommitOfOldTerm | Bug::LearnerCounts | Bug::CommitWithoutMajority);
    if !is_quorum_bug || status.role != Role::Leader {
        return None;
    }

    let peers = raft.peers();
    let voter_count = peers.iter().filter(|peer| !peer.is_learner).count();
    let includes_learners = bug == Bug::LearnerCounts;
    let counted_peers = peers.iter().filter(|peer| includes_learners || !peer.is_learner);
    let mut match_indexes: Vec<Index> = counted_peers.map(|peer| peer.matched).collect();
    match_indexes.sort_unstable_by(|a, b| b.cmp(a));

    let quorum = voter_count / 2 + 1;
    let required_acks = if bug == Bug::CommitWithoutMajority { quorum - 1 } else { quorum };
    let commit_index = match_indexes.get(required_acks.max(1) - 1).copied().unwrap_or_default();
    let is_current_term = raft.entry_term(commit_index) == Some(status.term);
    let may_commit = is_current_term || bug == Bug::CommitOfOldTerm;
    (may_commit && commit_index > status.commit).then_some(commit_index)
}

/// Lets the planted bug corrupt the state that a member reads at startup.
pub(super) fn corrupt_boot_state(
    disk: &Arc<dyn Disk>,
    ctx: &SimContext,
    snapshot_index: Index,
    replay: &mut WalReplay,
) {
    if ctx.has_bug(Bug::VoteForgotten) {
        replay.hard_state.vote = MemberId::NONE;
    }
    if ctx.has_bug(Bug::LastEntryDropped) && replay.entries.len() > 1 {
        replay.entries.pop();
        let last_index = replay.entries.last().map_or(snapshot_index, |entry| entry.index);
        replay.hard_state.commit = replay.hard_state.commit.min(last_index);
    }
    if ctx.has_bug(Bug::AppliedTwice) {
        decrement_applied_index(&**disk, snapshot_index);
    }
    if ctx.has_bug(Bug::PromisesForgotten) {
        // The marker file usually does not exist, so the error is ignored.
        let _ = disk.remove_file("/m/member/mainstay/forgotten".as_ref());
    }
}

/// Returns the stale `confState` row of a stopped member, if [`Bug::ConfStateOutdated`] is planted.
pub(super) fn read_outdated_conf_state(disk: &dyn Disk, ctx: &SimContext) -> Option<Bytes> {
    if !ctx.has_bug(Bug::ConfStateOutdated) {
        return None;
    }

    let reader = BoltReader::open(disk, &db_path()).ok()?;
    let row = reader.get(Bucket::Meta.name(), meta::CONF_STATE).ok()??;
    (row == CONF_STATE_BEFORE_RESTORE).then_some(row)
}

/// Undoes the correction that startup made to the `confState` row.
pub(super) fn revert_conf_state(booted_member: &BootedMember, row: Bytes) {
    let mut batch = Batch::new(booted_member.state_machine.last_applied());
    batch.put(Bucket::Meta, meta::CONF_STATE, row);
    booted_member.backend.append(batch);
}

/// Lowers the applied index in the database, which then lags behind its rows.
fn decrement_applied_index(disk: &dyn Disk, snapshot_index: Index) {
    let Ok(mut bolt) = Bolt::open(disk, &db_path(), BoltOptions::default()) else { return };
    let meta_bucket = Bucket::Meta.name();
    let Ok(Some(value)) = bolt.reader().get(meta_bucket, meta::CONSISTENT_INDEX) else { return };
    let Ok(bytes) = <[u8; 8]>::try_from(value.as_ref()) else { return };
    let applied_index = u64::from_be_bytes(bytes);
    if applied_index <= snapshot_index.0 + 8 {
        return;
    }

    let mut batch = WriteBatch::new();
    let new_value = Bytes::copy_from_slice(&(applied_index - 1).to_be_bytes());
    batch.put(meta_bucket, Bytes::from_static(meta::CONSISTENT_INDEX), new_value);
    // If the disk fails here, the next operation reports the error.
    let _ = bolt.commit(batch);
}

/// Returns the logged configuration changes that [`Bug::ConfAtAppend`] applies before they commit.
pub(super) fn premature_conf_changes(ctx: &SimContext, entries: &[Entry]) -> Vec<Entry> {
    if !ctx.has_bug(Bug::ConfAtAppend) {
        return Vec::new();
    }
    entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange).cloned().collect()
}

/// Returns the input that applies the configuration change in an entry.
pub(super) fn conf_change_input(entry: &Entry) -> Option<RaftInput> {
    let change = ConfChange::decode(&entry.data).ok()?;
    Some(RaftInput::ConfChangeApplied { index: entry.index, change })
}

/// Implements [`Bug::UnsyncedReceive`]: writes a received database without syncing it.
pub(super) fn receive_unsynced(disk: &dyn Disk, index: Index, db: &[u8]) -> std::io::Result<()> {
    let temp_path = snap_dir().join("tmp.received");
    // Remove the file that an earlier transfer may have left.
    let _ = disk.remove_file(&temp_path);
    disk.open(&temp_path, OpenMode::CreateNew)?.write_at(0, db)?;
    disk.rename(&temp_path, &received_db_path(index))?;
    disk.sync_dir(&snap_dir())
}
