//! Tests for request counting, the activity history, key reports and runtime settings.

use std::assert_matches;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_mvcc::KeyIndex;
use mainstay_proto::Message as _;
use mainstay_types::Revision;
use mainstay_types::limits::{INSIGHT_PAGE_BYTES_MAX, INSIGHT_PERIOD_BYTES_MAX};

use super::*;

fn put_request<'a>(client: &'a Arc<str>, key: &'a [u8], revision: i64) -> CompletedRequest<'a> {
    CompletedRequest {
        client,
        operation: "put",
        key,
        is_single_key: true,
        is_write: true,
        is_error: false,
        is_conflict: false,
        request_bytes: 10,
        response_bytes: 10,
        duration_micros: 300,
        revision,
    }
}

fn one_second_period(start: i64, revision: i64) -> pb::Period {
    pb::Period { start, end: start + 1000, revision, ..pb::Period::default() }
}

fn query_recent_activity(
    insight: &InsightCollector,
    seconds: u32,
    now: i64,
) -> pb::ActivityResponse {
    let request = pb::ActivityRequest { until: 0, seconds, periods: 60, event_seconds: seconds };
    insight.lock_history().unwrap().activity(&request, now)
}

#[test]
fn key_group_matches_kubernetes_resource_prefix() {
    for (key, group) in [
        ("/registry/pods/default/web", "/registry/pods/"),
        ("/registry/kyverno.io/reports/ns/a", "/registry/kyverno.io/reports/"),
        ("app/jobs/1", "app/jobs/"),
        ("/a/b", "/a/"),
        ("/a", "/"),
        ("plain", ""),
    ] {
        assert_eq!(key_group(key.as_bytes()), group.as_bytes());
    }
}

#[test]
fn traffic_stats_keep_hot_key_and_exact_totals_under_request_flood() {
    let insight = InsightCollector::default();
    let hot_client = insight.intern_client("alice", "10.0.0.1:5").unwrap();
    for index in 1..=100_000 {
        let client = insight.intern_client("", &format!("10.{index}:1")).unwrap();
        let key = format!("/{index:0>1000}/{index}/key");
        let request = if index % 50 == 0 {
            put_request(&hot_client, b"/a/b/hot", index as i64)
        } else {
            put_request(&client, &key.as_bytes()[900..], index as i64)
        };
        insight.record_request(index, &request);
    }
    assert!(insight.clients.lock().len() <= INSIGHT_CLIENTS_MAX);

    let start = unix_now_ms();
    insight.lock_history().unwrap().close_period(one_second_period(start, 100_000), []);
    let period = merge_periods(query_recent_activity(&insight, 10, start + 1000).periods);

    assert!(period.encoded_len() < INSIGHT_PERIOD_BYTES_MAX + 200);
    assert_eq!(period.writes.unwrap().requests, 100_000);
    assert_eq!(period.groups[0].client, "alice 10.0.0.1");
    assert_eq!(&*period.groups[0].name, b"/a/b/");
    assert_eq!(period.keys[0].name, "/a/b/hot");
    assert!(period.keys[0].counts.as_ref().unwrap().requests > 1900);

    // When one second has too many writes, the client is recorded only for the earliest ones.
    let writers = insight.lock_history().unwrap().writers(&[950, 99_950]);
    assert_eq!([&writers[0].client, &writers[1].client], ["alice 10.0.0.1", ""]);
}

#[test]
fn recording_requests_and_events_does_not_block_on_held_locks() {
    let insight = InsightCollector::default();
    let client = insight.intern_client("", "a:1").unwrap();
    let _stripe_guards = insight.stripes.each_ref().map(Mutex::lock);
    let _clients_guard = insight.clients.lock();
    let _history_guard = insight.history.lock();

    insight.record_request(0, &put_request(&client, b"key", 1));
    for _ in 0..10_000 {
        mainstay_events::emit!(insight.events, Stall, warn, "slow fdatasync");
    }
    assert_eq!(insight.intern_client("", "b:1"), None);
}

#[test]
fn activity_history_counts_requests_once_and_reloads_last_five_minutes() {
    let insight = InsightCollector::default();
    let start = unix_now_ms();
    let client = insight.intern_client("", "a:1").unwrap();
    for index in 0..5000 {
        insight.record_request(0, &put_request(&client, b"key", 0));
        insight
            .lock_history()
            .unwrap()
            .close_period(one_second_period(start + index * 1000, 2 * index), []);
    }

    // Each of these time spans is served from a different resolution of the history.
    let end = start + 5_000_000;
    let count_writes = |insight, seconds| {
        merge_periods(query_recent_activity(insight, seconds, end).periods).writes.unwrap().requests
    };
    assert_eq!([60, 1800, 86_400].map(|seconds| count_writes(&insight, seconds)), [60, 1800, 5000]);
    assert_eq!(insight.lock_history().unwrap().writers(&[9995])[0].time, end - 1000);

    // A restart preserves the events and the last five minutes of traffic.
    for _ in 0..3 {
        mainstay_events::emit!(insight.events, Stall, warn, took = "2s", "slow fdatasync");
    }
    let restarted_insight = InsightCollector::default();
    let saved_bytes = insight.lock_history().unwrap().save(end);
    restarted_insight.lock_history().unwrap().load(&saved_bytes);

    assert_eq!(count_writes(&restarted_insight, 3600), 300);
    let events = query_recent_activity(&restarted_insight, 86_400, end).events;
    assert_eq!(events.len(), 1);
    assert_eq!(events[0].detail, "took=2s");
    assert_eq!(events[0].repeats, 2);
}

#[test]
fn latency_buckets_have_inclusive_upper_bounds() {
    assert_eq!([0, 250, 251, 1000, 1001, u64::MAX].map(latency_bucket_index), [0, 0, 1, 2, 3, 15]);
}

#[test]
fn percentile_interpolates_within_latency_bucket() {
    assert_eq!(
        [0.25, 0.75, 1.0].map(|quantile| percentile(&[1, 0, 1], quantile)),
        [125, 750, 1000].map(Some)
    );
    assert_eq!(percentile(&[0], 0.5), None);
}

/// Builds an index with one large directory, many small ones, and one key that was written twice.
fn build_sample_index() -> KeyIndex {
    let mut index = KeyIndex::default();
    let keys = (0..5000).flat_map(|number| {
        [
            format!("/r/big/{number:04}"),
            format!("/r/flat{number:04}"),
            format!("/r/dir{number:04}/k"),
        ]
    });
    for (revision, key) in (2..).zip(keys.chain(["/r/big/0000".to_owned()])) {
        index.put(key.as_bytes(), Revision::new(revision, 0), 100, mainstay_types::LeaseId::NONE);
    }
    index
}

#[test]
fn usage_report_is_exact_and_limited_to_requested_prefix() {
    let index = build_sample_index();
    let query_usage = |prefix: &'static str, by_group| {
        let request = pb::UsageRequest { prefix: prefix.into(), by_group, limit: 2, after: None };
        report_usage(&index, &request)
    };
    let largest_row = pb::UsageRow {
        prefix: "/r/big/".into(),
        keys: 5000,
        live_bytes: 500_000,
        history_bytes: 100,
    };

    for response in [query_usage("", true), query_usage("/r/", false)] {
        assert_eq!(response.rows[0], largest_row);
        assert_eq!(response.total.unwrap().keys, 15_000);
    }
    assert_eq!(query_usage("", true).count, 5002);
    assert_eq!(query_usage("/r/", false).count, 10_001);

    let groups = query_usage("", true).rows;
    assert_eq!(&*groups[1].prefix, b"/r/");
    assert_eq!(groups[1].keys, 5000);
    assert_eq!(query_usage("/r/big/1", true).total.unwrap().keys, 1000);
}

#[test]
fn key_search_by_version_returns_most_written_key_first() {
    let index = build_sample_index();
    let request = pb::KeysRequest {
        order: pb::keys_request::Order::Version.into(),
        contains: "000".into(),
        ..Default::default()
    };
    assert_eq!(super::find_keys(&index, &request).rows[0].key, "/r/big/0000");
}

/// Returns an index of keys that are prefixes of each other, share groups and ranks, and are in
/// part so long that only a few fit on a page. Also returns the size of each key's value.
fn build_tangled_index(seed: u64) -> (KeyIndex, BTreeMap<Vec<u8>, u64>) {
    let mut rng = mainstay_types::SplitMix64::new(seed);
    let mut sizes = BTreeMap::new();
    for _ in 0..60 {
        let mut key: Vec<u8> = (0..=rng.below(6)).map(|_| b"//a.b"[rng.index(5)]).collect();
        if rng.below(8) == 0 {
            key.resize(INSIGHT_PAGE_BYTES_MAX / 3 * (1 + rng.index(4)), b'x');
        }
        sizes.insert(key, 1 + rng.below(3));
    }

    let mut index = KeyIndex::default();
    for (revision, (key, size)) in (2..).zip(&sizes) {
        index.put(key, Revision::new(revision, 0), *size as usize, mainstay_types::LeaseId::NONE);
    }
    (index, sizes)
}

#[test]
fn pages_of_keys_list_every_whole_key_once_in_order() {
    for seed in 0..10 {
        let (index, sizes) = build_tangled_index(seed);
        let mut expected_keys: Vec<_> = sizes.keys().collect();
        expected_keys.sort_by_key(|key| Reverse(sizes[*key]));

        let order = pb::keys_request::Order::Size.into();
        let mut request = pb::KeysRequest { order, limit: 7, ..Default::default() };
        let mut keys = Vec::new();
        loop {
            let page = find_keys(&index, &request);
            assert_eq!((page.count, page.skipped), (sizes.len() as u64, keys.len() as u64));
            let page_bytes: usize = page.rows.iter().map(|row| row.key.len()).sum();
            assert!(page.rows.len() == 1 || page_bytes <= INSIGHT_PAGE_BYTES_MAX, "seed {seed}");

            keys.extend(page.rows.into_iter().map(|row| row.key));
            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }
        assert!(keys == expected_keys, "seed {seed}");
    }
}

#[test]
fn pages_of_usage_list_every_key_group_once_with_its_whole_size() {
    for seed in 0..10 {
        let (index, sizes) = build_tangled_index(seed);
        let mut expected_sizes = BTreeMap::<Bytes, u64>::new();
        for (key, size) in &sizes {
            *expected_sizes.entry(Bytes::copy_from_slice(key_group(key))).or_default() += size;
        }

        let mut request = pb::UsageRequest { by_group: true, limit: 3, ..Default::default() };
        let mut rows = Vec::new();
        loop {
            let page = report_usage(&index, &request);
            assert_eq!(page.count, expected_sizes.len() as u64, "seed {seed}");
            rows.extend(page.rows.into_iter().map(|row| (row.prefix, row.live_bytes)));
            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }
        rows.sort();
        assert_eq!(rows, Vec::from_iter(expected_sizes), "seed {seed}");
    }
}

#[test]
fn settings_change_is_all_or_nothing_and_expires_at_deadline() {
    let settings = DynamicSettings::default();
    let change_settings = |pairs: &[(&str, &str)]| {
        let changes = pairs.iter().map(|(name, value)| pb::Setting {
            name: (*name).into(),
            value: (*value).into(),
            ..Default::default()
        });
        settings.change(
            &pb::ChangeSettingsRequest { set: changes.collect(), reset: Vec::new(), millis: 10 },
            100,
        )
    };

    let quota = ("prefix-quota", "/a/=1KiB");
    assert!(matches!(
        change_settings(&[quota, ("log-level", "loud")]),
        Err(SettingsError::InvalidValue { .. })
    ));
    assert_matches!(change_settings(&[quota, ("name", "x")]), Err(SettingsError::UnknownName(_)));
    assert!(settings.prefix_quotas().is_empty());

    change_settings(&[quota]).unwrap();
    settings.expire(109);
    assert_eq!(settings.prefix_quotas()[0].bytes, 1024);
    settings.expire(110);
    assert!(settings.prefix_quotas().is_empty());
}

/// Also checks that one member's events do not appear in another member's history.
#[test]
fn repeated_events_about_same_peer_are_merged() {
    let insight = InsightCollector::default();
    let other_member_insight = InsightCollector::default();

    for peer in [1, 2, 1].map(mainstay_types::MemberId) {
        mainstay_events::emit!(insight.events, Peer(peer), warn, "lost a peer");
    }

    let events = query_recent_activity(&insight, 3600, unix_now_ms()).events;
    let repeats: Vec<_> = events.iter().map(|event| (event.subject, event.repeats)).collect();
    assert_eq!(repeats, [(1, 1), (2, 0)]);
    assert_eq!(query_recent_activity(&other_member_insight, 3600, unix_now_ms()).events, []);
}
