//! Why a member does not start.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_apply::{LoadError, StopError};
use mainstay_backend::BackendError;
use mainstay_mvcc::MvccError;
use mainstay_raft::StartError;
use mainstay_types::Index;
use mainstay_wal::WalError;

use crate::threads::stop::DIVERGENCE_ADVICE;

/// Why a member does not start. A failed start changes nothing, except that it repairs a torn tail
/// and cleans up after an interrupted start.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// An error of the file system.
    #[error("failed to {doing} {path}: {source}")]
    Disk {
        /// The attempted action.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// An error in the log or in a `.snap` file.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// An error of the db.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// An error in the state that the db holds.
    #[error(transparent)]
    State(#[from] LoadError),
    /// An error in an entry of the log.
    #[error(transparent)]
    Entry(#[from] StopError),
    /// The log contradicts itself.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// The db file is missing.
    #[error("database file ({}) of the backend is missing", .0.display())]
    DbMissing(PathBuf),
    /// The db is older than its log.
    #[error(
        "{} holds everything up to log entry {applied}, but the log begins after the snapshot at \
         {snapshot}: the database is older than its log",
        db.display()
    )]
    DbBehind {
        /// The file.
        db: PathBuf,
        /// The last entry in it.
        applied: Index,
        /// The snapshot from which the log continues.
        snapshot: Index,
    },
    /// The log is shorter than its db.
    #[error(
        "{} holds everything up to log entry {applied}, but the log ends at {last}: the log was \
         truncated or belongs to another member",
        db.display()
    )]
    LogCut {
        /// The file.
        db: PathBuf,
        /// The last entry in it.
        applied: Index,
        /// The last entry of the log, without those that the db contradicts.
        last: Index,
    },
    /// An earlier run has left the divergence marker at this path.
    #[error(
        "{} records that a leader contradicted entries which this member had committed. \
         {DIVERGENCE_ADVICE}",
        .0.display()
    )]
    Diverged(PathBuf),
    /// A repair failed after an I/O error, which does not prove that the data is damaged.
    #[error(transparent)]
    Unreadable(Box<BootError>),
    /// The parts of the directory contradict each other, or this member cannot use them.
    #[error("{0}")]
    Directory(String),
    /// Something is damaged or missing, and was not fetched from another member.
    #[error("{found}; the database is not fetched from another member: {why}. {advice}")]
    NotRepaired {
        /// The damaged or missing file.
        found: String,
        /// Why nothing was fetched.
        why: String,
        /// Advice for the operator.
        advice: String,
    },
}

impl BootError {
    /// Returns whether the files were read, and found damaged or incomplete. An I/O error, a
    /// missing permission, a lock or a newer format says nothing about the data.
    pub fn proves_damage(&self) -> bool {
        match self {
            BootError::Backend(error)
            | BootError::State(
                LoadError::Backend(error) | LoadError::Mvcc(MvccError::Backend(error)),
            ) => {
                is_damage(error)
                    && !matches!(error, BackendError::Bolt(bolt) if bolt.is_bad_sector())
            }
            BootError::NotRepaired { .. }
            | BootError::Raft(StartError::Gap { .. } | StartError::CommitBeyondLog { .. })
            | BootError::Wal(
                WalError::Missing { .. }
                | WalError::SnapshotMissing { .. }
                | WalError::Replaced { .. },
            ) => true,
            _ => self.is_db_damage() || self.is_log_damage(),
        }
    }

    /// Returns whether the log is damaged or incomplete.
    pub(crate) fn is_log_damage(&self) -> bool {
        match self {
            BootError::Wal(error) => {
                error.is_corrupt() || matches!(error, WalError::BeginsLate { .. })
            }
            BootError::LogCut { .. } => true,
            _ => false,
        }
    }

    /// Returns whether a segment or a snapshot record is missing from the middle of the log.
    pub(crate) fn is_log_gap(&self) -> bool {
        matches!(self, BootError::Wal(WalError::Missing { .. } | WalError::SnapshotMissing { .. }))
    }

    /// Returns whether the db is damaged, too old or missing.
    pub(crate) fn is_db_damage(&self) -> bool {
        match self {
            BootError::DbMissing(_) | BootError::DbBehind { .. } => true,
            BootError::Backend(error) => is_damage(error),
            BootError::State(LoadError::Backend(error)) => is_damage(error),
            BootError::State(LoadError::TooNew { .. } | LoadError::AuthEnabled) => false,
            BootError::State(_) => true,
            BootError::Disk { .. }
            | BootError::LogCut { .. }
            | BootError::Wal(_)
            | BootError::Entry(_)
            | BootError::Raft(_)
            | BootError::Directory(_)
            | BootError::Diverged(_)
            | BootError::Unreadable(_)
            | BootError::NotRepaired { .. } => false,
        }
    }
}

/// Returns whether the db is damaged, and not just unreachable or full.
pub(super) fn is_damage(error: &BackendError) -> bool {
    use mainstay_bolt::Error;
    match error {
        BackendError::Bolt(Error::Damaged { .. } | Error::NotBolt { .. }) => true,
        BackendError::Bolt(error) => error.is_bad_sector(),
        BackendError::Revision(_) | BackendError::Row { .. } => true,
        BackendError::ReplaceFailed { .. } | BackendError::Disk { .. } => false,
    }
}

/// Converts an error of the file system, with the attempted action and its path.
pub(crate) fn disk_error<'a>(
    doing: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> BootError + 'a {
    move |source| BootError::Disk { doing, path: path.to_owned(), source }
}
