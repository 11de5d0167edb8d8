//! Transports of several fake members, over loopback.

mod bad_input;
mod db_fetch;
mod go_member;
mod messages;
mod pipeline;
mod refused_versions;
mod snapshots;
mod support;
mod timeouts;
mod tls;
