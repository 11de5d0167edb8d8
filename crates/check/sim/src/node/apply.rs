//! Simulation of the apply thread and the committer.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::{Applied, Effects, LeaseChange, Machine};
use mainstay_backend::BackendError;
use mainstay_env::Rng as _;
use mainstay_lease::{Timer, TimerOptions};
use mainstay_member::Input;
use mainstay_raft::{Entry, Snapshot};
use mainstay_types::Index;
use mainstay_wal::{SnapshotMark, snap};
use mainstay_watch::{Event, EventBatch, EventKind};

use super::boot::snap_dir;
use super::install::SnapshotRequest;
use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::node::log::LogCommand;
use crate::ops::Reply;
use crate::plan::{MS, SECOND};

/// Number of applied entries between two checks of the whole state.
const DIGEST_EVERY: u64 = 64;
/// Rows deleted by one step of a compaction.
const SLICE: usize = 8;

#[derive(Debug)]
pub(crate) enum ApplyCommand {
    Apply(Vec<Entry>),
    RequestSnapshot,
    /// Replaces the state by a received db.
    Install(Index),
}

/// Results of a batch of entries, published after the view is updated.
#[derive(Default)]
struct ApplyResults {
    replies: Vec<(u64, Reply)>,
    events: Vec<Arc<EventBatch>>,
    compacted: Option<i64>,
    removed: bool,
}

impl RunningNode {
    pub(super) fn apply_turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.apply_due = false;
        match self.apply.pop_front() {
            Some(ApplyCommand::Apply(entries)) => self.apply_entries(ctx, &entries)?,
            Some(ApplyCommand::RequestSnapshot) => self.want_snapshot(ctx),
            Some(ApplyCommand::Install(index)) => self.install(ctx, index)?,
            None => {}
        }
        self.schedule_apply(ctx);
        self.schedule_turn(ctx)
    }

    fn apply_entries(&mut self, ctx: &mut Ctx, entries: &[Entry]) -> Result<(), NodeEnd> {
        let mut turn = ApplyResults::default();
        for entry in entries {
            self.apply_one(ctx, entry, &mut turn)?;
        }
        self.publish_results(ctx, turn)
    }

    fn apply_one(
        &mut self,
        ctx: &mut Ctx,
        entry: &Entry,
        turn: &mut ApplyResults,
    ) -> Result<(), NodeEnd> {
        ctx.stats.events += 1;
        let now = ctx.now();
        ctx.log(|| format!("{} applies {} of term {}", self.id, entry.index, entry.term));
        ctx.checkers.check_applying(self.id, entry, now);
        let waiters = &self.waiters;
        let applied = self.machine.apply(entry, |id| waiters.contains(&id));
        let Applied { request_id, batch, outcome, events, leases, effects, .. } =
            applied.map_err(NodeEnd::disk)?;
        if let Some(batch) = batch {
            if !self.may_be_damaged {
                ctx.checkers.raft.check_batch(self.id, entry.index, &batch);
            }
            self.planted_at_rows(ctx, &batch)?;
            self.machine.backend().append(batch);
        }
        self.change_leases(ctx, &leases);
        if let Some(batch) = event_batch(events) {
            turn.events.push(Arc::new(batch));
        }
        if let Some(compaction) = effects.compaction {
            turn.compacted = Some(compaction.revision);
            self.schedule_slice(ctx);
        }
        if self.waiters.remove(&request_id) {
            turn.replies.push((request_id, Reply::Applied(outcome)));
        }
        self.apply_effects(ctx, effects, turn);
        if entry.index.0.is_multiple_of(DIGEST_EVERY) {
            self.check_digest(ctx)?;
        }
        Ok(())
    }

    fn apply_effects(&mut self, ctx: &mut Ctx, effects: Effects, turn: &mut ApplyResults) {
        if effects.first_of_term && self.leads() {
            self.promote(ctx);
        }
        let Some(change) = effects.conf_change else { return };
        self.check_conf = true;
        use mainstay_apply::MemberChange as C;
        match &change.outcome {
            Ok(C::Added(member)) => ctx.new_members.push(member.clone()),
            Ok(C::Removed(id)) => turn.removed |= *id == self.id,
            Ok(C::Promoted(_) | C::PeerUrls(..)) | Err(_) => {}
        }
        if !ctx.has(Bug::ConfAtAppend) {
            self.member.feed(Input::ConfChangeApplied(change.raft));
        }
    }

    pub(super) fn promote(&mut self, ctx: &mut Ctx) {
        if ctx.has(Bug::LeaseNotExtended) && self.timer.is_some() {
            return;
        }
        let options =
            TimerOptions { retry: std::time::Duration::from_secs(7), checkpoint_every: None };
        let election = ctx.plan.tick * u64::from(ctx.plan.election_ticks);
        let extend = std::time::Duration::from_micros(election);
        let now = self.lease_clock(ctx);
        let leases = self.machine.leases().leases();
        self.timer = Some(Timer::promote(options, now, extend, leases));
    }

    fn change_leases(&mut self, ctx: &Ctx, changes: &[LeaseChange]) {
        let now = self.lease_clock(ctx);
        let Some(timer) = &mut self.timer else { return };
        for change in changes {
            match change {
                LeaseChange::Granted(lease) => timer.granted(now, *lease),
                LeaseChange::Revoked(id) => timer.revoked(*id),
                LeaseChange::Checkpointed(id, left) => timer.checkpointed(now, *id, *left),
            }
        }
    }

    /// Publishes the results of a batch. The order matters: view, events, replies, applied index.
    fn publish_results(&mut self, ctx: &mut Ctx, turn: ApplyResults) -> Result<(), NodeEnd> {
        self.view = self.machine.view();
        for batch in turn.events {
            self.publish(ctx, batch);
        }
        if let Some(revision) = turn.compacted {
            self.watch_compacted(ctx, revision);
        }
        for (op, reply) in turn.replies {
            ctx.reply(op, self.id, reply);
        }
        let (index, _) = self.machine.applied();
        self.member.feed(Input::Applied(index));
        self.complete_reads(ctx);
        if turn.removed {
            ctx.stats.count("members removed");
            // The last messages of the removed member are still sent.
            self.turn(ctx)?;
            return Err(NodeEnd::Removed);
        }
        Ok(())
    }

    /// Sends a digest of the whole state to the checker.
    pub(super) fn check_digest(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        if self.may_be_damaged {
            return Ok(());
        }
        let digest = digest(&self.machine).map_err(NodeEnd::disk)?;
        ctx.checkers.raft.check_digest(self.id, self.machine.applied().0, digest);
        Ok(())
    }

    fn schedule_slice(&mut self, ctx: &mut Ctx) {
        if !self.slice_due && self.machine.is_compacting() {
            self.slice_due = true;
            let delay = ctx.rng.below(SECOND);
            self.after(ctx, delay, NodeEvent::Slice);
        }
    }

    pub(super) fn slice_turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.slice_due = false;
        if let Some((batch, slice)) = self.machine.compaction_slice(SLICE) {
            self.machine.backend().append(batch);
            if slice.finished {
                self.view = self.machine.view();
                ctx.stats.count("compactions finished");
            }
        }
        self.schedule_slice(ctx);
        Ok(())
    }

    pub(super) fn resume_compaction(&mut self, ctx: &mut Ctx) {
        self.schedule_slice(ctx);
    }

    pub(super) fn commit_turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let pause = MS + ctx.jittered(ctx.plan.commit);
        self.after(ctx, pause, NodeEvent::Commit);
        if self.machine.backend().pending_ops() == 0 {
            return Ok(());
        }
        self.maybe_cut_power(ctx, 400, 12);
        self.commit(ctx).map(|_| ())
    }

    /// Commits the db. Returns `false` when the disk is full, which loses nothing because the log
    /// has all entries.
    pub(super) fn commit(&mut self, ctx: &mut Ctx) -> Result<bool, NodeEnd> {
        self.commit_moving(ctx, 0)
    }

    /// Commits like [`RunningNode::commit`], and moves up to `bytes` of the file while the file
    /// shrinks.
    pub(super) fn commit_moving(&mut self, ctx: &mut Ctx, bytes: u64) -> Result<bool, NodeEnd> {
        let changes = self.machine.backend().pending_ops() > 0;
        let mut done = self.machine.backend().commit_moving(bytes);
        if matches!(done, Err(BackendError::Bolt(mainstay_bolt::Error::Full { .. })))
            && self.reserve.release() > 0
        {
            ctx.stats.count("reserves given up by the db");
            done = self.machine.backend().commit_moving(bytes);
        }
        self.last_commit_complete = done.is_ok() && (changes || self.last_commit_complete);
        match done {
            Ok(_) => Ok(true),
            Err(BackendError::Bolt(mainstay_bolt::Error::Full { .. })) => {
                ctx.stats.count("commits without room");
                Ok(false)
            }
            Err(error) => Err(NodeEnd::disk(error)),
        }
    }

    fn want_snapshot(&mut self, ctx: &mut Ctx) {
        let (index, term) = self.machine.applied();
        let conf_state = self.machine.conf_state();
        let data = Bytes::from(self.machine.snapshot_v2_json());
        let snapshot = Snapshot { data, index, term, conf_state };
        self.requested_snapshot = Some(SnapshotRequest { snapshot, recorded: false });
        let delay = ctx.rng.below(20 * MS);
        self.after(ctx, delay, NodeEvent::Snapshot);
    }

    /// Takes a snapshot in the order that a crash requires: commit the db, write the `.snap` file,
    /// write the log's record, remove old files.
    pub(super) fn snapshot_turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let Some(SnapshotRequest { snapshot, recorded }) = self.requested_snapshot.take() else {
            return Ok(());
        };
        self.maybe_cut_power(ctx, 30, 25);
        let again = |incarnation: &mut RunningNode, ctx: &mut Ctx, recorded| {
            incarnation.requested_snapshot =
                Some(SnapshotRequest { snapshot: snapshot.clone(), recorded });
            incarnation.after(ctx, SECOND, NodeEvent::Snapshot);
        };
        if !self.commit(ctx)? {
            again(self, ctx, recorded);
            return Ok(());
        }
        let (index, term) = (snapshot.index, snapshot.term);
        let mark = SnapshotMark { index, term, conf_state: Some(snapshot.conf_state.clone()) };
        if ctx.has(Bug::RecordBeforeSnap) && !recorded {
            self.log.push_back(LogCommand::Record(mark));
            self.schedule_log(ctx);
            again(self, ctx, true);
            return Ok(());
        }
        match snap::save(&*self.disk, &snap_dir(), &snapshot) {
            Err(error) if error.is_full() => {
                again(self, ctx, recorded);
                return Ok(());
            }
            done => done.map_err(NodeEnd::disk)?,
        };
        if !recorded {
            self.log.push_back(LogCommand::Record(mark));
            self.schedule_log(ctx);
        }
        Ok(())
    }
}

/// Returns a digest of all state that must be equal on members at one applied index.
pub(crate) fn digest(machine: &Machine) -> Result<u64, mainstay_mvcc::MvccError> {
    let view = machine.view();
    let kv = view.hash_kv(0)?;
    let mut sum = crc32c::crc32c(&machine.snapshot_v2_json());
    for lease in machine.leases().leases() {
        sum = crc32c::crc32c_append(sum, &lease.id.0.to_le_bytes());
        sum = crc32c::crc32c_append(sum, &lease.ttl.to_le_bytes());
        for key in machine.leases().keys(lease.id) {
            sum = crc32c::crc32c_append(sum, key);
        }
    }
    for number in [kv.revision, kv.compact_revision, view.len() as i64] {
        sum = crc32c::crc32c_append(sum, &number.to_le_bytes());
    }
    Ok(u64::from(kv.hash) << 32 | u64::from(sum))
}

/// Converts the events of one entry for the watch hub; `None` without events.
fn event_batch(events: Vec<mainstay_mvcc::Event>) -> Option<EventBatch> {
    let revision = events.first()?.revision.main;
    let events = events.into_iter().map(|event| Event {
        kind: if event.deleted { EventKind::Delete } else { EventKind::Put },
        key: event.key,
        kv: event.kv,
        prev: None,
    });
    Some(EventBatch { revision, events: events.collect() })
}
