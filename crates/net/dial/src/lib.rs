//! The way from a name to a TCP connection, for every program (docs/design/go-runtime.md).
//!
//! - [`TcpDialer`] tries all addresses of a host.
//! - [`resolve`] finds the addresses of a host, and [`dns`] its services and the names of an address.
//! - [`Proxy`] is the HTTP proxy that the environment names for a server.

mod dialer;
pub mod dns;
mod hosts;
mod proxy;
mod resolve;

pub use dialer::{TCP_KEEPALIVE, TcpDialer, deadline_after, set_tcp_options};
pub use proxy::{Proxy, basic_authorization, open_tunnel};
pub use resolve::{host_and_port, resolve, resolve_blocking};
