//! Command-line definitions of `etcd`, `etcdctl` and `etcdutl`, and Go-compatible formatting.
//!
//! The clap types in [`etcd`], [`etcdctl`] and [`etcdutl`] are the single source for argument
//! parsing, help, shell completions, man pages and the reference, so the doc comments of their flags
//! and commands are visible to users. This crate does not execute commands, and must not depend on
//! the client, the server or the storage crates.
//!
//! Start reading at [`args`], which adapts clap to the syntax that upstream's tools accept.

pub mod archive;
pub mod args;
pub mod diff;
pub mod duration;
pub mod etcd;
pub mod etcdctl;
pub mod etcdutl;
pub mod insight;
pub mod json;
pub mod number;
pub mod progress;
pub mod quote;
pub mod table;
