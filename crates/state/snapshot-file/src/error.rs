//! Errors of snapshot files and of restores, with etcd's texts where they exist.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use mainstay_bolt::{self as bolt, MetaFault};
use mainstay_wal::WalError;

use crate::migrate::TargetError;

/// Why a snapshot file cannot be used, or a directory cannot be made. Everything that was built is
/// removed then, unless the disk fails to do so.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// An error of the disk, with Go's text.
    #[error("{context} {}: {}", path.display(), go_text(source))]
    Disk {
        /// The call, as a verb.
        context: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file has no checksum, and the check was not switched off.
    #[error("snapshot missing hash but --skip-hash-check=false")]
    HashMissing,
    /// The checksum does not fit the bytes.
    #[error("expected sha256 {}, got {}", GoBytes(expected), GoBytes(found))]
    HashWrong {
        /// The checksum behind the bytes.
        expected: [u8; 32],
        /// The checksum of the bytes.
        found: [u8; 32],
    },
    /// The data directory holds a member already, or is no directory.
    #[error("data-dir {:?} not empty or could not be read", .0.display().to_string())]
    DataDirNotEmpty(PathBuf),
    /// The directory for the log holds a log already, or is no directory.
    #[error("wal-dir {:?} exists", .0.display().to_string())]
    WalDirExists(PathBuf),
    /// The data directory would lie inside the directory of the log.
    #[error("wal-dir {:?} must not contain the data-dir", .0.display().to_string())]
    WalDirHolds(PathBuf),
    /// Another restore into the same directory is under way.
    #[error("another restore is in progress in {}; wait for it, or stop it", .0.display())]
    Busy(PathBuf),
    /// The file is not a bolt file.
    #[error("{0}")]
    NotBolt(MetaFault),
    /// The bolt file cannot be read.
    #[error(transparent)]
    Bolt(bolt::Error),
    /// The problems that bbolt's check finds.
    #[error("snapshot file integrity check failed. {} errors found.\n{}", .0.len(), .0.join("\n"))]
    Check(Vec<String>),
    /// A row that etcd would not have written.
    #[error("row {} of bucket {bucket:?}: {why}", KeyText(key))]
    Row {
        /// The bucket.
        bucket: String,
        /// The row's key.
        key: Vec<u8>,
        /// The problem.
        why: String,
    },
    /// The file is a bolt file, but not etcd's.
    #[error("the file has no bucket {0:?}, so the file is not a snapshot from etcd")]
    NotEtcd(String),
    /// The revision cannot be raised so far.
    #[error("revision {latest} cannot be raised by {by}: the result would be too large")]
    Bump {
        /// The newest revision of the snapshot.
        latest: i64,
        /// By how much the revision should rise.
        by: u64,
    },
    /// The schema cannot be made that of the target version.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// An error of the log or of the `.snap` file.
    #[error(transparent)]
    Wal(#[from] WalError),
}

impl From<bolt::Error> for BackupError {
    fn from(error: bolt::Error) -> BackupError {
        match error {
            bolt::Error::NotBolt { reason, .. } => BackupError::NotBolt(reason),
            other => BackupError::Bolt(other),
        }
    }
}

/// Adds the attempted action to an error of the disk.
pub(crate) trait IoContext<T> {
    fn context(self, context: &'static str, path: &Path) -> Result<T, BackupError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn context(self, context: &'static str, path: &Path) -> Result<T, BackupError> {
        self.map_err(|source| BackupError::Disk { context, path: path.to_owned(), source })
    }
}

/// Formats an error of the system as Go does: `no such file or directory`.
fn go_text(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::NotFound {
        return "no such file or directory".to_owned();
    }
    let text = error.to_string();
    let Some((text, _)) = text.split_once(" (os error") else { return text };
    let mut letters = text.chars();
    letters.next().map(|first| first.to_lowercase().chain(letters).collect()).unwrap_or_default()
}

/// Formats bytes like Go's `%v`: `[1 2 3]`.
struct GoBytes<'a>(&'a [u8]);

impl fmt::Display for GoBytes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<String> = self.0.iter().map(u8::to_string).collect();
        write!(f, "[{}]", numbers.join(" "))
    }
}

/// Formats a key for an error message: text in quotes, else hex.
struct KeyText<'a>(&'a [u8]);

impl fmt::Display for KeyText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Most bytes of a key that are shown.
        const SHOWN: usize = 64;
        let shown = &self.0[..self.0.len().min(SHOWN)];
        match std::str::from_utf8(shown) {
            Ok(text) if !text.chars().any(char::is_control) => write!(f, "{text:?}"),
            _ => write!(f, "{shown:02x?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_gos_words() {
        let source = io::Error::from_raw_os_error(2);
        let error = BackupError::Disk { context: "open", path: "a/b".into(), source };
        assert_eq!(error.to_string(), "open a/b: no such file or directory");
        let error = BackupError::DataDirNotEmpty("m.etcd".into());
        assert_eq!(error.to_string(), "data-dir \"m.etcd\" not empty or could not be read");
        let error = BackupError::HashWrong { expected: [1; 32], found: [2; 32] };
        assert!(error.to_string().starts_with("expected sha256 [1 1 1"), "{error}");
        let error = BackupError::Check(vec!["page 3: a".into(), "page 4: b".into()]);
        let text = "snapshot file integrity check failed. 2 errors found.\npage 3: a\npage 4: b";
        assert_eq!(error.to_string(), text);
    }
}
