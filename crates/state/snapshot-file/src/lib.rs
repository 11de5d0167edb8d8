//! Snapshot files: summarizes one ([`status`]), and makes a member's directory from one
//! ([`restore`]).
//!
//! A snapshot file is a bolt file with a SHA-256 behind it (disk.md 8). A bare copy of
//! `member/snap/db` has no checksum. No file is held in memory as a whole.
//!
//! **Restore verifies everything.** The checksum, every page, every revision and every row of the
//! other buckets are checked before the directory gets its name. The pages are checked again after
//! the rows of the old cluster were replaced.
//!
//! **Restore is atomic.** The directory is built in a temporary directory beside the data
//! directory, or inside of an existing one. All files are synced, and one rename gives the directory
//! its name. The next run removes the directories of an interrupted one, see `staging.rs`.

mod convert;
mod copy;
mod db;
mod error;
mod initial_members;
mod log;
mod migrate;
mod restore;
mod staging;
mod status;
mod validate_rows;

pub use convert::{into_db, into_snapshot};
pub use copy::checksum_fits;
pub use db::{Verified, verify};
pub use error::BackupError;
pub use initial_members::{InitialMembers, InitialMembersError};
pub use migrate::{TargetError, target_version};
pub use restore::{Event, Restore, Restored, restore};
pub use staging::{STAGING_DIR, STAGING_SUFFIX};
pub use status::{SnapshotStatus, revision, status};
