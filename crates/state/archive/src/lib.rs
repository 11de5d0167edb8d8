//! Continuous backup: copies every committed entry to a store, and restores any point in time.
//!
//! An archive consists of timelines. A timeline is one continuous history, made up of numbered log
//! objects and of snapshot files called bases. Members coordinate only through the store, which
//! creates each name at most once.
//!
//! This crate starts no threads, and knows nothing about the runtime, the network or key files. It
//! reaches the outside through the traits [`Store`], [`Cipher`] and [`Member`], and
//! through `mainstay_env`, so that all of it can run in a simulation.
//!
//! Start reading at [`Archiver`], which writes the log objects. [`Keeper`] uploads bases,
//! merges log objects and enforces the retention period. [`Replay`] applies archived entries
//! to a base. See `docs/design/archive.md` for the rationale and `docs/formats/archive.md` for the
//! format.

mod archive;
mod archiver;
mod disk_file;
mod error;
mod health;
mod keeper;
mod listing;
mod member;
mod names;
mod object;
mod read_back;
mod replay;
mod standby;
mod store;
mod timeline;
mod verify;

pub use archive::{Archive, PROBE, decode_log_object};
pub use archiver::{Archiver, Position, SILENCE};
pub use error::ArchiveError;
pub use health::{Health, Problem};
pub use keeper::Keeper;
pub use listing::Listing;
pub use member::{Checkpoint, Database, Member, MemberError, Settings};
pub use names::{BaseName, Failure, Verification};
pub use object::{Cause, LogObject};
pub use replay::{Progress, Replay, ReplayError, Target, free_revision};
pub use standby::Standby;
pub use store::{Cipher, Listed, Plain, Store, StoreError};
pub use timeline::{Timeline, choose, choose_newest, is_superseded};
pub use verify::{Scope, Verified, verify};

/// Formats Unix milliseconds as an RFC 3339 timestamp, saturating at the latest supported date.
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms)
        .ok()
        .and_then(|unix_ms| jiff::Timestamp::from_millisecond(unix_ms).ok());
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}
