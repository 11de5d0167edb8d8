//! The interface through which the `peer` crate handles `/raft` requests on the peer listener.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Incoming;

/// The body of a Raft HTTP response. The connection's shard polls it, and sends all data from one
/// poll in a single write.
pub type RaftBody = Pin<Box<dyn http_body::Body<Data = Bytes, Error = !>>>;

/// A future that produces a Raft HTTP response. Runs on the connection's shard.
pub type RaftResponse = Pin<Box<dyn Future<Output = Response<RaftBody>>>>;

/// Handler for `/raft` and all paths below it on the peer listeners, except `/raft/probing`.
pub trait RaftHttpHandler: Send + Sync + 'static {
    /// Handles a request from the address `remote`. A `connection: close` header in the response
    /// closes the connection.
    fn handle(&self, request: Request<Incoming>, remote: &str) -> RaftResponse;
}

/// Returns whether requests for `path` are routed to the [`RaftHttpHandler`].
pub fn is_raft_path(path: &str) -> bool {
    let suffix = path.strip_prefix("/raft");
    suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('/'))
        && path != PROBING_PATH
}

const PROBING_PATH: &str = "/raft/probing";

/// Counts responses in progress: a shard's Raft responses, or a connection's gRPC calls.
///
/// Raft streams stay open until one of the two members stops, so the server does not wait for them
/// during shutdown.
#[derive(Clone, Default)]
pub struct InFlightCount(Rc<Cell<usize>>);

impl InFlightCount {
    /// Returns the number of open responses.
    pub fn count(&self) -> usize {
        self.0.get()
    }

    /// Counts a response until the returned value is dropped.
    pub fn enter(&self) -> InFlightGuard {
        self.0.set(self.0.get() + 1);
        InFlightGuard(Rc::clone(&self.0))
    }
}

/// Decrements its [`InFlightCount`] when dropped.
pub struct InFlightGuard(Rc<Cell<usize>>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::is_raft_path;

    #[test]
    fn raft_handler_matches_raft_paths_except_probing() {
        for path in ["/raft", "/raft/snapshot", "/raft/stream/message/8e9e05c52164694d", "/raft/"] {
            assert!(is_raft_path(path), "{path}");
        }
        for path in ["/", "/raft/probing", "/rafts", "/members", "/version"] {
            assert!(!is_raft_path(path), "{path}");
        }
    }
}
