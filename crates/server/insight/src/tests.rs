//! Counting under floods, the past, and reports from an index.

use mainstay_mvcc::KeyIndex;
use mainstay_proto::Message as _;
use mainstay_types::Revision;
use mainstay_types::limits::INSIGHT_PERIOD_BYTES_MAX;

use super::*;

fn put<'a>(client: &'a Arc<str>, key: &'a [u8], revision: i64) -> Request<'a> {
    let is_one_key = true;
    let is_write = true;
    let is_error = false;
    let is_conflict = false;
    Request {
        client,
        operation: "put",
        key,
        is_one_key,
        is_write,
        is_error,
        is_conflict,
        bytes: (10, 10),
        micros: 300,
        revision,
    }
}

fn second(start: i64, revision: i64) -> pb::Period {
    pb::Period { start, end: start + 1000, revision, ..pb::Period::default() }
}

fn last(insight: &Insight, seconds: u32, now: i64) -> pb::ActivityResponse {
    let request = pb::ActivityRequest { until: 0, seconds, periods: 60, event_seconds: seconds };
    insight.past().unwrap().activity(&request, now)
}

#[test]
fn groups_are_resources() {
    for (key, group) in [
        ("/registry/pods/default/web", "/registry/pods/"),
        ("/registry/kyverno.io/reports/ns/a", "/registry/kyverno.io/reports/"),
        ("app/jobs/1", "app/jobs/"),
        ("/a/b", "/a/"),
        ("/a", "/"),
        ("plain", ""),
    ] {
        assert_eq!(group_of(key.as_bytes()), group.as_bytes());
    }
}

#[test]
fn a_heavy_key_stays_among_a_flood_of_clients_and_keys_and_totals_are_exact() {
    let insight = Insight::default();
    let hot = insight.client("alice", "10.0.0.1:5").unwrap();
    for n in 1..=100_000 {
        let client = insight.client("", &format!("10.{n}:1")).unwrap();
        let key = format!("/{n:0>1000}/{n}/key");
        insight.count(
            n,
            &if n % 50 == 0 {
                put(&hot, b"/a/b/hot", n as i64)
            } else {
                put(&client, &key.as_bytes()[900..], n as i64)
            },
        );
    }
    assert!(insight.clients.lock().len() <= INSIGHT_CLIENTS_MAX);
    let start = now();
    insight.past().unwrap().close_period(second(start, 100_000), []);
    let period = merge(last(&insight, 10, start + 1000).periods);
    assert!(period.encoded_len() < INSIGHT_PERIOD_BYTES_MAX + 200);
    assert_eq!(period.writes.unwrap().requests, 100_000);
    assert_eq!(
        (&*period.groups[0].client, &*period.groups[0].name),
        ("alice 10.0.0.1", &b"/a/b/"[..])
    );
    assert_eq!(period.keys[0].name, "/a/b/hot");
    assert!(period.keys[0].counts.as_ref().unwrap().requests > 1900);
    // Only the first writers of such a second are kept.
    let writers = insight.past().unwrap().writers(&[950, 99_950]);
    assert_eq!([&writers[0].client, &writers[1].client], ["alice 10.0.0.1", ""]);
}

#[test]
fn a_thread_that_holds_the_tables_delays_no_request() {
    let insight = Insight::default();
    let client = insight.client("", "a:1").unwrap();
    let _held =
        (insight.stripes.each_ref().map(Mutex::lock), insight.clients.lock(), insight.past.lock());
    insight.count(0, &put(&client, b"key", 1));
    for _ in 0..10_000 {
        mainstay_events::emit!(insight.events, Stall, warn, "slow fdatasync");
    }
    assert_eq!(insight.client("", "b:1"), None);
}

#[test]
fn every_span_has_each_request_once_and_a_restart_keeps_the_end() {
    let insight = Insight::default();
    let start = now();
    let client = insight.client("", "a:1").unwrap();
    for n in 0..5000 {
        insight.count(0, &put(&client, b"key", 0));
        insight.past().unwrap().close_period(second(start + n * 1000, 2 * n), []);
    }
    let end = start + 5_000_000;
    let writes =
        |insight, seconds| merge(last(insight, seconds, end).periods).writes.unwrap().requests;
    assert_eq!([60, 1800, 86_400].map(|seconds| writes(&insight, seconds)), [60, 1800, 5000]);
    assert_eq!(insight.past().unwrap().writers(&[9995])[0].time, end - 1000);
    for _ in 0..3 {
        mainstay_events::emit!(insight.events, Stall, warn, took = "2s", "slow fdatasync");
    }
    let next = Insight::default();
    let saved = insight.past().unwrap().save(end);
    next.past().unwrap().load(&saved);
    assert_eq!(writes(&next, 3600), 300);
    let events = last(&next, 86_400, end).events;
    assert_eq!((events.len(), &*events[0].detail, events[0].repeats), (1, "took=2s", 2));
}

#[test]
fn percentiles_lie_in_their_buckets() {
    assert_eq!([0, 250, 251, 1000, 1001, u64::MAX].map(bucket_of), [0, 0, 1, 2, 3, 15]);
    assert_eq!([0.25, 0.75, 1.0].map(|it| percentile(&[1, 0, 1], it)), [125, 750, 1000].map(Some));
    assert_eq!(percentile(&[0], 0.5), None);
}

#[test]
fn usage_is_exact_and_stays_within_its_prefix() {
    let mut index = KeyIndex::default();
    let keys = (0..5000).flat_map(|n| {
        [format!("/r/big/{n:04}"), format!("/r/flat{n:04}"), format!("/r/dir{n:04}/k")]
    });
    for (revision, key) in (2..).zip(keys.chain(["/r/big/0000".to_owned()])) {
        index.put(key.as_bytes(), Revision::new(revision, 0), 100, mainstay_types::LeaseId::NONE);
    }
    let ask = |prefix: &'static str, by_group| {
        usage(&index, &pb::UsageRequest { prefix: prefix.into(), by_group, limit: 2 })
    };
    let big = pb::UsageRow {
        prefix: "/r/big/".into(),
        keys: 5000,
        live_bytes: 500_000,
        history_bytes: 100,
    };
    for response in [ask("", true), ask("/r/", false)] {
        assert_eq!((&response.rows[0], response.total.unwrap().keys), (&big, 15_000));
    }
    assert_eq!((&*ask("", true).rows[1].prefix, ask("", true).rows[1].keys), (&b"/r/"[..], 5000));
    assert_eq!(ask("/r/big/1", true).total.unwrap().keys, 1000);
    let request = pb::KeysRequest {
        order: pb::keys_request::Order::Version.into(),
        contains: "000".into(),
        ..Default::default()
    };
    assert_eq!(super::keys(&index, &request).rows[0].key, "/r/big/0000");
}

#[test]
fn a_change_of_settings_is_whole_and_ends_in_time() {
    let settings = Settings::default();
    let change = |pairs: &[(&str, &str)]| {
        let set = pairs.iter().map(|(name, value)| pb::Setting {
            name: (*name).into(),
            value: (*value).into(),
            ..Default::default()
        });
        settings.change(
            &pb::ChangeSettingsRequest { set: set.collect(), reset: Vec::new(), millis: 10 },
            100,
        )
    };
    let quota = ("prefix-quota", "/a/=1KiB");
    assert!(matches!(change(&[quota, ("log-level", "loud")]), Err(SettingsError::Value { .. })));
    assert!(matches!(change(&[quota, ("name", "x")]), Err(SettingsError::Name(_))));
    assert!(settings.prefix_quotas().is_empty());
    change(&[quota]).unwrap();
    settings.expire(109);
    assert_eq!(settings.prefix_quotas()[0].bytes, 1024);
    settings.expire(110);
    assert!(settings.prefix_quotas().is_empty());
}

#[test]
fn events_are_kept_per_member_and_folded_per_subject() {
    let insight = Insight::default();
    let other = Insight::default();

    for peer in [1, 2, 1].map(mainstay_types::MemberId) {
        mainstay_events::emit!(insight.events, Peer(peer), warn, "lost a peer");
    }

    let events = last(&insight, 3600, now()).events;
    let repeats: Vec<_> = events.iter().map(|event| (event.subject, event.repeats)).collect();
    assert_eq!(repeats, [(1, 1), (2, 0)]);
    assert_eq!(last(&other, 3600, now()).events, []);
}
