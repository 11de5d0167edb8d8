//! Online defragmentation: shrinks the database file while it is in use.
//!
//! In the background, a *pass* moves pages from the end of the file into free space, one batch with
//! each commit, and then truncates the file. A `Defragment` request *rewrites* the file instead,
//! in steps between commits, because sequential writes are much faster on most disks. If there is
//! no space for a copy, it runs passes first, and rewrites the file only if that remains too large.
//! Other requests are not blocked, because they only need the log and the views.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_backend::Backend;
use mainstay_backend::bolt::{ShrinkGoal, ShrinkProgress};
use mainstay_failpoints::{fail_point, fail_value};
use mainstay_types::DataDir;
use mainstay_types::format_bytes;
use mainstay_types::limits::{DEFRAGMENTS_WAITING_MAX, KEPT_LOG_FREE_BYTES_MIN};

use super::defrag_schedule::{DbUsage, DefragSchedule, LASTING_FREE_PERCENT, STEADY_TIME};
use super::{Committer, CommitterError};
use crate::hooks::Tunable;
use crate::request::RequestError;
use crate::storage::committer_handle::{CommitQueue, ReplySender};

/// Bytes moved per commit in the background. Ten batches per second make 10 MiB/s, a tenth of a
/// slow disk's throughput. A 2 GB file with 200 MB in use is shrunk in half a minute.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Bytes moved per commit while a client waits. These batches are smaller because they are more
/// frequent, and each one delays the log's syncs.
const REQUESTED_BATCH_BYTES: u64 = 512 << 10;
/// Minimum pause after moving a batch of pages while a client waits. The pause also lasts at least
/// as long as the batch took, which leaves half of the disk's time to the WAL.
const REQUESTED_PAUSE_MIN: Duration = Duration::from_millis(5);
/// Bytes copied in a step of a rewrite, for each second that a sync takes. A step delays the log, so
/// it is just large enough that its sync takes a fifth of the time, on a disk with 125 MB/s.
const REWRITE_BYTES_PER_SYNC_SECOND: f64 = 500e6;
const REWRITE_STEP_BYTES_MIN: u64 = 2 << 20;
const REWRITE_STEP_BYTES_MAX: u64 = 64 << 20;
/// Pause after each step of a rewrite, in which the log has the disk to itself.
const REWRITE_PAUSE: Duration = Duration::from_millis(1);
/// Percentage of the quota above which shrinking is urgent.
const NEAR_QUOTA_PERCENT: u64 = 80;
/// A background pass leaves a tenth of the size in use as free space in the file.
const SLACK_DIVISOR: u64 = 10;
/// A requested pass leaves a fiftieth of the size in use free, enough for the next few commits.
const REQUESTED_SLACK_DIVISOR: u64 = 50;
/// Minimum free space that a requested pass leaves in the file, in bytes.
const REQUESTED_SLACK_MIN: u64 = 64 << 10;
/// Maximum number of passes per request. The first pass also packs pages, reducing the size in use.
const REQUESTED_PASSES_MAX: u32 = 4;
/// After a requested defragmentation, the file is rewritten if more than a tenth of it is wasted.
const EXCESS_DIVISOR: u64 = 10;
/// Polling interval while a reader pins pages at the end of the file.
const READER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a client waits for a reader to release its pages before the file is rewritten instead.
const REQUESTED_WAIT_MAX: Duration = Duration::from_secs(5);

/// Polling interval while a requested defragmentation is waiting to begin.
const REQUEST_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Outcome of one step of the committer.
pub(super) enum CommitterStepOutcome {
    /// No commit was attempted.
    NothingCommitted,
    /// A commit was attempted, or the step failed.
    Committed(Result<(), CommitterError>),
}

impl CommitterStepOutcome {
    /// Converts the result of a step that commits nothing. An error is handled as a failed commit.
    fn without_commit(result: Result<(), CommitterError>) -> CommitterStepOutcome {
        match result {
            Ok(()) => CommitterStepOutcome::NothingCommitted,
            Err(error) => CommitterStepOutcome::Committed(Err(error)),
        }
    }
}

/// A client whose defragmentation has not started.
struct WaitingDefragClient {
    /// The revision of the compaction that must finish first.
    compact_revision: i64,
    reply_sender: ReplySender,
}

/// A defragmentation that clients wait for.
struct DefragRequest {
    clients: Vec<ReplySender>,
    pass_count: u32,
    /// Free disk space below which a rewrite gives way to passes. Zero once those have begun.
    free_bytes_min: u64,
    /// When the next rows are copied, if the file is being rewritten.
    next_rewrite_step_at: Option<Duration>,
    /// Bytes in use that rewriting the file would save, as estimated by the first pass.
    rewrite_savings_bytes: u64,
}

/// A running attempt to shrink the file.
struct RunningDefrag {
    start: Duration,
    /// File size at `start`, in bytes.
    initial_size: u64,
    /// Size in use at `start`, in bytes.
    initial_size_in_use: u64,
    /// File size at the start of the current pass, in bytes.
    size_before_pass: u64,
    /// When a reader began to block the pass.
    blocked_since: Option<Duration>,
    /// Whether this pass moves no pages, and only truncates free space that a commit or a crash
    /// left at the end of the file.
    only_truncates: bool,
    /// Whether a page could not be read. The pass then only truncates the space freed so far.
    has_failed: bool,
    request: Option<DefragRequest>,
}

impl RunningDefrag {
    fn new(backend: &Backend, now: Duration, request: Option<DefragRequest>) -> RunningDefrag {
        RunningDefrag {
            start: now,
            initial_size: backend.size(),
            initial_size_in_use: backend.size_in_use(),
            size_before_pass: backend.size(),
            blocked_since: None,
            only_truncates: false,
            has_failed: false,
            request,
        }
    }
}

/// State of online defragmentation.
#[derive(Default)]
pub(crate) struct OnlineDefrag {
    running: Option<RunningDefrag>,
    /// When the next defragmentation step is due.
    pub(super) due: Option<Duration>,
    schedule: DefragSchedule,
    waiting_clients: Vec<WaitingDefragClient>,
    /// When to check again whether `waiting_clients` can be served.
    next_client_check: Option<Duration>,
}

impl OnlineDefrag {
    pub(super) fn next_rewrite_step_at(&self) -> Option<Duration> {
        self.running.as_ref()?.request.as_ref()?.next_rewrite_step_at
    }

    /// Returns when to check whether the defragmentation of waiting clients can begin.
    pub(super) fn next_client_check(&self) -> Option<Duration> {
        self.next_client_check.filter(|_| !self.is_rewriting())
    }

    fn is_rewriting(&self) -> bool {
        self.next_rewrite_step_at().is_some()
    }

    fn request_mut(&mut self) -> Option<&mut DefragRequest> {
        self.running.as_mut()?.request.as_mut()
    }

    /// Queues a client's request. It cannot join a running defragmentation, which may have started
    /// before the compaction at `compact_revision`.
    pub(super) fn queue(
        &mut self,
        compact_revision: i64,
        reply_sender: ReplySender,
        now: Duration,
    ) {
        if self.waiting_clients.len() < DEFRAGMENTS_WAITING_MAX {
            self.waiting_clients.push(WaitingDefragClient { compact_revision, reply_sender });
            self.next_client_check = Some(now);
        } else {
            // The client may have disconnected.
            let _ = reply_sender.send(Err(RequestError::TooManyRequests));
        }
    }
}

impl Committer {
    /// Schedules the next background pass based on the current sizes. Called after each commit.
    pub(super) fn schedule_defrag(&mut self) {
        if self.online_defrag.running.is_some() {
            return;
        }

        let now = self.clock.now();
        let size = self.backend.size();
        let size_in_use = self.backend.size_in_use();
        // An error can be ignored here, because the next commit reports it.
        if matches!(
            self.backend.shrink_progress(),
            Ok(ShrinkProgress::Finishing | ShrinkProgress::Blocked)
        ) {
            let defrag = RunningDefrag::new(&self.backend, now, None);
            self.online_defrag.running = Some(RunningDefrag { only_truncates: true, ..defrag });
            self.online_defrag.due = Some(now + BATCH_INTERVAL);
            return;
        }

        let is_urgent = self.is_low_on_space();
        let defrag = &mut self.online_defrag;
        defrag.due = defrag.schedule.next_pass_time(now, DbUsage { size, size_in_use, is_urgent });
    }

    /// Returns whether writes are refused, or soon will be, unless the file shrinks.
    fn is_low_on_space(&self) -> bool {
        self.quota.is_some_and(|quota| self.backend.size() >= quota / 100 * NEAR_QUOTA_PERCENT)
            || (self.can_auto_disarm_alarm)()
            || self.space.is_full()
    }

    /// Returns when the next defragmentation step is due.
    ///
    /// Unless a client is waiting or space is short, steps only run while rows are pending. The
    /// file of an idle member must not change, because some runbooks copy it.
    pub(super) fn next_defrag_step_at(&self) -> Option<Duration> {
        let defrag = self.online_defrag.running.as_ref();
        self.online_defrag.due.filter(|_| {
            defrag.is_some_and(|defrag| defrag.request.is_some())
                || self.backend.pending_ops() > 0
                || self.is_low_on_space()
        })
    }

    /// Returns whether a step is due. A background pass is postponed during a compaction, because
    /// pages that the compaction will rewrite need not be moved.
    pub(super) fn is_defrag_due(&mut self, commands: &CommitQueue) -> bool {
        let now = self.clock.now();
        let is_step_due = self.next_defrag_step_at().is_some_and(|due| due <= now);
        let defrag = self.online_defrag.running.as_ref();
        let yields_to_compaction =
            defrag.is_none_or(|defrag| defrag.request.is_none() && !defrag.only_truncates);
        if is_step_due && yields_to_compaction && commands.is_compacting() {
            self.online_defrag.due = Some(now + STEADY_TIME);
            return false;
        }
        is_step_due
    }

    /// Starts, continues or finishes a defragmentation pass.
    pub(super) fn run_defrag_step(&mut self, commands: &CommitQueue) -> CommitterStepOutcome {
        let now = self.clock.now();
        if self.online_defrag.running.is_none() {
            self.online_defrag.schedule.record_pass_start();
            let size = self.backend.size();
            let size_in_use = self.backend.size_in_use();
            mainstay_events::emit!(
                self.stats.cluster_events,
                Defragmentation,
                info,
                path = %self.db_path().display(),
                "current-db-size-bytes" = size,
                "current-db-size-in-use-bytes" = size_in_use,
                "releasing unused space"
            );
            return CommitterStepOutcome::without_commit(self.begin_defrag_pass(None));
        }

        match self.backend.shrink_progress() {
            Err(error) => CommitterStepOutcome::Committed(Err(CommitterError::from_backend(error))),
            Ok(ShrinkProgress::Inactive) => self.finish_defrag_pass(),
            Ok(ShrinkProgress::Blocked) => {
                // The published view may be what pins the pages, so replace it.
                (self.publish_view)();
                self.wait_for_readers(now);
                CommitterStepOutcome::NothingCommitted
            }
            Ok(ShrinkProgress::Moving | ShrinkProgress::Finishing) => {
                CommitterStepOutcome::Committed(self.commit_defrag_batch(commands, now))
            }
        }
    }

    /// Starts one defragmentation for all waiting clients whose compactions have finished.
    pub(super) fn begin_requested_defrag(
        &mut self,
        commands: &CommitQueue,
    ) -> Result<(), CommitterError> {
        let clients = self.take_ready_clients(commands);
        let has_waiting_clients = !self.online_defrag.waiting_clients.is_empty();
        self.online_defrag.next_client_check =
            has_waiting_clients.then(|| self.clock.now() + REQUEST_CHECK_INTERVAL);
        commands.flags.has_waiting_defrag.store(has_waiting_clients, Ordering::Release);
        if clients.is_empty() {
            return Ok(());
        }

        let commit_result = self.commit(commands);
        let commit_error = commit_result.as_ref().err().map(CommitterError::to_string);
        if let Some(message) = commit_error.or(fail_value!("defragOpenFileError")) {
            for reply_sender in clients {
                // The client may have disconnected.
                let _ = reply_sender.send(Err(RequestError::Storage(message.clone())));
            }
            return commit_result;
        }

        let size = self.backend.size();
        let size_in_use = self.backend.size_in_use();
        tracing::info!(
            path = %self.db_path().display(),
            "current-db-size-bytes" = size,
            "current-db-size" = format_bytes(size),
            "current-db-size-in-use-bytes" = size_in_use,
            "current-db-size-in-use" = format_bytes(size_in_use),
            "defragmenting"
        );

        self.stats.defrag_inflight.set(1);
        let spare_bytes = self.hooks.tune(Tunable::DefragSpareBytes, KEPT_LOG_FREE_BYTES_MIN);
        let request = DefragRequest {
            clients,
            pass_count: 0,
            free_bytes_min: spare_bytes / 2,
            next_rewrite_step_at: None,
            rewrite_savings_bytes: 0,
        };
        let defrag = RunningDefrag::new(&self.backend, self.clock.now(), Some(request));
        self.online_defrag.running = Some(defrag);

        // A copy must leave space for the log. On tmpfs, it would take memory.
        let has_space = self.disk.fs_stats(&self.snap_dir).is_ok_and(|stats| {
            !stats.is_in_memory && stats.free >= copy_bytes(size_in_use).saturating_add(spare_bytes)
        });
        if has_space {
            self.start_rewrite().or_else(|reason| self.handle_failed_rewrite(&reason))
        } else {
            self.begin_first_requested_pass()
        }
    }

    fn begin_first_requested_pass(&mut self) -> Result<(), CommitterError> {
        fail_point!("defragBeforeCopy");
        let request = self.online_defrag.running.as_mut().and_then(|defrag| defrag.request.take());
        let request = request.map(|request| DefragRequest {
            pass_count: 1,
            free_bytes_min: 0,
            next_rewrite_step_at: None,
            ..request
        });
        self.begin_defrag_pass(request)
    }

    fn take_ready_clients(&mut self, commands: &CommitQueue) -> Vec<ReplySender> {
        if self.online_defrag.running.as_ref().is_some_and(|defrag| defrag.request.is_some()) {
            return Vec::new();
        }

        // A compaction may be stuck on a full disk. In that case, release all clients, so that the
        // failing commit gives them an error.
        let finished_revision = if commands.is_compacting() && !self.space.is_db_full() {
            self.backend.meta().ok().and_then(|meta| meta.finished_compaction).unwrap_or(0)
        } else {
            i64::MAX
        };
        self.online_defrag
            .waiting_clients
            .extract_if(.., |client| client.compact_revision <= finished_revision)
            .map(|client| client.reply_sender)
            .collect()
    }

    /// Abandons defragmentation at shutdown. Waiting clients get `Stopped`, because their channels
    /// are dropped.
    pub(super) fn stop_defrag(&mut self) {
        if self.online_defrag.is_rewriting() {
            self.backend.cancel_rewrite();
        }
        self.online_defrag = OnlineDefrag::default();
        self.stats.defrag_inflight.set(0);
    }

    fn db_path(&self) -> std::path::PathBuf {
        DataDir::from_snap_dir(&self.snap_dir).db
    }

    fn begin_defrag_pass(&mut self, request: Option<DefragRequest>) -> Result<(), CommitterError> {
        let now = self.clock.now();
        let size_in_use = self.backend.size_in_use();

        let min_free_bytes = self.hooks.tune(Tunable::DefragSlackBytes, REQUESTED_SLACK_MIN);
        let goal = match &request {
            None => {
                ShrinkGoal { bytes: size_in_use + size_in_use / SLACK_DIVISOR, pack_leaves: false }
            }
            Some(request) => ShrinkGoal {
                bytes: size_in_use + (size_in_use / REQUESTED_SLACK_DIVISOR).max(min_free_bytes),
                pack_leaves: request.pass_count == 1,
            },
        };
        self.backend.start_shrinking(goal).map_err(CommitterError::from_backend)?;

        let mut defrag = RunningDefrag::new(&self.backend, now, request);
        // All passes of one request are reported as a single defragmentation.
        if defrag.request.is_some()
            && let Some(previous_pass) = &self.online_defrag.running
        {
            defrag.start = previous_pass.start;
            defrag.initial_size = previous_pass.initial_size;
            defrag.initial_size_in_use = previous_pass.initial_size_in_use;
        }

        self.online_defrag.running = Some(defrag);
        self.online_defrag.due = Some(now);
        Ok(())
    }

    /// Commits pending rows together with one batch of moved pages, and schedules the next batch.
    fn commit_defrag_batch(
        &mut self,
        commands: &CommitQueue,
        now: Duration,
    ) -> Result<(), CommitterError> {
        let is_client_waiting =
            self.online_defrag.running.as_ref().is_some_and(|defrag| defrag.request.is_some());
        let default_batch_bytes =
            if is_client_waiting { REQUESTED_BATCH_BYTES } else { BATCH_BYTES };
        let batch_bytes = self.hooks.tune(Tunable::DefragSliceBytes, default_batch_bytes);
        let commit_result = self.commit_and_move_pages(commands, batch_bytes);

        let end = self.clock.now();
        let elapsed = end.saturating_sub(now);
        let next_step_at = if commit_result.is_err() {
            end + super::FULL_DISK_RETRY_INTERVAL
        } else if is_client_waiting {
            end + elapsed.max(REQUESTED_PAUSE_MIN)
        } else {
            (now + BATCH_INTERVAL).max(end + elapsed)
        };
        self.online_defrag.due = Some(next_step_at);

        if let Some(defrag) = &mut self.online_defrag.running {
            defrag.blocked_since = None;
            if let Some(request) = &mut defrag.request
                && let Some(rewritten_size) = self.backend.estimated_defragmented_size()
            {
                request.rewrite_savings_bytes =
                    self.backend.size_in_use().saturating_sub(rewritten_size);
            }
        }
        self.report_unreadable_page(end);

        let committed_ops = commit_result?;
        if committed_ops == 0 {
            // Without new entries, nothing else publishes a view of the newest commit.
            (self.publish_view)();
        }
        Ok(())
    }

    /// Fails the clients' request if the last batch could not read a page. This does not wait for
    /// the end of the pass, which a reader may block.
    fn report_unreadable_page(&mut self, now: Duration) {
        let Some(error) = self.backend.take_shrink_error() else { return };
        mainstay_events::emit!(
            self.stats.cluster_events,
            Damage,
            error,
            error = %error,
            "a database page cannot be read; the file is not shrunk"
        );

        self.online_defrag.schedule.record_failed_pass(now);
        self.reply_to_clients(Err(RequestError::Storage(error.to_string())));
        if let Some(defrag) = &mut self.online_defrag.running {
            defrag.has_failed = true;
        }
    }

    /// Schedules another check for blocking readers. After [`REQUESTED_WAIT_MAX`], finishes the
    /// clients' request without waiting for the readers any longer.
    fn wait_for_readers(&mut self, now: Duration) {
        let Some(defrag) = &mut self.online_defrag.running else { return };
        self.online_defrag.due = Some(now + READER_CHECK_INTERVAL);
        let blocked_since = *defrag.blocked_since.get_or_insert(now);
        if defrag.request.is_some() && now >= blocked_since + REQUESTED_WAIT_MAX {
            self.finish_defrag_request();
        }
    }

    /// Finishes a pass that has moved all movable pages or failed. Starts another if worthwhile.
    fn finish_defrag_pass(&mut self) -> CommitterStepOutcome {
        let now = self.clock.now();
        let Some(mut defrag) = self.online_defrag.running.take() else {
            return CommitterStepOutcome::NothingCommitted;
        };
        let size = self.backend.size();
        let size_in_use = self.backend.size_in_use();
        if defrag.has_failed {
            self.schedule_defrag();
            return CommitterStepOutcome::NothingCommitted;
        }

        let has_shrunk = size + size / 16 < defrag.size_before_pass;
        let max_free_bytes =
            (size_in_use / REQUESTED_SLACK_DIVISOR * 2).max(2 * REQUESTED_SLACK_MIN);
        let has_excess_space = size_in_use + max_free_bytes < size;
        let needs_another_pass = |request: &mut DefragRequest| {
            has_excess_space
                && request.pass_count < REQUESTED_PASSES_MAX
                && (has_shrunk || request.pass_count == 1)
        };
        if let Some(mut request) = defrag.request.take_if(needs_another_pass) {
            request.pass_count += 1;
            self.online_defrag.running = Some(defrag);
            return CommitterStepOutcome::without_commit(self.begin_defrag_pass(Some(request)));
        }

        if defrag.request.is_none() && !defrag.only_truncates {
            mainstay_events::emit!(
                self.stats.cluster_events,
                Defragmentation,
                info,
                "current-db-size-bytes-diff" = size as i64 - defrag.initial_size as i64,
                "current-db-size-bytes" = size,
                "current-db-size-in-use-bytes" = size_in_use,
                took = ?now.saturating_sub(defrag.start),
                "released unused space"
            );
        }

        if !defrag.only_truncates {
            if has_shrunk {
                self.online_defrag.schedule.record_effective_pass();
            } else {
                self.online_defrag
                    .schedule
                    .record_ineffective_pass(now, defrag.initial_size_in_use);
            }
        }

        self.online_defrag.running = Some(defrag);
        self.finish_defrag_request();
        if self.online_defrag.is_rewriting() {
            return CommitterStepOutcome::NothingCommitted;
        }

        if has_shrunk && size.saturating_sub(size_in_use) * 100 > size * LASTING_FREE_PERCENT {
            // Run again: readers have released their pages, or more space was freed meanwhile.
            return CommitterStepOutcome::without_commit(self.begin_defrag_pass(None));
        }

        self.online_defrag.running = None;
        self.schedule_defrag();
        CommitterStepOutcome::NothingCommitted
    }

    /// Replies to the clients after the last pass, or starts a rewrite.
    ///
    /// Passes neither merge short runs of free pages nor fill leaves completely, so a file that is
    /// still too large is rewritten, as in etcd.
    fn finish_defrag_request(&mut self) {
        let defrag = self.online_defrag.running.as_ref();
        let Some(request) = defrag.and_then(|defrag| defrag.request.as_ref()) else { return };

        let size = self.backend.size();
        let needed_bytes = self.backend.size_in_use().saturating_sub(request.rewrite_savings_bytes);
        let min_excess_bytes = 4 * self.hooks.tune(Tunable::DefragSlackBytes, REQUESTED_SLACK_MIN);
        let excess_bytes = size.saturating_sub(needed_bytes);
        if excess_bytes <= min_excess_bytes.max(size / EXCESS_DIVISOR) {
            fail_point!("defragBeforeRename");
            self.reply_to_clients(Ok(()));
            return;
        }

        let required_bytes = copy_bytes(needed_bytes);
        let lacks_space =
            self.disk.fs_stats(&self.snap_dir).is_ok_and(|stats| stats.free < required_bytes);
        let result = if lacks_space {
            Err(format!("a copy needs {} of free disk space", format_bytes(required_bytes)))
        } else {
            self.start_rewrite()
        };
        if let Err(reason) = result {
            self.fail_defrag_request(format!(
                "the database occupies {} although about {} would be enough: {reason}",
                format_bytes(size),
                format_bytes(needed_bytes)
            ));
        }
    }

    fn start_rewrite(&mut self) -> Result<(), String> {
        self.backend.start_rewrite().map_err(|error| error.to_string())?;
        self.online_defrag.due = None;
        self.schedule_rewrite_step();
        Ok(())
    }

    fn schedule_rewrite_step(&mut self) {
        let request = self.online_defrag.request_mut().expect("only requests cause a rewrite");
        request.next_rewrite_step_at = Some(self.clock.now() + REWRITE_PAUSE);
    }

    /// Copies the next rows, if the file is being rewritten and a step is due.
    pub(super) fn run_rewrite_step(&mut self) -> Result<(), CommitterError> {
        if self.online_defrag.next_rewrite_step_at().is_none_or(|due| due > self.clock.now()) {
            return Ok(());
        }

        let free_bytes_min =
            self.online_defrag.request_mut().map_or(0, |request| request.free_bytes_min);
        if self.disk.fs_stats(&self.snap_dir).is_ok_and(|stats| stats.free < free_bytes_min) {
            self.backend.cancel_rewrite();
            return self.handle_failed_rewrite("the log needs the remaining disk space");
        }

        let sync_secs = self.stats.wal_fsync.median_lower_bound();
        let step_bytes = ((sync_secs * REWRITE_BYTES_PER_SYNC_SECOND) as u64)
            .clamp(REWRITE_STEP_BYTES_MIN, REWRITE_STEP_BYTES_MAX);
        match self.backend.advance_rewrite(self.hooks.tune(Tunable::DefragSliceBytes, step_bytes)) {
            Ok(false) => self.schedule_rewrite_step(),
            Ok(true) => {
                // Replace the published view, which would keep the old file open.
                (self.publish_view)();
                self.reply_to_clients(Ok(()));
                self.online_defrag.running = None;
            }
            Err(error) => self.handle_failed_rewrite(&error.to_string())?,
        }
        Ok(())
    }

    /// Continues with passes, unless they have already run. A disk quota, for example, can prevent
    /// a copy although the file system has space.
    fn handle_failed_rewrite(&mut self, reason: &str) -> Result<(), CommitterError> {
        if self.online_defrag.request_mut().is_some_and(|request| request.pass_count == 0) {
            tracing::warn!(error = reason, "failed to copy the database; shrinking it in place");
            return self.begin_first_requested_pass();
        }

        self.fail_defrag_request(reason.to_owned());
        self.online_defrag.running = None;
        Ok(())
    }

    fn fail_defrag_request(&mut self, message: String) {
        tracing::warn!(error = message, "failed to defragment");
        self.reply_to_clients(Err(RequestError::Storage(message)));
    }

    /// Sends the result to the clients that wait for a defragmentation. Shrinking continues without
    /// them.
    fn reply_to_clients(&mut self, result: Result<(), RequestError>) {
        let Some(defrag) = &mut self.online_defrag.running else { return };
        let Some(request) = defrag.request.take() else { return };
        let RunningDefrag { start, initial_size, initial_size_in_use, .. } = *defrag;

        let elapsed = self.clock.now().saturating_sub(start);
        let size = self.backend.size();
        let size_in_use = self.backend.size_in_use();
        self.stats.defrag_inflight.set(0);

        let result = match fail_value!("defragdbFail") {
            Some(message) => Err(RequestError::Storage(message)),
            None => result,
        };
        if result.is_ok() {
            self.stats.backend_defrag.observe(elapsed);
            mainstay_events::emit!(
                self.stats.cluster_events,
                Defragmentation,
                info,
                path = %self.db_path().display(),
                "current-db-size-bytes-diff" = size as i64 - initial_size as i64,
                "current-db-size-bytes" = size,
                "current-db-size" = format_bytes(size),
                "current-db-size-in-use-bytes-diff" =
                    size_in_use as i64 - initial_size_in_use as i64,
                "current-db-size-in-use-bytes" = size_in_use,
                "current-db-size-in-use" = format_bytes(size_in_use),
                took = ?elapsed,
                "finished defragmenting directory"
            );
        }

        for reply_sender in request.clients {
            // The client may have disconnected.
            let _ = reply_sender.send(result.clone());
        }
    }
}

/// Returns the disk space for a copy of `used_bytes`, including the space that is preallocated.
fn copy_bytes(used_bytes: u64) -> u64 {
    used_bytes + used_bytes / EXCESS_DIVISOR
}
