//! Schedules the runtime's threads the way an operating system would.
//!
//! Each thread runs one [`Part`] of the runtime, in bounded steps that are called *turns*. A thread
//! gets a turn only when it is woken or its deadline passes, and then after a random delay. A
//! missing wake-up therefore stalls a simulated member just as it would in production. Any thread
//! may also stall for minutes, with or without holding its lock.

use std::time::Duration;

use mainstay_env::{Clock as _, Rng as _};
use mainstay_member_runtime::simulation::{NextTurn, Part, PartName, without_waiting_for_disk};

use super::{NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::SimContext;
use crate::plan::{MS, SECOND, Time, pick};

/// A simulated thread, which runs one [`Part`] of the runtime.
pub(super) struct SimThread {
    name: PartName,
    part: Box<dyn Part>,
    next_turn: NextTurn,
    /// Whether an event that runs the thread is scheduled.
    is_runnable: bool,
    /// Deadline for which a timer is scheduled.
    timer: Option<Duration>,
    /// Whether the thread is suspended.
    is_stalled: bool,
    /// Whether the thread should have run while it was suspended.
    has_missed_turn: bool,
    /// Maximum extra delay each time the thread runs. Nonzero only while it is slowed down.
    max_extra_latency: Time,
}

impl SimThread {
    pub(super) fn new(name: PartName, part: Box<dyn Part>) -> SimThread {
        SimThread {
            name,
            part,
            next_turn: NextTurn::Now,
            is_runnable: false,
            timer: None,
            is_stalled: false,
            has_missed_turn: false,
            max_extra_latency: 0,
        }
    }

    fn waits_for_input(&self) -> bool {
        !self.is_runnable && matches!(self.next_turn, NextTurn::OnInput(_))
    }
}

impl RunningNode {
    /// Schedules each thread that was woken or still has work to do.
    pub(super) fn schedule_threads(&mut self, ctx: &mut SimContext) {
        for thread_index in 0..self.threads.len() {
            let thread = &self.threads[thread_index];
            let is_woken = thread.waits_for_input() && thread.part.inbox().take_wakeup();
            if is_woken || !thread.is_runnable && matches!(thread.next_turn, NextTurn::Now) {
                let delay = self.random_thread_latency(ctx, thread.name)
                    + ctx.random_delay(thread.max_extra_latency);
                self.threads[thread_index].is_runnable = true;
                self.schedule_after(ctx, delay, NodeEvent::Turn(thread_index));
            }
        }
    }

    /// Returns a random time from a thread's wake-up until it has finished one step of work.
    fn random_thread_latency(&self, ctx: &mut SimContext, name: PartName) -> Time {
        match name {
            // An occasional delay lets more input accumulate before the thread runs.
            PartName::Consensus if ctx.rng.one_in(8) => ctx.rng.below(2 * MS),
            PartName::Consensus => 0,
            PartName::Log if ctx.sync_time_min > 0 => {
                ctx.sync_time_min + ctx.rng.below(ctx.plan.sync_time_max)
            }
            // The disk is busy after receiving a whole database, so later entries may be batched
            // into the same write as the snapshot.
            PartName::Log if self.is_installing_snapshot() && ctx.rng.one_in(2) => {
                ctx.rng.below(2 * SECOND)
            }
            PartName::Log => {
                (MS / 5 + ctx.rng.below(ctx.plan.sync_time_max)) * self.disk_slowdown.max(1)
            }
            PartName::Apply | PartName::Watch => MS / 20 + ctx.rng.below(ctx.plan.apply_delay_max),
            PartName::Committer | PartName::LogRead | PartName::CompactHash | PartName::Index => {
                ctx.rng.below(20 * MS)
            }
            PartName::WatchRead | PartName::Disk(_) | PartName::Background => {
                ctx.rng.below(500 * MS)
            }
        }
    }

    /// Suspends a thread for `duration`, or only slows it down if `is_slow` is set. Usually the
    /// thread holds its lock meanwhile, which for the consensus thread is the Raft lock.
    pub(super) fn stall(
        &mut self,
        ctx: &mut SimContext,
        name: PartName,
        duration: Time,
        is_slow: bool,
    ) {
        let thread_index = self
            .threads
            .iter()
            .position(|thread| thread.name == name)
            .expect("every part has a thread");
        let thread = &mut self.threads[thread_index];
        if !ctx.are_faults_enabled || thread.is_stalled || thread.max_extra_latency > 0 {
            return;
        }

        thread.max_extra_latency = if is_slow { pick(&mut ctx.rng, &[400, 1_500]) * MS } else { 0 };
        thread.is_stalled = !is_slow;
        let holds_lock = !ctx.rng.one_in(4);

        ctx.stats.increment(if thread.is_stalled {
            "fault: thread stalled"
        } else {
            "fault: thread slow"
        });
        let extra_latency_ms = thread.max_extra_latency / MS;
        ctx.log(|| {
            format!(
                "{name:?} of {} stalls for {} ms ({extra_latency_ms}, {holds_lock})",
                self.id,
                duration / MS
            )
        });

        if holds_lock {
            self.observer.threads_holding_locks.lock().push(name);
            if name == PartName::Consensus {
                self.member.hold_raft_lock();
            }
        }
        self.schedule_after(ctx, duration, NodeEvent::EndStall(thread_index));
    }

    pub(super) fn is_log_stalled(&self) -> bool {
        self.threads.iter().any(|thread| thread.name == PartName::Log && thread.is_stalled)
    }

    /// Returns whether the log thread has finished all of its queued work.
    pub(super) fn is_log_idle(&self) -> bool {
        let is_idle =
            |thread: &SimThread| thread.waits_for_input() && thread.part.inbox().is_empty();
        self.threads.iter().any(|thread| thread.name == PartName::Log && is_idle(thread))
    }

    pub(super) fn end_stall(&mut self, ctx: &mut SimContext, thread_index: usize) {
        let thread = &mut self.threads[thread_index];
        if thread.is_stalled {
            thread.is_stalled = false;
        } else if thread.max_extra_latency > 0 {
            thread.max_extra_latency = 0;
        } else {
            return;
        }

        ctx.log(|| format!("{:?} of {} goes on", thread.name, self.id));
        self.observer.threads_holding_locks.lock().retain(|name| *name != thread.name);
        if std::mem::take(&mut thread.has_missed_turn) {
            self.schedule_after(ctx, 0, NodeEvent::Turn(thread_index));
        }
    }

    pub(super) fn run_thread_once(&mut self, ctx: &mut SimContext, thread_index: usize) {
        let thread = &mut self.threads[thread_index];
        if thread.is_stalled {
            thread.is_runnable = true;
            thread.has_missed_turn = true;
            return;
        }

        let name = self.threads[thread_index].name;
        self.maybe_cut_power_before_thread_runs(ctx, name);
        let had_pending_rows =
            name == PartName::Committer && self.handle().backend().pending_ops() > 0;
        let old_snapshot_indexes = if name == PartName::Log {
            self.snapshot_records_if_local_snapshot_is_stale()
        } else {
            None
        };

        let thread = &mut self.threads[thread_index];
        thread.is_runnable = false;
        thread.next_turn = if name.may_wait_for_disk() {
            thread.part.turn()
        } else {
            without_waiting_for_disk(|| thread.part.turn())
        };

        // Like a real thread, discard earlier wake-ups and recheck the inbox before sleeping.
        thread.part.inbox().take_wakeup();
        if thread.waits_for_input() && !thread.part.inbox().is_empty() {
            thread.next_turn = NextTurn::Now;
        }
        match thread.next_turn {
            NextTurn::OnInput(Some(deadline)) | NextTurn::At(deadline)
                if thread.timer == Some(deadline) => {}
            NextTurn::OnInput(Some(deadline)) | NextTurn::At(deadline) => {
                self.set_timer(ctx, thread_index, deadline)
            }
            NextTurn::OnInput(None) | NextTurn::Now | NextTurn::Never => thread.timer = None,
        }

        if had_pending_rows && self.handle().backend().pending_ops() == 0 {
            self.is_last_commit_complete = true;
            self.check_conf_state_row(ctx);
        }
        if name == PartName::Log {
            self.check_snapshot_record_order(ctx, old_snapshot_indexes);
        }
    }

    /// Makes power failures more likely during rare operations in which the order of writes
    /// matters.
    fn maybe_cut_power_before_thread_runs(&mut self, ctx: &mut SimContext, name: PartName) {
        match name {
            PartName::Log if self.is_installing_snapshot() => self.maybe_cut_power(ctx, 3, 14),
            PartName::Apply if self.is_installing_snapshot() => self.maybe_cut_power(ctx, 5, 6),
            PartName::Committer if self.defrag.is_some() => {
                self.maybe_truncate_db_early(ctx);
                self.maybe_cut_power(ctx, 150, 12);
            }
            PartName::Committer if self.snapshots.requested_index.is_some() => {
                self.maybe_cut_power(ctx, 40, 25)
            }
            PartName::Committer => self.maybe_cut_power(ctx, 800, 12),
            _ => {}
        }
    }

    fn set_timer(&mut self, ctx: &mut SimContext, thread_index: usize, deadline: Duration) {
        self.threads[thread_index].timer = Some(deadline);
        let remaining_time = deadline.saturating_sub(self.clock.now()).as_micros() as Time;
        // Add a few microseconds, so that rounding cannot make the timer fire early.
        let delay = self.clocks.simulated_duration(remaining_time) + 3;
        self.schedule_after(ctx, delay, NodeEvent::Timer(thread_index, deadline));
    }

    pub(super) fn handle_timer(
        &mut self,
        ctx: &mut SimContext,
        thread_index: usize,
        deadline: Duration,
    ) {
        let thread = &mut self.threads[thread_index];
        let expired_timer = thread.timer.take_if(|timer| *timer == deadline);
        if expired_timer.is_none() || thread.is_runnable {
            return;
        }

        if self.clock.now() < deadline {
            // The machine was suspended, or its clock has slowed down.
            self.set_timer(ctx, thread_index, deadline);
        } else if thread.name == PartName::Consensus && thread.max_extra_latency == 0 {
            self.run_thread_once(ctx, thread_index);
        } else {
            thread.next_turn = NextTurn::Now;
        }
    }

    /// Checks that no work is waiting for a sleeping thread. The next tick would mask such a lost
    /// wake-up, so it would otherwise show only as higher latency.
    pub(super) fn check_no_lost_wakeups(&self, ctx: &SimContext) {
        let id = self.id;
        for thread in &self.threads {
            let name = thread.name;
            let is_sleeping = thread.waits_for_input();
            let is_inbox_empty = thread.part.inbox().is_empty();
            assert!(!is_sleeping || is_inbox_empty, "{name:?} of {id} sleeps with work queued");

            // Exempt `Bug::SnapshotAhead`. It skips a commit and so would fail this check, but the
            // point of that bug is to test whether the checkers notice its bad snapshot.
            let sleeps_forever =
                is_sleeping && thread.timer.is_none() && !ctx.has_bug(Bug::SnapshotAhead);
            if name == PartName::Committer && sleeps_forever {
                let pending_rows = self.handle().backend().pending_ops();
                assert!(pending_rows == 0, "the committer of {id} sleeps while rows wait for it");
            }
            if name == PartName::Consensus && is_inbox_empty {
                assert!(self.proposals.queued.is_empty(), "{id} has forgotten a proposal");
            }
        }
    }
}
