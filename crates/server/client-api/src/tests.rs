//! Tests for the whole server, mostly with a fake member.
//!
//! `client` and `raw_h2` are the test clients. `fake` serves an in-memory member whose state
//! tests can set directly, and `real_member` serves a real member with a temporary data directory.

mod auth;
mod client;
mod cluster;
mod fake;
mod fake_cluster;
mod framing;
mod gateway;
mod heavy_load;
mod hostile;
mod http;
mod listeners;
mod lock;
mod metrics;
mod peer;
mod peer_metrics;
mod raw_h2;
mod real_member;
mod real_metrics;
mod services;
mod tls;
mod v2;
mod websocket;
