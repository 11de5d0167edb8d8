//! Storage backend: etcd's buckets in a bolt file, with one writer, many readers and a write
//! buffer.
//!
//! The apply thread appends a [`Batch`] per entry and never waits for the disk. The committer
//! writes all appended batches in one bolt transaction, together with the index and term of the
//! last entry.
//!
//! Until then, rows of the `key` bucket live in the *overlay*, an in-memory write buffer that
//! readers consult in addition to the file. It is a list of append-only chunks, which readers can
//! share because the row of a revision never changes. The other buckets are read only at startup,
//! so their rows become visible only once they are committed.
//!
//! Start with [`Backend`] for writing and [`BackendView`] for reading. This crate must not know
//! about Raft, the key index or the meaning of requests. It does all I/O through
//! [`mainstay_env::Disk`], and leaves it to the caller to decide when to commit.
//!
//! # Examples
//!
//! ```
//! use std::{path::Path, sync::Arc};
//!
//! use mainstay_backend::{Backend, BackendOptions, Batch, KeyRow};
//! use mainstay_env_sim::SimDisk;
//! use mainstay_types::{Index, Revision, Term};
//!
//! let disk = Arc::new(SimDisk::new(1));
//! let options = BackendOptions::default();
//! let backend = Backend::open(disk, Path::new("/db"), options, &mut |_, _, _| {})?;
//!
//! let revision = Revision::new(2, 0);
//! let mut batch = Batch::new((Index(1), Term(1)));
//! batch.put_revision(KeyRow { revision, tombstone: false, value: "row".into() });
//! backend.append(batch);
//!
//! // The row is readable immediately, but durable only after the commit.
//! assert_eq!(backend.value(revision)?, Some("row".into()));
//! backend.commit()?;
//! assert_eq!(backend.meta()?.term, Term(1));
//! # Ok::<(), mainstay_backend::BackendError>(())
//! ```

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
    InvalidRevisionKey, KeyValueRef, TombstoneEncoder, decode_revision, encode_key_value,
    encode_revision, revision_key,
};
pub use hash::hash_buckets;
pub use mainstay_bolt as bolt;
pub use store::{Backend, BackendError, BackendMeta, BackendOptions, ChecksumConfig, CommitStats};
pub use view::{BackendView, KeyRowIter};
