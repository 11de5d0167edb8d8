//! Plants violations of each rule in a correct history, next to similar cases that are legitimate.

use mainstay_proto::etcdserverpb as pb;
use mainstay_watch_protocol::Server;
use pb::watch_request::RequestUnion;

use super::Rule::*;
use super::*;
use crate::load::history::{
    FailureWindow, Keys, TermSample, Value, WatchMessage, WatchStream, WatchedEvents,
};
use crate::load::wire;

const A: &str = "load/a";
const B: &str = "load/b";
const LEASE: i64 = LEASE_IDS.start;

fn value() -> Value {
    Value { label: "1".into(), padding_len: 0 }
}

fn put(key: &str, lease: i64) -> Write {
    Write::Put { key: key.to_owned(), value: value(), lease }
}

fn delete(key: &str) -> Op {
    Op::Write(Write::Delete(Keys::single(key.to_owned())))
}

fn new_row(revision: i64, lease: i64) -> Row {
    Row { value: value(), create_revision: revision, mod_revision: revision, version: 1, lease }
}

fn created(revision: i64, key: &str, lease: i64) -> Event {
    Event { revision, key: key.to_owned(), row: Some(new_row(revision, lease)) }
}

fn deleted(revision: i64, key: &str) -> Event {
    Event { revision, key: key.to_owned(), row: None }
}

fn watch_response(revision: i64, events: &[Event]) -> pb::WatchResponse {
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    let events = events.iter().map(|event| wire::short_event(event, None)).collect();
    pb::WatchResponse { header, events, ..Default::default() }
}

fn unchanged(revision: i64) -> Response {
    Response { revision, ..Response::default() }
}

fn changed(revision: i64) -> Response {
    Response { has_changes: true, ..unchanged(revision) }
}

/// Returns the state at the end of [`base`].
fn base_state() -> Response {
    let rows = [(A.to_owned(), new_row(2, LEASE))].into();
    Response { rows, leases: [LEASE].into(), ..unchanged(2) }
}

/// Returns a history in which revision 2 creates [`A`] with [`LEASE`]. Requests may fail.
fn base() -> History {
    let failure_windows =
        vec![FailureWindow { member: 0, start: Duration::ZERO, end: Duration::MAX }];
    History { initial_revision: 1, failure_windows, ..History::default() }
        .grant(LEASE, LONG_TTL_SECS, 1)
        .succeed(Op::Write(put(A, LEASE)), changed(2))
        .watch(&[created(2, A, LEASE)])
}

/// Each step takes one second.
impl History {
    fn now(&self) -> Duration {
        Duration::from_secs((self.requests.len() + self.watched_events.len()) as u64)
    }

    fn request(mut self, op: Op, result: Result<Response, String>) -> History {
        let now = self.now();
        self.requests.push(Request { member: 0, op, sent_at: now, finished_at: now, result });
        self
    }

    fn succeed(self, op: Op, response: Response) -> History {
        self.request(op, Ok(response))
    }

    fn fail(self, op: Op) -> History {
        self.request(op, Err("timed out".to_owned()))
    }

    fn grant(self, lease: i64, ttl: i64, revision: i64) -> History {
        self.succeed(Op::Grant { lease, ttl }, Response { ttl, ..unchanged(revision) })
    }

    fn read(self, is_serializable: bool, response: Response) -> History {
        self.succeed(Op::Read { keys: Keys::with_prefix(KEY_PREFIX), is_serializable }, response)
    }

    fn inspect(self, response: Response) -> History {
        self.succeed(Op::Inspect { compact_revision: 2 }, response)
    }

    /// Adds a stream that watches all keys from `start_revision`, and receives `response`.
    fn receive(mut self, start_revision: i64, response: pb::WatchResponse) -> History {
        let key = "\0".into();
        let range_end = "\0".into();
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let created = pb::WatchResponse { created: true, ..Default::default() };
        let messages = vec![
            WatchMessage::Request(RequestUnion::CreateRequest(create)),
            WatchMessage::Request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
            WatchMessage::Response { response: created, compact_revision: 1 },
            WatchMessage::Response { response, compact_revision: 1 },
        ];
        self.watch_streams.push(WatchStream { member: 0, server: Server::Mainstay, messages });
        self
    }

    fn watch_from(mut self, start_revision: i64, events: &[Event]) -> History {
        let received_at = self.now();
        self.watched_events.push(WatchedEvents { received_at, events: events.to_vec() });
        self.receive(start_revision, watch_response(events[events.len() - 1].revision, events))
    }

    fn watch(self, events: &[Event]) -> History {
        self.watch_from(events[0].revision, events)
    }

    /// Makes the last request concurrent with all others.
    fn sent_first(mut self) -> History {
        self.requests.last_mut().expect("there is a request").sent_at = Duration::ZERO;
        self
    }

    #[track_caller]
    fn assert_breaks(&self, rules: &[Rule]) {
        let violations = check(self, false).err().unwrap_or_default();
        assert!(violations.examples.keys().eq(rules), "expected {rules:?}, found: {violations}");
    }

    #[track_caller]
    fn assert_correct(&self) {
        self.assert_breaks(&[]);
    }
}

#[test]
fn skipped_repeated_or_compacted_events_are_detected() {
    base().watch_from(3, &[deleted(4, A)]).assert_breaks(&[Watch(WatchRule::EventsAreComplete)]);
    let repeated = base().watch_from(3, &[created(2, A, LEASE)]);
    repeated.assert_breaks(&[Watch(WatchRule::EventsAreOrdered)]);

    let compacted = pb::WatchResponse { canceled: true, compact_revision: 3, ..Default::default() };
    base().receive(2, compacted).assert_breaks(&[Watch(WatchRule::CancellationsHaveCauses)]);
}

#[test]
fn revision_with_two_contents_is_detected() {
    base().watch(&[created(2, A, LEASE)]).assert_correct();
    base().watch(&[created(2, A, 0)]).assert_breaks(&[Watch(WatchRule::EventsMatchHistory)]);
}

#[test]
fn header_before_or_after_last_event_is_detected() {
    for header_revision in [1, 3] {
        let response = watch_response(header_revision, &[created(2, A, LEASE)]);
        base().receive(2, response).assert_breaks(&[Watch(WatchRule::HeadersMatchEvents)]);
    }
}

#[test]
fn progress_before_or_after_last_event_is_detected() {
    let progress = |revision| {
        base().receive(3, pb::WatchResponse { watch_id: -1, ..watch_response(revision, &[]) })
    };
    progress(2).assert_correct();
    progress(1).assert_breaks(&[Watch(WatchRule::ProgressMatchesEvents)]);
    progress(3).assert_breaks(&[Watch(WatchRule::ProgressMatchesEvents)]);
}

#[test]
fn stale_response_is_detected_unless_serializable_or_concurrent() {
    base().read(true, unchanged(1)).assert_correct();
    base().read(false, unchanged(1)).sent_first().assert_correct();
    base().read(false, unchanged(1)).assert_breaks(&[ResponsesAreFresh]);

    let after_event = base().fail(delete(A)).watch(&[deleted(3, A)]);
    after_event.clone().inspect(base_state()).assert_breaks(&[ResponsesAreFresh]);
    after_event.succeed(delete(A), changed(3)).assert_breaks(&[ResponsesAreFresh]);

    let after_local_read = base().fail(delete(A)).read(true, unchanged(3));
    let stale_read = after_local_read.read(false, base_state()).watch(&[deleted(3, A)]);
    stale_read.assert_breaks(&[ResponsesAreFresh]);

    let after_verification = History { initial_revision: 5, ..History::default() };
    after_verification.inspect(unchanged(4)).assert_breaks(&[ResponsesAreFresh]);
}

#[test]
fn response_beyond_last_event_is_detected() {
    base().succeed(delete(A), changed(3)).assert_breaks(&[RevisionsAreKept]);
    base().read(true, unchanged(3)).assert_breaks(&[RevisionsAreKept]);
}

#[test]
fn overwrite_with_wrong_value_or_metadata_is_detected() {
    let overwrite = |row| {
        let event = Event { row: Some(row), ..deleted(3, A) };
        base().succeed(Op::Write(put(A, 0)), changed(3)).watch(&[event])
    };
    let row = || Row { create_revision: 2, version: 2, ..new_row(3, 0) };
    overwrite(row()).assert_correct();
    for wrong_row in [
        Row { value: Value { padding_len: 1, ..value() }, ..row() },
        Row { create_revision: 3, ..row() },
        Row { version: 1, ..row() },
        Row { lease: LEASE, ..row() },
    ] {
        overwrite(wrong_row).assert_breaks(&[AcknowledgedWritesApply]);
    }
}

#[test]
fn acknowledged_deletion_without_own_effect_is_detected() {
    base().succeed(delete(B), unchanged(2)).assert_correct();
    for op in [delete(A), Op::Revoke { lease: LEASE }] {
        base().succeed(op, unchanged(2)).assert_breaks(&[AcknowledgedWritesApply]);
    }

    let once = base().succeed(delete(A), changed(3)).watch(&[deleted(3, A)]);
    once.succeed(delete(A), changed(3)).sent_first().assert_breaks(&[AcknowledgedWritesApply]);
}

#[test]
fn partial_transaction_or_wrong_branch_is_detected() {
    let txn = |version| {
        let success = vec![Write::Delete(Keys::single(A.to_owned())), put(B, 0)];
        Op::Txn { key: A.to_owned(), version, success, failure: Vec::new() }
    };
    let events = [deleted(3, A), created(3, B, 0)];
    base().fail(txn(1)).inspect(base_state()).assert_correct();
    base().fail(txn(1)).watch(&events).assert_correct();

    for (op, events) in [(txn(1), &events[..1]), (txn(0), &events[..])] {
        base().fail(op.clone()).watch(events).assert_breaks(&[ChangesHaveCauses]);
        base().succeed(op, changed(3)).watch(events).assert_breaks(&[AcknowledgedWritesApply]);
    }
}

#[test]
fn change_without_earlier_request_is_detected() {
    base().watch(&[deleted(3, A)]).fail(delete(A)).assert_breaks(&[ChangesHaveCauses]);

    let mut history = base().watch(&[created(3, "other", 0)]);
    history.assert_breaks(&[ChangesHaveCauses]);
    history.has_other_clients = true;
    history.assert_correct();
    history.watch(&[deleted(4, A)]).assert_breaks(&[ChangesHaveCauses]);
}

#[test]
fn failed_writes_may_apply_in_any_order_but_only_once() {
    // Both deletes explain revision 3, but only the first explains revision 5.
    let history = base()
        .fail(Op::Write(Write::Delete(Keys::with_prefix(KEY_PREFIX))))
        .fail(Op::Write(put(B, 0)))
        .fail(delete(A))
        .watch(&[deleted(3, A), created(4, B, 0), deleted(5, B)]);
    history.assert_correct();
    history.watch(&[created(6, B, 0)]).assert_breaks(&[ChangesHaveCauses]);
}

#[test]
fn missing_extra_or_different_row_is_detected() {
    base().read(true, base_state()).assert_correct();
    let row_a = |lease| (A.to_owned(), new_row(2, lease));
    for rows in [vec![], vec![row_a(0)], vec![row_a(LEASE), (B.to_owned(), new_row(2, 0))]] {
        let response = Response { rows: rows.into_iter().collect(), ..base_state() };
        base().read(true, response.clone()).assert_breaks(&[ReadsMatchEvents]);
        base().inspect(response).assert_breaks(&[ReadsMatchEvents]);
    }
}

#[test]
fn lost_or_unexpected_lease_is_detected() {
    let lease = LEASE + 1;
    let with_lease = || Response { leases: [LEASE, lease].into(), ..base_state() };
    let granted = || base().grant(lease, LONG_TTL_SECS, 2);
    let revoked = granted().succeed(Op::Revoke { lease }, unchanged(2));
    granted().inspect(base_state()).assert_breaks(&[LeasesMatchRequests]);
    revoked.inspect(with_lease()).assert_breaks(&[LeasesMatchRequests]);
    base().inspect(with_lease()).assert_breaks(&[LeasesMatchRequests]);

    for state in [base_state(), with_lease()] {
        let grant = Op::Grant { lease, ttl: LONG_TTL_SECS };
        base().fail(grant).inspect(state.clone()).assert_correct();
        granted().fail(Op::Revoke { lease }).inspect(state).assert_correct();
    }
}

#[test]
fn partial_revocation_is_detected() {
    let revoking = || base().fail(Op::Revoke { lease: LEASE });
    revoking().watch(&[deleted(3, A)]).inspect(unchanged(3)).assert_correct();

    let only_key = Response { leases: BTreeSet::new(), ..base_state() };
    revoking().inspect(only_key).assert_breaks(&[LeasesMatchRequests]);
    let only_lease = Response { leases: [LEASE].into(), ..unchanged(3) };
    revoking().watch(&[deleted(3, A)]).inspect(only_lease).assert_breaks(&[ChangesHaveCauses]);
}

#[test]
fn expiry_within_ttl_of_grant_or_renewal_is_detected() {
    let lease = LEASE + 1;
    let key = format!("{LEASE_KEY_PREFIX}{lease}");
    let expire_after_two_seconds = |ttl| {
        let history = base().grant(lease, ttl, 2).succeed(Op::Write(put(&key, lease)), changed(3));
        history.watch(&[created(3, &key, lease), deleted(4, &key)])
    };
    let renew = |history: History, ttl| {
        history.succeed(Op::Renew { lease }, Response { ttl, ..Response::default() })
    };

    renew(expire_after_two_seconds(2), 0).assert_correct();
    expire_after_two_seconds(3).assert_breaks(&[LeasesDoNotExpireEarly]);
    renew(expire_after_two_seconds(2), 2).assert_breaks(&[LeasesDoNotExpireEarly]);
    renew(base().grant(lease, 2, 2), 0).assert_breaks(&[LeasesDoNotExpireEarly]);
}

#[test]
fn forgotten_compaction_is_detected() {
    let state = Response { serves_compacted_revision: true, ..base_state() };
    base().inspect(state).assert_breaks(&[CompactionsPersist]);
}

#[test]
fn failure_without_fault_or_election_is_detected() {
    // The request fails at 3,000 ms, after the fault. Each sample is a time in ms and a term.
    let failure = |message: &str, samples: &[(u64, u64)]| {
        let mut history = base().request(delete(A), Err(message.to_owned()));
        history.failure_windows[0].end = Duration::from_secs(2);
        for &(millis, term) in samples {
            let time = Duration::from_millis(millis);
            history.terms.push(TermSample { member: 0, sent_at: time, received_at: time, term });
        }
        history
    };
    failure("timed out", &[(0, 1), (4_000, 1)]).assert_breaks(&[FailuresHaveCauses]);
    failure("timed out", &[(0, 1), (1_000, 2)]).assert_breaks(&[FailuresHaveCauses]);
    failure("leader changed", &[(2_900, 1)]).assert_breaks(&[FailuresHaveCauses]);
    assert!(check(&failure("timed out", &[(0, 1), (4_000, 2)]), true).is_ok());

    let slow_election = failure("timed out", &[(0, 1), (60_000, 2)]);
    let pre_vote = failure("leader changed", &[(0, 1)]);
    for history in [slow_election, pre_vote] {
        history.assert_correct();
        assert!(check(&history, true).is_err(), "only a busy machine excuses this");
    }
}
