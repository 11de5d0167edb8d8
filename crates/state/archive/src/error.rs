//! Reasons why an archive cannot be read or written.

use std::io;
use std::path::PathBuf;

use crate::member::MemberError;
use crate::store::StoreError;

/// Reason why an archive cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The store has failed a request.
    #[error("{name}: {error}")]
    Store {
        /// The object or directory.
        name: String,
        /// The store's reason.
        error: StoreError,
    },
    /// An object is not what its name and its neighbours say.
    #[error("{name} cannot be used: {why}")]
    Damaged {
        /// The object.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// The key file does not fit an object, or the store does not hand it out.
    #[error("{name} cannot be used: {why}")]
    Locked {
        /// The object.
        name: String,
        /// The keys that it needs, or the store's reason.
        why: io::Error,
        /// Whether the store refused the read, rather than the key file.
        is_withheld: bool,
    },
    /// A verification has failed, and none has succeeded since.
    #[error("the last verification of the archive has failed: run etcdctl archive verify")]
    Unverified,
    /// The store would not outlast the member.
    #[error(transparent)]
    Place(io::Error),
    /// Key file or KMS plugin give no key at the moment.
    #[error("no key is available: {0}")]
    Keys(io::Error),
    /// The store overwrites an object where it has to refuse.
    #[error(
        "the store ignores conditional writes (If-None-Match), so two members could overwrite each \
         other's objects: update it, or use a directory"
    )]
    Overwrites,
    /// A local file cannot be read or written.
    #[error("{}: {error}", path.display())]
    Disk {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        error: io::Error,
    },
    /// The member cannot give what the archive needs.
    #[error(transparent)]
    Member(#[from] MemberError),
}

impl ArchiveError {
    pub(crate) fn store(name: &str) -> impl FnOnce(StoreError) -> ArchiveError {
        move |error| match error {
            StoreError::Withheld(why) => {
                ArchiveError::Locked { name: name.to_owned(), why, is_withheld: true }
            }
            error => ArchiveError::Store { name: name.to_owned(), error },
        }
    }

    pub(crate) fn disk(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> ArchiveError {
        move |error| ArchiveError::Disk { path: path.into(), error }
    }

    pub(crate) fn damaged(name: &str, why: impl ToString) -> ArchiveError {
        ArchiveError::Damaged { name: name.to_owned(), why: why.to_string() }
    }

    /// Returns whether an object is damaged, locked or missing, so that no retry helps.
    pub fn is_lasting(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. }
                | Self::Locked { .. }
                | Self::Store { error: StoreError::Missing, .. }
        )
    }

    /// Returns whether an object is damaged or missing. A locked one may be sound.
    pub fn is_damage(&self) -> bool {
        self.is_lasting() && !matches!(self, Self::Locked { .. })
    }

    pub(crate) fn is_taken(&self) -> bool {
        matches!(self, Self::Store { error: StoreError::Exists, .. })
    }
}
