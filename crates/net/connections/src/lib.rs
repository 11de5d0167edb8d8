//! Server-side connection handling, from the listening socket to the bytes of HTTP requests.
//!
//! The crate limits the resources that clients can use, especially before they are trusted. It
//! must not know about the services that handle the requests. A connection passes through these
//! stages, which are also a good reading order:
//!
//! 1. [`Listener`] binds a socket, and an [`AcceptLoop`] accepts connections from it.
//! 2. [`AdmissionControl`] limits the number of connections, and the memory for their requests.
//! 3. [`Rewind`] detects the [`Protocol`], and `mainstay-tls` performs the handshake.
//! 4. [`FloodGuard`] counts bytes, frames and pings.
//! 5. [`AuthorityFilter`] corrects invalid `:authority` headers for hyper, and [`CoalescedWrites`]
//!    batches the output of each poll into a single write.
//! 6. [`Messages`] reads the gRPC messages of a call within the memory budget.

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

/// A task to run on an existing server thread. The thread calls the closure, and drives the
/// resulting future to completion on its `LocalSet`.
pub type LocalTask = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// Fuzzer entry point: runs an HTTP/2 client's bytes through the filters in chunks of `chunk_len`.
/// Returns the bytes that h2 would read.
#[doc(hidden)]
pub fn filter_http2(bytes: &[u8], chunk_len: usize) -> Vec<u8> {
    let admission = Admission::default();
    let mut frame_counter = flood_guard::FrameCounter::new(None);
    let mut rewriter = authority::HeaderRewriter::new();
    let mut has_rewrite_failed = false;
    let mut output = Vec::with_capacity(bytes.len());

    for chunk in bytes.chunks(chunk_len) {
        frame_counter.count_frames(chunk, &admission).expect("cannot fail without a ping policy");
        if !has_rewrite_failed {
            has_rewrite_failed = rewriter.filter(chunk, &mut output).is_err();
        }
    }
    output
}
