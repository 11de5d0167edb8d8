//! Removed members cannot rejoin, a cluster restarts after all members have stopped, and one member
//! can continue alone on the other implementation's data.

use std::fs;
use std::path::Path;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::load::Load;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};
use mainstay_testing::TIMEOUT;
use mainstay_testing::gate_or_soak;

const REMOVAL_MESSAGE: &str = "the member has been permanently removed from the cluster";

/// Removes a running member, and a stopped one that learns of its removal only when it restarts.
fn remove_members_and_check_exit(
    cluster: &mut ProcessCluster,
    load: &Load,
    online_member: usize,
    offline_member: usize,
) {
    let mut exit_codes = Vec::new();
    for member in [online_member, offline_member] {
        load.remove_member(member);
        if member == offline_member {
            cluster.nodes[member].kill();
        }
        let via_member = cluster
            .running_members()
            .into_iter()
            .find(|candidate| *candidate != member && *candidate != online_member);
        cluster.eventually("the member is removed", |cluster| {
            match cluster.remove_member(via_member.expect("another member is running"), member) {
                Ok(()) => Some(()),
                Err(error) if error.to_string().contains("member not found") => Some(()),
                Err(error) => {
                    eprintln!("member remove: {error}");
                    None
                }
            }
        });

        if member == offline_member {
            cluster.spawn(member, &[]);
        }
        let status = cluster.wait_for_exit(member);
        let node = &cluster.nodes[member];
        assert!(node.log().contains(REMOVAL_MESSAGE), "{:?}:\n{}", node.kind, node.log_tail());
        eprintln!("removed {} ({:?}): {status}", node.name, node.kind);
        exit_codes.push(status.code());
    }

    for (member, code) in [online_member, offline_member].into_iter().zip(exit_codes) {
        // Upstream exits with 1 ("listener failed") if it learns of its removal during startup.
        let failed_during_startup = cluster.nodes[member].kind == EtcdKind::Upstream
            && member == offline_member
            && code == Some(1);
        assert!(
            code == Some(0) || failed_during_startup,
            "{}: {code:?}",
            cluster.nodes[member].name
        );
    }

    // A removed member must not be able to rejoin by restarting on its old data.
    cluster.spawn(online_member, &[]);
    let status = cluster.wait_for_exit(online_member);
    let node = &cluster.nodes[online_member];
    eprintln!("removed {} ({:?}) again: {status}", node.name, node.kind);
    assert!(node.log().contains(REMOVAL_MESSAGE), "{:?}:\n{}", node.kind, node.log_tail());
}

fn check_member_removal_under_load(
    name: &'static str,
    kinds: &[EtcdKind; 5],
    online_member: usize,
    offline_member: usize,
) {
    let mut cluster = ClusterSpec::new(name, kinds).start();
    let load = cluster.start_load(9, true);
    cluster.wait_for_writes(&load, 100);

    // This also covers the removal of the leader.
    cluster.move_leader(online_member);
    remove_members_and_check_exit(&mut cluster, &load, online_member, offline_member);

    cluster.wait_for_writes(&load, 100);
    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn removed_mainstay_members_exit_and_cannot_rejoin() {
    check_member_removal_under_load(
        "out-mainstay",
        &[
            EtcdKind::Upstream,
            EtcdKind::Mainstay,
            EtcdKind::Mainstay,
            EtcdKind::Mainstay,
            EtcdKind::Upstream,
        ],
        1,
        2,
    );
}

#[test]
#[ignore = "needs upstream etcd"]
fn removed_upstream_members_exit_and_cannot_rejoin() {
    check_member_removal_under_load(
        "out-upstream",
        &[
            EtcdKind::Mainstay,
            EtcdKind::Upstream,
            EtcdKind::Upstream,
            EtcdKind::Mainstay,
            EtcdKind::Mainstay,
        ],
        1,
        2,
    );
}

pub(crate) fn copy_dir_recursively(source: &Path, destination: &Path) {
    fs::create_dir_all(destination).expect("the directory is created");
    for entry in fs::read_dir(source).expect("the directory is readable") {
        let entry = entry.expect("the entry is readable");
        let entry_destination = destination.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir_recursively(&entry.path(), &entry_destination);
        } else {
            fs::copy(entry.path(), entry_destination).expect("the file is copied");
        }
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn mixed_cluster_survives_full_restart_and_force_new_cluster() {
    let kinds = [
        EtcdKind::Mainstay,
        EtcdKind::Upstream,
        EtcdKind::Upstream,
        EtcdKind::Mainstay,
        EtcdKind::Mainstay,
    ];
    let mut cluster = ClusterSpec::new("whole", &kinds).flag("--snapshot-count=300").start();
    let load = cluster.start_load(10, true);

    for is_graceful in [true, false, true].into_iter().take(gate_or_soak(2, 3)) {
        cluster.wait_for_writes(&load, gate_or_soak(160, 200));
        for member_index in 0..5 {
            load.allow_failures(member_index);
        }
        for member_index in 0..5 {
            if is_graceful {
                cluster.stop(member_index);
            } else {
                cluster.nodes[member_index].kill();
            }
        }

        for member_index in 0..5 {
            cluster.spawn(member_index, &[]);
        }
        cluster.wait_all_healthy();
        for member_index in 0..5 {
            load.forbid_failures(member_index);
        }
    }

    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
    let revision = cluster.check_equal_hashes();
    for member_index in 0..5 {
        cluster.stop(member_index);
    }

    // Each implementation forces a new cluster from the other's data and restarts on it. The
    // original implementation must then still accept the directory.
    let directory = TestDirectory::new("alone");
    for (source_member, restart_kinds) in [
        (1, [EtcdKind::Mainstay, EtcdKind::Upstream]),
        (0, [EtcdKind::Upstream, EtcdKind::Mainstay]),
    ] {
        let dir = directory.path().join(format!("{source_member}.etcd"));
        copy_dir_recursively(cluster.nodes[source_member].data_dir(), &dir);
        let force_new_spec = LaunchSpec::new(restart_kinds[0], &dir).flag("--force-new-cluster");
        for spec in [
            force_new_spec.clone(),
            force_new_spec.with_kind(restart_kinds[0]),
            force_new_spec.with_kind(restart_kinds[1]),
        ] {
            let member = spec.run();
            let health = member.http_get("/health").expect("the member responds");
            assert!(health.contains("true"), "{health}");
            let (hash, member_count) = query_hash_and_member_count(&member.endpoint(), revision);
            eprintln!(
                "{:?} alone on the data of {:?}: hash {hash}",
                spec.kind, kinds[source_member]
            );
            assert_eq!(member_count, 1);
            member.stop();
        }
    }
}

/// Returns the hash at a revision, and the number of members.
fn query_hash_and_member_count(endpoint: &str, revision: i64) -> (u32, usize) {
    use mainstay_client::Client;
    use mainstay_proto::etcdserverpb as pb;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let query = async {
        let client = Client::connect(endpoint, &crate::long_timeouts::options())
            .await
            .expect("the member is listening");
        let hash_response = client.maintenance().hash_kv(pb::HashKvRequest { revision }).await;
        let list_response =
            client.cluster().member_list(pb::MemberListRequest { linearizable: true }).await;
        let member_count = list_response.expect("MemberList succeeds").into_inner().members.len();
        (hash_response.expect("HashKV succeeds").into_inner().hash, member_count)
    };

    let timed_query =
        async { tokio::time::timeout(TIMEOUT, query).await.expect("the member responds in time") };
    runtime.expect("the runtime starts").block_on(timed_query)
}
