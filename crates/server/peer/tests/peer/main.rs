//! Integration tests that connect the transports of several fake members over loopback.

mod bad_input;
mod db_fetch;
mod messages;
mod pipeline;
mod refused_versions;
mod snapshots;
mod support;
mod timeouts;
mod tls;
mod upstream_member;
