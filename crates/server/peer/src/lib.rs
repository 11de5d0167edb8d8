//! etcd's peer protocol, both sides: raft's messages and snapshots over HTTP, so that members of
//! Mainstay and of upstream etcd can form one cluster.
//!
//! Each member opens two streams to every other member, and receives that member's messages as the
//! bodies of the responses. So our messages leave through our own listener ([`PeerHttp`]), and
//! messages to us arrive on connections that we have opened ([`PeerTransport`]). Both run on the
//! transport's thread. A message for which no stream is open is sent as a POST, and so is a
//! snapshot.
//!
//! The crate uses its member through [`LocalRaft`]. The driver uses the crate through
//! [`Transport`](mainstay_member_runtime::Transport).

pub mod codec;
mod handle;
mod handlers;
mod headers;
#[cfg(test)]
mod hostile;
mod local_raft;
mod options;
mod paths;
mod peer;
mod peer_tasks;
mod post_queue;
mod requests;
mod shared;
mod status;
mod streams;
mod thread;
mod tls;
mod transport;
mod url;

pub use handlers::PeerHttp;
pub use local_raft::{
    DbExportFuture, IncomingSnapshot, LocalRaft, ReceiveError, TermReportFuture, Unavailable,
};
pub use options::Options;
pub use transport::{PeerTransport, StartError};
