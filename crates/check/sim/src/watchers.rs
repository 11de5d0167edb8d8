//! Simulated clients that watch keys through any member, and request progress.

use mainstay_env::Rng as _;
use mainstay_member_runtime::simulation::PartName;
use mainstay_types::KeyRange;
use mainstay_watch::{Body, Create, Filters};

use crate::checkers::progress::ProgressChecker;
use crate::checkers::watch::{StreamState, WatchChecker};
use crate::client_state::Watcher;
use crate::node::NodeEvent;
use crate::plan::{MS, SECOND};
use crate::schedule::Event;
use crate::world::World;

impl World {
    pub(crate) fn start_watchers(&mut self) {
        for n in 0..self.ctx.plan.watchers {
            let is_quiet = self.ctx.rng.one_in(4);
            let range = match n {
                _ if is_quiet => KeyRange::single("quiet".into()),
                0 => KeyRange::from_wire("\0".into(), "\0".into()),
                1 => KeyRange::from_wire("k00".into(), "k04".into()),
                _ => KeyRange::single("k01".into()),
            };
            let prev_kv = self.ctx.rng.one_in(2);
            let checker = WatchChecker { range, prev_kv, next: 0, events: 0 };
            self.watchers.push(Watcher {
                checker,
                at: None,
                progress: is_quiet.then(ProgressChecker::default),
            });
            self.ctx.schedule.after(2 * SECOND, Event::Watcher(n));
        }
    }

    pub(crate) fn run_watcher(&mut self, n: usize) {
        let longest = if self.faults_ended || self.watchers[n].progress.is_some() {
            SECOND / 2
        } else {
            2 * SECOND
        };
        let delay = 20 * MS + self.ctx.rng.below(longest);
        self.ctx.schedule.after(delay, Event::Watcher(n));
        let watcher = &mut self.watchers[n];
        let Some((id, number, stream)) = watcher.at else { return self.watch_somewhere(n) };
        let node = self.nodes.get_mut(&id);
        let incarnation = node.and_then(|node| {
            let paused = node.faults.paused;
            node.running
                .as_mut()
                .filter(|incarnation| incarnation.number == number)
                .map(|incarnation| (incarnation, paused))
        });
        let Some((incarnation, paused)) = incarnation else {
            watcher.at = None;
            return;
        };
        if paused {
            // Some clients give up on a paused member.
            if self.ctx.rng.one_in(10) {
                self.ctx.log(|| format!("watcher {n} leaves {id}"));
                // The simulator has no rule for stalled clients, which would free the stream's memory.
                incarnation.watch_close(stream);
                watcher.at = None;
            }
            return;
        }
        for response in incarnation.watch_take(&mut self.ctx, stream) {
            self.ctx.log(|| format!("watcher {n} gets {response:?}"));
            let goes = watcher.checker.check_response(&self.ctx.checkers.kv, id, &response);
            if let (Body::Progress, Some(progress)) = (&response.body, &mut watcher.progress) {
                *progress = ProgressChecker::default();
            }
            // Every revision that a client has seen is a floor for later linearizable reads.
            self.ctx.checkers.acked = self.ctx.checkers.acked.max(response.revision);
            if goes == StreamState::Ended {
                self.ctx.stats.count("watchers overtaken by compactions");
                incarnation.watch_close(stream);
                watcher.at = None;
                return;
            }
        }
        if let Some(progress) = &mut watcher.progress {
            let member = &incarnation.member;
            progress.check_unanswered(member.handle.view().revision(), member.watched_revision());
            if incarnation.watch_progress(&mut self.ctx, stream) {
                progress.requested();
            }
        }
        match self.ctx.rng.below(if watcher.progress.is_some() { 400 } else { 40 }) {
            0 | 1 => _ = incarnation.watch_progress(&mut self.ctx, stream),
            // A new stream would hide that this one gets no events any more.
            2 if !self.faults_ended => {
                incarnation.watch_close(stream);
                watcher.at = None;
            }
            _ => {}
        }
    }

    fn watch_somewhere(&mut self, n: usize) {
        let id = self.any_node();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        if node.faults.may_be_damaged {
            return;
        }
        let Some(incarnation) = &mut node.running else { return };
        let Watcher { checker, progress, .. } = &mut self.watchers[n];
        if let Some(progress) = progress {
            // A watcher that starts in the member's future would get no progress notification.
            (*progress, checker.next) = (ProgressChecker::default(), 0);
            if self.ctx.plan.stalling_parts.contains(&PartName::Watch) && self.ctx.rng.one_in(2) {
                let part = PartName::Watch;
                let time = self.ctx.jittered(60 * SECOND);
                self.ctx.at_node(0, id, 0, NodeEvent::Stall { part, time, is_slow: true });
            }
        }
        let create = Create {
            range: checker.range.clone(),
            start_revision: checker.next,
            filters: Filters::default(),
            prev_kv: checker.prev_kv,
            progress_notify: n == 0 && progress.is_none(),
            fragment: false,
            watch_id: 0,
        };
        self.ctx.stats.count("watches begun");
        let number = incarnation.number;
        let stream = incarnation.watch(&mut self.ctx, create);
        self.watchers[n].at = Some((id, number, stream));
    }
}
