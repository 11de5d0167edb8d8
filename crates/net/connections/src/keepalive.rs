//! HTTP/2 keepalive settings.

use std::time::Duration;

/// HTTP/2 keepalive (`--grpc-keepalive-interval`, `-timeout`, `-min-time`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Keepalive {
    /// Idle time after which the server pings a connection. `None` disables pings.
    pub interval: Option<Duration>,
    /// Time after which a connection with an unanswered ping is closed.
    pub timeout: Duration,
    /// Minimum time between the pings of a client with open calls.
    pub min_time: Duration,
}

impl Default for Http2Keepalive {
    /// Returns upstream's defaults.
    fn default() -> Http2Keepalive {
        Http2Keepalive {
            interval: Some(Duration::from_secs(2 * 60 * 60)),
            timeout: Duration::from_secs(20),
            min_time: Duration::from_secs(5),
        }
    }
}
