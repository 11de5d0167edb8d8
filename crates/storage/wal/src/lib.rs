//! Write-ahead log and `.snap` files in etcd's format, byte for byte.
//!
//! [`Wal`] writes: all records of a save are encoded into one buffer, written with one call and
//! made durable with one `fdatasync`. [`read`], [`valid_snapshots`] and [`Wal::open`] read. Go's
//! etcd and this crate can take turns on the same directory.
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

pub mod convert;
mod damage;
mod error;
mod name;
mod record;
mod replay;
mod resync;
pub mod salvage;
mod segment;
pub mod snap;
mod tail;
mod wal;
mod zeros;

pub use damage::without_flipped_bit;
pub use error::WalError;
pub use record::{Metadata, SnapshotMark};
pub use replay::{Replay, exists, has_replaced_entry, owner, read, valid_snapshots};
pub use segment::TornTail;
pub use tail::TailReader;
pub use wal::{Observer, Step, Wal, WalOptions, WhenFull};
pub use zeros::used_len;

#[cfg(test)]
mod tests;
