//! Storage backend: etcd's buckets in a bolt file, with one writer, many readers and a write
//! buffer.
//!
//! The apply thread appends a [`Batch`] per entry and never waits for the disk. The committer
//! writes all appended batches in one bolt transaction, together with the index and term of the
//! last entry.
//!
//! Until then, rows of the `key` bucket are in the *overlay*: append-only chunks that readers
//! share, because the row of a revision never changes. Rows of other buckets are read only at
//! startup, so they are not readable before the commit.

mod batch;
mod bucket;
mod codec;
mod hash;
mod overlay;
mod store;
mod view;

pub use batch::{Batch, KeyRow};
pub use bucket::{Bucket, meta};
pub use codec::{
    BadRevision, KeyValueRef, decode_revision, encode_key_value, encode_revision, revision_key,
};
pub use hash::hash;
pub use mainstay_bolt as bolt;
pub use store::{Backend, BackendError, ChecksumConfig, CommitStats, Meta, OpenOptions};
pub use view::{BackendView, Rows};
