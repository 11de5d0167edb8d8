//! Write-ahead log and `.snap` files in etcd's format, byte for byte.
//!
//! [`Wal`] writes: all records of a save are encoded into one buffer, written with one call and
//! made durable with one `fdatasync`. [`read`], [`valid_snapshots`] and [`Wal::open`] read. Go's
//! etcd and this crate can take turns on the same directory.
//!
//! This crate is the only parser of the format. [`salvage`] and [`continuation`] read damaged logs,
//! and [`read_raw`] serves tools that display records.
//!
//! **Stricter checks than in etcd.** etcd's reader takes a flipped bit in a length field for a torn
//! write and cuts all valid records after it. etcd also does not check kinds and tags, and refuses
//! a tail whose zeros do not begin at a sector. Here, a record is accepted only in the exact form
//! that etcd writes. A torn tail is recognized at any byte, and valid records that are cut off with
//! it are reported. The module `damage` explains how torn writes are told from damage, the module
//! `record` how kinds are told apart.
//!
//! **Recovery after a crash.**
//! - During a save: the records before the first incomplete one are kept. None of the save was
//!   acknowledged.
//! - During a cut: the old segment is synced before the new one gets its name, and so is the head
//!   of the new one. A leftover `N.tmp` is replaced.
//! - During creation: the next creation replaces `0.tmp`.
//! - During a repair: the tail is still torn, or already clean.
//!
//! **Differences to etcd's files**, readable by both: every save of entries ends with a hard state,
//! also if it is unchanged. A hard state that only moves the commit index is written with the next
//! record.

pub mod continuation;
pub mod convert;
mod damage;
mod error;
mod name;
mod raw;
mod record;
mod replay;
mod restart;
mod resync;
pub mod salvage;
mod segment;
pub mod snap;
mod tail;
mod wal;
mod zeros;

pub use error::WalError;
pub use name::{SegmentName, segments};
pub use raw::{RawRecord, read_raw};
pub use record::{Content, Kind, Metadata, SnapshotMark};
pub use replay::{
    Replay, exists, has_replaced_entry, lock_segments, owner, read, scan_live, valid_snapshots,
};
pub use restart::NewLog;
pub use segment::TornTail;
pub use tail::TailReader;
pub use wal::{Observer, Step, Wal, WalOptions, WhenFull};
pub use zeros::used_len;

#[cfg(test)]
mod tests;
