//! Each rule is quiet on a healthy cluster, and is the only one to fire on its own fault.

use mainstay_insight::bucket_of;
use mainstay_proto::etcdserverpb::{self as api, AlarmType};

use super::*;
use crate::{Member, Metrics};

const NOW: i64 = 1_800_000_000_000;
const GB: i64 = 1_000_000_000;

fn healthy() -> Facts {
    let member = |id: u64| {
        let status = api::StatusResponse {
            version: "3.7.1".into(),
            leader: 1,
            db_size: GB / 10,
            db_size_in_use: GB / 12,
            db_size_quota: 2 * GB,
            ..Default::default()
        };
        let period = pb::Period {
            start: NOW - 60_000,
            end: NOW,
            syncs: vec![0, 0, 900, 100],
            ..Default::default()
        };
        let activity = pb::ActivityResponse {
            periods: vec![period],
            counts_requests: true,
            ..Default::default()
        };
        let metrics = Metrics::parse(
            "mainstay_disk_free_bytes 1e10\netcd_debugging_mvcc_compact_revision 7\n\
             mainstay_archive_lag_seconds 1\nmainstay_archive_base_timestamp_seconds 1.8e9",
        );
        Member {
            id,
            name: format!("m{id}"),
            status: Some(status),
            activity,
            is_mainstay: true,
            metrics,
            ..Member::default()
        }
    };
    let row = pb::UsageRow {
        prefix: "/registry/pods/".into(),
        keys: 1000,
        live_bytes: 30_000_000,
        history_bytes: 30_000_000,
    };
    let storage = Storage {
        total: pb::UsageRow { prefix: Bytes::new(), ..row.clone() },
        rows: vec![row],
        has_history: true,
        ..Storage::default()
    };
    let state = State { members: (1..=3).map(member).collect(), ..State::default() };
    Facts {
        now: NOW,
        state,
        storage,
        leases: Some(Default::default()),
        values: Some(Values::default()),
        ..Facts::default()
    }
}

fn last(facts: &mut Facts) -> &mut Member {
    &mut facts.state.members[2]
}

fn status(facts: &mut Facts) -> &mut api::StatusResponse {
    last(facts).status.as_mut().unwrap()
}

fn period(facts: &mut Facts) -> &mut pb::Period {
    &mut last(facts).activity.periods[0]
}

fn metrics(facts: &mut Facts, text: &str) {
    last(facts).metrics = Metrics::parse(text);
}

fn traffic(operation: &str, requests: u64, bytes: u64) -> pb::TrafficRow {
    let counts =
        pb::Counts { requests, request_bytes: bytes, response_bytes: bytes, ..Default::default() };
    pb::TrafficRow {
        client: "app".into(),
        operation: operation.into(),
        name: "/a/".into(),
        counts: Some(counts),
    }
}

type Fault = (&'static str, &'static str, fn(&mut Facts));

/// The rule, words of its finding, and the fault.
const FAULTS: &[Fault] = &[
    ("quorum", "cannot reach each other", |it| {
        it.state.members.iter_mut().flat_map(|it| &mut it.status).for_each(|it| it.leader = 0)
    }),
    ("alarm", "/registry/pods/", |it| {
        it.state
            .alarms
            .push(api::AlarmMember { alarm: AlarmType::Nospace.into(), ..Default::default() })
    }),
    ("stuck", "m3", |it| metrics(it, "mainstay_stuck_threads 1")),
    ("damage", "2 damaged pages", |it| metrics(it, "mainstay_db_damaged_pages_total 2")),
    ("undecodable", "/registry/pods/a", |it| {
        it.values.as_mut().unwrap().add(b"/registry/pods/a", b"k8s\0\xff")
    }),
    ("archive", "not known to be restorable", |facts| {
        metrics(facts, "mainstay_archive_lag_seconds 90\nmainstay_archive_active 1")
    }),
    ("archive", "another cluster", |facts| metrics(facts, "mainstay_archive_conflict 1")),
    ("archive", "no new base", |facts| facts.now += 3 * 86_400_000),
    ("archive", "overdue", |facts| {
        metrics(facts, "mainstay_archive_oldest_base_timestamp_seconds 1.7e9")
    }),
    ("member-down", "m3", |it| last(it).status = None),
    ("member-behind", "m3 has no leader", |it| status(it).leader = 0),
    ("member-behind", "m1 is 6,000 entries", |it| status(it).raft_applied_index = 6000),
    ("disk-space", "1.0 MB", |it| metrics(it, "mainstay_disk_free_bytes 1e6")),
    ("quota", "defrag", |it| status(it).db_size = 17 * GB / 10),
    ("quota", "in about 5 h", |it| {
        (status(it).db_size, status(it).db_size_in_use) = (GB, GB);
        let at = |end, bytes: i64| pb::Period {
            end,
            db_bytes: bytes as u64,
            db_bytes_in_use: bytes as u64,
            ..Default::default()
        };
        last(it).activity.periods = vec![at(NOW - 3_600_000, GB * 8 / 10), at(NOW, GB)];
    }),
    ("compaction", "ever", |it| {
        metrics(it, "etcd_debugging_mvcc_compact_revision 0");
        it.storage.total.history_bytes = 70_000_000;
    }),
    ("dominant-prefix", "600 MB", |it| {
        (it.storage.total.live_bytes, it.storage.rows[0].live_bytes) = (700_000_000, 600_000_000)
    }),
    ("prefix-quota", "/a/ uses 95 %", |it| {
        metrics(
            it,
            "mainstay_prefix_quota_bytes{prefix=\"/a/\"} 100\nmainstay_prefix_quota_used_bytes{prefix=\"/a/\"} 95",
        )
    }),
    ("rewritten-key", "10 times per second", |it| {
        period(it).keys.push(traffic("update", 600, 9_000_000))
    }),
    ("large-value", "1.4 MB", |it| {
        it.largest.push(pb::KeyRow { live_bytes: 1_400_000, ..Default::default() })
    }),
    ("slow-sync", "m3", |it| period(it).syncs.resize(bucket_of(1_000_000) + 1, 20)),
    ("slow-peer", "m3 to m1", |it| {
        metrics(it, "etcd_network_peer_round_trip_time_seconds_bucket{To=\"1\",le=\"0.4096\"} 9")
    }),
    ("cpu-limit", "50 %", |it| period(it).throttled_micros = 30_000_000),
    ("memory", "10.0.0.9:7 holds most of it: 50 MB for responses", |it| {
        let account = "responses".into();
        let client = "10.0.0.9:7".into();
        last(it).activity.memory_holders.push(pb::MemoryHolder {
            account,
            client,
            bytes: 50_000_000,
        });
    }),
    ("memory", "60 MB of 100 MB", |it| {
        metrics(
            it,
            "mainstay_memory_budget_bytes 1e8\nmainstay_memory_bytes{account=\"index\"} 6e7",
        )
    }),
    ("elections", "3 times", |it| {
        let election = |term: i64| pb::Event {
            time: NOW - 60_000 * term,
            kind: "election".into(),
            text: format!("m1 leads in term {term}"),
            ..Default::default()
        };
        last(it).activity.events = (7..10).map(election).collect();
    }),
    ("large-lists", "app repeatedly lists /a/", |it| {
        period(it).groups.push(traffic("list all", 6, 600_000_000))
    }),
    ("watchers", "20,000 watchers", |it| {
        it.watchers.push(("m1".into(), pb::WatcherGroup { watchers: 20_000, ..Default::default() }))
    }),
    ("empty-leases", "2,000 of 2,001", |it| {
        it.leases = Some(pb::LeaseGroupsResponse {
            groups: vec![pb::LeaseGroup { leases: 2000, ..Default::default() }],
            leases: 2001,
        })
    }),
    ("certificate", "peer.crt", |it| {
        metrics(it, "mainstay_tls_not_after_timestamp_seconds{file=\"peer.crt\"} 1800500000")
    }),
    ("encryption", "1 has aescbc, key old", |it| {
        for (key, name) in [("a", "new"), ("b", "old"), ("c", "new")] {
            it.values.as_mut().unwrap().add(
                format!("/registry/secrets/{key}").as_bytes(),
                format!("k8s:enc:aescbc:v1:{name}:x").as_bytes(),
            );
        }
    }),
    ("versions", "3.6 and 3.7", |it| status(it).version = "3.6.5".into()),
    ("settings", "log-level", |it| {
        last(it).activity.settings.push(pb::Setting {
            name: "log-level".into(),
            value: "debug".into(),
            ..Default::default()
        })
    }),
];

#[test]
fn a_healthy_cluster_has_no_finding() {
    let diagnosis = healthy().diagnose();
    assert_eq!(
        (diagnosis.exit_code(), diagnosis.passed.len()),
        (0, RULES.len()),
        "{}",
        diagnosis.text()
    );
}

#[test]
fn each_fault_has_its_one_finding() {
    for (rule, words, plant) in FAULTS {
        let mut facts = healthy();
        plant(&mut facts);
        let diagnosis = facts.diagnose();
        let text = diagnosis.text();
        let rules = diagnosis.findings.iter().map(|it| it.rule).collect::<Vec<_>>();
        assert!(rules == [*rule] && text.contains(words), "{rule}: {text}");
    }
}

#[test]
fn each_rule_has_a_fault_here_and_a_row_in_the_manual() {
    let manual = include_str!("../../../../../docs/insight.md");
    for (rule, ..) in RULES {
        assert!(
            FAULTS.iter().any(|fault| fault.0 == *rule)
                && manual.contains(&format!("| `{rule}` |")),
            "{rule}"
        );
    }
}

#[test]
fn missing_facts_are_unknown_and_fail() {
    let cases: [Fault; 4] = [
        ("damage", "m3", |facts| last(facts).is_mainstay = false),
        ("slow-sync", "m3", |facts| metrics(facts, "")),
        ("watchers", "watchers", |facts| facts.lacks_watchers = true),
        ("empty-leases", "leases", |facts| facts.leases = None),
    ];
    for (rule, reason, plant) in cases {
        let mut facts = healthy();
        plant(&mut facts);

        let diagnosis = facts.diagnose();

        let (_, rules) = diagnosis.unknown.iter().find(|(why, _)| why.contains(reason)).unwrap();
        assert!(rules.contains(&rule) && !diagnosis.passed.contains(&rule), "{rule}");
        assert_eq!(diagnosis.exit_code(), UNKNOWN_EXIT_CODE, "{rule}");
    }
}

#[test]
fn rules_for_disabled_features_are_skipped_not_passed() {
    let mut facts = healthy();
    for member in &mut facts.state.members {
        member.metrics = Metrics::parse("etcd_debugging_mvcc_compact_revision 7");
        member.activity.counts_requests = false;
    }

    let diagnosis = facts.diagnose();

    assert_eq!(diagnosis.skipped["--archive-url"], ["archive"]);
    assert_eq!(diagnosis.skipped["--insight"], ["rewritten-key", "large-lists"]);
    assert_eq!(diagnosis.exit_code(), 0);
}
