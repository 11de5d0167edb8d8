//! Tests of clusters whose members share one archive. Only one of them, the active member,
//! writes to the archive at a time.

use std::time::Instant;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, UpstreamBinary, require_upstream_binary};
use mainstay_testing::{gate_or_soak, is_soak};

use super::*;

/// Maximum time until another member takes over archiving. Only soak runs check it.
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(8);

/// Returns the index of the member that writes the archive.
fn wait_for_archiving_member(cluster: &mut ProcessCluster) -> usize {
    cluster.eventually("an active member", |cluster| {
        (0..3).find(|&node_index| {
            let metrics = cluster.http_get(node_index, "/metrics").unwrap_or_default();
            parse_metric(&metrics, "mainstay_archive_active") == Some(1.0)
        })
    })
}

fn start_cluster(fixture: &ArchiveFixture, kinds: &[EtcdKind]) -> ProcessCluster {
    ClusterSpec { mainstay_flags: fixture.member_flags(), ..ClusterSpec::new("archive", kinds) }
        .start()
}

#[test]
fn another_member_continues_archive_after_archiving_member_is_killed() {
    let fixture = ArchiveFixture::new();
    let mut cluster = start_cluster(&fixture, &[EtcdKind::Mainstay; 3]);
    fixture.wait_until_archived(1);
    let load = cluster.start_load(1, false);
    for node_index in 0..3 {
        load.allow_failures(node_index);
    }

    for _ in 0..gate_or_soak(2, 20) {
        let archiving_member = wait_for_archiving_member(&mut cluster);
        let kill_time = Instant::now();
        cluster.nodes[archiving_member].kill();
        cluster.wait_for_writes(&load, 20);
        let revision = cluster.eventually("a leader", |cluster| {
            cluster.read_linearizable_revision((archiving_member + 1) % 3).ok()
        });
        fixture.wait_until_archived(revision);
        assert!(!is_soak() || kill_time.elapsed() < TAKEOVER_TIME_MAX, "{:?}", kill_time.elapsed());
        cluster.restart(archiving_member);
    }

    cluster.verify_load(&load).unwrap();
    let revision = cluster.check_equal_hashes();
    let endpoint = cluster.nodes[0].endpoint();
    assert_eq!(fixture.wait_until_archived(revision).len(), 1);
    let hashkv_output =
        parse_json(&run_etcdctl(&endpoint, &format!("endpoint hashkv --rev={revision} -w json")));
    assert_eq!(fixture.export_kv_hash(revision), hashkv_output[0]["HashKV"]["hash"]);

    // A single member must refuse to restore the archive of a three-member cluster.
    for node_index in 0..3 {
        cluster.stop(node_index);
    }
    let error =
        run_command(&mut fixture.member_spec("lone").command(), "--archive-restore=if-empty")
            .unwrap_err();
    assert!(error.contains("the archived cluster has 3 members"), "{error}");
    assert!(!fixture.path("lone/member").exists());
}

#[test]
fn another_member_continues_archive_when_archiving_member_loses_store_access() {
    let fixture = ArchiveFixture::new();
    let mut cluster = start_cluster(&fixture, &[EtcdKind::Mainstay; 3]);
    fixture.wait_until_archived(1);

    // Each member reaches the archive store through its own symlink, which the test can break.
    let link_path = |node_index: usize| fixture.path(&format!("route{node_index}"));
    for node_index in 0..3 {
        cluster.stop(node_index);
        replace_symlink(&link_path(node_index), &fixture.path("store"));
        cluster.spawn(
            node_index,
            &[format!("--archive-url=file://{}", link_path(node_index).display())],
        );
        cluster.wait_healthy(node_index);
    }

    let load = cluster.start_load(1, false);
    for node_index in 0..3 {
        load.allow_failures(node_index);
    }
    for _ in 0..gate_or_soak(1, 5) {
        let archiving_member = wait_for_archiving_member(&mut cluster);
        let outage_start = Instant::now();
        replace_symlink(&link_path(archiving_member), &link_path(archiving_member));
        cluster.wait_for_writes(&load, 20);
        let revision = cluster.eventually("a linearizable read", |cluster| {
            cluster.read_linearizable_revision(archiving_member).ok()
        });
        fixture.wait_until_archived(revision);
        assert!(
            !is_soak() || outage_start.elapsed() < TAKEOVER_TIME_MAX,
            "{:?}",
            outage_start.elapsed()
        );
        replace_symlink(&link_path(archiving_member), &fixture.path("store"));
    }

    cluster.verify_load(&load).unwrap();
    let revision = cluster.check_equal_hashes();
    assert_eq!(fixture.wait_until_archived(revision).len(), 1);
    assert_eq!(fixture.export_kv_hash(revision), fetch_kv_hash(&cluster.nodes[0].endpoint()));
}

#[test]
#[expect(clippy::too_many_lines, reason = "the checks depend on the history written before them")]
#[ignore = "needs upstream etcd"]
fn upstream_etcdutl_restores_archive_exports_with_learners_and_alarms() {
    let fixture = ArchiveFixture::new();
    let etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);
    let cluster_spec = ClusterSpec {
        mainstay_flags: fixture.member_flags(),
        ..ClusterSpec::new("archive", &[EtcdKind::Mainstay])
    };
    let mut cluster = cluster_spec.flag("--max-learners=2").flag("--bcrypt-cost=4").start();
    let endpoint = &cluster.nodes[0].endpoint();
    fixture.wait_until_archived(1);

    let read_state = |endpoint: &str| {
        (
            fetch_kv_hash(endpoint),
            read_output_lines(endpoint, "lease list"),
            read_output_lines(endpoint, "user list"),
        )
    };

    let mut expected_states = Vec::new();
    for iteration in 0..gate_or_soak(6, 100) {
        let lease = grant_lease(endpoint);
        run_etcdctl(
            endpoint,
            &format!("put key{} value{iteration} --lease={lease}", iteration % 7),
        );
        expected_states.push((current_revision(endpoint), read_state(endpoint)));
        match iteration % 5 {
            0 | 2 if iteration < 5 => {
                let learner = cluster.new_node(EtcdKind::Mainstay);
                cluster.eventually("a learner is added", |cluster| {
                    cluster.add_member(0, learner, true).ok()
                });
                cluster.join(learner, &(0..learner).collect::<Vec<_>>());
            }
            1 => {
                let alarm = r#"{"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1}"#;
                post_json(endpoint, "/v3/maintenance/alarm", alarm);
                assert!(
                    try_etcdctl(endpoint, "put refused value")
                        .unwrap_err()
                        .contains("space exceeded")
                );
                run_etcdctl(endpoint, &format!("lease revoke {lease}"));
                run_etcdctl(endpoint, "alarm disarm");
            }
            3 => {
                run_etcdctl(endpoint, &format!("user add user{iteration}:password"));
            }
            4 => {
                run_etcdctl(
                    endpoint,
                    &format!("compact --physical {}", current_revision(endpoint)),
                );
            }
            _ => {
                run_etcdctl(endpoint, &format!("del key{}", iteration % 3));
            }
        }
    }

    fixture.wait_until_archived(current_revision(endpoint));
    for (revision, expected) in expected_states {
        fixture
            .run_archive(&format!(
                "export --to-revision={revision} --bump-revision=0 {revision}.db"
            ))
            .unwrap();
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &fixture.path("restored"));
        let command_line = format!("snapshot restore {revision}.db {}", restore_flags(&spec));
        run_command(Command::new(&etcdutl).current_dir(fixture.directory.path()), &command_line)
            .unwrap();
        assert_eq!(read_state(&spec.run().endpoint()), expected, "revision {revision}");
        fs::remove_dir_all(&spec.data_dir).unwrap();
    }
}

/// Also checks that upstream can restore an export of that archive.
#[test]
#[ignore = "needs upstream etcd"]
fn mainstay_learner_can_archive_upstream_cluster() {
    let fixture = ArchiveFixture::new();
    let etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);
    let mut cluster = start_cluster(&fixture, &[EtcdKind::Upstream; 3]);
    let endpoint = &cluster.nodes[0].endpoint();
    run_etcdctl(endpoint, "put before value");

    cluster.wait_for_cluster_version();
    let learner = cluster.new_node(EtcdKind::Mainstay);
    cluster.eventually("a learner is added", |cluster| cluster.add_member(0, learner, true).ok());
    cluster.join(learner, &[0, 1, 2]);
    fixture.wait_until_archived(2);

    for command_line in ["put key one", "lease grant 3600", "compact --physical 3", "put key two"] {
        run_etcdctl(endpoint, command_line);
    }
    fixture.wait_until_archived(4);

    // `archive undo` also works when it writes through an upstream member.
    run_etcdctl(endpoint, "del key");
    assert!(
        run_etcdctl(endpoint, &fixture.archive_args("undo --to-revision=4 --prefix=key --apply"))
            .contains("put back 1,")
    );
    assert_eq!(run_etcdctl(endpoint, "get key"), "key\ntwo\n");
    fixture.wait_until_archived(6);

    // Upstream restores an export with and without a revision bump.
    for (name, flag) in [("same", "--bump-revision=0"), ("raised", "--timeline=1")] {
        fixture.run_archive(&format!("export --latest {name}.db {flag}")).unwrap();
        let spec = LaunchSpec::new(EtcdKind::Upstream, &fixture.path(name));
        let command_line = format!("snapshot restore {name}.db {}", restore_flags(&spec));
        run_command(Command::new(&etcdutl).current_dir(fixture.directory.path()), &command_line)
            .unwrap();
        let restored_member = spec.run();
        for command_line in ["get  --prefix", "lease list"] {
            assert_eq!(
                run_etcdctl(&restored_member.endpoint(), command_line),
                run_etcdctl(endpoint, command_line)
            );
        }
        if name == "same" {
            assert_eq!(fetch_kv_hash(&restored_member.endpoint()), fetch_kv_hash(endpoint));
        } else {
            assert!(current_revision(&restored_member.endpoint()) > 1 << 30);
        }
    }
}

#[test]
fn member_without_archive_keys_does_not_start_unencrypted_timeline() {
    let fixture = ArchiveFixture::encrypted();
    let mut cluster = start_cluster(&fixture, &[EtcdKind::Mainstay; 3]);
    fixture.wait_until_archived(1);

    cluster.nodes[0].kill();
    let mut command = cluster.nodes[0].command(&[]);
    command.arg("--archive-keys=");
    let keyless_member = EtcdProcess::spawn(command);
    keyless_member.wait_for_log("failed to write the archive");
    assert_eq!(fixture.list_timelines().len(), 1);
}
