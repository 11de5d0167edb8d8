//! Searches every state of small clusters for violations of Raft's safety.
//!
//! The members run the real `RaftNode`. This crate supplies their disks,
//! appliers and network, and must not reimplement any rule of Raft. It consists only of tests.
//!
//! Start with the scenarios in `tests`. `cluster` defines the possible steps, and `properties` what
//! must hold after each. `raft-model.md` states the bounds and the results.

#![cfg(test)]

mod bug;
mod cluster;
mod interner;
mod member;
mod properties;
mod scenario;
mod search;
mod tests;
mod trace;
