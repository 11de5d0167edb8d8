//! Multi-version key-value store: index, revisions, ranges, transactions, compaction and hashes.
//!
//! The apply thread owns the [`Store`]. Readers use a [`View`], an immutable snapshot of the key
//! space at a revision, which is created in constant time. The index contains only keys,
//! revisions and sizes, and the backend the values.

mod compaction;
mod error;
mod estimate;
mod hash;
mod history;
mod index;
mod index_codec;
mod item;
mod loader;
mod pieces;
mod range;
mod rows_to_delete;
mod sizes;
mod sort_buffer;
mod store;
mod txn;
mod view;

pub use compaction::{COMPACTION_SLICE_ROWS, Slice};
pub use error::MvccError;
pub use estimate::Estimate;
pub use hash::HashKv;
pub use history::{History, PastEvent};
pub use index::KeyIndex;
pub use index_codec::IndexDecoder;
pub use item::KeyState;
pub use loader::{LoadedStore, StoreLoader};
pub use pieces::RangePieces;
pub use range::RangeReply;
pub use sizes::{KeySummary, Sizes};
pub use store::Store;
pub use txn::{Counts, Deleted, Event, TxnEnd, WriteTxn};
pub use view::View;
