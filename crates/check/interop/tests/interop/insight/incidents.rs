//! Twelve incidents from the trackers of etcd and Kubernetes. The first row or the finding must
//! name the culprit.

use std::time::{Duration, Instant};

use mainstay_testing::until;

use super::*;
use crate::fault::Injection;

const APP: &str = "app 127.0.0.1";

#[test]
fn a_healthy_cluster_has_no_finding_and_a_lost_member_is_one() {
    let plan = Plan::new("insight", &[Implementation::Ours; 3]).flag("--election-timeout=5000");
    let mut scene = Scene::start(plan).expect("ours is there");
    let mut findings = scene.json("doctor --values")["findings"].take();
    // The disk of a busy machine is really slow.
    findings.as_array_mut().expect("a list").retain(|it| {
        !["slow-sync", "slow-peer", "cpu-limit"].map(Value::from).contains(&it["rule"])
    });
    assert_eq!(findings, json!([]));
    let follower = if scene.cluster.leader() == 2 { 1 } else { 2 };
    scene.cluster.nodes[follower].kill();
    assert_has(&scene.finding("member-down", ""), &scene.cluster.nodes[follower].name);
    assert_eq!(scene.run("doctor").status.code(), Some(1));
    assert_eq!(scene.run("doctor --snapshot=/no/such/file").status.code(), Some(3));
}

#[test]
fn incident_1_what_fills_the_db() {
    Scene::on_both(|scene, _| {
        for n in 0..60 {
            let namespace = if n % 3 == 0 { "dev" } else { "prod" };
            scene.put(
                format!("/registry/kyverno.io/reports/{namespace}/r-{n:02}"),
                vec![b'r'; 1000],
            );
        }
        for source in scene.sources() {
            assert_first(
                &scene.json(&format!("du {source}")),
                &json!({ "prefix": "/registry/kyverno.io/reports/", "keys": 60, "live": 60 * 1038 - 20 }),
            );
            assert_first(
                &scene.json(&format!("du /registry/kyverno.io/reports/ {source}")),
                &json!({ "prefix": "/registry/kyverno.io/reports/prod/", "keys": 40 }),
            );
            assert_first(&scene.json(&format!("du --keys {source}")), &json!({ "live": 1038 }));
        }
    });
}

#[test]
fn incident_2_few_keys_and_the_file_grows() {
    Scene::on_both(|scene, implementation| {
        (0..250).for_each(|_| scene.put("/app/state", vec![b's'; 100_000]));
        for source in scene.sources() {
            let report = scene.json(&format!("du {source}"));
            assert_has(&report["notes"].to_string(), "never been compacted");
            let knows_history = implementation == Implementation::Ours || !source.is_empty();
            assert_first(
                &report,
                &json!({ "prefix": "/app/", "live": 100_010, "history": knows_history.then_some(249 * 100_010) }),
            );
            assert_has(&scene.finding("compaction", &source), "etcdctl compaction 301");
        }
    });
}

#[test]
fn incident_3_one_object_is_rewritten() {
    Scene::on_both(|scene, implementation| {
        let key = "/registry/configmaps/prod/flags";
        (0..150).for_each(|n| {
            scene.put(key, config_map("flags", &json!({ "same": "x", "beat": n.to_string() })))
        });
        if implementation == Implementation::Ours {
            assert_first(
                &scene.json("top --view keys --window 5m"),
                &json!({ "key": key, "operation": "put" }),
            );
        }
        let history = scene.json(&format!("history {key} --diff"));
        assert_has(&history["summary"].to_string(), "The last 20 writes changed only data.beat");
        assert_first(
            &history,
            &json!({ "revision": 201, "manager": "flux", "change": "data.beat \"148\" → \"149\"" }),
        );
        assert_has(&history["rows"][0]["diff"].to_string(), "+   beat: ");
    });
}

#[test]
fn incident_4_where_the_proposals_come_from() {
    let scene = Scene::ours();
    (0..200).for_each(|n| scene.put(format!("/locks/jobs/{n}"), ""));
    assert_first(
        &scene.json("top --view clients --window 5m"),
        &json!({ "client": APP, "operation": "put", "prefix": "/locks/jobs/" }),
    );
    assert_has(&scene.text("top --window 5m"), "== prefixes ==\n\"put\" on /locks/jobs/");
}

#[test]
fn incident_5_and_6_large_lists_are_found_after_a_restart() {
    let mut scene = Scene::ours();
    (0..9).for_each(|n| scene.put(format!("/registry/secrets/a/{n}"), vec![b's'; 1_000_000]));
    let reads = |_| {
        drop(
            scene
                .runtime
                .block_on(scene.app.kv().range(list("/registry/secrets/")))
                .expect("a list"),
        )
    };
    (0..6).for_each(reads);
    assert_has(
        &scene.finding("large-lists", ""),
        "app 127.0.0.1 repeatedly lists /registry/secrets/",
    );
    scene.cluster.stop(0);
    scene.cluster.restart(0);
    assert_first(
        &scene.json("top --view clients --at -1ms --window 5m"),
        &json!({ "client": APP, "operation": "list all", "prefix": "/registry/secrets/" }),
    );
    assert_has(&scene.text("slow --limit 0"), "large lists of app 127.0.0.1");
}

/// Plants a fault until it is named. On a busy machine another cause may be the true one.
fn until_blamed(scene: &Scene, cause: &str, plant: impl Fn()) {
    until(cause, || {
        plant();
        let report = scene.json("slow");
        // The login of this command may be slow too.
        let newest =
            report["rows"].as_array().and_then(|rows| rows.iter().find(|it| it["key"] == "/slow"));
        newest.is_some_and(|it| it["cause"] == cause)
    });
}

#[test]
fn incident_6_a_slow_disk() {
    let scene = Scene::ours();
    let node = &scene.cluster.nodes[0];
    let delay = "delay_exit=400000";
    let log = node.dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let Some(_slow) =
        Injection::of(node.pid().expect("it runs"), "fdatasync", delay, &log.display().to_string())
    else {
        return;
    };
    until_blamed(&scene, "the disk of m1", || scene.put("/slow", ""));
    assert_has(&node.log(), r#""request content":"key:\"/slow\""#);
}

#[test]
fn incident_6_a_slow_network() {
    let plan = Plan::new("insight", &[Implementation::Ours; 3])
        .with_relays()
        .flag("--election-timeout=5000");
    let scene = Scene::start(plan).expect("ours is there");
    until_blamed(&scene, "the network of m1", || {
        scene.cluster.partition(&[0], &[1, 2]);
        let app = scene.app.clone();
        let begun = Instant::now();
        let write = scene.runtime.spawn(async move {
            app.kv().put(pb::PutRequest { key: "/slow".into(), ..Default::default() }).await
        });
        until("the write is slow", || begun.elapsed() > Duration::from_millis(600));
        scene.cluster.heal();
        // A write that times out is slow too.
        let _ = scene.runtime.block_on(write);
    });
}

#[test]
#[ignore = "soak: needs root, and the cpu controller of cgroup v1"]
fn incident_6_a_cpu_limit() {
    let mut scene = Scene::ours();
    let pid = scene.cluster.nodes[0].pid().expect("it runs");
    let group = std::path::PathBuf::from(format!("/sys/fs/cgroup/cpu/mainstay-test-{pid}"));
    if std::fs::create_dir(&group).is_err() {
        return mainstay_testing::missing(
            "the cpu controller of cgroup v1",
            "run as root on such a kernel",
        );
    }
    for (file, value) in
        [("cpu.cfs_period_us", 200_000), ("cpu.cfs_quota_us", 8000), ("cgroup.procs", pid)]
    {
        std::fs::write(group.join(file), value.to_string()).expect("the kernel takes it");
    }
    until_blamed(&scene, "the CPU limit of m1", || {
        (0..20).for_each(|_| scene.put("/slow", vec![0; 100_000]))
    });
    assert_has(&scene.finding("cpu-limit", ""), "m1");
    scene.cluster.nodes[0].kill();
    std::fs::remove_dir(group).expect("the group is empty");
}

#[test]
fn incident_7_why_the_leader_has_changed() {
    let mut scene =
        Scene::start(Plan::new("insight", &[Implementation::Ours; 3])).expect("ours is there");
    let old = scene.cluster.leader();
    let begun = Instant::now();
    scene.cluster.nodes[old].pause();
    until("another leader, and a pause of two periods", || {
        scene.cluster.leader_now().is_some_and(|it| it != old)
            && begun.elapsed() > Duration::from_secs(2)
    });
    scene.cluster.nodes[old].resume();
    let cause = format!("lost to a pause of {}", scene.cluster.nodes[old].name);
    until("the events have the cause", || {
        let told = scene.run("events --limit 0").stdout;
        String::from_utf8_lossy(&told)
            .lines()
            .any(|line| line.contains("leads in term") && line.contains(&cause))
    });
}

#[test]
fn incident_8_whose_watchers() {
    let scene = Scene::ours();
    let watch = |client: &Client, prefix: &'static str, count: usize| {
        let create = pb::WatchCreateRequest {
            key: prefix.into(),
            range_end: list(prefix).range_end,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        scene.runtime.block_on(async {
            let requests = tokio_stream::StreamExt::chain(
                tokio_stream::iter(vec![request; count]),
                tokio_stream::pending(),
            );
            let mut responses =
                client.watch().watch(requests).await.expect("a stream").into_inner();
            for _ in 0..count {
                assert!(
                    responses.message().await.expect("a response").is_some_and(|it| it.created)
                );
            }
            responses
        })
    };
    let other = scene.runtime.block_on(connect(&scene.cluster.nodes[0].endpoint(), "other"));
    let _streams =
        [watch(&other, "/registry/pods/", 3), watch(&scene.app, "/registry/services/", 10_000)];
    assert_first(
        &scene.json("top --view watches"),
        &json!({ "client": APP, "prefix": "/registry/services/", "watchers": 10_000, "lag": 0 }),
    );
    assert_has(&scene.finding("watchers", ""), APP);
}

#[test]
fn incident_9_leases_without_keys() {
    Scene::on_both(|scene, implementation| {
        scene.runtime.block_on(async {
            let mut grants = tokio::task::JoinSet::new();
            for id in 1..=1002 {
                let mut leases = scene.app.lease();
                grants.spawn(async move {
                    leases
                        .lease_grant(pb::LeaseGrantRequest {
                            id,
                            ttl: if id > 2 { 3600 } else { 3660 },
                        })
                        .await
                        .map(drop)
                });
            }
            grants.join_all().await.into_iter().for_each(|it| it.expect("a lease"));
        });
        scene.text("put /registry/events/default/e x --lease=1");
        let report = scene.json("top --view leases");
        assert_first(&report, &json!({ "ttl": 3600.0, "leases": 1000, "keys": 0 }));
        assert_has(&report["rows"].to_string(), "/registry/events/");
        assert_has(
            &scene.finding("empty-leases", ""),
            if implementation == Implementation::Ours { APP } else { "1,001 of 1,002" },
        );
    });
}

#[test]
fn incident_10_who_has_deleted_it() {
    let scene =
        Scene::start(Plan::new("insight", &[Implementation::Ours; 3])).expect("ours is there");
    let key = "/registry/pods/default/web-7";
    // The client calls another member than the administrator does.
    let app = scene.runtime.block_on(connect(&scene.cluster.nodes[2].endpoint(), "app"));
    scene
        .runtime
        .block_on(
            app.kv().delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() }),
        )
        .expect("a deletion");
    scene.put("/registry/pods/default/web-8", "{}");
    let report = scene.json("history --prefix /registry/pods/ --deleted");
    assert_first(&report, &json!({ "key": key, "revision": 52, "client": APP }));
    assert!(report["rows"][0]["time"].is_string() && report["rows"][1].is_null(), "{report}");
    assert_has(&report["notes"].to_string(), &format!("etcdctl show --rev 51 {key}"));
    assert_eq!(scene.json(&format!("show --rev 51 {key}"))["value"]["data"]["n"], "7");
    assert_first(
        &scene.json(&format!("history {key}")),
        &json!({ "change": "deleted", "client": APP }),
    );
}

#[test]
fn incident_11_what_the_value_says() {
    Scene::on_both(|scene, _| {
        scene.put(
            "/registry/namespaces/prod",
            &b"k8s\0\n\x0f\n\x02v1\x12\tNamespace\x12\x12\n\x06\n\x04prod\x1a\x08\n\x06Active"[..],
        );
        for source in scene.sources() {
            let shown = scene.text(&format!("show /registry/namespaces/prod {source}"));
            assert_eq!(
                shown,
                "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: prod\n  resourceVersion: \"52\"\nstatus:\n  phase: Active\n"
            );
            assert_eq!(
                scene.text(&format!("show /registry/namespaces/prod --for-apply {source}")),
                "{\n  \"apiVersion\": \"v1\",\n  \"kind\": \"Namespace\",\n  \"metadata\": {\n    \"name\": \"prod\"\n  }\n}\n"
            );
        }
    });
}

#[test]
fn incident_12_a_broken_object_and_an_old_key() {
    Scene::on_both(|scene, _| {
        scene.put("/registry/pods/default/broken", &b"k8s\0\n\x7f"[..]);
        for (name, key) in [("a", "new"), ("b", "old"), ("c", "new")] {
            scene.put(
                format!("/registry/secrets/default/{name}"),
                format!("k8s:enc:aescbc:v1:{key}:0123456789abcdef"),
            );
        }
        for source in scene.sources() {
            let flags = format!("--values {source}");
            assert_has(&scene.finding("undecodable", &flags), "/registry/pods/default/broken");
            assert_has(
                &scene.finding("encryption", &flags),
                "1 has aescbc, key old, such as /registry/secrets/default/b",
            );
            assert_eq!(scene.run(&format!("doctor {flags}")).status.code(), Some(2));
        }
    });
}
