//! Tests of the hub against the watch rules (semantics 6) and of its catch-up logic.

use std::collections::VecDeque;

use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_REPLAY_DISK_READS_MAX,
};

use super::*;
use crate::{DiskQueue, EventDemand, HistoryChunk, HistoryError, RowSource, WatchEvent};

/// Test implementation of [`WatchHost`], with an outbox of limited capacity.
struct TestHost {
    capacity: usize,
    outbox: VecDeque<(u64, WatchReply)>,
    reads: Vec<HistoryRead>,
    prev_kv_reads: usize,
    should_fail_prev_kv_reads: bool,
    prev_kv: Option<Bytes>,
}

impl WatchHost for TestHost {
    fn try_send(&mut self, stream: WatchStreamId, response: WatchReply) -> bool {
        let has_capacity = self.outbox.len() < self.capacity;
        if has_capacity {
            self.force_send(stream, response);
        }
        has_capacity
    }

    fn force_send(&mut self, stream: WatchStreamId, response: WatchReply) {
        self.outbox.push_back((stream.0, response));
    }

    fn read_prev_kv(&mut self, _: &[u8], _: i64) -> Result<Option<Bytes>, NeedsHistory> {
        self.prev_kv_reads += 1;
        if self.should_fail_prev_kv_reads { Err(NeedsHistory) } else { Ok(self.prev_kv.clone()) }
    }

    fn start_history_read(&mut self, read: HistoryRead) {
        self.reads.push(read);
    }
}

struct HubFixture {
    hub: WatchHub,
    host: TestHost,
    now: Duration,
}

const STREAM: WatchStreamId = WatchStreamId(7);

impl HubFixture {
    /// Creates a hub with one stream, for a store at revision 10 that was compacted at 5.
    fn new() -> HubFixture {
        let progress_interval = Duration::from_secs(600);
        let config =
            WatchHubConfig { revision: 10, compact_revision: 5, progress_interval, seed: 3 };
        let mut hub = WatchHub::new(config);
        hub.open_stream(STREAM, Duration::ZERO);

        HubFixture {
            hub,
            now: Duration::ZERO,
            host: TestHost {
                capacity: usize::MAX,
                outbox: VecDeque::new(),
                reads: Vec::new(),
                prev_kv_reads: 0,
                should_fail_prev_kv_reads: false,
                prev_kv: None,
            },
        }
    }

    /// Requests a watcher, by default on the range `a..b`, and returns the response.
    fn create_watcher(&mut self, customize: impl FnOnce(&mut CreateWatcher)) -> WatchReply {
        let mut request = CreateWatcher {
            range: KeyRange::from_wire("a".into(), "b".into()),
            start_revision: 0,
            filters: WatchFilters::default(),
            prev_kv: false,
            progress_notify: false,
            fragment: false,
            watch_id: 0,
        };
        customize(&mut request);
        self.hub.create(STREAM, request, &mut self.host);
        self.next_response().expect("every create request gets a response")
    }

    fn next_response(&mut self) -> Option<WatchReply> {
        self.host.outbox.pop_front().map(|(_, response)| response)
    }

    fn publish_puts(&mut self, revision: i64, keys: &[&'static str]) -> Arc<EventBatch> {
        let batch = put_batch(revision, keys);
        self.hub.publish(batch.clone(), &mut self.host);
        batch
    }

    fn advance_time(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
        self.hub.tick(self.now, &mut self.host);
    }

    /// Lets the new watchers begin that the pacer holds back.
    fn finish_round(&mut self) {
        self.advance_time(0);
        self.advance_time(100);
    }

    fn run_until_idle(&mut self) {
        self.finish_round();
        while self.hub.run_catch_up_step(&mut self.host) {}
    }

    /// Lets the only history read miss the page cache.
    fn miss_page_cache(&mut self) {
        let position = self.host.reads.iter().position(|read| read.source == RowSource::Cache);
        let read = self.host.reads.remove(position.expect("the cache is tried"));
        self.hub.complete_history_read(read.id, Err(HistoryError::NeedsDisk), &mut self.host);
    }

    /// Returns the source and the first revision of each history read.
    fn pending_reads(&self) -> Vec<(RowSource, i64)> {
        self.host.reads.iter().map(|read| (read.source, read.start_revision)).collect()
    }

    fn request_progress(&mut self) -> Option<WatchReply> {
        self.hub.request_progress(STREAM, &mut self.host);
        self.next_response()
    }
}

fn put_batch(revision: i64, keys: &[&'static str]) -> Arc<EventBatch> {
    let put_event = |key: &&'static str| WatchEvent {
        kind: EventKind::Put,
        key: Bytes::from_static(key.as_bytes()),
        kv: Bytes::from_static(b"\x18\x01"),
        prev_kv: None,
    };
    Arc::new(EventBatch { revision, events: keys.iter().map(put_event).collect() })
}

fn response(watch_id: i64, revision: i64, body: WatchResponseBody) -> Option<WatchReply> {
    Some(WatchReply { watch_id, revision, fragment: false, body })
}

fn rejection_response(reason: &'static str) -> WatchReply {
    WatchReply::refused(10, reason)
}

/// A watcher needs a non-empty range and a non-negative start revision (semantics 6.1 and 6.2).
#[test]
fn watcher_with_empty_range_or_negative_revision_is_rejected() {
    let mut fixture = HubFixture::new();
    let response = fixture
        .create_watcher(|request| request.range = KeyRange::from_wire("b".into(), "b".into()));
    assert_eq!(response, rejection_response("mvcc: watcher range is empty"));

    let response = fixture.create_watcher(|request| request.start_revision = -1);
    assert_eq!(
        response,
        rejection_response("etcdserver: mvcc: required revision has been compacted")
    );
    assert_eq!(fixture.hub.counts().watchers, 0);
}

/// Assigned ids skip those in use, and requesting an id that is in use fails (semantics 6.3).
#[test]
fn watch_ids_are_unique_until_client_cancels_watcher() {
    let mut fixture = HubFixture::new();
    assert_eq!(fixture.create_watcher(|request| request.watch_id = 1).watch_id, 1);
    assert_eq!(fixture.create_watcher(|_| ()).watch_id, 0);
    assert_eq!(fixture.create_watcher(|_| ()).watch_id, 2, "1 is in use");
    let duplicate_response = fixture.create_watcher(|request| request.watch_id = 2);
    assert_eq!(
        duplicate_response,
        rejection_response("mvcc: duplicate watch ID provided on the WatchStream")
    );

    // A watcher canceled by a compaction keeps its id until the client cancels it, too.
    fixture.create_watcher(|request| {
        request.watch_id = 9;
        request.start_revision = 2;
    });
    fixture.finish_round();
    assert_eq!(fixture.next_response(), response(9, 0, WatchResponseBody::Compacted(5)));
    assert!(fixture.create_watcher(|request| request.watch_id = 9).watch_id == -1);
    fixture.hub.cancel(STREAM, 9, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(9, 10, WatchResponseBody::Canceled));
    assert_eq!(fixture.create_watcher(|request| request.watch_id = 9).watch_id, 9);
}

/// A watcher that starts below the compacted revision is created and then canceled (semantics 6.5).
#[test]
fn watch_can_start_at_but_not_below_compact_revision() {
    let mut fixture = HubFixture::new();
    assert_eq!(
        Some(fixture.create_watcher(|request| request.start_revision = 5)),
        response(0, 10, WatchResponseBody::Created)
    );
    fixture.run_until_idle();
    assert_eq!(fixture.host.reads.len(), 1);
    assert_eq!(fixture.host.reads[0].start_revision, 5);
    assert_eq!(fixture.next_response(), None);

    fixture.create_watcher(|request| request.start_revision = 4);
    fixture.finish_round();
    assert_eq!(fixture.next_response(), response(1, 0, WatchResponseBody::Compacted(5)));
}

#[test]
fn watch_from_compacted_revision_is_canceled_at_end_of_round() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.start_revision = 4);

    fixture.advance_time(1000);
    assert_eq!(fixture.hub.next_deadline(), Some(Duration::from_millis(1100)));
    fixture.advance_time(99);
    assert_eq!(fixture.next_response(), None);
    fixture.advance_time(1);
    assert_eq!(fixture.next_response(), response(0, 0, WatchResponseBody::Compacted(5)));
}

#[test]
fn watch_from_past_revision_waits_only_if_it_repeats_one_of_same_round() {
    let mut fixture = HubFixture::new();
    let begins_at_once = |fixture: &mut HubFixture, start_revision| {
        let unsynced_count = fixture.hub.unsynced.len();
        fixture.create_watcher(|request| request.start_revision = start_revision);
        fixture.hub.unsynced.len() > unsynced_count
    };

    assert!(begins_at_once(&mut fixture, 7));
    assert!(begins_at_once(&mut fixture, 8));
    assert!(!begins_at_once(&mut fixture, 7));

    fixture.finish_round();
    assert_eq!(fixture.hub.unsynced.len(), 3);
    assert!(begins_at_once(&mut fixture, 8));
    assert!(!begins_at_once(&mut fixture, 7), "the last one began in this round");
}

#[test]
fn end_of_round_does_not_affect_next_watcher_in_same_slot() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.start_revision = 4);
    fixture.hub.cancel(STREAM, 0, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(0, 10, WatchResponseBody::Canceled));

    fixture.create_watcher(|request| request.start_revision = 6);
    fixture.hub.run_catch_up_step(&mut fixture.host);
    fixture.run_until_idle();
    assert_eq!(fixture.host.reads.len(), 1);
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn moved_stream_notifies_each_watcher_that_has_started() {
    let mut fixture = HubFixture::new();
    for start_revision in [0, 11, 0] {
        fixture.create_watcher(|request| {
            request.start_revision = start_revision;
            request.progress_notify = true;
        });
    }

    fixture.hub.move_stream(STREAM, &mut fixture.host);
    fixture.publish_puts(11, &["a"]);

    assert_eq!(fixture.next_response(), response(0, 10, WatchResponseBody::Progress));
    assert_eq!(fixture.next_response(), response(2, 10, WatchResponseBody::Progress));
    assert_eq!(fixture.next_response(), response(-1, 10, WatchResponseBody::Moved));
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn stream_stays_silent_and_open_unless_every_watcher_can_resume() {
    // The store is at 11, and the hub at 10.
    type Customization = fn(&mut CreateWatcher);
    let obstacles: [(&str, Customization); 3] = [
        ("has not asked for progress", |request| request.progress_notify = false),
        ("is catching up", |request| request.start_revision = 6),
        ("is ahead of the hub", |request| request.start_revision = 0),
    ];
    for (description, customize) in obstacles {
        let mut fixture = HubFixture::new();
        fixture.create_watcher(|request| request.progress_notify = true);
        fixture.hub.observe_store_revision(11);
        fixture.create_watcher(|request| {
            request.progress_notify = true;
            request.start_revision = 11;
            customize(request);
        });

        fixture.hub.move_stream(STREAM, &mut fixture.host);

        assert_eq!(fixture.next_response(), None, "a watcher {description}");
        assert_eq!(fixture.hub.counts().streams, 1);
    }
}

/// Filtering out every event of a revision must not produce an empty response (semantics 6.10).
#[test]
fn watch_sends_no_response_when_all_events_are_filtered() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.filters.no_put = true);
    fixture.publish_puts(11, &["a"]);
    assert_eq!(fixture.next_response(), None);
    assert_eq!(
        fixture.request_progress(),
        response(0, 11, WatchResponseBody::Progress)
            .map(|response| WatchReply { watch_id: -1, ..response })
    );
}

/// All watchers that request `prev_kv` (semantics 6.11) share one read of the previous value.
#[test]
fn prev_kv_is_read_once_per_event_and_only_if_requested() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.publish_puts(11, &["a"]);
    assert_eq!(fixture.host.prev_kv_reads, 0);

    for _ in 0..10 {
        fixture.create_watcher(|request| request.prev_kv = true);
    }
    fixture.publish_puts(12, &["a"]);
    assert_eq!(fixture.host.prev_kv_reads, 1);

    fixture.publish_puts(13, &["z"]);
    assert_eq!(fixture.host.prev_kv_reads, 1);
}

/// A watcher with `progress_notify` is notified after each interval without events (semantics
/// 6.12).
#[test]
fn periodic_progress_is_sent_only_to_idle_watchers() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.progress_notify = true);
    fixture.create_watcher(|_| ());
    let advance_to_deadline = |fixture: &mut HubFixture| {
        let deadline = fixture.hub.next_deadline().unwrap();
        fixture.hub.tick(deadline - Duration::from_nanos(1), &mut fixture.host);
        assert_eq!(fixture.next_response(), None);
        fixture.hub.tick(deadline, &mut fixture.host);
        deadline
    };

    let first_deadline = advance_to_deadline(&mut fixture);
    assert!((600..660).contains(&first_deadline.as_secs()));
    assert_eq!(fixture.next_response(), response(0, 10, WatchResponseBody::Progress));

    fixture.publish_puts(11, &["a"]);
    fixture.host.outbox.clear();
    assert_eq!(advance_to_deadline(&mut fixture), 2 * first_deadline);
    assert_eq!(fixture.next_response(), None, "events were sent");

    fixture.publish_puts(12, &["z"]);
    advance_to_deadline(&mut fixture);
    assert_eq!(fixture.next_response(), response(0, 12, WatchResponseBody::Progress));
    assert_eq!(fixture.next_response(), None);
}

/// A progress request is ignored if the stream has no watchers, or if one of them starts in the
/// future or was canceled by the server (semantics 6.13).
#[test]
fn progress_request_gets_response_only_if_all_watchers_are_active() {
    let mut fixture = HubFixture::new();
    assert_eq!(fixture.request_progress(), None, "no watchers");
    fixture.create_watcher(|_| ());
    assert_eq!(fixture.request_progress(), response(-1, 10, WatchResponseBody::Progress));

    fixture.create_watcher(|request| {
        request.watch_id = 5;
        request.start_revision = 12;
    });
    assert_eq!(fixture.request_progress(), None, "watcher 5 starts in the future");
    fixture.publish_puts(11, &["z"]);
    assert_eq!(fixture.request_progress(), None, "watcher 5 still starts in the future");
    fixture.publish_puts(12, &["z"]);
    assert_eq!(fixture.request_progress(), response(-1, 12, WatchResponseBody::Progress));

    fixture.create_watcher(|request| {
        request.watch_id = 6;
        request.start_revision = 1;
    });
    fixture.finish_round();
    fixture.next_response();
    assert_eq!(fixture.request_progress(), None, "cancelled by compaction, not by the client");
    fixture.hub.cancel(STREAM, 6, &mut fixture.host);
    fixture.next_response();
    assert_eq!(fixture.request_progress(), response(-1, 12, WatchResponseBody::Progress));
}

#[test]
fn progress_request_waits_until_hub_reaches_store_revision() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.hub.observe_store_revision(12);
    assert_eq!(fixture.create_watcher(|_| ()).revision, 12, "created at the store's revision");
    assert_eq!(fixture.request_progress(), None);

    fixture.publish_puts(11, &["z"]);
    assert_eq!(fixture.next_response(), None);
    fixture.publish_puts(12, &["a"]);
    assert_eq!(fixture.next_response().unwrap().watch_id, 0, "the second watcher starts after 12");
    assert_eq!(fixture.next_response(), response(-1, 12, WatchResponseBody::Progress));
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn later_progress_requests_do_not_delay_first_response() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    for store_revision in 12..=14 {
        fixture.hub.observe_store_revision(store_revision);
        assert_eq!(fixture.request_progress(), None);
    }

    for revision in 11..=15 {
        fixture.publish_puts(revision, &["z"]);
    }
    assert_eq!(fixture.next_response(), response(-1, 12, WatchResponseBody::Progress));
    assert_eq!(
        fixture.next_response(),
        response(-1, 14, WatchResponseBody::Progress),
        "for the newest request"
    );
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn progress_request_waits_for_watcher_reading_history() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.hub.observe_store_revision(12);
    assert_eq!(fixture.request_progress(), None);

    fixture.hub.skip_to(12, &mut fixture.host);
    fixture.run_until_idle();
    let read = fixture.host.reads.pop().unwrap();
    let chunk = HistoryChunk { batches: vec![put_batch(13, &["a"])], next_revision: 14 };
    fixture.hub.complete_history_read(read.id, Ok(chunk), &mut fixture.host);
    fixture.run_until_idle();
    assert_eq!(fixture.next_response().unwrap().events().len(), 1);
    assert_eq!(fixture.next_response(), None, "progress at 12 must not follow an event at 13");

    fixture.publish_puts(13, &["a"]);
    assert_eq!(fixture.next_response(), response(-1, 13, WatchResponseBody::Progress));
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn progress_request_waits_for_watcher_created_later() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.hub.observe_store_revision(11);
    assert_eq!(fixture.request_progress(), None);

    fixture.hub.observe_store_revision(12);
    fixture.create_watcher(|_| ());
    fixture.publish_puts(11, &["z"]);
    assert_eq!(fixture.next_response(), None, "the second watcher was created at 12");
    fixture.publish_puts(12, &["z"]);
    assert_eq!(fixture.next_response(), response(-1, 12, WatchResponseBody::Progress));
}

#[test]
fn progress_request_waits_until_full_outbox_drains() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.host.capacity = 1;
    fixture.publish_puts(11, &["a"]);
    assert_eq!(fixture.request_progress().unwrap().events().len(), 1);

    fixture.hub.on_outbox_drained(STREAM);
    fixture.run_until_idle();
    assert_eq!(fixture.next_response(), response(-1, 11, WatchResponseBody::Progress));
}

/// The server acknowledges a cancel request only if the watcher exists (semantics 6.15).
#[test]
fn cancel_request_stops_events_only_for_matching_watch_id() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.hub.cancel(STREAM, 3, &mut fixture.host);
    assert_eq!(fixture.next_response(), None);

    fixture.hub.cancel(STREAM, 0, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(0, 10, WatchResponseBody::Canceled));
    fixture.publish_puts(11, &["a"]);
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn revoking_old_watcher_does_not_cancel_new_one_with_same_id() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.watch_id = 5);
    fixture.hub.cancel(STREAM, 5, &mut fixture.host);
    fixture.next_response();
    fixture.create_watcher(|request| request.watch_id = 5);

    fixture.hub.revoke_watcher(STREAM, 5, 0, &mut fixture.host);
    assert_eq!(fixture.next_response(), None);
    fixture.hub.revoke_watcher(STREAM, 5, 1, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(5, 10, WatchResponseBody::Canceled));
}

/// After a snapshot is installed, watchers must read the skipped revisions from history, unless
/// they start after those revisions (semantics 6.19).
#[test]
fn snapshot_install_does_not_affect_watcher_with_future_start_revision() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.create_watcher(|request| request.start_revision = i64::MAX - 2);
    fixture.hub.on_compaction(40, &mut fixture.host);
    assert_eq!(fixture.next_response(), None, "a compaction does not affect synced watchers");

    fixture.hub.skip_to(50, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(0, 0, WatchResponseBody::Compacted(40)));
    assert_eq!(fixture.next_response(), None);
    fixture.publish_puts(51, &["a"]);
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn slow_watch_stream_catches_up_from_memory_in_bounded_chunks() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.host.capacity = 1;
    for revision in 11..=1_500 {
        fixture.publish_puts(revision, &["a", "z"]);
    }
    fixture.run_until_idle();
    assert!(fixture.host.reads.is_empty(), "no history read is needed");
    assert_eq!(
        fixture.next_response().map(|response| (response.revision, response.events().len())),
        Some((11, 1))
    );

    fixture.hub.on_outbox_drained(STREAM);
    fixture.run_until_idle();
    let response = fixture.next_response().unwrap();
    assert_eq!(response.revision, 1_011, "the header has the chunk's last revision");
    assert_eq!(response.events().len(), WATCH_CATCHUP_REVISIONS_MAX);

    fixture.hub.on_outbox_drained(STREAM);
    fixture.run_until_idle();
    assert_eq!(
        fixture.next_response().unwrap().events().len(),
        1_489 - WATCH_CATCHUP_REVISIONS_MAX
    );
    assert_eq!(fixture.hub.counts().slow_watchers, 0);
    assert_eq!(
        fixture.hub.recent_batches.oldest_revision(),
        None,
        "batches are kept only while a watcher lags"
    );

    fixture.publish_puts(1_501, &["a"]);
    assert_eq!(fixture.next_response().unwrap().revision, 1_501);
}

#[test]
fn previous_values_count_toward_watch_catch_up_size_limits() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.prev_kv = true);
    fixture.host.capacity = 0;
    fixture.publish_puts(11, &["a"]);
    fixture.host.prev_kv = Some(vec![0; WATCH_CATCHUP_BYTES_MAX].into());
    for revision in 12..=20 {
        fixture.publish_puts(revision, &["a"]);
    }

    fixture.host.capacity = usize::MAX;
    fixture.hub.on_outbox_drained(STREAM);
    fixture.hub.run_catch_up_step(&mut fixture.host);
    assert_eq!(
        fixture.next_response().unwrap().events().len(),
        2,
        "11 is small, and 12 fills the chunk"
    );

    fixture.hub.run_catch_up_step(&mut fixture.host);
    assert_eq!(fixture.next_response().unwrap().events().len(), 1);
    assert_eq!(
        fixture.hub.recent_batches.oldest_revision(),
        Some(13),
        "two previous values do not fit"
    );
}

#[test]
fn watcher_catches_up_while_new_revisions_arrive() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.start_revision = 6);
    fixture.create_watcher(|request| {
        request.start_revision = 7;
        request.range = KeyRange::single("ab".into());
    });
    fixture.run_until_idle();
    let read = fixture.host.reads.pop().expect("one read serves both");
    assert_eq!(read.start_revision, 6);

    fixture.publish_puts(11, &["a"]);
    fixture.publish_puts(12, &["ab"]);
    let batches = vec![put_batch(8, &["a", "ab"])];
    let chunk = HistoryChunk { batches, next_revision: 11 };
    fixture.hub.complete_history_read(read.id, Ok(chunk), &mut fixture.host);
    fixture.run_until_idle();
    assert!(fixture.host.reads.is_empty(), "the newer revisions are served from memory");

    let responses: Vec<_> = fixture
        .host
        .outbox
        .drain(..)
        .map(|(_, response)| (response.watch_id, response.revision, response.events().len()))
        .collect();
    assert_eq!(responses, [(0, 10, 2), (1, 10, 1), (0, 12, 2), (1, 12, 1)]);
    assert_eq!(fixture.hub.counts().slow_watchers, 0);
}

#[test]
fn failed_history_read_cancels_watchers_still_waiting_for_it() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.start_revision = 6);
    fixture.create_watcher(|request| request.start_revision = 6);
    fixture.run_until_idle();
    let read = fixture.host.reads.pop().unwrap();
    fixture.hub.cancel(STREAM, 0, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(0, 10, WatchResponseBody::Canceled));

    let read_result = Err(HistoryError::Failed("disk".into()));
    fixture.hub.complete_history_read(read.id, read_result, &mut fixture.host);
    assert_eq!(fixture.next_response(), response(1, 0, WatchResponseBody::Failed("disk".into())));
    assert_eq!(fixture.next_response(), None);

    fixture.hub.close_stream(STREAM);
    assert_eq!(fixture.hub.counts(), WatchCounts::default());
    fixture.finish_round();
    assert_eq!(fixture.hub.next_deadline(), None);
}

/// The watchers must be canceled, because an event without its previous value would look like the
/// creation of the key.
#[test]
fn unreadable_prev_kv_delays_and_then_cancels_only_watchers_that_requested_it() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.create_watcher(|request| request.prev_kv = true);
    fixture.create_watcher(|request| request.prev_kv = true);

    fixture.host.should_fail_prev_kv_reads = true;
    fixture.publish_puts(11, &["a"]);
    while fixture.hub.run_catch_up_step(&mut fixture.host) {}
    assert_eq!(fixture.host.outbox.len(), 1, "only the watcher without prev_kv is served");
    while let Some(read) = fixture.host.reads.pop() {
        let failure = Err(HistoryError::Failed("page 7 is damaged".to_owned()));
        fixture.hub.complete_history_read(read.id, failure, &mut fixture.host);
    }

    let mut responses: Vec<_> = std::iter::from_fn(|| fixture.next_response()).collect();
    responses.sort_by_key(|response| response.watch_id);
    let failure_response =
        |id| response(id, 0, WatchResponseBody::Failed("page 7 is damaged".into()));
    assert_eq!(responses[0].events().len(), 1, "the watcher without prev_kv gets the event");
    assert_eq!(responses[1..], [failure_response(1).unwrap(), failure_response(2).unwrap()]);

    fixture.host.should_fail_prev_kv_reads = false;
    fixture.publish_puts(12, &["a"]);
    assert_eq!(fixture.next_response().map(|response| response.watch_id), Some(0));
    assert_eq!(fixture.next_response(), None);

    fixture.hub.close_stream(STREAM);
    assert_eq!(fixture.hub.counts(), WatchCounts::default());
}

#[test]
fn watchers_of_same_range_share_one_encoded_event() {
    let mut fixture = HubFixture::new();
    for _ in 0..1_000 {
        fixture.create_watcher(|_| ());
    }

    fixture.publish_puts(11, &["a"]);
    let first_response = fixture.next_response().unwrap();
    while let Some(response) = fixture.next_response() {
        assert_eq!(response.events()[0].as_ptr(), first_response.events()[0].as_ptr());
    }
}

/// Publishes the hub's current revision again, as if the hub had lost track of it.
fn republish_revision(fixture: &mut HubFixture) {
    let revision = fixture.hub.revision;
    fixture.hub.revision -= 1;
    fixture.publish_puts(revision, &["a"]);
}

#[test]
#[should_panic(expected = "a watcher's events must be newer than what it was sent")]
fn repeated_watch_event_panics() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| {});
    fixture.publish_puts(11, &["a"]);
    republish_revision(&mut fixture);
}

#[test]
#[should_panic(expected = "a watcher's events must be newer than what it was sent")]
fn watch_event_covered_by_requested_progress_panics() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| {});
    fixture.publish_puts(11, &["unwatched"]);
    fixture.request_progress();
    republish_revision(&mut fixture);
}

#[test]
#[should_panic(expected = "a watcher's progress must not go backwards")]
fn periodic_progress_older_than_sent_event_panics() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.progress_notify = true);
    fixture.publish_puts(11, &["a"]);
    fixture.hub.revision = 10;

    // The first tick only marks the watcher as idle.
    for _ in 0..2 {
        let deadline = fixture.hub.next_deadline().unwrap();
        fixture.hub.tick(deadline, &mut fixture.host);
    }
}

#[test]
fn history_with_unordered_revisions_cancels_watcher() {
    for (revisions, next_revision) in [(vec![8, 7], 11), (vec![7, 9], 9), (vec![], 0)] {
        let mut fixture = HubFixture::new();
        fixture.create_watcher(|request| request.start_revision = 6);
        fixture.run_until_idle();

        let read = fixture.host.reads.pop().unwrap();
        let batches = revisions.iter().map(|&revision| put_batch(revision, &["a"])).collect();
        let chunk = HistoryChunk { batches, next_revision };
        fixture.hub.complete_history_read(read.id, Ok(chunk), &mut fixture.host);

        let body = fixture.next_response().unwrap().body;
        assert!(matches!(body, WatchResponseBody::Failed(_)), "{revisions:?}: {body:?}");
    }
}

#[test]
fn shared_history_read_demands_only_what_its_watchers_receive() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.start_revision = 6);
    for key in ["a", "z"] {
        fixture.create_watcher(|request| {
            request.range = KeyRange::single(key.into());
            request.start_revision = 7;
            request.prev_kv = true;
            request.filters.no_delete = true;
        });
    }
    fixture.run_until_idle();

    let mut demand_for = fixture.host.reads[0].demand_lookup();
    assert_eq!(demand_for(b"a", EventKind::Put, 6), EventDemand::Event);
    assert_eq!(demand_for(b"a", EventKind::Put, 7), EventDemand::EventAndPrevKv);
    assert_eq!(demand_for(b"m", EventKind::Put, 7), EventDemand::Nothing);
    assert_eq!(demand_for(b"z", EventKind::Delete, 7), EventDemand::Nothing);
}

#[test]
fn large_revision_and_compaction_cancel_no_watcher() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|_| ());
    fixture.create_watcher(|request| request.range = KeyRange::single("m".into()));
    fixture.hub.publish_keys(11, &["a".into(), "z".into()], &mut fixture.host);
    fixture.run_until_idle();

    fixture.publish_puts(12, &["m"]);
    assert_eq!(fixture.next_response().unwrap().watch_id, 1, "other keys do not wait for the read");
    fixture.hub.on_compaction(12, &mut fixture.host);

    let read = fixture.host.reads.pop().unwrap();
    let chunk = HistoryChunk { batches: vec![put_batch(11, &["a"])], next_revision: 12 };
    fixture.hub.complete_history_read(read.id, Ok(chunk), &mut fixture.host);
    fixture.run_until_idle();
    assert_eq!(fixture.next_response().unwrap().events().len(), 1);
    assert_eq!(fixture.next_response(), None);
}

#[test]
fn large_previous_values_are_left_to_history_read() {
    for is_lagging in [false, true] {
        let mut fixture = HubFixture::new();
        fixture.create_watcher(|request| request.prev_kv = true);
        fixture.host.capacity = usize::from(!is_lagging);
        fixture.publish_puts(11, &["a"]);
        fixture.host.outbox.clear();

        fixture.host.prev_kv = Some(vec![0; WATCH_CATCHUP_BYTES_MAX].into());
        fixture.publish_puts(12, &["a"; 100]);
        fixture.host.capacity = 1;
        fixture.hub.on_outbox_drained(STREAM);
        fixture.run_until_idle();
        assert_eq!(fixture.host.prev_kv_reads, 3);
        assert_eq!(fixture.host.reads.len(), 1);
        assert_eq!(fixture.host.outbox.len(), usize::from(is_lagging), "only revision 11 is sent");
    }
}

#[test]
fn canceled_watchers_leave_no_reads_for_hung_disk() {
    let mut fixture = HubFixture::new();
    let mut disk_reads = Vec::new();
    for number in 0..100 {
        fixture.now += Duration::from_secs(1);
        fixture.hub.open_stream(WatchStreamId(100 + number), fixture.now);
        let request = CreateWatcher {
            range: KeyRange::from_wire("a".into(), "b".into()),
            start_revision: 6,
            filters: WatchFilters::default(),
            prev_kv: false,
            progress_notify: false,
            fragment: false,
            watch_id: 0,
        };
        fixture.hub.create(WatchStreamId(100 + number), request, &mut fixture.host);
        fixture.finish_round();
        while fixture.hub.run_catch_up_step(&mut fixture.host) {}

        let read = fixture.host.reads.pop().expect("the cache is tried");
        fixture.hub.complete_history_read(read.id, Err(HistoryError::NeedsDisk), &mut fixture.host);
        disk_reads.append(&mut fixture.host.reads);
        fixture.hub.close_stream(WatchStreamId(100 + number));
    }
    assert_eq!(disk_reads.len(), WATCH_REPLAY_DISK_READS_MAX);

    let chunk = HistoryChunk { batches: Vec::new(), next_revision: 11 };
    fixture.hub.complete_history_read(disk_reads[0].id, Ok(chunk), &mut fixture.host);
    assert_eq!(fixture.host.reads, []);
}

#[test]
fn compaction_does_not_cancel_watcher_that_waits_for_prev_kv() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.prev_kv = true);
    fixture.host.should_fail_prev_kv_reads = true;
    for revision in 11..=13 {
        fixture.publish_puts(revision, &["a"]);
    }
    while fixture.hub.run_catch_up_step(&mut fixture.host) {}
    let read = fixture.host.reads.pop().expect("the disk is asked");

    // Compacted values need no disk.
    fixture.host.should_fail_prev_kv_reads = false;
    fixture.hub.complete_history_read(read.id, Err(HistoryError::Compacted(13)), &mut fixture.host);
    while fixture.hub.run_catch_up_step(&mut fixture.host) {}
    assert_eq!(fixture.next_response().expect("the events arrive").events().len(), 3);
}

#[test]
fn live_watcher_does_not_wait_behind_replays_for_previous_value() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.prev_kv = true);
    for _ in 0..WATCH_REPLAY_DISK_READS_MAX + 1 {
        fixture.create_watcher(|request| request.start_revision = 6);
        fixture.run_until_idle();
        fixture.miss_page_cache();
    }
    let replay = (RowSource::Disk(DiskQueue::Replay), 6);
    assert_eq!(fixture.pending_reads(), [replay; WATCH_REPLAY_DISK_READS_MAX]);

    // The live watcher even shares its attempt on the cache with another replay.
    fixture.create_watcher(|request| request.start_revision = 7);
    fixture.host.should_fail_prev_kv_reads = true;
    fixture.publish_puts(11, &["a"]);
    fixture.run_until_idle();
    fixture.miss_page_cache();

    let new_reads = &fixture.pending_reads()[WATCH_REPLAY_DISK_READS_MAX..];
    assert_eq!(new_reads, [(RowSource::Disk(DiskQueue::Live), 11)]);
}

#[test]
fn watcher_ahead_of_cold_replay_gets_its_own_read() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.start_revision = 6);
    fixture.create_watcher(|request| request.start_revision = 10);
    fixture.run_until_idle();
    fixture.miss_page_cache();

    let read = fixture.host.reads.pop().expect("the disk is asked");
    let chunk = HistoryChunk { batches: Vec::new(), next_revision: 7 };
    fixture.hub.complete_history_read(read.id, Ok(chunk), &mut fixture.host);
    fixture.run_until_idle();
    assert_eq!(fixture.pending_reads(), [(RowSource::Cache, 10), (RowSource::Cache, 7)]);
}

#[test]
fn live_watcher_that_has_fallen_far_behind_counts_as_replay() {
    let mut fixture = HubFixture::new();
    fixture.create_watcher(|request| request.prev_kv = true);
    fixture.host.should_fail_prev_kv_reads = true;
    fixture.publish_puts(11, &["a"]);
    fixture.hub.skip_to(100_000, &mut fixture.host);

    fixture.run_until_idle();
    fixture.miss_page_cache();
    assert_eq!(fixture.pending_reads(), [(RowSource::Disk(DiskQueue::Replay), 11)]);
}
