//! Errors of reads from the store.
//!
//! Neither [`MvccError`] nor [`KeyReadError`] converts into a [`Status`]. The compiler therefore
//! makes every reader decide what to do about a row that is not cached.

use mainstay_backend::{BackendError, bolt};
use mainstay_grpc::{Code, Status, errors};
use mainstay_mvcc::MvccError;

/// Why keys could not be read.
pub(crate) enum KeyReadError {
    /// A snapshot is being installed. Try again after [`super::LocalMember::wait_for_view`].
    NoView,
    /// The current thread must not wait for the disk. Try again on a disk thread.
    NotCached,
    Failed(Status),
}

impl From<MvccError> for KeyReadError {
    fn from(error: MvccError) -> KeyReadError {
        KeyReadError::Failed(match error {
            MvccError::IndexUnloaded => return KeyReadError::NoView,
            MvccError::NotCached => return KeyReadError::NotCached,
            MvccError::Compacted => errors::COMPACTED.status(),
            MvccError::FutureRevision => errors::FUTURE_REV.status(),
            MvccError::Row { .. }
            | MvccError::Undecodable(_)
            | MvccError::Backend(BackendError::Bolt(bolt::Error::Damaged { .. })) => Status::new(
                Code::DataLoss,
                format!("etcdserver: {error}; `etcdutl repair` reports what can be recovered"),
            ),
            MvccError::Backend(_) => Status::new(Code::Unknown, error.to_string()),
        })
    }
}

impl From<Status> for KeyReadError {
    fn from(status: Status) -> KeyReadError {
        KeyReadError::Failed(status)
    }
}

/// Returns the status for a call that does not wait for the installation of a snapshot.
pub(crate) fn no_view_status() -> Status {
    Status::new(Code::Unavailable, MvccError::IndexUnloaded.to_string())
}

/// Returns the status for a miss on a disk thread, which only a faulty file system can cause.
pub(crate) fn refused_read_status() -> Status {
    Status::new(
        Code::Unknown,
        "mainstay: the file system has refused a read of the database (EAGAIN)",
    )
}
