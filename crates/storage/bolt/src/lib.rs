//! Storage engine with bbolt's file format: a copy-on-write B+ tree with one writer and snapshot
//! readers.
//!
//! A [`Bolt`] writes, and any number of [`Reader`]s read. Go's bbolt and etcd open files of this
//! crate, and this crate opens theirs. The format is described in disk.md 4.
//!
//! - A [`WriteBatch`] is merged into copy-on-write pages from the leaves up. Only changed subtrees
//!   are read, so a commit that appends rows costs these rows plus the depth of the tree.
//! - A [`Reader`] is an immutable snapshot, whose pages are not reused before it is dropped.
//! - The file is not mapped into memory. Pages are read with positioned reads and checked before
//!   use, and only branch pages are cached.
//! - The data of a commit is synced before the meta page that refers to it is written. After a
//!   failed write or sync, the [`Bolt`] refuses further commits.
//! - While the file is [shrunk](Bolt::shrink), commits also move pages from the end of the file to
//!   free ones near its start, and cut off the unused end.
//! - Every page that is read is verified with its checksum. The format has no checksums, so they
//!   are stored in a file beside the db ([`ChecksumLocation`]).
//! - As in etcd, the free list is not stored. Opening the file finds the free pages by walking the
//!   tree, and the caller can read all rows of one bucket in the same pass. [`Bolt::resume`] takes
//!   them from the checksum file instead.

mod batch;
mod batch_get;
mod bolt;
mod check;
mod checksum_file;
mod checksums;
mod cursor;
mod defrag;
mod error;
mod freelist;
mod meta;
mod output;
mod page;
pub mod page_file;
mod pager;
mod reader;
mod scrub;
mod shrink;
mod split;
mod tx;
mod walk;

pub use batch::WriteBatch;
pub use bolt::{Bolt, Options};
pub use checksum_file::{ChecksumLocation, ChecksumState, Lineage};
pub use cursor::Cursor;
pub use defrag::write_compacted;
pub use error::{Error, MetaFault, Problem, Result};
pub use pager::OnDamage;
pub use reader::{Bucket, FileImage, Reader};
pub use scrub::Scrubbed;
pub use shrink::{Goal, ShrinkProgress};
