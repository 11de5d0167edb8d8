//! The watch protocol: which responses a stream may receive, given the requests that it has sent.
//!
//! A [`StreamChecker`] sees the requests and responses of one stream, in the order in which its
//! client sent and received them. It compares them with the [`StoreHistory`], and reports each
//! broken [`Rule`] as a [`Violation`]. It uses no clock and does no I/O. The simulator, the load
//! tests and the tests of the gRPC proxy all use it.
//!
//! Start reading at [`Rule`]. [`Server::Upstream`] lists the exemptions for upstream etcd.

mod history;
mod stream;
#[cfg(test)]
mod tests;
mod watcher;

pub use history::StoreHistory;
pub use stream::StreamChecker;

/// A rule of the watch protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Each create request gets one response, in request order, with the requested ID or an unused
    /// one. An invalid request is refused.
    CreatesAreAnsweredInOrder,
    /// A response belongs to a watcher that has been created and not canceled.
    ResponsesHaveWatchers,
    /// A watcher is refused only if its request is invalid. It is canceled only on request, or if
    /// it needs a revision that has been compacted.
    CancellationsHaveCauses,
    /// A watcher is canceled if its client requests that.
    CancelsAreAnswered,
    /// Revisions arrive in ascending order, once each, and not before the start revision.
    EventsAreOrdered,
    /// A watcher misses no event, and a revision ends in the response in which it begins.
    EventsAreComplete,
    /// An event is in the watcher's range, passes its filters, and is the one in the history.
    EventsMatchHistory,
    /// An event has the true previous value if the watcher requested it and it is not compacted.
    /// Other watchers receive none.
    PreviousValuesMatchRequest,
    /// A response is split only for a watcher that allows it, and its fragments are consecutive.
    FragmentsAreRequested,
    /// A progress notification with a watcher's ID needs `progress_notify`. There is at most one
    /// with the ID -1 for each progress request.
    ProgressIsRequested,
    /// A progress notification follows all events up to its revision, and does not go backwards.
    ProgressMatchesEvents,
    /// The header of a response with events is at or after its last event, and before the next
    /// one. Some clients resume from it.
    HeadersMatchEvents,
    /// No response reports a revision that the store has not reached.
    RevisionsExist,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rule:?} is violated: {details}")]
pub struct Violation {
    /// The rule that is broken.
    pub rule: Rule,
    /// What the stream received, or failed to receive.
    pub details: String,
}

/// The implementation that serves a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    /// Mainstay, which has no exemptions.
    Mainstay,
    /// Upstream etcd, which has these exemptions:
    ///
    /// - It sends a lagging watcher 1,000 revisions at a time, under a header with the revision of
    ///   the store (`syncWatchers` in `mvcc/watchable_store.go`).
    /// - It starts a watcher before it reads the revision for the `created` response. A watcher
    ///   without a start revision may therefore begin at or before that revision (`recvLoop` in
    ///   `v3rpc/watch.go`).
    /// - It notes `prev_kv` after it has started a watcher, and forgets it before the cancellation
    ///   is sent, so the first and last events may lack their previous values (`recvLoop`).
    Upstream,
}

/// Returns a violation of `rule` unless the condition holds.
macro_rules! require {
    ($rule:ident, $holds:expr, $($details:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err($crate::Rule::$rule.violation(format!($($details)+)));
        }
    };
}
pub(crate) use require;

impl Rule {
    fn violation(self, details: String) -> Violation {
        Violation { rule: self, details }
    }
}
