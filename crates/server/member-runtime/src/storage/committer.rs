//! Committer thread: writes applied changes to the db file, asynchronously.
//!
//! The log is the only synchronous write of a request. The committer commits pending rows after
//! `--backend-batch-interval`, or sooner when `--backend-batch-limit` operations or many bytes
//! are pending, or later after many [small commits](small_commits). The thread also takes the
//! snapshots that let log segments be removed, shrinks the db file, and reads what a slow follower
//! needs: the db, or entries of the log files.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_apply::CommittedState;
use mainstay_backend::{Backend, BackendError};
use mainstay_env::{Clock, Disk};
use mainstay_raft::Snapshot;
use mainstay_types::MemberId;
use mainstay_wal::{SnapshotMark, WalError, snap};

use crate::consensus::events::MemberEvent;
use crate::hooks::{Hooks, Step};
use crate::peers::transport::{DbCopy, DbExport};
use crate::request::RequestError;
use crate::stats::Stats;
use crate::storage::committer_handle::{
    BatchLimit, CommitCommand, CommitQueue, ExportSender, ReplySender, SnapshotRequest,
};
use crate::storage::log_thread::LogHandle;
use crate::storage::space_monitor::{DiskUser, SpaceMonitor};
use crate::threads::part::{NextTurn, Part, earliest};
use crate::threads::queue::Inbox;
use crate::threads::stop::StopSignal;

mod defrag_schedule;
mod online_defrag;
mod small_commits;

pub(crate) use online_defrag::OnlineDefrag;
use online_defrag::StepOutcome;
pub(crate) use small_commits::SmallCommits;

/// Reports an event to the consensus thread.
pub(crate) type Notify = Arc<dyn Fn(MemberEvent) + Send + Sync>;

/// Time between two attempts to write to a full disk.
const RETRY: Duration = Duration::from_secs(1);
/// Time between two attempts to store the page checksums. A failed one takes the last blocks of a full
/// disk for a moment.
const CHECKSUMS_RETRY: Duration = Duration::from_secs(2);

/// State of the committer thread.
pub(crate) struct Committer {
    pub(crate) backend: Backend,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) snap_dir: PathBuf,
    pub(crate) max_snapshots: usize,
    pub(crate) interval: Duration,
    pub(crate) small_commits: SmallCommits,
    pub(crate) limit: BatchLimit,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) log: LogHandle,
    pub(crate) notify: Notify,
    pub(crate) stats: Arc<Stats>,
    pub(crate) stop: StopSignal,
    pub(crate) hooks: Arc<dyn Hooks>,
    pub(crate) space: SpaceMonitor,
    /// Time of the next attempt to store the page checksums, after a failure.
    pub(crate) checksums_due: Option<Duration>,
    /// Requested snapshot that is not on the disk yet.
    pub(crate) requested_snapshot: Option<SnapshotRequest>,
    /// Publishes the newest view again, so that older views hold no page of the file.
    pub(crate) publish_view: Arc<dyn Fn() + Send + Sync>,
    pub(crate) online_defrag: OnlineDefrag,
    /// The quota in bytes; `None` means no quota.
    pub(crate) quota: Option<u64>,
    /// Returns whether a NOSPACE alarm waits for the db to shrink (`--quota-auto-disarm-percent`).
    pub(crate) awaits_disarm: Box<dyn Fn() -> bool + Send>,
}

/// The part of the committer thread.
pub(crate) struct CommitPart {
    committer: Committer,
    commands: CommitQueue,
    /// When pending rows are committed.
    due: Option<Duration>,
}

impl Part for CommitPart {
    fn turn(&mut self) -> NextTurn {
        let CommitPart { committer, commands, due } = self;
        let outcome = match commands.try_recv() {
            Some(CommitCommand::Stop) => {
                committer.end(commands);
                return NextTurn::Never;
            }
            command => committer.execute(command, commands, due),
        };
        match outcome {
            // Pending rows keep their due time.
            StepOutcome::NothingCommitted => {}
            StepOutcome::Committed(Ok(())) => {
                committer.schedule_defrag();
                committer.space.set_db_full(false);
                *due = None;
            }
            StepOutcome::Committed(Err(Failure::DiskFull(error))) => {
                if committer.space.set_db_full(true) {
                    mainstay_events::emit!(
                        committer.stats.cluster_events,
                        Disk,
                        warn,
                        error = %error,
                        "no space on the disk; the uncommitted rows are safe in the log"
                    );
                }
                // If the reserve file was given up, the commit is retried at once.
                let rest = !committer.space.release_reserve(DiskUser::Db);
                *due = Some(committer.clock.now() + if rest { RETRY } else { Duration::ZERO });
            }
            StepOutcome::Committed(Err(Failure::Fatal { what, error })) => {
                tracing::error!(%error, "{what}");
                committer.stop.fail(format!("{what}: {error}"));
                return NextTurn::Never;
            }
        }
        committer.keep_checksums();
        let defrag = earliest(committer.defrag_due(), committer.online_defrag.check_at);
        let chores = earliest(committer.checksums_due, defrag);
        NextTurn::OnInput(earliest(*due, chores))
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.commands.queue
    }
}

impl Committer {
    /// Returns the part that runs this committer.
    pub(crate) fn into_part(mut self, commands: CommitQueue) -> CommitPart {
        self.schedule_defrag();
        CommitPart { committer: self, commands, due: None }
    }

    /// Executes a command, or without one the work that is due.
    fn execute(
        &mut self,
        command: Option<CommitCommand>,
        commands: &CommitQueue,
        due: &mut Option<Duration>,
    ) -> StepOutcome {
        let now = self.clock.now();
        let result = match command {
            Some(CommitCommand::RowsPending) => {
                due.get_or_insert(now + self.interval);
                // A commit may have taken the rows since. The applier must report the next ones,
                // because it waits for their commit.
                commands.flags.notified_full.store(false, Ordering::SeqCst);
                if !self.limit.is_reached(&self.backend, &commands.flags) || self.space.is_db_full()
                {
                    return StepOutcome::NothingCommitted;
                }
                self.commit(commands)
            }
            Some(CommitCommand::Commit(slot)) => reply(slot, self.commit(commands)),
            Some(CommitCommand::Defragment(compacted, slot)) => {
                self.online_defrag.queue(compacted, slot, now);
                return StepOutcome::NothingCommitted;
            }
            Some(CommitCommand::Snapshot(state)) => {
                self.requested_snapshot = Some(state);
                Ok(())
            }
            Some(CommitCommand::SnapshotFor(to)) => self.snapshot_for(commands, to),
            Some(CommitCommand::ExportDb(slot)) => self.export_db(commands, slot),
            None if self.online_defrag.check_at.is_some_and(|due| due <= now) => {
                match self.begin_requested_defrag(commands) {
                    Ok(()) => return StepOutcome::NothingCommitted,
                    failed => failed,
                }
            }
            None if self.is_defrag_due(commands) => match self.defrag_step(commands) {
                StepOutcome::Committed(done) => done,
                nothing => return nothing,
            },
            None if due.is_some_and(|due| due <= now) => {
                if self.postpones_commit(now) {
                    *due = Some(now + self.interval);
                    return StepOutcome::NothingCommitted;
                }
                self.commit(commands)
            }
            Some(CommitCommand::Stop) | None => return StepOutcome::NothingCommitted,
        };
        // A snapshot that found the disk full follows the next commit.
        StepOutcome::Committed(result.and_then(|()| self.snapshot(commands)))
    }

    /// Returns whether the commit that is due has to wait, because it is small.
    fn postpones_commit(&mut self, now: Duration) -> bool {
        !self.space.is_db_full() && !self.small_commits.allow(now, self.backend.pending_bytes())
    }

    /// Reports a failure to store the page checksums, and tries again when that is due. A start
    /// without them takes a damaged page for intact.
    fn keep_checksums(&mut self) {
        let now = self.clock.now();
        if let Some(why) = self.backend.take_checksum_error() {
            tracing::warn!(why, "failed to save the database page checksums");
            self.checksums_due = Some(now + CHECKSUMS_RETRY);
        } else if self.checksums_due.is_some_and(|due| due <= now) {
            self.checksums_due = (!self.backend.retry_checksums()).then_some(now + CHECKSUMS_RETRY);
        }
    }

    fn end(&mut self, commands: &CommitQueue) {
        self.stop_defrag();
        if let Err(failure) = self.commit(commands) {
            let error = failure.to_string();
            tracing::error!(%error, "failed to commit at shutdown; all entries are safe in the log");
        }
        self.backend.retry_checksums();
    }

    fn commit(&self, commands: &CommitQueue) -> Result<(), Failure> {
        self.commit_moving(commands, 0).map(drop)
    }

    /// Commits pending rows, and moves `bytes` of pages if the file is being shrunk. Returns the
    /// number of committed operations.
    fn commit_moving(&self, commands: &CommitQueue, bytes: u64) -> Result<usize, Failure> {
        // Cleared before the check, so that rows appended later notify the committer again.
        commands.flags.notified.store(false, Ordering::Release);
        commands.flags.notified_full.store(false, Ordering::Release);
        if self.backend.pending_ops() == 0 && bytes == 0 {
            return Ok(0);
        }
        let before = self.clock.now();
        let done = self.backend.commit_moving(bytes).map_err(Failure::of_commit)?;
        let took = self.clock.now().saturating_sub(before);
        self.stats.backend_commit.observe(took);
        if commands.is_compacting() {
            commands.report_commit(done.ops, took);
            // The published view holds the freed pages. Without other traffic no new view replaces
            // it, and the file would grow by everything that a compaction rewrites.
            (self.publish_view)();
        }
        Ok(done.ops)
    }

    /// Takes the requested snapshot, if there is one. The order matters (disk.md 3): first the db,
    /// then `.snap`, then the log record that makes the snapshot count, then the removal of
    /// obsolete files.
    fn snapshot(&mut self, commands: &CommitQueue) -> Result<(), Failure> {
        let Some(SnapshotRequest { index, term, conf_state, data }) =
            self.requested_snapshot.clone()
        else {
            return Ok(());
        };
        self.commit(commands)?;
        let before = self.clock.now();
        let mark = SnapshotMark { index, term, conf_state: Some(conf_state.clone()) };
        let snapshot = Snapshot { data, index, term, conf_state };
        if !self.hooks.skips(Step::SaveSnapFile) {
            snap::save(&*self.disk, &self.snap_dir, &snapshot).map_err(Failure::of_snapshot)?;
        }
        // Writing takes little time compared with the sync, so both metrics get the whole time.
        let took = self.clock.now().saturating_sub(before);
        self.stats.snap_save.observe(took);
        self.stats.snap_fsync.observe(took);
        tracing::info!(
            "snapshot-index" = index.0,
            "snapshot-term" = term.0,
            "saved snapshot to disk"
        );
        let purged = snap::purge_received(&*self.disk, &self.snap_dir, index);
        purged.map_err(Failure::of_snapshot)?;
        // Only now, because raft requests no other snapshot until this one is reported.
        self.requested_snapshot = None;
        let notify = Arc::clone(&self.notify);
        let disk = Arc::clone(&self.disk);
        let dir = self.snap_dir.clone();
        let keep = self.max_snapshots;
        let recorded = move || {
            // Removed only after the log has the record, because until then only the older
            // snapshots count.
            if keep > 0
                && let Err(error) = snap::purge(&*disk, &dir, index, keep)
            {
                tracing::warn!(%error, "failed to remove old snapshots; will retry after the next snapshot");
            }
            notify(MemberEvent::SnapshotTaken { index });
        };
        self.log.snapshot(mark, Box::new(recorded));
        Ok(())
    }

    /// Commits and pins the db for a member that has lost its own. If the db cannot be read, only
    /// this request fails.
    fn export_db(&self, commands: &CommitQueue, slot: ExportSender) -> Result<(), Failure> {
        let committed = self.commit(commands);
        let made = match &committed {
            Ok(()) => mainstay_apply::committed_state(&self.backend).map_err(|e| e.to_string()),
            Err(failure) => Err(failure.to_string()),
        };
        let offer = made.map(|CommittedState { snapshot, reader }| DbExport {
            index: snapshot.index,
            term: snapshot.term,
            copy: Arc::new(PinnedDb(reader.file_image())),
        });
        // A cancelled caller has dropped its receiver.
        let _ = slot.send(offer.map_err(RequestError::Storage));
        committed
    }

    /// Commits and pins the db for a follower. If the db cannot be read, only this snapshot fails,
    /// and raft retries it.
    fn snapshot_for(&self, commands: &CommitQueue, to: MemberId) -> Result<(), Failure> {
        let skips = self.hooks.skips(Step::CommitBeforeSnapshot);
        let committed = if skips { Ok(()) } else { self.commit(commands) };
        let made = match &committed {
            Ok(()) => mainstay_apply::committed_state(&self.backend).map_err(|e| e.to_string()),
            Err(failure) => Err(failure.to_string()),
        };
        (self.notify)(match made {
            Ok(CommittedState { snapshot, reader }) => {
                mainstay_events::emit!(
                    self.stats.cluster_events,
                    Snapshot(to),
                    info,
                    "snapshot-index" = snapshot.index.0,
                    "remote-peer-id" = %to,
                    bytes = reader.size(),
                    "sending merged snapshot"
                );
                MemberEvent::SnapshotReady {
                    to,
                    snapshot,
                    db: Arc::new(PinnedDb(reader.file_image())),
                }
            }
            Err(error) => {
                tracing::warn!("remote-peer-id" = %to, %error, "failed to create a snapshot");
                MemberEvent::SnapshotFailed { to }
            }
        });
        committed
    }
}

/// A db file, pinned by a read transaction.
struct PinnedDb(mainstay_bolt::FileImage);

impl DbCopy for PinnedDb {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn read_at(&self, at: u64, out: &mut [u8]) -> std::io::Result<()> {
        let read = self.0.read_at(at, out).map_err(std::io::Error::other)?;
        if read < out.len() {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

/// Why a commit or a snapshot failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The disk is full. Nothing was written, and the committer may retry.
    #[error("{0}")]
    DiskFull(String),
    /// The member must stop, and logs etcd's line `what`.
    #[error("{what}: {error}")]
    Fatal { what: &'static str, error: String },
}

impl Failure {
    fn of_commit(error: BackendError) -> Failure {
        match error {
            BackendError::Bolt(full @ mainstay_bolt::Error::Full { .. }) => {
                Failure::DiskFull(full.to_string())
            }
            error => Failure::Fatal { what: "failed to commit tx", error: error.to_string() },
        }
    }

    fn of_snapshot(error: WalError) -> Failure {
        if error.may_retry() {
            return Failure::DiskFull(error.to_string());
        }
        Failure::Fatal { what: "failed to save snapshot", error: error.to_string() }
    }
}

/// Sends a client the result, and returns it to the caller.
fn reply(slot: ReplySender, result: Result<(), Failure>) -> Result<(), Failure> {
    let outcome = match &result {
        Ok(()) => Ok(()),
        Err(failure) => Err(RequestError::Storage(failure.to_string())),
    };
    // The client may have gone.
    let _ = slot.send(outcome);
    result
}
