//! State that the simulated clients keep between their requests.

use mainstay_types::MemberId;
use mainstay_watch::WatchStreamId;

use crate::checkers::watch::WatchChecker;
use crate::checkers::watch_progress::WatchProgressChecker;
use crate::ops::OpId;

/// A client that watches a key range.
pub(crate) struct Watcher {
    pub(crate) checker: WatchChecker,
    /// The current watch stream, or `None` while the client is disconnected.
    pub(crate) connection: Option<WatchConnection>,
    /// Present for a watcher of a key that no client writes. That watcher requests progress all the
    /// time, as Kubernetes does while a consistent read waits for its cache.
    pub(crate) progress: Option<WatchProgressChecker>,
}

/// Identifies a watch stream and the member process that serves it.
#[derive(Clone, Copy)]
pub(crate) struct WatchConnection {
    pub(crate) node_id: MemberId,
    pub(crate) incarnation: u32,
    pub(crate) stream: WatchStreamId,
}

/// A client that holds a lease.
#[derive(Clone, Copy)]
pub(crate) struct LeaseHolder {
    pub(crate) lease: i64,
    pub(crate) connected_to: MemberId,
}

/// Progress through the sequence of requests that enables authentication.
#[derive(Default)]
pub(crate) struct AuthSetup {
    /// Number of setup requests that have been applied.
    pub(crate) applied_count: usize,
    pub(crate) pending_op: Option<OpId>,
}

impl AuthSetup {
    /// Advances the setup if `op` is the pending setup request.
    pub(crate) fn record_applied(&mut self, op: OpId) {
        self.applied_count += usize::from(self.pending_op == Some(op));
    }
}
