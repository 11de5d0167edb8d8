//! Checks the watch streams against the watch protocol.

use std::collections::BTreeMap;

use mainstay_watch_protocol::{Server, StoreHistory, StreamChecker};

use super::{Checker, Rule, WatchRule};
use crate::load::history::{Event, WatchMessage, WatchStream};
use crate::load::wire;

impl<'a> Checker<'a> {
    /// Checks the watch streams, and returns the events of each revision.
    ///
    /// The first watcher of all keys that receives a revision defines its events. All others must
    /// agree, and the replay compares the events with the requests.
    pub(super) fn check_watches(&mut self) -> BTreeMap<i64, &'a [Event]> {
        let history = self.history;
        let mut events_by_revision = BTreeMap::new();
        for watched in &history.watched_events {
            for batch in watched.events.chunk_by(|event, next| event.revision == next.revision) {
                events_by_revision.entry(batch[0].revision).or_insert(batch);
            }
        }

        let mut store_history = self.store_history(&events_by_revision);
        for stream in &history.watch_streams {
            self.check_stream(stream, &mut store_history);
            self.report.watch_streams += 1;
            self.report.upstream_watch_streams += usize::from(stream.server == Server::Upstream);
        }
        events_by_revision
    }

    /// Converts the events, and adds their previous values.
    fn store_history(&self, events_by_revision: &BTreeMap<i64, &[Event]>) -> StoreHistory {
        let response_revisions = self.history.successes().map(|(_, response)| response.revision);
        let last_revision = response_revisions.fold(self.history.initial_revision, i64::max);
        let mut store_history = StoreHistory::starting_at(last_revision);

        let mut rows = self.history.initial_rows.clone();
        for (&revision, events) in events_by_revision {
            let mut converted_events = Vec::new();
            for event in *events {
                let previous_row = match &event.row {
                    Some(row) => rows.insert(event.key.clone(), row.clone()),
                    None => rows.remove(&event.key),
                };
                converted_events.push(wire::short_event(event, previous_row.as_ref()));
            }
            store_history.record_revision(revision, converted_events);
        }
        store_history
    }

    fn check_stream(&mut self, stream: &WatchStream, store_history: &mut StoreHistory) {
        let WatchStream { member, server, .. } = *stream;
        // Tests damage disks and invalidate tokens.
        let mut checker = StreamChecker::new(server).allowing_errors();
        for message in &stream.messages {
            let result = match message {
                WatchMessage::Request(request) => {
                    checker.record_request(request.clone());
                    continue;
                }
                WatchMessage::Response { response, compact_revision } => {
                    store_history.compact_revision = *compact_revision;
                    checker.check_response(store_history, response)
                }
            };

            let Err(violation) = result else { continue };
            let example = format_args!("member {member} ({server:?}): {}", violation.details);
            self.require(Rule::Watch(violation.rule), false, example);
            // Further violations could be mere consequences.
            if violation.rule != WatchRule::HeadersMatchEvents {
                return;
            }
        }
    }
}
