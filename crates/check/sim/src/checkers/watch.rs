//! Checks etcd's watch guarantees: ordered, unique, reliable, atomic, resumable and bookmarkable.

use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_types::{KeyRange, MemberId};
use mainstay_watch::{WatchReply, WatchResponseBody};

use crate::checkers::kv::{KeyChange, KvModel};

/// Tracks which events one client has received, across all of its successive watch streams.
#[derive(Debug)]
pub(crate) struct WatchChecker {
    pub(crate) range: KeyRange,
    pub(crate) prev_kv: bool,
    /// The client has received all events before this revision; 0 before the first response.
    pub(crate) next_revision: i64,
    pub(crate) event_count: u64,
}

/// State of a watch stream after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WatchStreamState {
    Open,
    /// The watch was canceled and must be created again.
    Canceled,
}

impl WatchChecker {
    pub(crate) fn check_response(
        &mut self,
        model: &KvModel,
        member: MemberId,
        response: &WatchReply,
    ) -> WatchStreamState {
        match &response.body {
            WatchResponseBody::Created => {
                if self.next_revision == 0 {
                    self.next_revision = response.revision + 1;
                }
                WatchStreamState::Open
            }
            WatchResponseBody::Events(events) => {
                let events: Vec<mvccpb::Event> =
                    events.as_slice().iter().map(decode_event).collect();
                self.check_events(model, member, response.revision, &events);
                // Some clients resume from the header.
                self.check_no_events_missed(model, member, response.revision, "a header");
                WatchStreamState::Open
            }
            WatchResponseBody::Progress => {
                self.check_no_events_missed(
                    model,
                    member,
                    response.revision,
                    "a progress notification",
                );
                self.next_revision = self.next_revision.max(response.revision + 1);
                WatchStreamState::Open
            }
            WatchResponseBody::Compacted(revision) => {
                let next_revision = self.next_revision;
                assert!(
                    next_revision < *revision,
                    "{member} cancels a watcher at {next_revision}, but compacted only {revision}"
                );
                assert!(*revision <= model.compact_revision(), "nobody compacted at {revision}");
                self.next_revision = *revision;
                WatchStreamState::Canceled
            }
            WatchResponseBody::Canceled
            | WatchResponseBody::Refused(_)
            | WatchResponseBody::Failed(_) => {
                panic!("{member} answers a watcher with {:?}", response.body)
            }
        }
    }

    /// Checks that the events form complete revisions, without gaps or duplicates.
    fn check_events(
        &mut self,
        model: &KvModel,
        member: MemberId,
        header_revision: i64,
        events: &[mvccpb::Event],
    ) {
        let mut events = events.iter().peekable();
        while let Some(first_event) = events.peek() {
            let revision = first_event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            assert!(
                revision >= self.next_revision,
                "{member} sends revision {revision} to a watcher that has seen it (next {})",
                self.next_revision
            );
            assert!(
                revision <= header_revision,
                "{member} sends {revision} under a header of {header_revision}"
            );
            self.check_no_events_missed(model, member, revision - 1, "an event");

            for change in
                model.changes(revision).iter().filter(|change| self.range.contains(&change.key))
            {
                let event = events.next().unwrap_or_else(|| {
                    panic!("{member} sends a part of revision {revision}, without {:?}", change.key)
                });
                self.check_event(member, change, event);
                self.event_count += 1;
            }
            self.next_revision = revision + 1;

            let next_kv = events.peek().and_then(|event| event.kv.as_ref());
            let has_extra_event = next_kv.is_some_and(|kv| kv.mod_revision == revision);
            assert!(!has_extra_event, "{member} sends an extra event for revision {revision}");
        }
    }

    fn check_event(&self, member: MemberId, change: &KeyChange, event: &mvccpb::Event) {
        assert_eq!(event.kv.as_ref(), Some(&change.kv), "{member} sends a wrong event");
        let is_delete = event.r#type == mvccpb::event::EventType::Delete as i32;
        assert_eq!(is_delete, change.is_delete, "{member} sends a wrong event");

        // The previous value is missing if it was compacted.
        if let Some(prev_kv) = &event.prev_kv {
            assert!(self.prev_kv, "{member} sends a prev_kv that was not requested");
            assert_eq!(Some(prev_kv), change.prev.as_ref(), "{member} sends a wrong prev_kv");
        }
    }

    /// Checks that the client has received all events of its range up to `revision`.
    pub(crate) fn check_no_events_missed(
        &self,
        model: &KvModel,
        member: MemberId,
        revision: i64,
        response_kind: &str,
    ) {
        assert!(
            revision <= model.revision(),
            "{member} sends {response_kind} for a future revision"
        );
        for skipped_revision in self.next_revision.max(2)..=revision {
            let missed_change = model
                .changes(skipped_revision)
                .iter()
                .find(|change| self.range.contains(&change.key));
            assert!(
                missed_change.is_none(),
                "{member} sends {response_kind} at {revision} without the change of {:?} at {skipped_revision}",
                missed_change.map(|change| &change.key)
            );
        }
    }

    /// Returns whether the client has received all events of its range.
    pub(crate) fn is_up_to_date(&self, model: &KvModel) -> bool {
        let has_matching_change = |revision| {
            model.changes(revision).iter().any(|change| self.range.contains(&change.key))
        };
        self.next_revision != 0
            && !(self.next_revision.max(2)..=model.revision()).any(has_matching_change)
    }
}

/// Decodes an event, which the hub encodes as one `events` field of a `WatchResponse`.
fn decode_event(bytes: &bytes::Bytes) -> mvccpb::Event {
    let response = pb::WatchResponse::decode(bytes.clone()).expect("the hub encodes events");
    let [event] =
        <[mvccpb::Event; 1]>::try_from(response.events).expect("each field holds one event");
    event
}
