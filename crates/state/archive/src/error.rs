//! The error type for archive operations.

use std::io;
use std::path::PathBuf;

use crate::source::ArchiveSourceError;
use crate::store::ArchiveStoreError;

/// An error while reading or writing an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A request to the store failed.
    #[error("{name}: {error}")]
    Store {
        /// The name of the object or directory.
        name: String,
        /// The error that the store returned.
        error: ArchiveStoreError,
    },
    /// An object is corrupt, or is inconsistent with its name or with adjacent objects.
    #[error("{name} cannot be used: {reason}")]
    Damaged {
        /// The name of the object.
        name: String,
        /// A description of the damage.
        reason: String,
    },
    /// No configured key decrypts an object, or the store denies access to it.
    #[error("{name} cannot be used: {reason}")]
    Locked {
        /// The name of the object.
        name: String,
        /// The keys that the object requires, or the error that the store returned.
        reason: io::Error,
        /// True if the store denied access, and false if a key is missing.
        is_access_denied: bool,
    },
    /// A verification has failed, and none has succeeded since.
    #[error("the last verification of the archive has failed: run etcdctl archive verify")]
    Unverified,
    /// The store is in a location that would not survive the loss of the member.
    #[error(transparent)]
    UnsafeLocation(io::Error),
    /// The key file or KMS plugin currently provides no key.
    #[error("no key is available: {0}")]
    Keys(io::Error),
    /// The store overwrites existing objects instead of rejecting the write.
    #[error(
        "the store ignores conditional writes (If-None-Match), so two members could overwrite each \
         other's objects: update it, or use a directory"
    )]
    Overwrites,
    /// A local file cannot be read or written.
    #[error("{}: {error}", path.display())]
    Disk {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The member cannot provide its entries or its database.
    #[error(transparent)]
    Member(#[from] ArchiveSourceError),
}

impl ArchiveError {
    /// Returns a `map_err` adapter that attaches an object name to a store error.
    pub(crate) fn store(name: &str) -> impl FnOnce(ArchiveStoreError) -> ArchiveError {
        move |error| match error {
            ArchiveStoreError::AccessDenied(reason) => {
                ArchiveError::Locked { name: name.to_owned(), reason, is_access_denied: true }
            }
            error => ArchiveError::Store { name: name.to_owned(), error },
        }
    }

    /// Returns a `map_err` adapter that attaches a path to an I/O error.
    pub(crate) fn disk(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> ArchiveError {
        move |error| ArchiveError::Disk { path: path.into(), error }
    }

    pub(crate) fn damaged(name: &str, reason: impl ToString) -> ArchiveError {
        ArchiveError::Damaged { name: name.to_owned(), reason: reason.to_string() }
    }

    /// Returns whether an object is damaged, missing, undecryptable or forbidden, so that retrying
    /// cannot help.
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. }
                | Self::Locked { .. }
                | Self::Store { error: ArchiveStoreError::Missing, .. }
        )
    }

    /// Returns whether an object is damaged or missing. A missing key or denied access does not
    /// count, because the object may well be intact.
    pub fn is_damage(&self) -> bool {
        self.is_permanent() && !matches!(self, Self::Locked { .. })
    }

    pub(crate) fn is_name_taken(&self) -> bool {
        matches!(self, Self::Store { error: ArchiveStoreError::Exists, .. })
    }
}
