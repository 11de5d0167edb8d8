//! The command lines of etcd's tools, and formatters for values in Go's style.
//!
//! The types in [`etcd`], [`etcdctl`] and [`etcdutl`] drive parser, help, shell completions and man
//! pages.

pub mod archive;
pub mod args;
pub mod duration;
pub mod etcd;
pub mod etcdctl;
pub mod etcdutl;
pub mod insight;
pub mod json;
pub mod number;
pub mod progress;
pub mod quote;
pub mod standby;
pub mod table;
