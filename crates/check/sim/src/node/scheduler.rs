//! Runs the parts of the real driver as an operating system would run their threads.
//!
//! A part gets a turn only after a wake-up or at its deadline, and some time later. So a missing
//! wake-up stalls a simulated member as it would stall a real one. Any thread may also stall for
//! minutes, with or without the lock of its part.

use std::time::Duration;

use mainstay_env::{Clock as _, Rng as _};
use mainstay_member_runtime::simulation::{NextTurn, Part, PartName};

use super::{NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::{MS, SECOND, Time, pick};

/// The simulated thread of a part.
pub(super) struct Thread {
    name: PartName,
    part: Box<dyn Part>,
    next: NextTurn,
    /// Whether an event for the next turn is scheduled.
    is_runnable: bool,
    /// Deadline for which a timer is scheduled.
    timer: Option<Duration>,
    /// Whether the thread gets no turn, and whether it has missed one.
    is_stalled: bool,
    has_missed_turn: bool,
    /// Most additional time of each turn, while the thread is slow.
    slowness: Time,
}

impl Thread {
    pub(super) fn new((name, part): (PartName, Box<dyn Part>)) -> Thread {
        let is_runnable = false;
        let is_stalled = false;
        let has_missed_turn = false;
        let next = NextTurn::Now;
        let timer = None;
        Thread { name, part, next, is_runnable, timer, is_stalled, has_missed_turn, slowness: 0 }
    }

    fn waits_for_input(&self) -> bool {
        !self.is_runnable && matches!(self.next, NextTurn::OnInput(_))
    }
}

impl RunningNode {
    /// Schedules a turn for each thread that was woken, or that has more to do.
    pub(super) fn schedule_threads(&mut self, ctx: &mut Ctx) {
        for n in 0..self.threads.len() {
            let thread = &self.threads[n];
            let is_woken = thread.waits_for_input() && thread.part.inbox().take_wakeup();
            if is_woken || !thread.is_runnable && matches!(thread.next, NextTurn::Now) {
                let delay = self.latency(ctx, thread.name) + ctx.jittered(thread.slowness);
                self.threads[n].is_runnable = true;
                self.after(ctx, delay, NodeEvent::Turn(n));
            }
        }
    }

    /// Returns the time from a wake-up to the end of the turn.
    fn latency(&self, ctx: &mut Ctx, name: PartName) -> Time {
        match name {
            // Sometimes more input arrives first.
            PartName::Consensus if ctx.rng.one_in(8) => ctx.rng.below(2 * MS),
            PartName::Consensus => 0,
            PartName::Log if ctx.sync_min > 0 => ctx.sync_min + ctx.rng.below(ctx.plan.sync),
            // The disk is busy after it has received a whole db, so entries join the snapshot's
            // write.
            PartName::Log if self.is_installing() && ctx.rng.one_in(2) => ctx.rng.below(2 * SECOND),
            PartName::Log => (MS / 5 + ctx.rng.below(ctx.plan.sync)) * self.slow_disk.max(1),
            PartName::Apply | PartName::Watch => MS / 20 + ctx.rng.below(ctx.plan.apply),
            PartName::Committer | PartName::LogRead | PartName::CompactHash | PartName::Index => {
                ctx.rng.below(20 * MS)
            }
            PartName::WatchRead | PartName::Background => ctx.rng.below(500 * MS),
        }
    }

    /// Gives the thread of a part no turn for `time`, or only slow ones. In most cases the
    /// consensus thread holds raft's lock meanwhile.
    pub(super) fn stall(&mut self, ctx: &mut Ctx, name: PartName, time: Time, is_slow: bool) {
        let n = self.threads.iter().position(|thread| thread.name == name).expect("a part");
        let thread = &mut self.threads[n];
        if !ctx.faults || thread.is_stalled || thread.slowness > 0 {
            return;
        }
        thread.slowness = if is_slow { pick(&mut ctx.rng, &[400, 1_500]) * MS } else { 0 };
        thread.is_stalled = !is_slow;
        let holds_lock = !ctx.rng.one_in(4);
        ctx.stats.count(if thread.is_stalled {
            "fault: thread stalled"
        } else {
            "fault: thread slow"
        });
        let how = (thread.slowness / MS, holds_lock);
        ctx.log(|| format!("{name:?} of {} stalls for {} ms {how:?}", self.id, time / MS));
        if holds_lock {
            self.observer.locked_parts.lock().push(name);
            if name == PartName::Consensus {
                self.member.hold_raft();
            }
        }
        self.after(ctx, time, NodeEvent::EndStall(n));
    }

    pub(super) fn is_log_stalled(&self) -> bool {
        self.threads.iter().any(|thread| thread.name == PartName::Log && thread.is_stalled)
    }

    /// Returns whether the log has done all that it was asked for.
    pub(super) fn is_log_idle(&self) -> bool {
        let is_idle = |thread: &Thread| thread.waits_for_input() && thread.part.inbox().is_empty();
        self.threads.iter().any(|thread| thread.name == PartName::Log && is_idle(thread))
    }

    pub(super) fn end_stall(&mut self, ctx: &mut Ctx, n: usize) {
        let thread = &mut self.threads[n];
        if !std::mem::take(&mut thread.is_stalled) && std::mem::take(&mut thread.slowness) == 0 {
            return;
        }
        ctx.log(|| format!("{:?} of {} goes on", thread.name, self.id));
        self.observer.locked_parts.lock().retain(|name| *name != thread.name);
        if std::mem::take(&mut thread.has_missed_turn) {
            self.after(ctx, 0, NodeEvent::Turn(n));
        }
    }

    pub(super) fn run_turn(&mut self, ctx: &mut Ctx, n: usize) {
        let thread = &mut self.threads[n];
        if thread.is_stalled {
            (thread.is_runnable, thread.has_missed_turn) = (true, true);
            return;
        }
        let name = self.threads[n].name;
        self.before_turn(ctx, name);
        let had_rows = name == PartName::Committer && self.handle().backend().pending_ops() > 0;
        let records = (name == PartName::Log).then(|| self.records_before_late_one()).flatten();
        let thread = &mut self.threads[n];
        thread.is_runnable = false;
        thread.next = thread.part.turn();
        // A thread checks its inbox before it sleeps, and earlier wake-ups are lost.
        thread.part.inbox().take_wakeup();
        if thread.waits_for_input() && !thread.part.inbox().is_empty() {
            thread.next = NextTurn::Now;
        }
        match thread.next {
            NextTurn::OnInput(Some(at)) | NextTurn::At(at) if thread.timer == Some(at) => {}
            NextTurn::OnInput(Some(at)) | NextTurn::At(at) => self.set_timer(ctx, n, at),
            NextTurn::OnInput(None) | NextTurn::Now | NextTurn::Never => thread.timer = None,
        }
        if had_rows && self.handle().backend().pending_ops() == 0 {
            self.last_commit_complete = true;
            self.check_conf_state_row(ctx);
        }
        if name == PartName::Log {
            self.check_log_turn(ctx, records);
        }
    }

    /// Makes power failures likely in the rare turns whose steps need a certain order.
    fn before_turn(&mut self, ctx: &mut Ctx, name: PartName) {
        match name {
            PartName::Log if self.is_installing() => self.maybe_cut_power(ctx, 3, 14),
            PartName::Apply if self.is_installing() => self.maybe_cut_power(ctx, 5, 6),
            PartName::Committer if self.defrag.is_some() => {
                self.planted_before_commit(ctx);
                self.maybe_cut_power(ctx, 150, 12);
            }
            PartName::Committer if self.snapshots.wanted.is_some() => {
                self.maybe_cut_power(ctx, 40, 25)
            }
            PartName::Committer => self.maybe_cut_power(ctx, 800, 12),
            _ => {}
        }
    }

    fn set_timer(&mut self, ctx: &mut Ctx, n: usize, deadline: Duration) {
        self.threads[n].timer = Some(deadline);
        let left = deadline.saturating_sub(self.clock.now()).as_micros() as Time;
        // Rounded up, so that the node's clock has reached the deadline.
        self.after(ctx, self.clocks.simulated_duration(left) + 3, NodeEvent::Timer(n, deadline));
    }

    pub(super) fn timer_expired(&mut self, ctx: &mut Ctx, n: usize, deadline: Duration) {
        let thread = &mut self.threads[n];
        if thread.timer.take_if(|timer| *timer == deadline).is_none() || thread.is_runnable {
            return;
        }
        if self.clock.now() < deadline {
            // The machine was suspended, or its clock has slowed down.
            self.set_timer(ctx, n, deadline);
        } else if thread.name == PartName::Consensus && thread.slowness == 0 {
            self.run_turn(ctx, n);
        } else {
            thread.next = NextTurn::Now;
        }
    }

    /// Checks that no work waits for a thread that sleeps. The next tick would hide such a fault,
    /// and only the latency would show it.
    pub(super) fn check_hand_overs(&self, ctx: &Ctx) {
        let id = self.id;
        let (round, kept) = self.member.next_round();
        let mut has_timer = false;
        for thread in &self.threads {
            let name = thread.name;
            let sleeps = thread.waits_for_input();
            let is_idle = thread.part.inbox().is_empty();
            let awaits_round = name == PartName::Consensus && round.is_some();
            assert!(!sleeps || is_idle || awaits_round, "{name:?} of {id} sleeps with work queued");
            if matches!(name, PartName::Consensus | PartName::Log) {
                has_timer |= !sleeps || thread.timer.is_some() && thread.timer <= round;
            }
            // That bug leaves a commit out, but is to be caught by what its snapshot does.
            let is_forever = sleeps && thread.timer.is_none() && !ctx.has(Bug::SnapshotAhead);
            if name == PartName::Committer && is_forever {
                let rows = self.handle().backend().pending_ops();
                assert!(rows == 0, "the committer of {id} sleeps while rows wait for it");
            }
            if name == PartName::Consensus && is_idle && kept == 0 {
                assert!(self.proposals.queued.is_empty(), "{id} has forgotten a proposal");
            }
        }
        assert!(has_timer || round.is_none(), "no thread of {id} wakes up for the next round");
        assert!(kept == 0 || round.is_some(), "{id} keeps proposals without a next round");
    }
}
