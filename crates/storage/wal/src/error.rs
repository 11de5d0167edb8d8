//! Errors of the log, with their cause and a remedy.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_types::{Index, Term};

/// Error of a log or a `.snap` file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// Synced bytes have changed. The file was left as it is, because cutting it could lose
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
    #[error("{}: {what}; someone removed files of the log, or this is the wrong directory", dir.display())]
    Missing {
        /// The log's directory.
        dir: PathBuf,
        /// The missing files.
        what: String,
    },
    /// The oldest segment begins after the snapshot to start from. A log that lost its end can
    /// cause this error, because the record of a newer snapshot was lost, too.
    #[error(
        "{}: no segment starts at or before index {from}, the oldest is {oldest}; someone removed \
         files of the log, or this is the wrong directory",
        dir.display()
    )]
    BeginsLate {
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
    Replaced {
        /// The log's directory.
        dir: PathBuf,
        /// The snapshot's index.
        index: Index,
        /// The snapshot's term.
        term: Term,
    },
    /// A valid record has a kind or field that this version does not know.
    #[error(
        "{} contains {what} at offset {offset}, which this version does not know; a newer version \
         wrote it: run that version",
        file.display()
    )]
    Newer {
        /// The file.
        file: PathBuf,
        /// The offset of the record.
        offset: u64,
        /// The unknown part.
        what: String,
    },
    /// Another process has the log open.
    #[error("{} is locked: another process, perhaps another etcd, is using it; stop that process", file.display())]
    Locked {
        /// The locked segment.
        file: PathBuf,
    },
    /// The directory already contains a log.
    #[error("{} already contains a log; nothing was changed", dir.display())]
    Exists {
        /// The directory.
        dir: PathBuf,
    },
    /// The caller passed an invalid record. Nothing was written.
    #[error("not written to the log: {0}; this is a bug in the caller")]
    Invalid(String),
    /// A call to the disk failed.
    #[error("cannot {doing} {}: {source}; check the disk", path.display())]
    Disk {
        /// The call, as a verb.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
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
    /// Whether the disk or our quota is full.
    pub fn is_full(&self) -> bool {
        let full = |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        matches!(self, WalError::Disk { source, .. } if full(source.kind()))
    }

    /// Whether the call may be repeated once the disk has space. A failed sync never is.
    pub fn may_retry(&self) -> bool {
        self.is_full() && !matches!(self, WalError::Disk { doing: "sync", .. })
    }

    /// Whether synced bytes have changed.
    pub fn is_corrupt(&self) -> bool {
        matches!(self, WalError::Corrupt { .. })
    }
}

/// Adds the failed operation and path to an I/O error.
pub(crate) trait IoContext<T> {
    fn context(self, doing: &'static str, path: &Path) -> Result<T, WalError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn context(self, doing: &'static str, path: &Path) -> Result<T, WalError> {
        self.map_err(|source| WalError::Disk { doing, path: path.to_owned(), source })
    }
}
