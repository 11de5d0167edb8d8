//! Sockets and connections of a server, up to the bytes of HTTP requests.
//!
//! The crate limits clients that are not trusted yet, and knows no service. A connection passes
//! these parts in order:
//!
//! 1. [`Listener`] binds a socket, and an [`AcceptLoop`] accepts from it.
//! 2. [`AdmissionControl`] limits the number of connections, and the memory for their requests.
//! 3. [`Rewind`] detects the [`Protocol`], and `mainstay-tls` does the handshake.
//! 4. [`FloodGuard`] counts bytes, frames and pings.
//! 5. [`AuthorityFilter`] corrects invalid `:authority` headers for hyper, and [`CoalescedWrites`]
//!    sends the output of one poll in one write.
//! 6. [`Messages`] reads the messages of a call, each within the memory budget.

mod accept;
mod admission;
mod authority;
mod client_stream;
mod coalesce;
mod connection_permit;
mod flood_guard;
mod http1;
mod keepalive;
mod listener;
mod messages;
mod metrics;
mod ping_policy;
mod raft_handler;
mod request_body;
mod rewind;
mod shutdown;
mod socket;

use std::pin::Pin;

pub use accept::{AcceptLoop, Accepted, NewConnection, RefusalHook};
pub use admission::{
    Admission, AdmissionControl, Counted, OpenRequest, limit_http2, stream_window,
};
pub use authority::AuthorityFilter;
pub use client_stream::ClientStream;
pub use coalesce::CoalescedWrites;
pub use connection_permit::connection_permit;
pub use flood_guard::{FloodGuard, PollTick};
pub use http1::{Http1, serve_http1};
pub use keepalive::Keepalive;
pub use listener::{Acceptor, Listener, ListenerKind, bind_tcp};
pub use messages::{MessageReservation, Messages, too_large, too_many_calls};
pub use metrics::report_limits;
pub use ping_policy::{GoAway, PingPolicy};
pub use raft_handler::{
    InFlightCount, InFlightGuard, RaftBody, RaftHttpHandler, RaftResponse, is_raft,
};
pub use request_body::{DRAIN_TIMEOUT, RequestBody, UnreadBody, drain_body};
pub use rewind::{Protocol, Rewind};
pub use shutdown::{Shutdown, ShutdownTrigger};
pub use socket::Socket;

/// A task of a server for an existing thread. The thread calls the function, and runs the future
/// in its `LocalSet` until it ends.
pub type LocalTask = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// Runs the bytes of an HTTP/2 client through the filters, for the fuzzer. Returns the bytes that
/// h2 would read.
#[doc(hidden)]
pub fn filter_http2(bytes: &[u8], piece: usize) -> Vec<u8> {
    let admission = Admission::default();
    let mut frames = flood_guard::Frames::new(None);
    let mut headers = Some(authority::Headers::new());
    let mut seen = Vec::with_capacity(bytes.len());
    for piece in bytes.chunks(piece) {
        frames.count_frames(piece, &admission).expect("only pings are refused, by their policy");
        headers = headers
            .and_then(|mut headers| headers.filter(piece, &mut seen).is_ok().then_some(headers));
    }
    seen
}
