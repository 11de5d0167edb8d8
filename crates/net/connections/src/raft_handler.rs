//! Interface for the handler of raft's paths on the peer listener, which the `peer` crate
//! implements.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Incoming;

/// Response body of the handler. The shard of the connection polls it. All data of one poll is sent
/// in one write.
pub type RaftBody = Pin<Box<dyn http_body::Body<Data = Bytes, Error = Infallible>>>;

/// A response in progress. Runs on the shard of its connection.
pub type RaftResponse = Pin<Box<dyn Future<Output = Response<RaftBody>>>>;

/// Handler for `/raft` and all paths below it on the peer listeners, except `/raft/probing`.
pub trait RaftHttpHandler: Send + Sync + 'static {
    /// Answers a request from the address `remote`. The header `connection: close` in the response
    /// ends the connection.
    fn handle(&self, request: Request<Incoming>, remote: &str) -> RaftResponse;
}

/// Returns whether a path belongs to raft's handler.
pub fn is_raft(path: &str) -> bool {
    let below = path.strip_prefix("/raft");
    below.is_some_and(|below| below.is_empty() || below.starts_with('/')) && path != PROBING
}

const PROBING: &str = "/raft/probing";

/// Counter of open responses: the raft responses of a shard, or the gRPC calls of a connection.
/// Raft's streams end only with one of their two members, so a server that shuts down does not wait
/// for them.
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

/// One response in the count of [`InFlightCount`], until dropped.
pub struct InFlightGuard(Rc<Cell<usize>>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::is_raft;

    #[test]
    fn paths_of_raft() {
        for path in ["/raft", "/raft/snapshot", "/raft/stream/message/8e9e05c52164694d", "/raft/"] {
            assert!(is_raft(path), "{path}");
        }
        for path in ["/", "/raft/probing", "/rafts", "/members", "/version"] {
            assert!(!is_raft(path), "{path}");
        }
    }
}
