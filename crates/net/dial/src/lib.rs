//! Name resolution and outgoing TCP connections, as in Go (docs/design/mixed-clusters.md).
//!
//! All binaries connect through this crate. It knows nothing about TLS or etcd.
//!
//! - [`TcpDialer`] tries all addresses of a host, and is the place to start reading.
//! - [`resolve`] looks up the addresses of a host, and [`dns`] looks up SRV and PTR records.
//! - [`HttpProxy`] is the HTTP proxy that environment variables select for a server.
//! - [`http`] sends a request over a socket.

mod dialer;
pub mod dns;
mod hosts;
pub mod http;
mod lookup;
mod proxy;
mod resolve;

pub use dialer::{TCP_KEEPALIVE, TcpDialer, deadline_after, set_tcp_options};
pub use proxy::{HttpProxy, basic_authorization, open_tunnel};
pub use resolve::{parse_host_and_port, resolve, resolve_blocking};
