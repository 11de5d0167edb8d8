//! Tests for the whole server.
//!
//! `member` starts real members and injects faults, and `network` connects them to a cluster.
//! `client` has the test clients.

mod auth;
mod client;
mod cluster;
mod framing;
mod gateway;
mod heavy_load;
mod hostile;
mod http;
mod listeners;
mod lock;
mod member;
mod metrics;
mod metrics_page;
mod network;
mod peer;
mod peer_metrics;
mod range_stream;
mod real_metrics;
mod response_memory;
mod services;
mod smoke;
mod stale_views;
mod tls;
mod v2;
mod websocket;
