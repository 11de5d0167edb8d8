//! Continuous backup: every committed entry in a store, and the state of any moment from there.
//!
//! An archive has timelines. A timeline is one history without a gap: numbered log objects, and
//! bases, which are snapshot files. [`Archiver`] writes the log objects, and [`Keeper`] writes
//! bases, merges and deletes. [`Replay`] applies the entries to a base.
//!
//! Members coordinate only through the store, which creates each name at most once.
//! `docs/design/archive.md` has the reasons, and `docs/formats/archive.md` the bytes.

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

/// Formats milliseconds since 1970 as in RFC 3339.
pub fn format_time(millis: u64) -> String {
    let time = i64::try_from(millis).ok().and_then(|it| jiff::Timestamp::from_millisecond(it).ok());
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}
