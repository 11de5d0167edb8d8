//! Simulated clients that watch keys through any member, request progress notifications, and resume
//! the streams that a member moves.

use mainstay_env::Rng as _;
use mainstay_member_runtime::WatchCommand;
use mainstay_member_runtime::simulation::PartName;
use mainstay_proto::etcdserverpb as pb;
use mainstay_watch::NO_WATCHER;
use pb::watch_create_request::FilterType;

use crate::checkers::watch::{WatchChecker, WatchStreamState};
use crate::checkers::watch_progress::WatchProgressChecker;
use crate::client_state::{WatchConnection, Watcher};
use crate::node::NodeEvent;
use crate::plan::{MS, SECOND};
use crate::schedule::{ANY_INCARNATION, Event};
use crate::world::World;

impl World {
    pub(crate) fn start_watchers(&mut self) {
        for index in 0..self.ctx.plan.watcher_count {
            let polls_progress = self.ctx.rng.one_in(4);
            let (key, range_end) = match index {
                _ if polls_progress || self.ctx.rng.one_in(8) => ("quiet", ""),
                0 => ("\0", "\0"),
                1 => ("k00", "k04"),
                _ => ("k01", ""),
            };
            let filters = match self.ctx.rng.below(12) {
                0 => vec![FilterType::Noput as i32],
                1 => vec![FilterType::Nodelete as i32],
                _ => Vec::new(),
            };

            let checker = WatchChecker::new(pb::WatchCreateRequest {
                key: key.into(),
                range_end: range_end.into(),
                filters,
                prev_kv: self.ctx.rng.one_in(2),
                progress_notify: !polls_progress && self.ctx.rng.one_in(2),
                fragment: self.ctx.rng.one_in(4),
                ..Default::default()
            });
            self.watchers.push(Watcher {
                checker,
                connection: None,
                progress: polls_progress.then(WatchProgressChecker::default),
            });
            self.ctx.schedule.push_after(2 * SECOND, Event::Watcher(index));
        }
    }

    /// Checks the responses that a watcher has received, or reconnects it if it has no stream.
    pub(crate) fn run_watcher(&mut self, index: usize) {
        let max_delay = if self.is_recovering || self.watchers[index].progress.is_some() {
            SECOND / 2
        } else {
            2 * SECOND
        };
        let delay = 20 * MS + self.ctx.rng.below(max_delay);
        self.ctx.schedule.push_after(delay, Event::Watcher(index));

        let watcher = &mut self.watchers[index];
        let Some(WatchConnection { node_id, incarnation, stream }) = watcher.connection else {
            return self.connect_watcher(index);
        };
        let node = self.nodes.get_mut(&node_id);
        let is_paused = node.as_ref().is_some_and(|node| node.faults.is_paused);
        let process = node.and_then(|node| node.process.as_mut());
        let Some(process) = process.filter(|process| process.incarnation == incarnation) else {
            watcher.connection = None;
            return;
        };
        if is_paused {
            // Some clients give up on a paused member.
            if self.ctx.rng.one_in(10) {
                self.ctx.log(|| format!("watcher {index} leaves {node_id}"));
                // Close the stream to free its memory, because the simulator does not evict
                // stalled clients.
                process.close_watch(stream);
                watcher.connection = None;
            }
            return;
        }

        for response in process.take_watch_responses(&mut self.ctx, stream) {
            self.ctx.log(|| format!("watcher {index} gets {response:?}"));
            let history = self.ctx.checkers.kv.history();
            let stream_state = watcher.checker.check_response(history, node_id, &response);
            if let (NO_WATCHER, Some(progress)) = (response.watch_id, &mut watcher.progress) {
                *progress = WatchProgressChecker::default();
            }
            // Later linearizable reads must return at least this revision.
            self.ctx.checkers.max_seen_revision =
                self.ctx.checkers.max_seen_revision.max(response.revision);
            self.ctx.stats.increment(match stream_state {
                WatchStreamState::Open => continue,
                WatchStreamState::Compacted => "watchers overtaken by compactions",
                WatchStreamState::Moved => "watch streams moved",
            });
            process.close_watch(stream);
            watcher.connection = None;
            return;
        }
        self.send_watcher_commands(index);
    }

    /// Lets a connected watcher request progress, be moved, or close its stream.
    fn send_watcher_commands(&mut self, index: usize) {
        let watcher = &mut self.watchers[index];
        let Some(WatchConnection { node_id, stream, .. }) = watcher.connection else { return };
        let node = self.nodes.get_mut(&node_id);
        let Some(process) = node.and_then(|node| node.process.as_mut()) else { return };

        if let Some(progress) = &mut watcher.progress {
            let member = &process.member;
            progress.check_not_overdue(member.handle.revision(), member.synced_watch_revision());
            let is_sent = process.send_watch_command(&mut self.ctx, stream, WatchCommand::Progress);
            if is_sent {
                progress.record_request();
                watcher.checker.record_progress_request();
            }
        }

        match self.ctx.rng.below(if watcher.progress.is_some() { 400 } else { 40 }) {
            0 | 1 => {
                let command = WatchCommand::Progress;
                let is_sent = process.send_watch_command(&mut self.ctx, stream, command);
                if is_sent {
                    watcher.checker.record_progress_request();
                }
            }
            // Do not reconnect during recovery, because that would mask a stuck stream.
            2 if !self.is_recovering => {
                process.close_watch(stream);
                watcher.connection = None;
            }
            3 if !self.is_recovering => {
                process.send_watch_command(&mut self.ctx, stream, WatchCommand::Move);
            }
            _ => {}
        }
    }

    /// Opens a watch stream on a random member, resuming at the watcher's next revision.
    fn connect_watcher(&mut self, index: usize) {
        let id = self.pick_random_node();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        if node.faults.may_be_damaged {
            return;
        }
        let Some(process) = &mut node.process else { return };

        let Watcher { checker, progress, .. } = &mut self.watchers[index];
        if let Some(progress) = progress {
            // Start at the current revision, because a watcher that is ahead of the member would
            // get no progress notification.
            checker.request.start_revision = 0;
            *progress = WatchProgressChecker::default();
            if self.ctx.plan.stallable_threads.contains(&PartName::Watch) && self.ctx.rng.one_in(2)
            {
                let part = PartName::Watch;
                let duration = self.ctx.random_delay(60 * SECOND);
                self.ctx.schedule_on_node(
                    0,
                    id,
                    ANY_INCARNATION,
                    NodeEvent::Stall { part, duration, is_slow: true },
                );
            }
        }

        let create_request = checker.begin_stream();
        self.ctx.stats.increment("watches begun");
        let incarnation = process.incarnation;
        let stream = process.open_watch(&mut self.ctx, create_request);
        self.watchers[index].connection =
            Some(WatchConnection { node_id: id, incarnation, stream });
    }
}
