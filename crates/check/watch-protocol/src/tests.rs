//! Plants violations of each rule, next to similar cases that are legitimate.

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::event::EventType;
use mainstay_proto::mvccpb::{Event, KeyValue};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

use super::Rule::*;
use super::*;

fn put(key: &'static str, revision: i64) -> Event {
    let kv = KeyValue { key: key.into(), mod_revision: revision, ..Default::default() };
    Event { kv: Some(kv), ..Default::default() }
}

/// Returns the event of revision 5, without its previous value.
fn deletion() -> Event {
    Event { r#type: EventType::Delete as i32, ..put("a", 5) }
}

fn deletion_after(revision: i64) -> Event {
    Event { prev_kv: put("a", revision).kv, ..deletion() }
}

/// Returns a request for the keys `a` and `b`.
fn from_revision(start_revision: i64) -> pb::WatchCreateRequest {
    let key = "a".into();
    let range_end = "c".into();
    pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

fn progress(watch_id: i64, revision: i64) -> pb::WatchResponse {
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    pb::WatchResponse { header, watch_id, ..Default::default() }
}

fn created(watch_id: i64) -> pb::WatchResponse {
    pb::WatchResponse { created: true, ..progress(watch_id, 5) }
}

fn canceled() -> pb::WatchResponse {
    pb::WatchResponse { canceled: true, ..progress(0, 5) }
}

fn refused() -> pb::WatchResponse {
    pb::WatchResponse { canceled: true, cancel_reason: "no".to_owned(), ..created(-1) }
}

fn compacted(compact_revision: i64) -> pb::WatchResponse {
    pb::WatchResponse { compact_revision, ..canceled() }
}

fn events(revision: i64, events: &[Event]) -> pb::WatchResponse {
    pb::WatchResponse { events: events.to_vec(), ..progress(0, revision) }
}

/// A stream, and the first rule that it has broken.
#[derive(Clone)]
struct Stream {
    checker: StreamChecker,
    history: StoreHistory,
    broken_rule: Option<Rule>,
}

impl Stream {
    fn to(server: Server) -> Stream {
        let mut history = StoreHistory::starting_at(1);
        history.record_revision(2, vec![put("a", 2)]);
        history.record_revision(3, vec![put("other", 3)]);
        history.record_revision(4, vec![put("b", 4), put("bb", 4)]);
        history.record_revision(5, vec![deletion_after(2)]);
        Stream { checker: StreamChecker::new(server), history, broken_rule: None }
    }

    fn send(mut self, request: RequestUnion) -> Stream {
        self.checker.record_request(request);
        self
    }

    fn create(self, request: pb::WatchCreateRequest) -> Stream {
        self.send(RequestUnion::CreateRequest(request))
    }

    fn watch(self, request: pb::WatchCreateRequest) -> Stream {
        self.create(request).receive(created(0))
    }

    fn cancel(self) -> Stream {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 }))
    }

    fn request_progress(self) -> Stream {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
    }

    fn compact(mut self, revision: i64) -> Stream {
        self.history.compact_revision = revision;
        self
    }

    fn receive(mut self, response: pb::WatchResponse) -> Stream {
        let result = self.checker.check_response(&self.history, &response);
        self.broken_rule = self.broken_rule.or(result.err().map(|violation| violation.rule));
        self
    }

    fn finish(mut self) -> Stream {
        let result = self.checker.check_complete(&self.history);
        self.broken_rule = self.broken_rule.or(result.err().map(|violation| violation.rule));
        self
    }

    #[track_caller]
    fn assert_breaks(&self, rule: Rule) {
        assert_eq!(self.broken_rule, Some(rule));
    }

    #[track_caller]
    fn assert_correct(&self) {
        assert_eq!(self.broken_rule, None);
    }
}

fn stream() -> Stream {
    Stream::to(Server::Mainstay)
}

fn watching_from(revision: i64) -> Stream {
    stream().watch(from_revision(revision))
}

#[test]
fn missing_extra_or_reordered_create_response_is_detected() {
    let with_id = |watch_id| pb::WatchCreateRequest { watch_id, ..from_revision(0) };
    let two_requests = || stream().create(with_id(7)).create(with_id(8));
    two_requests().receive(created(7)).receive(created(8)).finish().assert_correct();

    for stream in [
        two_requests().receive(created(8)),
        two_requests().receive(created(7)).finish(),
        watching_from(0).receive(created(1)),
        watching_from(0).watch(from_revision(0)),
        watching_from(-1),
    ] {
        stream.assert_breaks(CreatesAreAnsweredInOrder);
    }
}

#[test]
fn response_for_unknown_or_canceled_watcher_is_detected() {
    let event = || events(5, &[deletion()]);
    watching_from(5).cancel().receive(event()).receive(canceled()).assert_correct();

    for stream in [
        stream().create(from_revision(5)).receive(event()),
        watching_from(5).cancel().receive(canceled()).receive(event()),
        watching_from(5).cancel().receive(canceled()).receive(canceled()),
        watching_from(2).compact(5).receive(compacted(5)).receive(event()),
    ] {
        stream.assert_breaks(ResponsesHaveWatchers);
    }
}

#[test]
fn refusal_of_valid_request_is_detected() {
    stream().create(from_revision(-1)).receive(refused()).assert_correct();
    let request = pb::WatchCreateRequest { watch_id: 7, ..from_revision(0) };
    let first = stream().create(request.clone());
    first.clone().receive(refused()).assert_breaks(CancellationsHaveCauses);
    first.receive(created(7)).create(request).receive(refused()).assert_correct();
}

#[test]
fn cancellation_without_request_or_allowed_error_is_detected() {
    let failed = || pb::WatchResponse { cancel_reason: "I/O error".to_owned(), ..canceled() };
    watching_from(0).receive(canceled()).assert_breaks(CancellationsHaveCauses);
    watching_from(0).receive(failed()).assert_breaks(CancellationsHaveCauses);
    let early_cancel = stream().cancel().watch(from_revision(0));
    early_cancel.receive(canceled()).assert_breaks(CancellationsHaveCauses);

    let checker = StreamChecker::new(Server::Mainstay).allowing_errors();
    let faulty = Stream { checker, ..stream() }.watch(from_revision(0));
    faulty.clone().receive(failed()).assert_correct();
    faulty.receive(canceled()).assert_breaks(CancellationsHaveCauses);
}

#[test]
fn cancellation_for_harmless_or_invented_compaction_is_detected() {
    let overtaken = watching_from(3).compact(4).receive(compacted(4));
    overtaken.cancel().receive(canceled()).finish().assert_correct();

    let notified = watching_from(3).request_progress().receive(progress(-1, 3));
    for stream in [watching_from(4).compact(4), watching_from(2).compact(3), notified.compact(4)] {
        stream.receive(compacted(4)).assert_breaks(CancellationsHaveCauses);
    }
}

#[test]
fn ignored_cancel_request_is_detected() {
    watching_from(0).cancel().finish().assert_breaks(CancelsAreAnswered);
}

#[test]
fn repeated_or_early_event_is_detected() {
    let event = || events(5, &[deletion()]);
    watching_from(5).receive(event()).finish().assert_correct();
    watching_from(5).receive(event()).receive(event()).assert_breaks(EventsAreOrdered);
    watching_from(6).receive(event()).assert_breaks(EventsAreOrdered);
}

#[test]
fn skipped_or_partial_revision_is_detected() {
    watching_from(4).receive(events(5, &[deletion()])).assert_breaks(EventsAreComplete);
    watching_from(4).receive(events(4, &[put("b", 4)])).assert_breaks(EventsAreComplete);
    watching_from(5).finish().assert_breaks(EventsAreComplete);
}

#[test]
fn gap_in_history_is_detected_by_watcher_of_all_keys() {
    let mut stream = stream();
    stream.history.record_revision(7, vec![put("a", 7)]);
    let event = || events(7, &[put("a", 7)]);
    stream.clone().watch(from_revision(6)).receive(event()).assert_correct();

    let key = "\0".into();
    let range_end = "\0".into();
    let all_keys = pb::WatchCreateRequest { key, range_end, ..from_revision(6) };
    stream.watch(all_keys).receive(event()).assert_breaks(EventsAreComplete);
}

#[test]
fn foreign_filtered_or_altered_event_is_detected() {
    let filters = vec![FilterType::Noput as i32];
    let without_puts = stream().watch(pb::WatchCreateRequest { filters, ..from_revision(2) });
    without_puts.clone().receive(events(5, &[deletion()])).assert_correct();

    for stream in [
        without_puts.receive(events(2, &[put("a", 2)])),
        watching_from(3).receive(events(3, &[put("other", 3)])),
        watching_from(4).receive(events(4, &[put("bb", 4), put("b", 4)])),
        watching_from(5).receive(events(5, &[put("a", 5)])),
        watching_from(5).receive(events(5, &[deletion(), deletion()])),
    ] {
        stream.assert_breaks(EventsMatchHistory);
    }
}

#[test]
fn unrequested_wrong_or_missing_previous_value_is_detected() {
    let request = || pb::WatchCreateRequest { prev_kv: true, ..from_revision(5) };
    let requested = || stream().watch(request());
    requested().receive(events(5, &[deletion_after(2)])).assert_correct();
    requested().compact(5).receive(events(5, &[deletion()])).assert_correct();
    let upstream = Stream::to(Server::Upstream).watch(request());
    upstream.receive(events(5, &[deletion()])).assert_correct();

    for stream in [
        watching_from(5).receive(events(5, &[deletion_after(2)])),
        requested().receive(events(5, &[deletion_after(3)])),
        requested().compact(4).receive(events(5, &[deletion()])),
    ] {
        stream.assert_breaks(PreviousValuesMatchRequest);
    }
}

#[test]
fn unrequested_or_interrupted_fragments_are_detected() {
    let fragment = || pb::WatchResponse { fragment: true, ..events(4, &[put("b", 4)]) };
    watching_from(4).receive(fragment()).assert_breaks(FragmentsAreRequested);

    let request = pb::WatchCreateRequest { fragment: true, ..from_revision(4) };
    let begun = stream().watch(request).request_progress().receive(fragment());
    begun.clone().receive(events(4, &[put("bb", 4)])).assert_correct();
    begun.receive(progress(-1, 3)).assert_breaks(FragmentsAreRequested);
}

#[test]
fn unrequested_progress_notification_is_detected() {
    let request = pb::WatchCreateRequest { progress_notify: true, ..from_revision(0) };
    let notified = stream().watch(request).receive(progress(0, 5));
    notified.assert_correct();
    let answered = watching_from(0).request_progress().receive(progress(-1, 5));
    answered.assert_correct();

    for stream in [
        notified.receive(progress(-1, 5)),
        answered.receive(progress(-1, 5)),
        watching_from(0).request_progress().receive(progress(0, 5)),
    ] {
        stream.assert_breaks(ProgressIsRequested);
    }
}

#[test]
fn progress_that_skips_events_or_goes_backwards_is_detected() {
    let notify =
        |stream: Stream, revision| stream.request_progress().receive(progress(-1, revision));
    let at_revision_3 = || watching_from(2).receive(events(3, &[put("a", 2)]));
    notify(at_revision_3(), 3).assert_correct();
    notify(at_revision_3(), 2).assert_breaks(ProgressMatchesEvents);
    notify(at_revision_3(), 4).assert_breaks(ProgressMatchesEvents);
    notify(watching_from(0), 4).assert_breaks(ProgressMatchesEvents);

    let second_lags = watching_from(0).create(from_revision(5)).receive(created(1));
    notify(second_lags, 5).assert_breaks(ProgressMatchesEvents);
}

#[test]
fn header_before_its_events_or_after_undelivered_ones_is_detected() {
    for server in [Server::Mainstay, Server::Upstream] {
        let stream = || Stream::to(server).watch(from_revision(2));
        stream().receive(events(3, &[put("a", 2)])).assert_correct();
        stream().receive(events(1, &[put("a", 2)])).assert_breaks(HeadersMatchEvents);
        stream().receive(events(4, &[put("a", 2)])).assert_breaks(HeadersMatchEvents);
    }
}

#[test]
fn future_revision_is_detected() {
    for stream in [
        watching_from(5).receive(events(6, &[deletion()])),
        watching_from(0).request_progress().receive(progress(-1, i64::MAX - 1)),
        stream()
            .create(from_revision(0))
            .receive(pb::WatchResponse { created: true, ..progress(0, 6) }),
    ] {
        stream.assert_breaks(RevisionsExist);
    }
}

#[test]
fn header_after_batch_of_1000_revisions_is_allowed_only_for_upstream() {
    let all_events: Vec<Event> = (6..=1_006).map(|revision| put("a", revision)).collect();
    let receive_in_two_batches = |server, batch_len| {
        let mut stream = Stream::to(server);
        for (revision, event) in (6..).zip(&all_events) {
            stream.history.record_revision(revision, vec![event.clone()]);
        }
        let (first, second) = all_events.split_at(batch_len);
        stream.watch(from_revision(6)).receive(events(1_006, first)).receive(events(1_006, second))
    };
    receive_in_two_batches(Server::Upstream, 1_000).finish().assert_correct();
    receive_in_two_batches(Server::Upstream, 999).assert_breaks(HeadersMatchEvents);
    receive_in_two_batches(Server::Mainstay, 1_000).assert_breaks(HeadersMatchEvents);
}

#[test]
fn event_at_revision_of_creation_is_allowed_only_for_upstream() {
    let event = || events(5, &[deletion()]);
    watching_from(0).receive(event()).assert_breaks(EventsAreOrdered);

    let upstream = Stream::to(Server::Upstream).watch(from_revision(0)).receive(event());
    upstream.assert_correct();
    upstream.receive(event()).assert_breaks(EventsAreOrdered);
}
