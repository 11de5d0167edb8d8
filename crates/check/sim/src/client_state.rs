//! State that the simulated clients keep between their requests.

use mainstay_types::MemberId;
use mainstay_watch::StreamId;

use crate::checkers::progress::ProgressChecker;
use crate::checkers::watch::WatchChecker;
use crate::ops::OpId;

/// Client with a watch.
pub(crate) struct Watcher {
    pub(crate) checker: WatchChecker,
    /// Node, life and stream of the current watch.
    pub(crate) at: Option<(MemberId, u32, StreamId)>,
    /// Present for a watcher of a key that no client writes. That watcher requests progress all the
    /// time, as Kubernetes does while a consistent read waits for its cache.
    pub(crate) progress: Option<ProgressChecker>,
}

/// A client that holds a lease.
#[derive(Clone, Copy)]
pub(crate) struct LeaseHolder {
    pub(crate) lease: i64,
    pub(crate) connected_to: MemberId,
}

/// Progress of the requests that turn authentication on.
#[derive(Default)]
pub(crate) struct AuthSetup {
    /// Number of requests that are applied.
    pub(crate) done: usize,
    pub(crate) pending: Option<OpId>,
}

impl AuthSetup {
    /// Records that a request was applied.
    pub(crate) fn applied(&mut self, op: OpId) {
        self.done += usize::from(self.pending == Some(op));
    }
}
