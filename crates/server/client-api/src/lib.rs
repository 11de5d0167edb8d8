//! Client-facing server of a member: gRPC, the JSON gateway, HTTP endpoints and metrics.
//!
//! Connections are served by a few *shards*: threads that each run a single-threaded async runtime.
//! A connection stays on the same shard for its whole lifetime.
//!
//! A request passes through the modules in this order:
//!
//! 1. `serve` starts the shards and serves the connections that `mainstay-connections` accepts.
//! 2. `grpc`, `gateway`, `http` and `v2` each implement one protocol.
//! 3. `services` contains the handlers for all methods in `mainstay_grpc::method`.
//! 4. `authz` authenticates the caller and authorizes each request, and `audit` records it.
//! 5. `local_member` passes authorized requests to the member runtime.
//!
//! `api` contains the types that these modules share, and `metrics` the Prometheus metrics.
//!
//! The protocols and services must not access Raft, the WAL or the database directly; they go
//! through [`LocalMember`]. Start reading at `services.rs`, then `services/kv.rs`.

mod api;
mod audit;
mod authz;
#[doc(hidden)]
pub mod fuzz_targets;
mod gateway;
mod grpc;
mod http;
mod local_member;
mod metrics;
mod serve;
mod services;
mod v2;

pub use http::HttpAccessPolicy;
pub use local_member::{LocalMember, LoginAuthenticator};
pub use metrics::FeatureGateStatus;
pub use serve::{ApiServer, BindError, BoundListeners, RunningServer, ServerConfig};

#[cfg(test)]
mod tests;
