//! Write-ahead log and `.snap` files in etcd's format, byte for byte.
//!
//! [`Wal`] writes: all records of a save are encoded into one buffer, written with one call and
//! made durable with one `fdatasync`. [`read`], [`valid_snapshots`] and [`Wal::open`] read.
//! Upstream etcd and this crate can use the same directory alternately.
//!
//! This crate is the only parser of the format. [`salvage`] and [`recovery`] read damaged logs,
//! and [`read_raw`] serves tools that display records. The crate knows nothing about the requests
//! inside entries, the database format or the network, and does all I/O through
//! [`mainstay_env::Disk`].
//!
//! Start reading at [`Wal::save`], then see the modules `record` for the format and `replay` for
//! how a log is read back.
//!
//! # Terms
//!
//! - A *segment* is one file of the log. Its *head* consists of its first two records: the running
//!   checksum, and the metadata that identifies the log's *owner* (a member and its cluster).
//! - A *save* is the group of records that one call writes and syncs together.
//! - A *torn tail* is an incomplete save that a crash has left at the end of the log.
//!
//! # Example
//!
//! ```
//! use std::path::Path;
//! use std::sync::Arc;
//!
//! use mainstay_env_sim::SimDisk;
//! use mainstay_raft::{Entry, EntryKind, HardState};
//! use mainstay_types::{ClusterId, Index, MemberId, Term};
//! use mainstay_wal::{SnapshotRecord, Wal, WalMetadata};
//!
//! let disk = Arc::new(SimDisk::new(1));
//! let dir = Path::new("/data/member/wal");
//! let owner = WalMetadata { member: MemberId(1), cluster: ClusterId(7) };
//! let mut wal = Wal::create(disk.clone(), dir, owner)?;
//!
//! let hard_state = HardState { term: Term(2), vote: MemberId(1), commit: Index(0) };
//! let entries =
//!     [Entry { term: Term(2), index: Index(1), kind: EntryKind::Normal, data: "put".into() }];
//! wal.save(Some(&hard_state), &entries, true)?;
//! wal.close()?;
//!
//! // Starting from the default (empty) snapshot replays the whole log.
//! let (_wal, replay) = Wal::open(disk, dir, &SnapshotRecord::default())?;
//! assert_eq!(replay.hard_state, hard_state);
//! assert_eq!(replay.entries, entries);
//! # Ok::<(), mainstay_wal::WalError>(())
//! ```
//!
//! # Stricter checks than upstream
//!
//! Upstream mistakes a flipped bit in a length field for a torn write, and discards all valid
//! records after it. It also does not check record kinds and tags, and rejects a torn tail whose
//! zeros do not begin at a sector boundary. This crate accepts a record only in the exact form that
//! upstream writes. It recognizes a torn tail at any byte, and reports the valid records that are
//! discarded with it. The `damage` module explains how torn writes are distinguished from damage.
//!
//! # Recovery after a crash
//!
//! - During a save: the records before the first incomplete one are kept. No part of the save was
//!   acknowledged.
//! - During a cut (the switch to a new segment): both the old segment and the head of the new one
//!   are synced before the new one is renamed into place. A leftover `N.tmp` is replaced. The old
//!   segment is truncated last, or else when the log is opened again.
//! - During creation: the next attempt replaces `0.tmp`.
//! - During a repair: the tail is either still torn or already clean.
//!
//! The `lost_end` module explains why none of these looks like the loss of a segment.
//!
//! # Differences from upstream's files
//!
//! Every save of entries ends with a hard state, even an unchanged one. A hard state that only
//! advances the commit index is written with the next record. Neither affects compatibility.

pub mod convert;
mod damage;
mod error;
mod lost_end;
pub mod marker;
mod name;
mod raw;
mod record;
pub mod recovery;
mod replacement;
mod replay;
mod resync;
pub mod salvage;
mod segment;
pub mod snap;
mod tail;
mod wal;
mod zero_fill;
mod zeros;

pub use error::WalError;
pub use name::{SegmentName, list_segments};
pub use raw::{RawRecord, read_raw};
pub use record::{SnapshotRecord, WalMetadata, WalRecordContent, WalRecordKind};
pub use replacement::ReplacementLog;
pub use replay::{
    WalReplay, exists, has_stale_entry_at_applied_index, lock_segments, read, read_owner,
    scan_live, valid_snapshots,
};
pub use segment::TornTail;
pub use tail::TailReader;
pub use wal::{DiskFullHandler, Wal, WalOptions, WritePhase, WritePhaseObserver};
pub use zeros::used_len;

#[cfg(test)]
mod tests;
