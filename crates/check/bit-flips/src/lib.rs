//! Tests the effect of single flipped bits in a member's files. Either an error names the damaged
//! file, or all replies are correct.
//!
//! [`Fixture`] builds a directory in memory from a seed, with several log segments, `.snap` files,
//! a compacted db, leases and alarms. The correct replies ([`replies`]) come from the state machine
//! that wrote the directory, not from the files. [`classify`] draws a flip from a number, so that
//! each one can be repeated, and returns its effect.

mod classify;
mod etcd;
mod fixture;
mod replies;

pub use classify::{Flip, Kind, Outcome, OutcomeCounts, classify};
pub use etcd::Etcd;
pub use fixture::Fixture;
pub use replies::{Replies, read_replies};
