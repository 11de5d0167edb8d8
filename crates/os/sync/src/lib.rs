//! The protocols between threads that no library provides, in a form that loom can check.
//!
//! The types are generic, and know nothing about a member. They take their locks and atomics from
//! `primitives`, which this crate's tests replace with loom's. The tests therefore explore the
//! schedules and memory orderings of the code that is shipped.
//!
//! The checks use up to three threads and three preemptions, or five with `MAINSTAY_SOAK=1`. They
//! replace Raft and the keys with counters, and trust the libraries. Loom models stale loads, but
//! not every reordering that arm64 allows.
//!
//! Start with [`queue`]. docs/design/writes.md says when a protocol belongs here.

mod combining_lock;
mod mailbox;
#[cfg_attr(test, path = "tests/primitives.rs")]
mod primitives;
mod publication;
pub mod queue;
#[cfg(test)]
mod tests;
mod waiter_counts;

pub use combining_lock::{CombiningLock, PassOutcome};
pub use mailbox::{DispatchSummary, MailboxReply, ReplyMailbox};
pub use publication::{PublishedPermissions, PublishedView};
pub use waiter_counts::WaiterCounts;
