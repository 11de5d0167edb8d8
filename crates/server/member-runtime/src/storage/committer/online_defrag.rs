//! Online defragmentation: shrinks the db file in passes, and paces them.
//!
//! The file is shrunk slowly in the background, and faster while a client waits for it
//! (`Defragment`). The backend moves one slice of pages with each commit. Requests do not wait,
//! because they are answered from the log and from views. A commit with a slice takes a few
//! milliseconds longer. If that leaves a client's file larger than etcd's, the file is rewritten.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_backend::bolt::{Goal, ShrinkProgress};
use mainstay_failpoints::{fail_point, fail_value};
use mainstay_types::DataDir;
use mainstay_types::format_bytes;
use mainstay_types::limits::DEFRAGMENTS_WAITING_MAX;

use super::defrag_schedule::{LASTING_FREE_PERCENT, STEADY_TIME, Schedule, Usage};
use super::{Committer, Failure};
use crate::hooks::Setting;
use crate::request::RequestError;
use crate::storage::committer_handle::{CommitQueue, ReplySender};

/// Bytes moved with a commit in the background. Ten slices a second are 10 MiB/s, a tenth of what a
/// slow disk writes. So the 200 MB in use of a 2 GB file are moved in half a minute.
const SLICE_BYTES: u64 = 1 << 20;
const SLICE_INTERVAL: Duration = Duration::from_millis(100);
/// Bytes moved with a commit while a client waits. The slices are smaller because the pauses are
/// shorter, and the log's syncs wait behind each slice.
const REQUESTED_SLICE_BYTES: u64 = 512 << 10;
/// Shortest pause after a slice while a client waits. The pause is at least as long as the slice
/// took, so that the log has half of the disk's time.
const REQUESTED_PAUSE: Duration = Duration::from_millis(5);
/// Percentage of the quota above which shrinking is urgent.
const NEAR_QUOTA_PERCENT: u64 = 80;
/// Free space left in the file: a tenth of the part in use.
const SLACK_DIVISOR: u64 = 10;
/// Free space left in the file for a client's request: a fiftieth of the part in use, enough for
/// the next commits.
const REQUESTED_SLACK_DIVISOR: u64 = 50;
const REQUESTED_SLACK_MIN: u64 = 64 << 10;
/// Most passes for a client's request. The first pass also makes the part in use smaller.
const REQUESTED_PASSES_MAX: u32 = 4;
/// Part of a file by which it may exceed a rewritten one after a client's request.
const EXCESS_DIVISOR: u64 = 10;
/// Time between two checks whether a snapshot that holds the end of the file is still read.
const READER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a client waits while such a snapshot is read. Then the file is rewritten.
const REQUESTED_WAIT_MAX: Duration = Duration::from_secs(5);

/// Time between two checks whether a requested defragmentation can begin.
const REQUEST_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Outcome of a turn.
pub(super) enum StepOutcome {
    /// Nothing was committed.
    NothingCommitted,
    /// The result of a commit.
    Committed(Result<(), Failure>),
}

/// A defragmentation that clients wait for.
struct DefragRequest {
    clients: Vec<ReplySender>,
    passes: u32,
    /// Bytes in use that a rewritten file would not need, as the first pass has estimated.
    sparse_bytes: u64,
}

/// A running attempt to shrink the file.
struct RunningDefrag {
    begun: Duration,
    /// Size and part in use at the beginning.
    before: (u64, u64),
    /// Size before the last pass.
    size: u64,
    waiting_since: Option<Duration>,
    /// Whether only the end of the file has to be cut off, as a commit or a crash left it. No page
    /// is moved then.
    only_truncates: bool,
    /// Whether a page could not be read. The pass then only cuts off the space it has gained.
    has_failed: bool,
    request: Option<DefragRequest>,
}

/// State of online defragmentation.
#[derive(Default)]
pub(crate) struct OnlineDefrag {
    running: Option<RunningDefrag>,
    /// When the next turn is due.
    pub(super) due: Option<Duration>,
    schedule: Schedule,
    /// Clients whose defragmentation has not begun, each with the compaction that it waits for.
    waiting: Vec<(i64, ReplySender)>,
    /// When these clients are checked next.
    pub(super) check_at: Option<Duration>,
}

impl OnlineDefrag {
    /// Queues a client's request. A running defragmentation does not serve it, because that one may
    /// have begun before the compaction.
    pub(super) fn queue(&mut self, compacted: i64, slot: ReplySender, now: Duration) {
        if self.waiting.len() < DEFRAGMENTS_WAITING_MAX {
            self.waiting.push((compacted, slot));
            self.check_at = Some(now);
        } else {
            // The client may have gone.
            let _ = slot.send(Err(RequestError::TooManyRequests));
        }
    }
}

impl Committer {
    /// Decides after a commit whether to begin.
    pub(super) fn schedule_defrag(&mut self) {
        if self.online_defrag.running.is_some() {
            return;
        }
        let now = self.clock.now();
        let size = self.backend.size();
        let in_use = self.backend.size_in_use();
        // The next commit reports an error.
        if matches!(
            self.backend.shrink_progress(),
            Ok(ShrinkProgress::Finishing | ShrinkProgress::Blocked)
        ) {
            let before = (size, in_use);
            let waiting_since = None;
            let asked = None;
            let work = RunningDefrag {
                begun: now,
                before,
                size,
                waiting_since,
                only_truncates: true,
                has_failed: false,
                request: asked,
            };
            (self.online_defrag.running, self.online_defrag.due) =
                (Some(work), Some(now + SLICE_INTERVAL));
            return;
        }
        let is_urgent = self.is_space_short();
        let defrag = &mut self.online_defrag;
        defrag.due = defrag.schedule.next_pass(now, Usage { size, in_use, is_urgent });
    }

    /// Returns whether writes are refused, or soon will be, unless the file shrinks.
    fn is_space_short(&self) -> bool {
        self.quota.is_some_and(|quota| self.backend.size() >= quota / 100 * NEAR_QUOTA_PERCENT)
            || (self.awaits_disarm)()
            || self.space.is_full()
    }

    /// Returns when the next turn is due. Unless a client waits or space is short, that is only
    /// beside rows that are to be committed: runbooks copy the db file of an idle member.
    pub(super) fn defrag_due(&self) -> Option<Duration> {
        let work = self.online_defrag.running.as_ref();
        self.online_defrag.due.filter(|_| {
            work.is_some_and(|work| work.request.is_some())
                || self.backend.pending_ops() > 0
                || self.is_space_short()
        })
    }

    /// Returns whether a turn is due. Unless a client waits, shrinking waits for the end of a
    /// compaction: pages that the compaction will rewrite need not be moved.
    pub(super) fn is_defrag_due(&mut self, commands: &CommitQueue) -> bool {
        let now = self.clock.now();
        let is_due = self.defrag_due().is_some_and(|due| due <= now);
        let work = self.online_defrag.running.as_ref();
        let waits = work.is_none_or(|work| work.request.is_none() && !work.only_truncates);
        if is_due && waits && commands.is_compacting() {
            self.online_defrag.due = Some(now + STEADY_TIME);
            return false;
        }
        is_due
    }

    /// Begins, continues or ends shrinking.
    pub(super) fn defrag_step(&mut self, commands: &CommitQueue) -> StepOutcome {
        let now = self.clock.now();
        if self.online_defrag.running.is_none() {
            self.online_defrag.schedule.pass_begins();
            let size = self.backend.size();
            let in_use = self.backend.size_in_use();
            mainstay_events::emit!(
                self.stats.cluster_events,
                Defragmentation,
                info,
                path = %self.db_path().display(),
                "current-db-size-bytes" = size,
                "current-db-size-in-use-bytes" = in_use,
                "releasing unused space"
            );
            return self.begin_pass(None).map_or_else(
                |f| StepOutcome::Committed(Err(f)),
                |()| StepOutcome::NothingCommitted,
            );
        }
        match self.backend.shrink_progress() {
            Err(error) => StepOutcome::Committed(Err(Failure::of_commit(error))),
            Ok(ShrinkProgress::Inactive) => self.pass_ended(),
            Ok(ShrinkProgress::Blocked) => {
                // The published view may be the snapshot that is still read.
                (self.publish_view)();
                self.wait_for_readers(now);
                StepOutcome::NothingCommitted
            }
            Ok(ShrinkProgress::Moving | ShrinkProgress::Finishing) => {
                StepOutcome::Committed(self.slice(commands, now))
            }
        }
    }

    /// Begins one defragmentation for all waiting clients whose compactions have ended.
    pub(super) fn begin_requested_defrag(&mut self, commands: &CommitQueue) -> Result<(), Failure> {
        let clients = self.take_ready_clients(commands);
        let waits = !self.online_defrag.waiting.is_empty();
        self.online_defrag.check_at = waits.then(|| self.clock.now() + REQUEST_CHECK_INTERVAL);
        commands.flags.defrag_waits.store(waits, Ordering::Release);
        if clients.is_empty() {
            return Ok(());
        }
        let committed = self.commit(commands);
        let failure = committed.as_ref().err().map(Failure::to_string);
        if let Some(text) = failure.or(fail_value!("defragOpenFileError")) {
            for slot in clients {
                // The client may have gone.
                let _ = slot.send(Err(RequestError::Storage(text.clone())));
            }
            return committed;
        }
        let size = self.backend.size();
        let in_use = self.backend.size_in_use();
        tracing::info!(
            path = %self.db_path().display(),
            "current-db-size-bytes" = size,
            "current-db-size" = format_bytes(size),
            "current-db-size-in-use-bytes" = in_use,
            "current-db-size-in-use" = format_bytes(in_use),
            "defragmenting"
        );
        fail_point!("defragBeforeCopy");
        self.stats.defrag_inflight.set(1);
        self.begin_pass(Some(DefragRequest { clients, passes: 1, sparse_bytes: 0 }))
    }

    fn take_ready_clients(&mut self, commands: &CommitQueue) -> Vec<ReplySender> {
        if self.online_defrag.running.as_ref().is_some_and(|work| work.request.is_some()) {
            return Vec::new();
        }
        // A compaction may wait for a db that cannot grow. The commit then tells the client so.
        let finished = match commands.is_compacting() && !self.space.is_db_full() {
            true => self.backend.meta().ok().and_then(|meta| meta.finished_compaction).unwrap_or(0),
            false => i64::MAX,
        };
        let ready =
            self.online_defrag.waiting.extract_if(.., |(compacted, _)| *compacted <= finished);
        ready.map(|(_, slot)| slot).collect()
    }

    /// Ends shrinking when the thread ends. Waiting clients get `Stopped`, because their channels
    /// are dropped.
    pub(super) fn stop_defrag(&mut self) {
        self.online_defrag = OnlineDefrag::default();
        self.stats.defrag_inflight.set(0);
    }

    fn db_path(&self) -> std::path::PathBuf {
        DataDir::from_snap_dir(&self.snap_dir).db
    }

    fn begin_pass(&mut self, asked: Option<DefragRequest>) -> Result<(), Failure> {
        let now = self.clock.now();
        let size = self.backend.size();
        let in_use = self.backend.size_in_use();
        let slack_min = self.hooks.tune(Setting::DefragSlackBytes, REQUESTED_SLACK_MIN);
        let goal = match &asked {
            None => Goal { bytes: in_use + in_use / SLACK_DIVISOR, pack: false },
            Some(asked) => Goal {
                bytes: in_use + (in_use / REQUESTED_SLACK_DIVISOR).max(slack_min),
                pack: asked.passes == 1,
            },
        };
        self.backend.shrink(goal).map_err(Failure::of_commit)?;
        let (begun, before) = match &self.online_defrag.running {
            Some(work) if asked.as_ref().is_some_and(|asked| asked.passes > 1) => {
                (work.begun, work.before)
            }
            _ => (now, (size, in_use)),
        };
        self.online_defrag.running = Some(RunningDefrag {
            begun,
            before,
            size,
            waiting_since: None,
            only_truncates: false,
            has_failed: false,
            request: asked,
        });
        self.online_defrag.due = Some(now);
        Ok(())
    }

    /// Commits pending rows, and moves pages with them.
    fn slice(&mut self, commands: &CommitQueue, now: Duration) -> Result<(), Failure> {
        let asked = self.online_defrag.running.as_ref().is_some_and(|work| work.request.is_some());
        let bytes = if asked { REQUESTED_SLICE_BYTES } else { SLICE_BYTES };
        let bytes = self.hooks.tune(Setting::DefragSliceBytes, bytes);
        let written = self.commit_moving(commands, bytes);
        let ended = self.clock.now();
        let due = match (&written, asked) {
            (Err(_), _) => ended + super::RETRY,
            (Ok(_), true) => ended + ended.saturating_sub(now).max(REQUESTED_PAUSE),
            (Ok(_), false) => (now + SLICE_INTERVAL).max(ended + ended.saturating_sub(now)),
        };
        self.online_defrag.due = Some(due);
        if let Some(work) = &mut self.online_defrag.running {
            work.waiting_since = None;
            if let Some(asked) = &mut work.request
                && let Some(rewritten) = self.backend.rewritten_size()
            {
                asked.sparse_bytes = self.backend.size_in_use().saturating_sub(rewritten);
            }
        }
        self.report_unreadable_page(ended);
        if written? == 0 {
            // Without new entries, nothing else publishes a view of the newest commit.
            (self.publish_view)();
        }
        Ok(())
    }

    /// Fails the clients' request at once if the last slice could not read a page. The end of the
    /// pass may wait for a snapshot.
    fn report_unreadable_page(&mut self, now: Duration) {
        let Some(error) = self.backend.take_shrink_error() else { return };
        mainstay_events::emit!(
            self.stats.cluster_events,
            Damage,
            error,
            error = %error,
            "a database page cannot be read; the file is not shrunk"
        );
        self.online_defrag.schedule.pass_failed(now);
        self.reply_to_clients(Err(RequestError::Storage(error.to_string())));
        if let Some(work) = &mut self.online_defrag.running {
            work.has_failed = true;
        }
    }

    /// Waits while a snapshot is read. After [`REQUESTED_WAIT_MAX`] the clients wait no longer.
    fn wait_for_readers(&mut self, now: Duration) {
        let Some(work) = &mut self.online_defrag.running else { return };
        self.online_defrag.due = Some(now + READER_CHECK_INTERVAL);
        let since = *work.waiting_since.get_or_insert(now);
        if work.request.is_some() && now >= since + REQUESTED_WAIT_MAX {
            self.finish_request();
        }
    }

    /// Ends a pass, after all movable pages were moved or a page could not be read.
    fn pass_ended(&mut self) -> StepOutcome {
        let now = self.clock.now();
        let Some(mut work) = self.online_defrag.running.take() else {
            return StepOutcome::NothingCommitted;
        };
        let size = self.backend.size();
        let in_use = self.backend.size_in_use();
        if work.has_failed {
            self.schedule_defrag();
            return StepOutcome::NothingCommitted;
        }
        let smaller = size + size / 16 < work.size;
        let loose =
            in_use + (in_use / REQUESTED_SLACK_DIVISOR * 2).max(2 * REQUESTED_SLACK_MIN) < size;
        if let Some(asked) = work.request.take_if(|asked| {
            loose && asked.passes < REQUESTED_PASSES_MAX && (smaller || asked.passes == 1)
        }) {
            let asked = DefragRequest { passes: asked.passes + 1, ..asked };
            self.online_defrag.running = Some(work);
            return self.begin_pass(Some(asked)).map_or_else(
                |f| StepOutcome::Committed(Err(f)),
                |()| StepOutcome::NothingCommitted,
            );
        }
        if work.request.is_none() && !work.only_truncates {
            mainstay_events::emit!(
                self.stats.cluster_events,
                Defragmentation,
                info,
                "current-db-size-bytes-diff" = size as i64 - work.before.0 as i64,
                "current-db-size-bytes" = size,
                "current-db-size-in-use-bytes" = in_use,
                took = ?now.saturating_sub(work.begun),
                "released unused space"
            );
        }
        match (work.only_truncates, smaller) {
            (true, _) => {}
            (false, true) => self.online_defrag.schedule.pass_gained(),
            (false, false) => self.online_defrag.schedule.pass_gained_little(now, work.before.1),
        }
        self.online_defrag.running = Some(work);
        self.finish_request();
        let size = self.backend.size();
        let in_use = self.backend.size_in_use();
        if smaller && size.saturating_sub(in_use) * 100 > size * LASTING_FREE_PERCENT {
            // Snapshots that were in the way are no longer read, or more space has become free
            // meanwhile.
            return self.begin_pass(None).map_or_else(
                |f| StepOutcome::Committed(Err(f)),
                |()| StepOutcome::NothingCommitted,
            );
        }
        self.online_defrag.running = None;
        self.schedule_defrag();
        StepOutcome::NothingCommitted
    }

    /// Ends a requested defragmentation. Passes neither join short holes nor fill leaves up, so a
    /// file that is still too large is rewritten, as etcd does. Commits wait meanwhile.
    fn finish_request(&mut self) {
        let running = self.online_defrag.running.as_ref();
        let Some(asked) = running.and_then(|work| work.request.as_ref()) else { return };
        let size = self.backend.size();
        let needed = self.backend.size_in_use().saturating_sub(asked.sparse_bytes);
        let slack = 4 * self.hooks.tune(Setting::DefragSlackBytes, REQUESTED_SLACK_MIN);
        let result = match size.saturating_sub(needed) > slack.max(size / EXCESS_DIVISOR) {
            true => self.rewrite(needed).map_err(|why| {
                let size = format_bytes(size);
                let needed = format_bytes(needed);
                let text = format!(
                    "the database occupies {size} although about {needed} would be enough: {why}"
                );
                tracing::warn!(error = text, "failed to defragment");
                RequestError::Storage(text)
            }),
            false => Ok(()),
        };
        self.reply_to_clients(result);
    }

    fn rewrite(&mut self, bytes: u64) -> Result<(), String> {
        let room = bytes + bytes / EXCESS_DIVISOR;
        if self.disk.fs_stats(&self.snap_dir).is_ok_and(|stats| stats.free < room) {
            return Err(format!("a copy needs {} of free disk space", format_bytes(room)));
        }
        self.backend.defragment().map_err(|error| error.to_string())?;
        // The published view keeps the old file.
        (self.publish_view)();
        Ok(())
    }

    /// Sends the result to the clients that wait for a defragmentation. Shrinking continues without
    /// them.
    fn reply_to_clients(&mut self, result: Result<(), RequestError>) {
        let Some(work) = &mut self.online_defrag.running else { return };
        let Some(asked) = work.request.take() else { return };
        let took = self.clock.now().saturating_sub(work.begun);
        let size = self.backend.size();
        let in_use = self.backend.size_in_use();
        let before = work.before;
        self.stats.defrag_inflight.set(0);
        let result = match fail_value!("defragdbFail") {
            Some(text) => Err(RequestError::Storage(text)),
            None => result,
        };
        if result.is_ok() {
            fail_point!("defragBeforeRename");
            self.stats.backend_defrag.observe(took);
            mainstay_events::emit!(
                self.stats.cluster_events,
                Defragmentation,
                info,
                path = %self.db_path().display(),
                "current-db-size-bytes-diff" = size as i64 - before.0 as i64,
                "current-db-size-bytes" = size,
                "current-db-size" = format_bytes(size),
                "current-db-size-in-use-bytes-diff" = in_use as i64 - before.1 as i64,
                "current-db-size-in-use-bytes" = in_use,
                "current-db-size-in-use" = format_bytes(in_use),
                took = ?took,
                "finished defragmenting directory"
            );
        }
        for slot in asked.clients {
            // The client may have gone.
            let _ = slot.send(result.clone());
        }
    }
}
