//! Continuous backup: copies every committed entry to a store, and restores any point in time.
//!
//! Members coordinate only through the store, which creates each object name at most once. The
//! crate uses these terms:
//!
//! - A *timeline* is one continuous history of a cluster. A restored cluster starts a new one.
//! - A *log object* holds a batch of entries. Its *serial number* is its position in the timeline.
//! - A *merged object* is a concatenation of consecutive log objects, which are its *originals*.
//! - A *base snapshot* (`base` in identifiers) is a snapshot file from which a replay can start.
//! - A *checkpoint* ([`ArchiveCheckpoint`]) maps a Raft index to a revision and a time.
//! - The *restorable time* is the time up to which all acknowledged writes can be restored.
//! - An object is *locked* if no configured key decrypts it, or the store denies access to it.
//! - A *stray object* is named like an object of a timeline, but does not belong to it.
//!
//! This crate starts no threads, and knows nothing about the runtime, the network or key files. It
//! reaches the outside through the traits [`ArchiveStore`], [`ArchiveCipher`] and
//! [`ArchiveSource`], and through `mainstay_env`, so that all of it can run in a simulation.
//!
//! Start reading at [`Archiver`], which writes the log objects. [`ArchiveKeeper`] uploads base
//! snapshots, merges log objects and enforces the retention period, as [`prune`] does for a tool.
//! [`ArchiveReplay`] applies archived entries to a snapshot. See `docs/design/backup-and-restore.md`
//! for the rationale and `crates/state/archive/archive.md` for the format.

mod archive;
mod archiver;
mod disk_file;
mod error;
mod health;
mod keeper;
mod listing;
mod log_reader;
mod names;
mod object;
mod object_decoder;
mod read_back;
mod replay;
mod retention;
mod source;
mod standby;
mod store;
mod timeline;
mod verify;

pub use archive::{Archive, PROBE_OBJECT, decode_log_object};
pub use archiver::{ARCHIVE_SILENCE_MAX, Archiver, TimelinePosition};
pub use error::ArchiveError;
pub use health::{ArchiveHealth, ArchiveProblem};
pub use keeper::ArchiveKeeper;
pub use listing::TimelineListing;
pub use names::{BaseSnapshotName, FailedVerification, PassedVerification};
pub use object::{LogObject, TimelineCause};
pub use replay::{ArchiveReplay, ReplayError, ReplayProgress, ReplayTarget};
pub use retention::{DeletedObjects, Deleter, prune};
pub use source::{
    ArchiveCheckpoint, ArchiveSettings, ArchiveSource, ArchiveSourceError, DatabaseImage,
};
pub use standby::Standby;
pub use store::{
    ArchiveCipher, ArchiveStore, ArchiveStoreError, ENCRYPTION_MAGIC, ListedObject, NoEncryption,
};
pub use timeline::{
    Timeline, TimelineSet, choose_newest_timeline, choose_timeline, is_timeline_superseded,
};
pub use verify::{VerificationReport, VerificationScope, verify};

/// Formats Unix milliseconds as an RFC 3339 timestamp, saturating at the latest supported date.
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms)
        .ok()
        .and_then(|unix_ms| jiff::Timestamp::from_millisecond(unix_ms).ok());
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}
