//! Simulation of the log thread, which writes and syncs all waiting requests together.

use mainstay_env::{Disk as _, Rng as _};
use mainstay_member::Input;
use mainstay_raft::{Entry, HardState, Mark, Message, Snapshot};
use mainstay_types::Index;
use mainstay_wal::{SnapshotMark, WalError, snap};

use super::boot::snap_dir;
use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::node::apply::ApplyCommand;
use crate::plan::{MS, SECOND, Time};

/// Space for the records of a snapshot, and for the entries that may precede them. Real records
/// need less.
const RECORD_BYTES: u64 = 64 << 10;
/// Space for a `.snap` file without its data, and for the records. Real files need less.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 128 << 10;

/// Queue length from which one turn handles all requests. Otherwise very many requests would take
/// thousands of turns.
const SEEN_AT_ONCE: usize = 64;

/// Data that must be durable before its mark counts and its messages are sent.
#[derive(Debug, Default)]
pub(crate) struct Persist {
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) must_sync: bool,
    pub(crate) mark: Mark,
    pub(crate) then_send: Vec<Message>,
}

#[derive(Debug)]
pub(crate) enum LogCommand {
    Persist(Persist),
    /// Snapshot that replaces the state, and the data that follows it.
    Install(Box<Snapshot>, Persist),
    /// Record of a snapshot that this member has taken.
    Record(SnapshotMark),
}

impl RunningNode {
    pub(super) fn schedule_log(&mut self, ctx: &mut Ctx) {
        if !self.log_due && !self.log.is_empty() {
            self.log_due = true;
            let delay = self.sync_time(ctx) + self.install_time(ctx);
            self.after(ctx, delay, NodeEvent::Log);
        }
    }

    /// Returns an extra delay after a snapshot. The disk is busy after it has received a whole db,
    /// so later requests wait and become one write.
    fn install_time(&self, ctx: &mut Ctx) -> Time {
        let installs = self.log.iter().any(|command| matches!(command, LogCommand::Install(..)));
        if installs && ctx.rng.one_in(2) { ctx.rng.below(2 * SECOND) } else { 0 }
    }

    pub(super) fn log_turn(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.log_due = false;
        let mut batch = Persist::default();
        let mut last = Mark(0);
        self.wal.grow_only(self.reserve.is_used_up());
        while let Some(command) = self.log.pop_front() {
            if !matches!(command, LogCommand::Persist(_)) && !self.has_disk_space(&command) {
                // Like the driver, wait for free space before writing a snapshot.
                self.log.push_front(command);
                ctx.stats.count("snapshots that waited for room");
                self.save(ctx, std::mem::take(&mut batch)).map(|mark| last = mark.max(last))?;
                return self.retry_log_later(ctx, last);
            }
            match command {
                LogCommand::Persist(persist) => merge_persist(&mut batch, persist),
                LogCommand::Install(snapshot, persist) => {
                    last = self.save(ctx, std::mem::take(&mut batch))?.max(last);
                    self.maybe_cut_power(ctx, 3, 10);
                    self.record_install(ctx, &snapshot, &persist)?;
                    let mut behind = persist;
                    // Write the waiting requests together with the snapshot's data.
                    while let Some(LogCommand::Persist(_)) = self.log.front() {
                        let Some(LogCommand::Persist(next)) = self.log.pop_front() else { break };
                        merge_persist(&mut behind, next);
                    }
                    if !behind.entries.is_empty() {
                        ctx.stats.count("entries written right behind a snapshot");
                        self.maybe_cut_power(ctx, 6, 2);
                    }
                    last = self.save(ctx, behind)?.max(last);
                    self.wal.release_to(snapshot.index).map_err(NodeEnd::disk)?;
                    self.apply.push_back(ApplyCommand::Install(snapshot.index));
                    self.schedule_apply(ctx);
                }
                LogCommand::Record(mark) => {
                    last = self.save(ctx, std::mem::take(&mut batch))?.max(last);
                    self.record_taken(ctx, &mark).map_err(NodeEnd::disk)?;
                }
            }
            // The driver handles all waiting requests, but may miss one that has just arrived.
            if self.log.len() < SEEN_AT_ONCE && ctx.rng.one_in(8) {
                break;
            }
        }
        last = self.save(ctx, batch)?.max(last);
        if self.log_is_full {
            return self.retry_log_later(ctx, last);
        }
        self.schedule_log(ctx);
        if self.log.is_empty() && ctx.rng.one_in(16) {
            self.prepare_next()?;
        }
        self.report_persisted(ctx, last)
    }

    fn report_persisted(&mut self, ctx: &mut Ctx, last: Mark) -> Result<(), NodeEnd> {
        if last > Mark(0) && !ctx.has(Bug::AckBeforeSync) {
            self.member.feed(Input::Persisted(last));
        }
        self.schedule_turn(ctx)
    }

    /// Retries the log's next write later, because the disk is full. Until then the data is not
    /// acknowledged.
    fn retry_log_later(&mut self, ctx: &mut Ctx, last: Mark) -> Result<(), NodeEnd> {
        self.log_is_full = false;
        self.log_due = true;
        self.after(ctx, SECOND, NodeEvent::Log);
        self.report_persisted(ctx, last)
    }

    /// Returns whether the disk has space for a snapshot and its records. Releases the reserve if
    /// necessary.
    fn has_disk_space(&self, command: &LogCommand) -> bool {
        let bytes = match command {
            LogCommand::Install(snapshot, _) => {
                snapshot.data.len() as u64 + SNAPSHOT_OVERHEAD_BYTES
            }
            LogCommand::Persist(_) | LogCommand::Record(_) => RECORD_BYTES,
        };
        let fits = || self.sim.fs_stats(&snap_dir()).is_ok_and(|fs_stats| fs_stats.free >= bytes);
        self.sim.is_cut() || fits() || (self.reserve.release() > 0 && fits())
    }

    fn save(&mut self, ctx: &mut Ctx, persist: Persist) -> Result<Mark, NodeEnd> {
        let Persist { hard_state, entries, must_sync, mark, then_send } = persist;
        let skips = ctx.has(Bug::TermForgotten) && entries.is_empty();
        if mark > Mark(0) && !skips {
            let held = self.reserve.reserved_bytes();
            let saved = self.wal.save(hard_state.as_ref(), &entries, must_sync);
            if self.reserve.reserved_bytes() < held {
                ctx.stats.count("reserves given up by the log");
            }
            match saved {
                // The log holds the data in memory, and writes it first when there is space.
                Err(error) if error.is_full() => {
                    ctx.stats.count("logs without room");
                    let again = Persist { must_sync: true, mark, then_send, ..Persist::default() };
                    self.log.push_front(LogCommand::Persist(again));
                    self.log_is_full = true;
                    return Ok(if ctx.has(Bug::AckWithoutRoom) { mark } else { Mark(0) });
                }
                done => done.map_err(NodeEnd::disk)?,
            }
        }
        self.send(ctx, then_send);
        Ok(mark)
    }

    fn prepare_next(&mut self) -> Result<(), NodeEnd> {
        match self.wal.prepare_next() {
            Err(error) if !error.is_full() => Err(NodeEnd::disk(error)),
            _ => Ok(()),
        }
    }

    /// Records an installed snapshot, whose db is already synced. The order matters: the `.snap`
    /// file, the log's record, the commit index, then the data that follows.
    ///
    /// The record only counts with the commit index. After a crash between both, the old log is
    /// still valid.
    fn record_install(
        &mut self,
        ctx: &mut Ctx,
        snapshot: &Snapshot,
        persist: &Persist,
    ) -> Result<(), NodeEnd> {
        if ctx.has(Bug::RenameBeforeRecord) {
            self.rename_received(snapshot.index)?;
        }
        let (index, term) = (snapshot.index, snapshot.term);
        let mark = SnapshotMark { index, term, conf_state: Some(snapshot.conf_state.clone()) };
        let together = ctx.has(Bug::StateWithEntries);
        let record = |incarnation: &mut RunningNode, ctx: &mut Ctx| -> Result<(), WalError> {
            incarnation.maybe_cut_power(ctx, 8, 4);
            if together {
                return incarnation.wal.save_snapshot(&mark);
            }
            incarnation.wal.save_received(&mark, persist.hard_state)
        };
        let early = ctx.has(Bug::RecordBeforeSnap);
        if early {
            record(self, ctx).map_err(NodeEnd::disk)?;
        }
        snap::save(&*self.disk, &snap_dir(), snapshot).map_err(NodeEnd::disk)?;
        if !early {
            record(self, ctx).map_err(NodeEnd::disk)?;
        }
        Ok(())
    }

    /// Records a snapshot like the driver's `record_snapshot`.
    fn record_taken(&mut self, ctx: &mut Ctx, mark: &SnapshotMark) -> Result<(), WalError> {
        let state = self.wal.hard_state();
        if state.commit < mark.index {
            let state = HardState { commit: mark.index, ..state };
            self.wal.save(Some(&state), &[], false)?;
        }
        self.wal.save_snapshot(mark)?;
        self.wal.release_to(mark.index)?;
        self.wal.purge(ctx.plan.max_wals)?;
        // Purge only after the record, because the newest valid snapshot must remain.
        snap::purge(&*self.disk, &snap_dir(), mark.index, ctx.plan.max_snapshots)?;
        ctx.stats.count("snapshots taken");
        self.member.feed(Input::SnapshotTaken { index: mark.index });
        Ok(())
    }

    /// Replaces the db by the received one.
    pub(super) fn rename_received(&self, index: Index) -> Result<(), NodeEnd> {
        super::planted::rename_received(&*self.disk, index).map_err(NodeEnd::disk)
    }

    pub(super) fn schedule_apply(&mut self, ctx: &mut Ctx) {
        if !self.apply_due && !self.apply.is_empty() {
            self.apply_due = true;
            let delay = MS / 20 + ctx.rng.below(ctx.plan.apply);
            self.after(ctx, delay, NodeEvent::Apply);
        }
    }
}

fn merge_persist(batch: &mut Persist, persist: Persist) {
    batch.hard_state = persist.hard_state.or(batch.hard_state.take());
    batch.entries.extend(persist.entries);
    batch.must_sync |= persist.must_sync;
    batch.mark = persist.mark;
    batch.then_send.extend(persist.then_send);
}
