//! Tests of the `etcd` binary with malformed and hostile input: client frames and messages,
//! certificates, and files in the data directory.
//!
//! The member must refuse the input with an error that names the cause, change nothing, use little
//! memory, and continue to serve other clients.

mod certificates;
mod directory;
mod first_boot;
mod requests;
mod stopped_member;
