//! Client-facing server of a member: gRPC, the JSON gateway, HTTP endpoints and metrics.
//!
//! A few single-threaded shards serve the connections, and a connection never leaves its shard. The
//! directories, in the order in which a request passes them:
//!
//! 1. `serve` starts the shards, and serves connections that `mainstay-connections` has accepted.
//! 2. `grpc`, `gateway`, `http` and `v2` each speak one protocol.
//! 3. `services` has the handlers of all calls in `mainstay_grpc::method`.
//! 4. `authz` authenticates the caller and authorizes each request, and `audit` records it.
//! 5. [`member`] is the interface to the member. The services reach the member in no other way.
//!
//! [`api`] has the parts that all of them share, and `metrics` counts.

pub mod api;
mod audit;
mod authz;
#[doc(hidden)]
pub mod fuzz_targets;
mod gateway;
mod grpc;
mod http;
pub mod member;
mod metrics;
mod serve;
mod services;
mod v2;

pub use audit::HANDSHAKES;
pub use authz::Authorized;
pub use http::Access;
pub use member::{LocalMember, Login};
pub use metrics::Feature;
pub use serve::{BindError, BoundListeners, RunningServer, Server, ServerConfig};

#[cfg(test)]
mod tests;
