//! The error type of this crate. Each message states the cause and, if possible, a remedy.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_types::{Index, Term};

/// An error from reading or writing a log or a `.snap` file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// Synced bytes have changed. The file was not modified, because truncating it could lose
    /// acknowledged entries.
    #[error(
        "{} is damaged at offset {offset}: expected {expected}, found {found}; the disk is faulty \
         or another program changed the file; nothing was changed: keep the directory, and run \
         `etcdutl repair` to see what can be recovered",
        file.display()
    )]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// The offset of the first wrong byte.
        offset: u64,
        /// The expected content.
        expected: String,
        /// The actual content.
        found: String,
    },
    /// Required files are missing.
    #[error(
        "{}: {detail}; someone removed files of the log, or this is the wrong directory",
        dir.display()
    )]
    Missing {
        /// The log's directory.
        dir: PathBuf,
        /// A description of what is missing.
        detail: String,
    },
    /// The oldest segment begins after the snapshot to start from. A log that lost its end can
    /// cause this error, because the record of a newer snapshot was lost, too.
    #[error(
        "{}: no segment starts at or before index {from}, the oldest is {oldest}; someone removed \
         files of the log, or this is the wrong directory",
        dir.display()
    )]
    StartsAfterSnapshot {
        /// The log's directory.
        dir: PathBuf,
        /// The index of the snapshot to start from.
        from: Index,
        /// The name of the oldest segment.
        oldest: String,
    },
    /// The log does not contain a record of the snapshot to start from.
    #[error(
        "{} has no record of the snapshot at index {index} of term {term}; \
         the snapshot and the log belong to different members, or the log is older",
        dir.display()
    )]
    SnapshotMissing {
        /// The log's directory.
        dir: PathBuf,
        /// The snapshot's index.
        index: Index,
        /// The snapshot's term.
        term: Term,
    },
    /// A leader's snapshot has replaced the log's entries, and the requested snapshot is older.
    #[error(
        "{}: a leader's snapshot at index {index} of term {term} replaced the entries of the log, \
         and its .snap file is missing or damaged: keep the directory, and run `etcdutl repair` to \
         see what can be recovered",
        dir.display()
    )]
    ReplacedBySnapshot {
        /// The log's directory.
        dir: PathBuf,
        /// The snapshot's index.
        index: Index,
        /// The snapshot's term.
        term: Term,
    },
    /// A valid record has a kind or field that this version does not know.
    #[error(
        "{} contains {detail} at offset {offset}, which this version does not know; a newer \
         version wrote it: run that version",
        file.display()
    )]
    NewerFormat {
        /// The segment that contains the record.
        file: PathBuf,
        /// The offset of the record.
        offset: u64,
        /// A description of the unknown kind or field.
        detail: String,
    },
    /// Another process has the log open.
    #[error(
        "{} is locked: another process, perhaps another etcd, is using it; stop that process",
        file.display()
    )]
    Locked {
        /// The locked segment.
        file: PathBuf,
    },
    /// The directory already contains a log.
    #[error("{} already contains a log; nothing was changed", dir.display())]
    Exists {
        /// The directory in which a log was to be created.
        dir: PathBuf,
    },
    /// The caller passed an invalid record. Nothing was written.
    #[error("not written to the log: {0}; this is a bug in the caller")]
    Invalid(String),
    /// A file system operation failed.
    #[error("cannot {operation} {}: {source}; check the disk", path.display())]
    Disk {
        /// The failed operation as a verb, such as `write` or `sync`.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An earlier write or sync failed, so the content of the disk is unknown.
    #[error(
        "the log stopped after an earlier failure and accepts no more records; restart the \
         member, which reads back what the disk holds"
    )]
    Stopped,
}

impl WalError {
    /// Whether the disk is full or the disk quota is exceeded.
    pub fn is_disk_full(&self) -> bool {
        let is_out_of_space =
            |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        matches!(self, WalError::Disk { source, .. } if is_out_of_space(source.kind()))
    }

    /// Whether the call may be retried once the disk has space. A failed sync is never retried.
    pub fn may_retry(&self) -> bool {
        self.is_disk_full() && !matches!(self, WalError::Disk { operation: "sync", .. })
    }

    /// Whether the file is damaged, as opposed to missing, locked or inaccessible.
    pub fn is_corrupt(&self) -> bool {
        matches!(self, WalError::Corrupt { .. })
    }
}

/// Adds the failed operation and path to an I/O error.
pub(crate) trait IoContext<T> {
    fn context(self, operation: &'static str, path: &Path) -> Result<T, WalError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn context(self, operation: &'static str, path: &Path) -> Result<T, WalError> {
        self.map_err(|source| WalError::Disk { operation, path: path.to_owned(), source })
    }
}
