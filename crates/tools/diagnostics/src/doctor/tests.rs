//! No rule fires on a healthy cluster, and each injected fault triggers exactly one rule.

use mainstay_insight::latency_bucket_index;
use mainstay_proto::etcdserverpb::{self as api, AlarmType};

use super::*;
use crate::{InspectedMember, ScrapedMetrics};

const NOW_MS: i64 = 1_800_000_000_000;
const GB: i64 = 1_000_000_000;

fn healthy_cluster_facts() -> ClusterFacts {
    let build_member = |id: u64| {
        let status = api::StatusResponse {
            version: "3.7.1".into(),
            leader: 1,
            db_size: GB / 10,
            db_size_in_use: GB / 12,
            db_size_quota: 2 * GB,
            ..Default::default()
        };
        let period = pb::Period {
            start: NOW_MS - 60_000,
            end: NOW_MS,
            syncs: vec![0, 0, 900, 100],
            ..Default::default()
        };
        let activity = pb::ActivityResponse {
            periods: vec![period],
            counts_requests: true,
            ..Default::default()
        };
        let metrics = ScrapedMetrics::parse(&format!(
            "mainstay_disk_free_bytes 1e10\netcd_debugging_mvcc_compact_revision 7\n\
             mainstay_archive_lag_seconds 1\nmainstay_archive_base_timestamp_seconds 1.8e9\n\
             mainstay_archive_oldest_base_timestamp_seconds 1.8e9\n\
             mainstay_archive_active {}",
            u8::from(id == 3)
        ));

        InspectedMember {
            id,
            name: format!("m{id}"),
            status: Some(status),
            activity,
            is_mainstay: true,
            metrics,
            ..InspectedMember::default()
        }
    };

    let row = pb::UsageRow {
        prefix: "/registry/pods/".into(),
        keys: 1000,
        live_bytes: 30_000_000,
        history_bytes: 30_000_000,
    };
    let storage = StorageUsage {
        total: pb::UsageRow { prefix: Bytes::new(), ..row.clone() },
        rows: vec![row],
        has_history: true,
        ..StorageUsage::default()
    };

    let cluster = InspectedCluster {
        members: (1..=3).map(build_member).collect(),
        ..InspectedCluster::default()
    };
    ClusterFacts {
        now_ms: NOW_MS,
        cluster,
        storage,
        leases: Some(Default::default()),
        values: Some(ValueScan::default()),
        ..ClusterFacts::default()
    }
}

fn last_member(facts: &mut ClusterFacts) -> &mut InspectedMember {
    &mut facts.cluster.members[2]
}

fn last_member_status(facts: &mut ClusterFacts) -> &mut api::StatusResponse {
    last_member(facts).status.as_mut().unwrap()
}

fn last_member_activity(facts: &mut ClusterFacts) -> &mut pb::Period {
    &mut last_member(facts).activity.periods[0]
}

fn set_last_member_metrics(facts: &mut ClusterFacts, text: &str) {
    last_member(facts).metrics = ScrapedMetrics::parse(text);
}

fn traffic_row(operation: &str, requests: u64, bytes: u64) -> pb::TrafficRow {
    let counts =
        pb::Counts { requests, request_bytes: bytes, response_bytes: bytes, ..Default::default() };
    pb::TrafficRow {
        client: "app".into(),
        operation: operation.into(),
        name: "/a/".into(),
        counts: Some(counts),
    }
}

/// A rule name, text expected in the rule's output, and a function that injects the fault.
type FaultCase = (&'static str, &'static str, fn(&mut ClusterFacts));

/// At least one fault for each rule.
const FAULTS: &[FaultCase] = &[
    ("split", "keep its data directories", |facts| facts.agreement.conflict = Some(String::new())),
    ("quorum", "cannot reach each other", |facts| {
        for status in facts.cluster.members.iter_mut().flat_map(|member| &mut member.status) {
            status.leader = 0;
        }
    }),
    ("alarm", "/registry/pods/", |facts| {
        facts
            .cluster
            .alarms
            .push(api::AlarmMember { alarm: AlarmType::Nospace.into(), ..Default::default() })
    }),
    ("stuck", "m3", |facts| set_last_member_metrics(facts, "mainstay_stuck_threads 1")),
    ("damage", "2 damaged pages", |facts| {
        set_last_member_metrics(facts, "mainstay_db_damaged_pages_total 2")
    }),
    ("undecodable", "/registry/pods/a", |facts| {
        facts.values.as_mut().unwrap().add(b"/registry/pods/a", b"k8s\0\xff")
    }),
    ("archive", "not known to be restorable", |facts| {
        set_last_member_metrics(facts, "mainstay_archive_lag_seconds 90\nmainstay_archive_active 1")
    }),
    ("archive", "another timeline", |facts| {
        set_last_member_metrics(facts, "mainstay_archive_conflict 1")
    }),
    ("archive", "no new base", |facts| facts.now_ms += 3 * 86_400_000),
    ("archive", "overdue", |facts| {
        let metrics = "mainstay_archive_lag_seconds 1\nmainstay_archive_active 1\n\
             mainstay_archive_base_timestamp_seconds 1.8e9\n\
             mainstay_archive_oldest_base_timestamp_seconds 1.7e9";
        for member in &mut facts.cluster.members {
            member.metrics = ScrapedMetrics::parse(metrics);
        }
    }),
    ("member-down", "m3", |facts| last_member(facts).status = None),
    ("unavailable", "m3 has no leader", |facts| last_member_status(facts).leader = 0),
    ("unavailable", "do not arrive", |facts| {
        set_last_member_metrics(facts, "mainstay_unavailable{reason=\"replication\"} 1")
    }),
    ("unavailable", "Its disk", |facts| {
        set_last_member_metrics(facts, "mainstay_unavailable{reason=\"disk\"} 1")
    }),
    ("unavailable", "stopped applying", |facts| {
        set_last_member_metrics(facts, "mainstay_unavailable{reason=\"applier\"} 1")
    }),
    ("unavailable", "move-leader 2", |facts| {
        last_member_status(facts).leader = 0;
        let link = |id| format!("etcd_network_active_peers{{Remote=\"{id}\"}} 1\n");
        let links = [link(2), link(1) + &link(3), link(2)];
        for (member, text) in facts.cluster.members.iter_mut().zip(links) {
            member.metrics = ScrapedMetrics::parse(&text);
        }
    }),
    ("member-behind", "m1 is 6,000 entries", |facts| {
        for status in facts.cluster.members[1..].iter_mut().flat_map(|member| &mut member.status) {
            status.raft_applied_index = 6000;
        }
    }),
    ("disk-space", "1.0 MB", |facts| {
        set_last_member_metrics(facts, "mainstay_disk_free_bytes 1e6")
    }),
    ("quota", "defrag", |facts| last_member_status(facts).db_size = 17 * GB / 10),
    ("quota", "in about 5 h", |facts| {
        last_member_status(facts).db_size = GB;
        last_member_status(facts).db_size_in_use = GB;
        let period_ending_at = |end, bytes: i64| pb::Period {
            end,
            db_bytes: bytes as u64,
            db_bytes_in_use: bytes as u64,
            ..Default::default()
        };
        last_member(facts).activity.periods =
            vec![period_ending_at(NOW_MS - 3_600_000, GB * 8 / 10), period_ending_at(NOW_MS, GB)];
    }),
    ("compaction", "ever", |facts| {
        set_last_member_metrics(facts, "etcd_debugging_mvcc_compact_revision 0");
        facts.storage.total.history_bytes = 70_000_000;
    }),
    ("dominant-prefix", "600 MB", |facts| {
        facts.storage.total.live_bytes = 700_000_000;
        facts.storage.rows[0].live_bytes = 600_000_000;
    }),
    ("prefix-quota", "/a/ uses 95 %", |facts| {
        set_last_member_metrics(
            facts,
            "mainstay_prefix_quota_bytes{prefix=\"/a/\"} 100\n\
             mainstay_prefix_quota_used_bytes{prefix=\"/a/\"} 95",
        )
    }),
    ("rewritten-key", "10 times per second", |facts| {
        last_member_activity(facts).keys.push(traffic_row("update", 600, 9_000_000))
    }),
    ("large-value", "1.4 MB", |facts| {
        facts.largest_keys.push(pb::KeyRow { live_bytes: 1_400_000, ..Default::default() })
    }),
    ("slow-sync", "m3", |facts| {
        last_member_activity(facts).syncs.resize(latency_bucket_index(1_000_000) + 1, 20)
    }),
    ("slow-sync", "Half of the log syncs of m3", |facts| {
        let syncs = &mut last_member_activity(facts).syncs;
        *syncs = vec![0; latency_bucket_index(4_000_000)];
        syncs.push(70);
    }),
    ("slow-peer", "m3 to m1", |facts| {
        set_last_member_metrics(
            facts,
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"1\",le=\"0.4096\"} 9",
        )
    }),
    ("cpu-limit", "50 %", |facts| last_member_activity(facts).throttled_micros = 30_000_000),
    ("memory", "10.0.0.9:7 holds most of it: 50 MB for responses", |facts| {
        let account = "responses".into();
        let client = "10.0.0.9:7".into();
        last_member(facts).activity.memory_holders.push(pb::MemoryHolder {
            account,
            client,
            bytes: 50_000_000,
        });
    }),
    ("memory", "60 MB of 100 MB", |facts| {
        set_last_member_metrics(
            facts,
            "mainstay_memory_budget_bytes 1e8\nmainstay_memory_bytes{account=\"index\"} 6e7",
        )
    }),
    ("elections", "3 times", |facts| {
        let election_event = |term: i64| pb::Event {
            time: NOW_MS - 60_000 * term,
            kind: "election".into(),
            text: format!("m1 leads in term {term}"),
            ..Default::default()
        };
        last_member(facts).activity.events = (7..10).map(election_event).collect();
    }),
    ("large-lists", "app repeatedly lists /a/", |facts| {
        last_member_activity(facts).groups.push(traffic_row("list all", 6, 600_000_000))
    }),
    ("watchers", "20,000 watchers", |facts| {
        facts
            .watchers
            .push(("m1".into(), pb::WatcherGroup { watchers: 20_000, ..Default::default() }))
    }),
    ("empty-leases", "2,000 of 2,001", |facts| {
        facts.leases = Some(pb::LeaseGroupsResponse {
            groups: vec![pb::LeaseGroup { leases: 2000, ..Default::default() }],
            leases: 2001,
        })
    }),
    ("certificate", "peer.crt", |facts| {
        set_last_member_metrics(
            facts,
            "mainstay_tls_not_after_timestamp_seconds{file=\"peer.crt\"} 1800500000",
        )
    }),
    ("client-certificate", "for app expires", |facts| {
        set_last_member_metrics(
            facts,
            "mainstay_tls_not_after_timestamp_seconds{what=\"client\",subject=\"app\"} 1800500000",
        )
    }),
    ("encryption", "1 has aescbc, key old", |facts| {
        for (key, name) in [("a", "new"), ("b", "old"), ("c", "new")] {
            facts.values.as_mut().unwrap().add(
                format!("/registry/secrets/{key}").as_bytes(),
                format!("k8s:enc:aescbc:v1:{name}:x").as_bytes(),
            );
        }
    }),
    ("versions", "3.6 and 3.7", |facts| last_member_status(facts).version = "3.6.5".into()),
    ("settings", "log-level", |facts| {
        last_member(facts).activity.settings.push(pb::Setting {
            name: "log-level".into(),
            value: "debug".into(),
            ..Default::default()
        })
    }),
];

#[test]
fn doctor_passes_all_rules_on_healthy_cluster() {
    let diagnosis = healthy_cluster_facts().diagnose();
    assert_eq!(diagnosis.exit_code(), 0, "{}", diagnosis.to_text());
    assert_eq!(diagnosis.passed.len(), RULES.len(), "{}", diagnosis.to_text());
}

#[test]
fn injected_fault_triggers_only_matching_doctor_rule() {
    for (rule, expected_text, inject_fault) in FAULTS {
        let mut facts = healthy_cluster_facts();
        inject_fault(&mut facts);

        let diagnosis = facts.diagnose();

        let text = diagnosis.to_text();
        let triggered_rules =
            diagnosis.findings.iter().map(|finding| finding.rule).collect::<Vec<_>>();
        assert_eq!(triggered_rules, [*rule], "{rule}: {text}");
        assert!(text.contains(expected_text), "{rule}: {text}");
    }
}

/// Returns everything that `rule` reports.
fn describe_findings(facts: &ClusterFacts, rule: &str) -> String {
    let mut findings = facts.diagnose().findings;
    findings.retain(|finding| finding.rule == rule);
    format!("{findings:#?}")
}

#[test]
fn doctor_names_both_members_that_have_same_fault() {
    let mut checked_rules = Vec::new();
    for (rule, _, inject_fault) in FAULTS {
        let mut facts = healthy_cluster_facts();
        inject_fault(&mut facts);
        if !describe_findings(&facts, rule).contains("m3") {
            continue;
        }

        // A fault goes to the last member.
        facts.cluster.members.swap(1, 2);
        inject_fault(&mut facts);

        let text = describe_findings(&facts, rule);
        assert!(text.contains("m2") && text.contains("m3"), "{rule}: {text}");
        checked_rules.push(*rule);
    }

    checked_rules.dedup();
    assert_eq!(
        checked_rules.join(" "),
        "stuck damage member-down unavailable disk-space slow-sync slow-peer cpu-limit memory \
         certificate client-certificate settings"
    );
}

#[test]
fn doctor_reports_second_fault_of_same_rule() {
    let cases: [FaultCase; 10] = [
        ("alarm", "NOSPACE; data of m1, m2 differs", |facts| {
            let alarms =
                [(1, AlarmType::Corrupt), (2, AlarmType::Corrupt), (3, AlarmType::Nospace)];
            for (member_id, alarm) in alarms {
                facts.cluster.alarms.push(api::AlarmMember { member_id, alarm: alarm.into() });
            }
        }),
        ("member-behind", "m1 is 6,000; m2 is 6,000", |facts| {
            last_member_status(facts).raft_applied_index = 6000
        }),
        ("disk-space", "m1 is full; m3 has only", |facts| {
            facts.cluster.members[0].metrics = ScrapedMetrics::parse("mainstay_disk_full 1");
            set_last_member_metrics(facts, "mainstay_disk_free_bytes 1e6");
        }),
        ("quota", "uses 100 % of its quota", |facts| {
            facts.cluster.members[0].status.as_mut().unwrap().db_size = GB / 5;
            last_member_status(facts).db_size_quota = GB / 10;
        }),
        ("prefix-quota", "/a/ uses 95 %; /b/ uses 100 %; Critical", |facts| {
            set_last_member_metrics(
                facts,
                "mainstay_prefix_quota_bytes{prefix=\"/a/\"} 100\n\
                 mainstay_prefix_quota_bytes{prefix=\"/b/\"} 100\n\
                 mainstay_prefix_quota_used_bytes{prefix=\"/a/\"} 95\n\
                 mainstay_prefix_quota_used_bytes{prefix=\"/b/\"} 100",
            )
        }),
        ("rewritten-key", "/a/ is written", |facts| {
            let rare_writes =
                pb::TrafficRow { name: "/large".into(), ..traffic_row("put", 20, 20_000_000) };
            last_member_activity(facts).keys =
                vec![rare_writes, traffic_row("put", 600, 9_000_000)];
        }),
        ("large-lists", "app repeatedly; job repeatedly", |facts| {
            let row = traffic_row("list all", 6, 600_000_000);
            let other_row = pb::TrafficRow { client: "job".into(), ..row.clone() };
            last_member_activity(facts).groups = vec![row, other_row];
        }),
        ("client-certificate", "for app expires; for job has expired", |facts| {
            set_last_member_metrics(
                facts,
                "mainstay_tls_not_after_timestamp_seconds{what=\"client\",subject=\"app\"} 1800500000\n\
                 mainstay_tls_not_after_timestamp_seconds{what=\"client\",subject=\"job\"} 1700000000",
            )
        }),
        ("encryption", "/registry/secrets/; /registry/configmaps/", |facts| {
            for key in ["secrets/a", "secrets/b", "configmaps/a", "configmaps/b"] {
                facts.values.as_mut().unwrap().add(
                    format!("/registry/{key}").as_bytes(),
                    format!("k8s:enc:aescbc:v1:{key}:x").as_bytes(),
                );
            }
        }),
        ("settings", "log-level; different quotas", |facts| {
            last_member_status(facts).db_size_quota = 4 * GB;
            last_member(facts).activity.settings.push(pb::Setting {
                name: "log-level".into(),
                value: "debug".into(),
                ..Default::default()
            });
        }),
    ];
    for (rule, expected_texts, inject_faults) in cases {
        let mut facts = healthy_cluster_facts();
        inject_faults(&mut facts);

        let text = describe_findings(&facts, rule);
        assert!(expected_texts.split("; ").all(|part| text.contains(part)), "{rule}: {text}");
    }
}

#[test]
fn doctor_counts_findings_that_it_does_not_list() {
    let mut facts = healthy_cluster_facts();
    let group = pb::WatcherGroup { watchers: 20_000, ..Default::default() };
    facts.watchers = vec![("m1".into(), group); 25];

    let diagnosis = facts.diagnose();

    assert_eq!(diagnosis.findings.len(), FINDINGS_PER_RULE_MAX);
    assert_eq!(diagnosis.notes, ["Only 10 of the 25 findings for watchers are listed."]);
}

#[test]
fn doctor_reports_lost_quorum_although_learner_remembers_leader() {
    let mut facts = healthy_cluster_facts();
    facts.cluster.members[0].status = None;
    facts.cluster.members[1].status.as_mut().unwrap().leader = 0;
    last_member(&mut facts).is_learner = true;

    let text = facts.diagnose().to_text();
    assert!(text.contains("Only 1 of 2 voting members"), "{text}");
}

#[test]
fn every_doctor_rule_is_tested_and_documented() {
    let manual = include_str!("../../../../../docs/guides/insight.md");
    for (rule, ..) in RULES {
        assert!(FAULTS.iter().any(|(name, ..)| name == rule), "{rule} has no test case");
        assert!(manual.contains(&format!("| `{rule}` |")), "{rule} is not documented");
    }
}

#[test]
fn doctor_reports_rule_as_unknown_when_data_is_missing() {
    let cases: [FaultCase; 5] = [
        ("archive", "writes the archive", |facts| {
            set_last_member_metrics(facts, "mainstay_archive_active 0")
        }),
        ("damage", "m3", |facts| last_member(facts).is_mainstay = false),
        ("slow-sync", "m3", |facts| set_last_member_metrics(facts, "")),
        ("watchers", "watchers", |facts| facts.lacks_watchers = true),
        ("empty-leases", "leases", |facts| facts.leases = None),
    ];
    for (rule, expected_reason, inject_fault) in cases {
        let mut facts = healthy_cluster_facts();
        inject_fault(&mut facts);

        let diagnosis = facts.diagnose();

        let (_, unknown_rules) =
            diagnosis.unknown.iter().find(|(reason, _)| reason.contains(expected_reason)).unwrap();
        assert!(unknown_rules.contains(&rule) && !diagnosis.passed.contains(&rule), "{rule}");
        assert_eq!(diagnosis.exit_code(), UNKNOWN_EXIT_CODE, "{rule}");
    }
}

#[test]
fn doctor_skips_rules_for_disabled_features() {
    let mut facts = healthy_cluster_facts();
    for member in &mut facts.cluster.members {
        member.metrics = ScrapedMetrics::parse("etcd_debugging_mvcc_compact_revision 7");
        member.activity.counts_requests = false;
    }

    let diagnosis = facts.diagnose();

    assert_eq!(diagnosis.skipped["--archive-url"], ["archive"]);
    assert_eq!(diagnosis.skipped["--insight"], ["rewritten-key", "large-lists"]);
    assert_eq!(diagnosis.exit_code(), 0);
}
