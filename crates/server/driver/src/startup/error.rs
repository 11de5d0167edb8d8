//! Why a member does not start.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_apply::{LoadError, StopError};
use mainstay_backend::BackendError;
use mainstay_raft::StartError;
use mainstay_types::Index;
use mainstay_wal::WalError;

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
