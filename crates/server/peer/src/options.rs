//! Options of the transport.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mainstay_events::Events;
use mainstay_limits::memory::Budget;

/// Options of the transport.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where other members reach this one (`--initial-advertise-peer-urls`). Sent to members that
    /// do not know this one yet.
    pub peer_urls: Vec<String>,
    /// How long connecting to a peer may take (etcd: 1 s and the election timeout).
    pub dial_timeout: Duration,
    /// `--raft-read-timeout`: how long a stream may be silent.
    pub read_timeout: Duration,
    /// `--raft-write-timeout`: how long written data may stay unacknowledged.
    pub write_timeout: Duration,
    /// Gate `SetMemberLocalAddr`: the local address of connections to peers.
    pub local_addr: Option<IpAddr>,
    /// Most connections for queries to one peer, such as forwarded renewals.
    pub query_connections: usize,
    /// The memory for incomplete messages.
    pub budget: Arc<Budget>,
    /// Receives the member's events.
    pub events: Events,
}

impl Options {
    /// Returns options with etcd's timeouts.
    pub fn new(peer_urls: Vec<String>) -> Options {
        let five = Duration::from_secs(5);
        let dial_timeout = Duration::from_secs(2);
        Options {
            peer_urls,
            dial_timeout,
            read_timeout: five,
            write_timeout: five,
            local_addr: None,
            query_connections: 8,
            budget: Arc::default(),
            events: Events::default(),
        }
    }
}
