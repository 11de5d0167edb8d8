//! The rules that concern a whole stream: which responses its requests allow.

use std::collections::{BTreeMap, VecDeque};

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::Event;
use mainstay_types::KeyRange;
use pb::watch_request::RequestUnion;

use crate::watcher::Watcher;
use crate::{Rule, Server, StoreHistory, Violation, require};

/// The watch ID of a response that belongs to no single watcher.
const NO_WATCHER: i64 = -1;

/// Checks the responses of one watch stream.
#[derive(Clone, Debug)]
pub struct StreamChecker {
    server: Server,
    allows_errors: bool,
    /// The create requests that await their response, each with its position among all requests.
    pending_creates: VecDeque<(u64, pb::WatchCreateRequest)>,
    /// The position of the latest cancel request for each watch ID.
    cancel_positions: BTreeMap<i64, u64>,
    request_count: u64,
    pending_progress_requests: u64,
    watchers: BTreeMap<i64, Watcher>,
    /// The watch ID and the events of a response whose last fragment has not arrived.
    fragments: Option<(i64, Vec<Event>)>,
}

impl StreamChecker {
    /// Creates the checker of a new stream to `server`.
    pub fn new(server: Server) -> StreamChecker {
        StreamChecker {
            server,
            allows_errors: false,
            pending_creates: VecDeque::new(),
            cancel_positions: BTreeMap::new(),
            request_count: 0,
            pending_progress_requests: 0,
            watchers: BTreeMap::new(),
            fragments: None,
        }
    }

    /// Lets the server refuse or cancel a watcher with an error message. This is for tests with
    /// causes that the history does not show, such as an expired token or a failing disk.
    #[must_use]
    pub fn allowing_errors(self) -> StreamChecker {
        StreamChecker { allows_errors: true, ..self }
    }

    /// Records a request. Call this before checking any response that arrived after it was sent.
    pub fn record_request(&mut self, request: RequestUnion) {
        self.request_count += 1;
        match request {
            RequestUnion::CreateRequest(create) => {
                self.pending_creates.push_back((self.request_count, create));
            }
            RequestUnion::CancelRequest(cancel) => {
                self.cancel_positions.insert(cancel.watch_id, self.request_count);
            }
            RequestUnion::ProgressRequest(_) => self.pending_progress_requests += 1,
        }
    }

    /// Checks the next response of the stream.
    ///
    /// # Errors
    /// Fails if the response breaks a rule. Checking can continue after a violation of
    /// [`Rule::HeadersMatchEvents`]. After any other, it may report mere consequences.
    pub fn check_response(
        &mut self,
        history: &StoreHistory,
        response: &pb::WatchResponse,
    ) -> Result<(), Violation> {
        let id = response.watch_id;
        let has_events = !response.events.is_empty();
        if let Some((fragmented_id, _)) = self.fragments {
            let is_continued = id == fragmented_id && has_events;
            require!(FragmentsAreRequested, is_continued, "{response:?} interrupts the fragments");
        }
        require!(FragmentsAreRequested, has_events || !response.fragment, "{response:?} is empty");
        let is_status = response.created || response.canceled;
        require!(ResponsesHaveWatchers, !(is_status && has_events), "{response:?} has events");

        let revision = response.header.unwrap_or_default().revision;
        if response.created {
            self.check_created(history, response, revision)
        } else if response.canceled {
            self.check_canceled(history, response)
        } else if has_events {
            self.check_events(history, response, revision)
        } else {
            self.check_progress(history, id, revision)
        }
    }

    /// Checks that the server owes the stream nothing, except responses to progress requests.
    ///
    /// # Errors
    /// Fails if a create or cancel request has no response, or a watcher lacks an event.
    pub fn check_complete(&self, history: &StoreHistory) -> Result<(), Violation> {
        let pending = &self.pending_creates;
        require!(CreatesAreAnsweredInOrder, pending.is_empty(), "no response to {pending:?}");
        for (&id, watcher) in self.watchers.iter().filter(|(_, watcher)| !watcher.is_canceled) {
            require!(CancelsAreAnswered, !self.is_cancel_requested(id), "watcher {id} remains");
            let missed = watcher.first_missed_revision(history, history.revision);
            require!(EventsAreComplete, missed.is_none(), "watcher {id} lacks {missed:?}");
        }
        Ok(())
    }

    /// Returns the revision at which a client resumes a watcher: after its last event or progress
    /// notification, or else at its start. Returns `None` for an unknown watcher.
    pub fn next_revision(&self, watch_id: i64) -> Option<i64> {
        self.watchers.get(&watch_id).map(|watcher| watcher.next_revision)
    }

    fn check_created(
        &mut self,
        history: &StoreHistory,
        response: &pb::WatchResponse,
        revision: i64,
    ) -> Result<(), Violation> {
        let Some((position, request)) = self.pending_creates.pop_front() else {
            let details = format!("{response:?} has no request");
            return Err(Rule::CreatesAreAnsweredInOrder.violation(details));
        };
        let id = response.watch_id;
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let is_invalid = range.is_empty() || request.start_revision < 0;

        if response.canceled {
            require!(CreatesAreAnsweredInOrder, id == NO_WATCHER, "a refusal has the ID {id}");
            let is_duplicate =
                request.watch_id != 0 && self.watchers.contains_key(&request.watch_id);
            let has_cause = is_invalid || is_duplicate || self.allows_errors;
            let is_explained = has_cause && !response.cancel_reason.is_empty();
            require!(CancellationsHaveCauses, is_explained, "{response:?} refuses {request:?}");
            return Ok(());
        }

        let is_requested_id = if request.watch_id == 0 { id >= 0 } else { id == request.watch_id };
        let is_unused_id = self.watchers.get(&id).is_none_or(|watcher| watcher.is_canceled);
        let is_match = is_requested_id && is_unused_id && !is_invalid;
        require!(CreatesAreAnsweredInOrder, is_match, "{response:?} answers {request:?}");
        if request.start_revision == 0 {
            check_revision_exists(history, revision)?;
        }
        self.watchers.insert(id, Watcher::new(self.server, id, position, request, revision));
        Ok(())
    }

    fn check_canceled(
        &mut self,
        history: &StoreHistory,
        response: &pb::WatchResponse,
    ) -> Result<(), Violation> {
        let id = response.watch_id;
        // A member also confirms the cancel request for a watcher that it has canceled itself.
        let has_reason = response.compact_revision != 0 || !response.cancel_reason.is_empty();
        if !has_reason && self.is_cancel_requested(id) {
            self.watchers.remove(&id);
            return Ok(());
        }

        let watcher = active_watcher(&mut self.watchers, id)?;
        watcher.is_canceled = true;
        if response.compact_revision != 0 {
            return watcher.check_compacted(history, response.compact_revision);
        }
        let is_explained = has_reason && self.allows_errors;
        require!(CancellationsHaveCauses, is_explained, "{response:?} was not requested");
        Ok(())
    }

    /// Returns whether watcher `id` exists, and a cancel request has followed its create request.
    fn is_cancel_requested(&self, id: i64) -> bool {
        let cancel_position = self.cancel_positions.get(&id).copied().unwrap_or(0);
        self.watchers.get(&id).is_some_and(|watcher| watcher.create_position < cancel_position)
    }

    fn check_events(
        &mut self,
        history: &StoreHistory,
        response: &pb::WatchResponse,
        revision: i64,
    ) -> Result<(), Violation> {
        let id = response.watch_id;
        let watcher = active_watcher(&mut self.watchers, id)?;
        if !response.fragment && self.fragments.is_none() {
            return watcher.check_events(history, &response.events, revision);
        }

        require!(FragmentsAreRequested, watcher.request.fragment, "watcher {id} gets a fragment");
        let (_, mut events) = self.fragments.take().unwrap_or_default();
        events.extend_from_slice(&response.events);
        if response.fragment {
            self.fragments = Some((id, events));
            return Ok(());
        }
        watcher.check_events(history, &events, revision)
    }

    fn check_progress(
        &mut self,
        history: &StoreHistory,
        id: i64,
        revision: i64,
    ) -> Result<(), Violation> {
        if id == NO_WATCHER {
            let is_requested = self.pending_progress_requests > 0;
            require!(ProgressIsRequested, is_requested, "the stream is notified of {revision}");
            self.pending_progress_requests -= 1;
            for watcher in self.watchers.values_mut().filter(|watcher| !watcher.is_canceled) {
                watcher.check_progress(history, revision)?;
            }
        } else {
            let watcher = active_watcher(&mut self.watchers, id)?;
            let is_requested = watcher.request.progress_notify;
            require!(ProgressIsRequested, is_requested, "watcher {id} is notified of {revision}");
            watcher.check_progress(history, revision)?;
        }
        check_revision_exists(history, revision)
    }
}

fn active_watcher(
    watchers: &mut BTreeMap<i64, Watcher>,
    id: i64,
) -> Result<&mut Watcher, Violation> {
    let watcher = watchers.get_mut(&id).filter(|watcher| !watcher.is_canceled);
    watcher.ok_or_else(|| {
        Rule::ResponsesHaveWatchers.violation(format!("watcher {id} is unknown or canceled"))
    })
}

pub(crate) fn check_revision_exists(
    history: &StoreHistory,
    revision: i64,
) -> Result<(), Violation> {
    let last = history.revision;
    require!(RevisionsExist, revision <= last, "a response reports {revision}, after {last}");
    Ok(())
}
