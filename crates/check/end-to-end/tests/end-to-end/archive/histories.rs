//! Tests of diverging histories that share a cluster id, Raft indexes and an archive URL.

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_testing::is_soak;

use super::*;

/// Waits until the key named "key" has the value `expected` at the end of a timeline.
fn wait_for_archived_value(fixture: &ArchiveFixture, timeline: u32, expected: &str) {
    until(&format!("{expected} in timeline {timeline}"), || {
        let result = fixture.run_archive(&format!("get key --latest --timeline={timeline}"));
        result.is_ok_and(|output| output == format!("key\n{expected}\n"))
    });
}

/// Returns the output of `archive changes`, which names every key changed in a timeline.
fn list_changes(fixture: &ArchiveFixture, timeline: u32) -> String {
    fixture.run_archive(&format!("changes --timeline={timeline}")).expect("changes")
}

#[test]
fn member_started_from_copied_data_dir_gets_separate_archive_timeline() {
    let fixture = ArchiveFixture::new();
    let spec = fixture.member_spec("m");
    let member = spec.run();
    run_etcdctl(&member.endpoint(), "put key shared");
    member.stop();
    run_command(Command::new("cp").current_dir(fixture.directory.path()), "-a m copy").unwrap();
    let original_objects = list_files(&fixture.path("store"));

    let member = spec.run();
    run_etcdctl(&member.endpoint(), "put key first");
    wait_for_archived_value(&fixture, 1, "first");
    let copied_member = fixture.member_spec("copy").run();
    run_etcdctl(&copied_member.endpoint(), "put key second");

    let members = [(&member, "original"), (&copied_member, "copied")];
    for iteration in 0..5 {
        for (member, name) in members {
            run_etcdctl(&member.endpoint(), &format!("put {name} {iteration}"));
            run_etcdctl(&member.endpoint(), &format!("put key {name}{iteration}"));
        }
        wait_for_archived_value(&fixture, 1, &format!("original{iteration}"));
        wait_for_archived_value(&fixture, 2, &format!("copied{iteration}"));
    }

    for (timeline, (member, _)) in (1..).zip(members) {
        fixture
            .run_archive(&format!(
                "export --latest --bump-revision=0 --timeline={timeline} {timeline}.db"
            ))
            .unwrap();
        let export_hashkv =
            parse_json(&fixture.run_etcdutl(&format!("hashkv {timeline}.db -w json")).unwrap());
        assert_eq!(export_hashkv["hash"], fetch_kv_hash(&member.endpoint()));
    }
    assert!(fixture.run_archive("export --latest any.db").unwrap_err().contains("--timeline"));

    // A member checks other timelines once a minute, and reports a conflict after two checks.
    let start_time = std::time::Instant::now();
    while is_soak()
        && members
            .iter()
            .any(|(member, _)| scrape_metric(member, "mainstay_archive_conflict") == 0.0)
    {
        assert!(start_time.elapsed() < Duration::from_secs(300), "no conflict is reported");
        std::thread::sleep(Duration::from_secs(1));
    }

    assert_eq!(fixture.list_timelines().len(), 2);
    assert!(original_objects.iter().all(|object| object.exists()));
}

#[test]
fn forcing_new_cluster_from_lagging_follower_starts_new_archive_timeline() {
    let fixture = ArchiveFixture::new();
    let cluster_spec = ClusterSpec {
        mainstay_flags: fixture.member_flags(),
        ..ClusterSpec::new("archive", &[EtcdKind::Mainstay; 3])
    };
    let mut cluster = cluster_spec.start();
    let run_until_ok = |cluster: &mut ProcessCluster, node_index: usize, command_line: &str| {
        cluster.eventually(command_line, |cluster| {
            try_etcdctl(&cluster.nodes[node_index].endpoint(), command_line).ok()
        });
    };

    run_until_ok(&mut cluster, 2, "put key shared");
    wait_for_archived_value(&fixture, 1, "shared");
    cluster.stop(2);
    run_until_ok(&mut cluster, 0, "put missed value");
    run_until_ok(&mut cluster, 0, "put key first");
    wait_for_archived_value(&fixture, 1, "first");
    for node in &mut cluster.nodes[..2] {
        node.kill();
    }
    let original_objects = list_files(&fixture.path("store/00000001/base"));

    cluster.spawn(2, &["--force-new-cluster".to_owned()]);
    // Make the new cluster's log longer than the old cluster's log.
    for n in 0..10 {
        run_until_ok(&mut cluster, 2, &format!("put forced {n}"));
    }
    run_until_ok(&mut cluster, 2, "put key second");
    wait_for_archived_value(&fixture, 2, "second");

    wait_for_archived_value(&fixture, 1, "first");
    assert!(!list_changes(&fixture, 1).contains("forced"));
    assert!(
        !fixture
            .run_archive("get missed --latest --timeline=2")
            .unwrap_or_default()
            .contains("value")
    );
    let endpoint = &cluster.nodes[2].endpoint();
    assert_eq!(fixture.export_kv_hash(current_revision(endpoint)), fetch_kv_hash(endpoint));
    assert!(original_objects.iter().all(|object| object.exists()));
}
