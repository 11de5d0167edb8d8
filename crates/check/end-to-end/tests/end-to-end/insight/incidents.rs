//! Reproduces twelve incidents from the issue trackers of etcd and Kubernetes. In each, the first
//! row of a report or a `doctor` finding must identify the cause.

use std::time::{Duration, Instant};

use mainstay_testing::until;

use super::*;

/// How reports identify the client of the user `app`.
const APP_CLIENT: &str = "app 127.0.0.1";

#[test]
fn doctor_reports_nothing_until_member_goes_down() {
    let cluster_spec =
        ClusterSpec::new("insight", &[EtcdKind::Mainstay; 3]).flag("--election-timeout=5000");
    let mut fixture = InsightFixture::start(cluster_spec);
    let mut findings = fixture.etcdctl_json("doctor --values")["findings"].take();
    // Ignore the findings that a busy test machine can really cause.
    findings.as_array_mut().expect("an array").retain(|finding| {
        !["slow-sync", "slow-peer", "cpu-limit"].map(Value::from).contains(&finding["rule"])
    });
    assert_eq!(findings, json!([]));

    let follower = if fixture.cluster.wait_for_leader() == 2 { 1 } else { 2 };
    fixture.cluster.nodes[follower].kill();
    assert_contains(
        &fixture.doctor_finding("member-down", ""),
        &fixture.cluster.nodes[follower].name,
    );
    assert_eq!(fixture.run("doctor").status.code(), Some(1));
    assert_eq!(fixture.run("doctor --snapshot=/no/such/file").status.code(), Some(3));
}

#[test]
fn learner_that_rejects_login_is_not_reported_as_down() {
    let mut fixture = InsightFixture::start_mainstay();
    let learner = fixture.cluster.new_node(EtcdKind::Mainstay);
    fixture.cluster.add_member(0, learner, true).expect("the learner is added");
    let flags = [fixture.cluster.initial_cluster(), "--initial-cluster-state=existing".to_owned()];
    fixture.cluster.spawn(learner, &flags);

    until("the learner is seen to be up", || {
        fixture.etcdctl_stdout("doctor").contains("a learner accepts no login")
    });
    assert!(!fixture.etcdctl_stdout("doctor").contains("member remove"));
    assert_contains(&fixture.etcdctl_stdout("top"), "2 members are up");
}

/// Incident 1: what is filling the database?
fn check_largest_prefix_report(kind: EtcdKind) {
    let fixture = InsightFixture::start_single(kind);
    for n in 0..60 {
        let namespace = if n % 3 == 0 { "dev" } else { "prod" };
        fixture.put(format!("/registry/kyverno.io/reports/{namespace}/r-{n:02}"), vec![b'r'; 1000]);
    }

    for source_flag in fixture.live_and_snapshot_flags() {
        assert_first_row(
            &fixture.etcdctl_json(&format!("du {source_flag}")),
            &json!({
                "prefix": "/registry/kyverno.io/reports/",
                "keys": 60,
                "live": 60 * 1038 - 20,
            }),
        );
        assert_first_row(
            &fixture.etcdctl_json(&format!("du /registry/kyverno.io/reports/ {source_flag}")),
            &json!({ "prefix": "/registry/kyverno.io/reports/prod/", "keys": 40 }),
        );
        assert_first_row(
            &fixture.etcdctl_json(&format!("du --keys {source_flag}")),
            &json!({ "live": 1038 }),
        );
    }
}

#[test]
fn etcdctl_du_reports_largest_prefix_first() {
    check_largest_prefix_report(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_du_reports_largest_prefix_first_on_upstream() {
    check_largest_prefix_report(EtcdKind::Upstream);
}

/// Incident 2: the database grows although it has few keys.
fn check_uncompacted_history_report(kind: EtcdKind) {
    let fixture = InsightFixture::start_single(kind);
    for _ in 0..250 {
        fixture.put("/app/state", vec![b's'; 100_000]);
    }

    for source_flag in fixture.live_and_snapshot_flags() {
        let report = fixture.etcdctl_json(&format!("du {source_flag}"));
        assert_contains(&report["notes"].to_string(), "never been compacted");
        let is_history_size_known = kind == EtcdKind::Mainstay || !source_flag.is_empty();
        let history_bytes = is_history_size_known.then_some(249 * 100_010);
        assert_first_row(
            &report,
            &json!({ "prefix": "/app/", "live": 100_010, "history": history_bytes }),
        );
        assert_contains(
            &fixture.doctor_finding("compaction", &source_flag),
            "etcdctl compaction 301",
        );
    }
}

#[test]
fn etcdctl_du_and_doctor_report_uncompacted_history() {
    check_uncompacted_history_report(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_du_and_doctor_report_uncompacted_history_on_upstream() {
    check_uncompacted_history_report(EtcdKind::Upstream);
}

/// Incident 3: one object is rewritten constantly.
fn check_rewritten_key_report(kind: EtcdKind) {
    let fixture = InsightFixture::start_single(kind);
    let key = "/registry/configmaps/prod/flags";
    for n in 0..150 {
        fixture.put(key, config_map("flags", &json!({ "same": "x", "beat": n.to_string() })));
    }

    if kind == EtcdKind::Mainstay {
        assert_first_row(
            &fixture.etcdctl_json("top --view keys --window 5m"),
            &json!({ "key": key, "operation": "put" }),
        );
    }

    let history = fixture.etcdctl_json(&format!("history {key} --diff"));
    assert_contains(&history["summary"].to_string(), "The last 20 writes changed only data.beat");
    assert_first_row(
        &history,
        &json!({ "revision": 201, "manager": "flux", "change": "data.beat \"148\" → \"149\"" }),
    );
    assert_contains(&history["rows"][0]["diff"].to_string(), "+   beat: ");
}

#[test]
fn etcdctl_top_and_history_identify_frequently_rewritten_key() {
    check_rewritten_key_report(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_top_and_history_identify_frequently_rewritten_key_on_upstream() {
    check_rewritten_key_report(EtcdKind::Upstream);
}

/// Incident 4: where do the proposals come from?
#[test]
fn etcdctl_top_attributes_writes_to_client_and_prefix() {
    let fixture = InsightFixture::start_mainstay();
    for n in 0..200 {
        fixture.put(format!("/locks/jobs/{n}"), "");
    }

    assert_first_row(
        &fixture.etcdctl_json("top --view clients --window 5m"),
        &json!({ "client": APP_CLIENT, "operation": "put", "prefix": "/locks/jobs/" }),
    );
    assert_contains(
        &fixture.etcdctl_stdout("top --window 5m"),
        "== prefixes ==\n\"put\" on /locks/jobs/",
    );
}

/// All releases implement the same version of etcd, which says nothing during an upgrade.
#[test]
fn etcdctl_top_shows_version_of_mainstay() {
    let fixture = InsightFixture::start_mainstay();
    let expected_version = format!("Mainstay {}", env!("CARGO_PKG_VERSION"));
    assert_contains(&fixture.etcdctl_stdout("top"), &expected_version);
}

/// Incidents 5 and 6: a client repeatedly lists a large prefix.
#[test]
fn large_list_requests_are_still_reported_after_restart() {
    let mut fixture = InsightFixture::start_mainstay();
    for n in 0..9 {
        fixture.put(format!("/registry/secrets/a/{n}"), vec![b's'; 1_000_000]);
    }
    for _ in 0..6 {
        let request = list_request("/registry/secrets/");
        fixture
            .runtime
            .block_on(fixture.app_client.kv().range(request))
            .expect("the range succeeds");
    }

    assert_contains(
        &fixture.doctor_finding("large-lists", ""),
        "app 127.0.0.1 repeatedly lists /registry/secrets/",
    );

    fixture.cluster.stop(0);
    fixture.cluster.restart(0);
    assert_first_row(
        &fixture.etcdctl_json("top --view clients --at -1ms --window 5m"),
        &json!({ "client": APP_CLIENT, "operation": "list all", "prefix": "/registry/secrets/" }),
    );
    assert_contains(&fixture.etcdctl_stdout("slow --limit 0"), "large lists of app 127.0.0.1");
}

/// Repeats `inject_fault` until `etcdctl slow` blames `cause` for the latest write to `/slow`. One
/// attempt is not enough, because on a busy machine another cause may dominate.
fn wait_for_diagnosis(fixture: &InsightFixture, cause: &str, inject_fault: impl Fn()) {
    until(cause, || {
        inject_fault();
        let report = fixture.etcdctl_json("slow");
        // Filter by key, because etcdctl's own login may be listed as slow too.
        let newest_row = report["rows"]
            .as_array()
            .and_then(|rows| rows.iter().find(|row| row["key"] == "/slow"));
        newest_row.is_some_and(|row| row["cause"] == cause)
    });
}

/// Incident 6: requests are slow because of the disk.
#[test]
#[ignore = "needs root"]
fn slow_request_is_attributed_to_disk_when_volume_is_slow() {
    let cluster_spec = ClusterSpec::new("insight", &[EtcdKind::Mainstay]).on_volumes();
    let fixture = InsightFixture::start(cluster_spec);
    let node = &fixture.cluster.nodes[0];
    node.volume().set_latency(Duration::from_millis(400));

    wait_for_diagnosis(&fixture, "the disk of m1", || fixture.put("/slow", ""));
    node.wait_for_log(r#""request content":"key:\"/slow\""#);
}

/// Incident 6: requests are slow because of the network.
#[test]
fn slow_request_is_attributed_to_network_after_partition() {
    let cluster_spec = ClusterSpec::new("insight", &[EtcdKind::Mainstay; 3])
        .with_relays()
        .flag("--election-timeout=5000");
    let fixture = InsightFixture::start(cluster_spec);
    let cause = "a wait of m1 for its peers, which recorded no delay (check the network)";
    wait_for_diagnosis(&fixture, cause, || {
        fixture.cluster.partition(&[0], &[1, 2]);
        let app_client = fixture.app_client.clone();
        let start_time = Instant::now();
        let put_task = fixture.runtime.spawn(async move {
            app_client.kv().put(pb::PutRequest { key: "/slow".into(), ..Default::default() }).await
        });

        until("the write is slow", || start_time.elapsed() > Duration::from_millis(600));
        fixture.cluster.heal();
        // Ignore the result, because a write that times out is also reported as slow.
        let _ = fixture.runtime.block_on(put_task);
    });
}

/// Incident 6: requests are slow because the member is throttled.
#[test]
#[ignore = "soak: needs root, and the cpu controller of cgroup v1"]
fn soak_slow_request_is_attributed_to_cpu_limit_when_throttled() {
    let mut fixture = InsightFixture::start_mainstay();
    let pid = fixture.cluster.nodes[0].pid().expect("the member is running");
    let cgroup = std::path::PathBuf::from(format!("/sys/fs/cgroup/cpu/mainstay-test-{pid}"));
    std::fs::create_dir(&cgroup).expect("the test runs as root, on a kernel with cgroup v1");

    for (file, value) in
        [("cpu.cfs_period_us", 200_000), ("cpu.cfs_quota_us", 8000), ("cgroup.procs", pid)]
    {
        std::fs::write(cgroup.join(file), value.to_string()).expect("configure the cgroup");
    }

    let write_values = || {
        for _ in 0..20 {
            fixture.put("/slow", vec![0; 100_000]);
        }
    };
    wait_for_diagnosis(&fixture, "the CPU limit of m1", write_values);

    // The doctor looks at a share of the member's time, which one slow request need not reach.
    until("the doctor reports the CPU limit", || {
        write_values();
        fixture.etcdctl_stdout("doctor").contains("m1 is throttled by its CPU limit")
    });

    fixture.cluster.nodes[0].kill();
    std::fs::remove_dir(cgroup).expect("the cgroup is empty");
}

/// Incident 7: why did the leader change?
#[test]
fn leader_change_event_names_paused_member_as_cause() {
    let mut fixture = InsightFixture::start(ClusterSpec::new("insight", &[EtcdKind::Mainstay; 3]));

    let old_leader = fixture.cluster.wait_for_leader();
    let start_time = Instant::now();
    fixture.cluster.nodes[old_leader].pause();
    until("a new leader is elected and two seconds have passed", || {
        fixture.cluster.current_leader().is_some_and(|leader| leader != old_leader)
            && start_time.elapsed() > Duration::from_secs(2)
    });
    fixture.cluster.nodes[old_leader].resume();

    let cause = format!("lost to a pause of {}", fixture.cluster.nodes[old_leader].name);
    until("the events report the cause", || {
        let stdout = fixture.run("events --limit 0").stdout;
        String::from_utf8_lossy(&stdout)
            .lines()
            .any(|line| line.contains("leads in term") && line.contains(&cause))
    });
}

/// Incident 8: which client owns the watchers?
#[test]
fn etcdctl_top_and_doctor_identify_client_with_most_watchers() {
    let fixture = InsightFixture::start_mainstay();
    let create_watchers = |client: &Client, prefix: &'static str, count: usize| {
        let create = pb::WatchCreateRequest {
            key: prefix.into(),
            range_end: list_request(prefix).range_end,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };

        fixture.runtime.block_on(async {
            let requests = tokio_stream::StreamExt::chain(
                tokio_stream::iter(vec![request; count]),
                tokio_stream::pending(),
            );
            let mut responses =
                client.watch().watch(requests).await.expect("the stream opens").into_inner();
            for _ in 0..count {
                assert!(
                    responses
                        .message()
                        .await
                        .expect("a response")
                        .is_some_and(|response| response.created)
                );
            }
            responses
        })
    };

    let other_client =
        fixture.runtime.block_on(connect(&fixture.cluster.nodes[0].endpoint(), "other"));
    let _streams = [
        create_watchers(&other_client, "/registry/pods/", 3),
        create_watchers(&fixture.app_client, "/registry/services/", 10_000),
    ];

    assert_first_row(
        &fixture.etcdctl_json("top --view watches"),
        &json!({
            "client": APP_CLIENT,
            "prefix": "/registry/services/",
            "watchers": 10_000,
            "lag": 0,
        }),
    );
    assert_contains(&fixture.doctor_finding("watchers", ""), APP_CLIENT);
}

/// Incident 9: a client leaks leases.
fn check_leaked_leases_report(kind: EtcdKind) {
    let fixture = InsightFixture::start_single(kind);
    fixture.runtime.block_on(async {
        let mut grants = tokio::task::JoinSet::new();
        for id in 1..=1002 {
            let mut lease_client = fixture.app_client.lease();
            let ttl = if id > 2 { 3600 } else { 3660 };
            let request = pb::LeaseGrantRequest { id, ttl };
            grants.spawn(async move { lease_client.lease_grant(request).await.map(drop) });
        }
        for result in grants.join_all().await {
            result.expect("the lease is granted");
        }
    });
    fixture.etcdctl_stdout("put /registry/events/default/e x --lease=1");

    let report = fixture.etcdctl_json("top --view leases");
    assert_first_row(&report, &json!({ "ttl": 3600.0, "leases": 1000, "keys": 0 }));
    assert_contains(&report["rows"].to_string(), "/registry/events/");
    assert_contains(
        &fixture.doctor_finding("empty-leases", ""),
        if kind == EtcdKind::Mainstay { APP_CLIENT } else { "1,001 of 1,002" },
    );
}

#[test]
fn etcdctl_top_and_doctor_report_leases_without_keys() {
    check_leaked_leases_report(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_top_and_doctor_report_leases_without_keys_on_upstream() {
    check_leaked_leases_report(EtcdKind::Upstream);
}

/// Incident 10: who deleted a key?
#[test]
fn etcdctl_history_identifies_client_that_deleted_key() {
    let fixture = InsightFixture::start(ClusterSpec::new("insight", &[EtcdKind::Mainstay; 3]));
    let key = "/registry/pods/default/web-7";

    // Delete through a different member from the one that etcdctl queries.
    let app_client = fixture.runtime.block_on(connect(&fixture.cluster.nodes[2].endpoint(), "app"));
    let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    fixture.runtime.block_on(app_client.kv().delete_range(request)).expect("the delete succeeds");
    fixture.put("/registry/pods/default/web-8", "{}");

    let report = fixture.etcdctl_json("history --prefix /registry/pods/ --deleted");
    assert_first_row(&report, &json!({ "key": key, "revision": 52, "client": APP_CLIENT }));
    assert!(report["rows"][0]["time"].is_string() && report["rows"][1].is_null(), "{report}");
    assert_contains(&report["notes"].to_string(), &format!("etcdctl show --rev 51 {key}"));
    assert_eq!(fixture.etcdctl_json(&format!("show --rev 51 {key}"))["value"]["data"]["n"], "7");
    assert_first_row(
        &fixture.etcdctl_json(&format!("history {key}")),
        &json!({ "change": "deleted", "client": APP_CLIENT }),
    );
}

/// Incident 11: what does a binary value contain?
fn check_protobuf_value_report(kind: EtcdKind) {
    let fixture = InsightFixture::start_single(kind);
    fixture.put(
        "/registry/namespaces/prod",
        &b"k8s\0\n\x0f\n\x02v1\x12\tNamespace\x12\x12\n\x06\n\x04prod\x1a\x08\n\x06Active"[..],
    );

    for source_flag in fixture.live_and_snapshot_flags() {
        let yaml = fixture.etcdctl_stdout(&format!("show /registry/namespaces/prod {source_flag}"));
        assert_eq!(
            yaml,
            "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: prod\n  resourceVersion: \"52\"\nstatus:\n  phase: Active\n"
        );
        assert_eq!(
            fixture.etcdctl_stdout(&format!(
                "show /registry/namespaces/prod --for-apply {source_flag}"
            )),
            "{\n  \"apiVersion\": \"v1\",\n  \"kind\": \"Namespace\",\n  \"metadata\": {\n    \"name\": \"prod\"\n  }\n}\n"
        );
    }
}

#[test]
fn etcdctl_show_decodes_kubernetes_protobuf_value() {
    check_protobuf_value_report(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_show_decodes_kubernetes_protobuf_value_on_upstream() {
    check_protobuf_value_report(EtcdKind::Upstream);
}

/// Incident 12: an object is corrupt, and a Secret is still encrypted with an old key.
fn check_unreadable_objects_report(kind: EtcdKind) {
    let fixture = InsightFixture::start_single(kind);
    fixture.put("/registry/pods/default/broken", &b"k8s\0\n\x7f"[..]);
    for (name, encryption_key) in [("a", "new"), ("b", "old"), ("c", "new")] {
        fixture.put(
            format!("/registry/secrets/default/{name}"),
            format!("k8s:enc:aescbc:v1:{encryption_key}:0123456789abcdef"),
        );
    }

    for source_flag in fixture.live_and_snapshot_flags() {
        let flags = format!("--values {source_flag}");
        assert_contains(
            &fixture.doctor_finding("undecodable", &flags),
            "/registry/pods/default/broken",
        );
        assert_contains(
            &fixture.doctor_finding("encryption", &flags),
            "1 has aescbc, key old, such as /registry/secrets/default/b",
        );
        assert_eq!(fixture.run(&format!("doctor {flags}")).status.code(), Some(2));
    }
}

#[test]
fn doctor_reports_undecodable_object_and_old_encryption_key() {
    check_unreadable_objects_report(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn doctor_reports_undecodable_object_and_old_encryption_key_on_upstream() {
    check_unreadable_objects_report(EtcdKind::Upstream);
}
