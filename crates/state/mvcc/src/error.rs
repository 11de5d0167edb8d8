//! The error type of the key-value store.

use mainstay_backend::BackendError;

/// An error from the key-value store. Messages match etcd's where it has an equivalent error.
#[derive(Debug, thiserror::Error)]
pub enum MvccError {
    /// The requested revision is below the compacted one.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    /// The requested revision is above the current one.
    #[error("mvcc: required revision is a future revision")]
    FutureRevision,
    /// There is no view, because the key index was unloaded to make room for that of a snapshot.
    #[error("mainstay: this member is installing a snapshot: retry, or use another member")]
    IndexUnloaded,
    /// The disk failed, or the database is damaged.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The row of a revision in the index is missing or unreadable.
    #[error("the row of revision {revision} is {problem}: the database is damaged")]
    Row {
        /// The revision that identifies the row.
        revision: mainstay_types::Revision,
        /// Description of the problem.
        problem: &'static str,
    },
}

impl MvccError {
    /// Returns whether the database's file could not be read.
    pub fn is_read_failure(&self) -> bool {
        matches!(self, MvccError::Backend(_))
    }
}
