//! Deterministic simulator: runs whole clusters in one thread, each from one seed.
//!
//! The real driver, with raft, log, state machine and watch hub, runs on disks of `env-sim`.
//! Network, clocks, faults, clients and the operator follow from the seed.
//!
//! After every step, checkers compare the events with the guarantees: raft's invariants, equal
//! states at equal indexes, every reply against a model that executes the committed entries, leases
//! and watches. After the last fault the cluster must recover.
//!
//! A checker panics when it finds a violation. [`run`] returns its message, and the seed reproduces
//! the run. [`Bug`] reintroduces known bugs, to test that they are caught.

mod auth;
mod bit_flips;
mod bug;
mod checkers;
mod client_state;
mod clients;
mod ctx;
mod faults;
mod figure8;
mod lease_holders;
mod lost_log_end;
mod net;
mod node;
mod old_directory;
mod operator;
mod ops;
mod plan;
mod prepared_replies;
mod runner;
mod schedule;
mod stats;
mod watchers;
mod world;

pub use bug::Bug;
pub use runner::{Failure, Options, run};
pub use stats::Stats;
