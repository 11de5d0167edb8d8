//! Tests for the whole server, mostly with a fake member.

mod auth;
mod client;
mod cluster;
mod crowds;
mod fake;
mod fake_cluster;
mod framing;
mod gateway;
mod hostile;
mod http;
mod lock;
mod metrics;
mod net;
mod network;
mod peer;
mod real;
mod real_metrics;
mod services;
mod tls;
mod v2;
mod websocket;
