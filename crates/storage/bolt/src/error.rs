//! Errors of the db file, with path, page and offset.

use std::io;
use std::path::PathBuf;

/// An error from opening, reading or writing a db file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed.
    #[error("{}: {operation}: {source}", path.display())]
    Disk {
        /// Path of the db file.
        path: PathBuf,
        /// The failed operation, such as "write of 8192 bytes at offset 4096".
        operation: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A page is not in the page cache, and the calling thread must not wait for the disk. Nothing
    /// is wrong with the file, and a thread that may wait can repeat the read.
    #[error("a page is not cached")]
    NotCached,
    /// The disk has no space for a commit. No page in use is changed, and the caller may retry.
    #[error("{}: no space for {bytes} bytes: {source}", path.display())]
    Full {
        /// Path of the db file.
        path: PathBuf,
        /// The length that the file needs, in bytes.
        bytes: u64,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A page has a wrong checksum or violates the format. None of its content is returned.
    #[error("{}: page {page} at offset {offset}: {reason}", path.display())]
    Damaged {
        /// Path of the db file.
        path: PathBuf,
        /// Page id.
        page: u64,
        /// Byte offset of the page in the file.
        offset: u64,
        /// What is wrong with the page, often as the expected and the actual content.
        reason: String,
    },
    /// Neither meta page is valid. Like bbolt, the error describes the first one.
    #[error("{}: no usable meta page: {reason}", path.display())]
    NotBolt {
        /// Path of the db file.
        path: PathBuf,
        /// Why meta page 0 is invalid.
        reason: MetaFault,
    },
    /// Another process has the file open for writing.
    #[error("{}: locked by another process", path.display())]
    Locked {
        /// Path of the db file.
        path: PathBuf,
    },
    /// An earlier write or sync failed. The file must be reopened before the next commit.
    #[error("{}: an earlier write or sync failed, nothing more is written", path.display())]
    Stopped {
        /// Path of the db file.
        path: PathBuf,
    },
    /// A key in the batch is empty.
    #[error("bucket {bucket:?}: key required")]
    KeyEmpty {
        /// The bucket's name, with invalid UTF-8 replaced.
        bucket: String,
    },
    /// A key in the batch is longer than [`mainstay_types::limits::BOLT_KEY_BYTES_MAX`].
    #[error("bucket {bucket:?}: key of {bytes} bytes is too large")]
    KeyTooLarge {
        /// The bucket's name, with invalid UTF-8 replaced.
        bucket: String,
        /// Length of the key in bytes.
        bytes: usize,
    },
    /// A value in the batch is longer than [`mainstay_types::limits::BOLT_VALUE_BYTES_MAX`].
    #[error("bucket {bucket:?}: value of {bytes} bytes is too large")]
    ValueTooLarge {
        /// The bucket's name, with invalid UTF-8 replaced.
        bucket: String,
        /// Length of the value in bytes.
        bytes: usize,
    },
    /// The bucket does not exist, and the batch does not create it.
    #[error("bucket {bucket:?} not found")]
    NoBucket {
        /// The bucket's name, with invalid UTF-8 replaced.
        bucket: String,
    },
    /// A row would replace a nested bucket, or a nested bucket a row.
    #[error("bucket {bucket:?}: a row and a nested bucket have the same key")]
    Incompatible {
        /// The bucket's name, with invalid UTF-8 replaced.
        bucket: String,
    },
    /// A file with nested buckets cannot be compacted. etcd never creates them.
    #[error("bucket {bucket:?} holds nested buckets, which are not copied")]
    NestedBuckets {
        /// The bucket's name, with invalid UTF-8 replaced.
        bucket: String,
    },
}

/// Reason why a meta page is invalid. The variants are in the order of bbolt's checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaFault {
    /// The magic number is missing, or the file is too short.
    #[error("invalid database")]
    Invalid,
    /// The format version is not supported.
    #[error("version mismatch")]
    Version,
    /// The checksum is wrong.
    #[error("checksum error")]
    Checksum,
    /// The page size is impossible, or contradicts the position of the page.
    #[error("invalid page size")]
    PageSize,
}

/// The result of an operation on a db file.
pub type Result<T> = std::result::Result<T, Error>;

/// Converts a bucket name or key to text for an error.
pub(crate) fn lossy_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// An inconsistency that a check found in a db file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsistencyProblem {
    /// The page with the problem.
    pub page: u64,
    /// Description of the problem.
    pub description: String,
}

/// The `errno` value that the operating system returns for a bad sector.
const EIO: i32 = 5;

impl Error {
    /// Returns whether the disk has failed to read or write a sector.
    #[must_use]
    pub fn is_bad_sector(&self) -> bool {
        matches!(self, Error::Disk { source, .. } if source.raw_os_error() == Some(EIO))
    }
}
