//! The rules that concern one watcher: its events, and the revisions that are reported to it.

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::Event;
use mainstay_proto::mvccpb::event::EventType;
use mainstay_types::KeyRange;
use pb::watch_create_request::FilterType;

use crate::stream::check_revision_exists;
use crate::{Rule, Server, StoreHistory, Violation, require};

/// The number of revisions that upstream etcd sends to a lagging watcher at a time.
const UPSTREAM_BATCH_REVISIONS: usize = 1_000;
/// The revision of a new store, which has no events.
const FIRST_REVISION: i64 = 1;

/// What one watcher has requested and received.
#[derive(Clone, Debug)]
pub(crate) struct Watcher {
    server: Server,
    id: i64,
    /// The position of the create request among the requests of the stream.
    pub(crate) create_position: u64,
    pub(crate) request: pb::WatchCreateRequest,
    range: KeyRange,
    /// The revision after the last event or progress notification, or else the start revision.
    pub(crate) next_revision: i64,
    /// The revision of the last true header or progress notification, or 0 if there was none.
    reported_revision: i64,
    /// Whether the server has canceled the watcher without a request.
    pub(crate) is_canceled: bool,
}

impl Watcher {
    pub(crate) fn new(
        server: Server,
        id: i64,
        create_position: u64,
        request: pb::WatchCreateRequest,
        created_revision: i64,
    ) -> Watcher {
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let next_revision = match request.start_revision {
            0 => created_revision + 1,
            start_revision => start_revision,
        };
        Watcher {
            server,
            id,
            create_position,
            request,
            range,
            next_revision,
            reported_revision: 0,
            is_canceled: false,
        }
    }

    /// Checks the events of a whole response, and then its header.
    pub(crate) fn check_events(
        &mut self,
        history: &StoreHistory,
        events: &[Event],
        header_revision: i64,
    ) -> Result<(), Violation> {
        let id = self.id;
        self.allow_early_start(revision_of(&events[0]));

        let first_revision = self.next_revision;
        for batch in events.chunk_by(|event, next| revision_of(event) == revision_of(next)) {
            self.check_revision(history, batch)?;
        }
        let last = self.next_revision - 1;
        self.reported_revision = last;

        let is_behind = header_revision < last;
        require!(HeadersMatchEvents, !is_behind, "watcher {id} gets {last} at {header_revision}");
        match self.first_missed_revision(history, header_revision) {
            Some(missed) => {
                let is_exempt = self.is_upstream_batch(history, first_revision..missed);
                require!(
                    HeadersMatchEvents,
                    is_exempt,
                    "watcher {id} gets a header of {header_revision} before revision {missed}"
                );
            }
            None => self.reported_revision = header_revision,
        }
        check_revision_exists(history, header_revision)
    }

    /// Lets upstream etcd begin a watcher without a start revision as early as `revision`.
    fn allow_early_start(&mut self, revision: i64) {
        let is_start_unknown = self.request.start_revision == 0 && self.reported_revision == 0;
        if self.server == Server::Upstream && is_start_unknown {
            self.next_revision = self.next_revision.min(revision);
        }
    }

    /// Checks the events of one revision.
    fn check_revision(
        &mut self,
        history: &StoreHistory,
        events: &[Event],
    ) -> Result<(), Violation> {
        let Watcher { id, next_revision, .. } = *self;
        let revision = revision_of(&events[0]);
        let is_new = revision >= next_revision;
        require!(EventsAreOrdered, is_new, "watcher {id} gets {revision}, not {next_revision}");
        let missed = self.first_missed_revision(history, revision - 1);
        require!(EventsAreComplete, missed.is_none(), "watcher {id} misses {missed:?}");
        self.next_revision = revision + 1;

        for event in events {
            require!(EventsMatchHistory, self.selects(event), "watcher {id} excludes {event:?}");
            let is_allowed = self.request.prev_kv || event.prev_kv.is_none();
            require!(PreviousValuesMatchRequest, is_allowed, "watcher {id} gets {event:?}");
        }

        let Some(all_events) = history.events(revision) else { return Ok(()) };
        let mut expected_events = all_events.iter().filter(|event| self.selects(event));
        for event in events {
            let expected = expected_events.next();
            let is_same =
                |expected: &&Event| expected.r#type == event.r#type && expected.kv == event.kv;
            let Some(expected) = expected.filter(is_same) else {
                let details = format!("watcher {id} gets {event:?}, not {expected:?}");
                return Err(Rule::EventsMatchHistory.violation(details));
            };
            self.check_previous_value(history, event, expected)?;
        }
        let missed = expected_events.next();
        require!(EventsAreComplete, missed.is_none(), "watcher {id} misses {missed:?}");
        Ok(())
    }

    fn check_previous_value(
        &self,
        history: &StoreHistory,
        event: &Event,
        expected: &Event,
    ) -> Result<(), Violation> {
        let may_be_compacted = revision_of(event) <= history.compact_revision;
        let may_be_absent =
            !self.request.prev_kv || may_be_compacted || self.server == Server::Upstream;
        let is_correct =
            event.prev_kv == expected.prev_kv || (event.prev_kv.is_none() && may_be_absent);
        let id = self.id;
        require!(
            PreviousValuesMatchRequest,
            is_correct,
            "watcher {id} gets {event:?}, not {expected:?}"
        );
        Ok(())
    }

    pub(crate) fn check_progress(
        &mut self,
        history: &StoreHistory,
        revision: i64,
    ) -> Result<(), Violation> {
        let id = self.id;
        self.allow_early_start(revision + 1);
        let reached = self.reported_revision.max(self.next_revision - 1);
        require!(
            ProgressMatchesEvents,
            revision >= reached,
            "watcher {id} is notified of {revision}, but has reached {reached}"
        );
        let missed = self.first_missed_revision(history, revision);
        require!(
            ProgressMatchesEvents,
            missed.is_none(),
            "watcher {id} is notified of {revision}, but lacks {missed:?}"
        );
        self.next_revision = revision + 1;
        self.reported_revision = revision;
        Ok(())
    }

    pub(crate) fn check_compacted(
        &self,
        history: &StoreHistory,
        compact_revision: i64,
    ) -> Result<(), Violation> {
        let Watcher { id, next_revision, .. } = *self;
        require!(
            CancellationsHaveCauses,
            next_revision < compact_revision,
            "watcher {id} needs {next_revision}, which a compaction at {compact_revision} keeps"
        );
        require!(
            CancellationsHaveCauses,
            compact_revision <= history.compact_revision,
            "watcher {id} is canceled, but nobody has compacted at {compact_revision}"
        );
        Ok(())
    }

    /// Returns the first revision up to `last_revision` with an event that the watcher still needs.
    pub(crate) fn first_missed_revision(
        &self,
        history: &StoreHistory,
        last_revision: i64,
    ) -> Option<i64> {
        let watches_everything = self.request.filters.is_empty()
            && self.range == KeyRange::from_wire("\0".into(), "\0".into());
        // All revisions after the history are alike, so the first one stands for them.
        let last_revision = last_revision.min(self.next_revision.max(history.revision + 1));
        (self.next_revision..=last_revision).find(|&revision| match history.events(revision) {
            Some(events) => events.iter().any(|event| self.selects(event)),
            None => watches_everything && revision > FIRST_REVISION,
        })
    }

    /// Returns whether `revisions` fill a batch of upstream etcd, which applies filters afterwards.
    fn is_upstream_batch(&self, history: &StoreHistory, revisions: std::ops::Range<i64>) -> bool {
        let may_match = |revision: &i64| {
            let events = history.events(*revision);
            events.is_none_or(|events| events.iter().any(|event| self.is_in_range(event)))
        };
        self.server == Server::Upstream
            && revisions.filter(may_match).count() >= UPSTREAM_BATCH_REVISIONS
    }

    fn is_in_range(&self, event: &Event) -> bool {
        event.kv.as_ref().is_some_and(|kv| self.range.contains(&kv.key))
    }

    fn selects(&self, event: &Event) -> bool {
        let excluding_filter = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        self.is_in_range(event) && !self.request.filters.contains(&(excluding_filter as i32))
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
