//! Talos 1.14 with `cluster.etcd.image`.

use std::fs;
use std::path::Path;
use std::process::Command;

use mainstay_end_to_end::{
    TestDirectory, UpstreamBinary, free_ports, mainstay_binary, require_upstream_binary,
};
use mainstay_testing::until;

use super::{Node, create_nodes, initial_cluster, loopback_url, wait_for_equal_hashes};

/// Starts a member with Talos' flags, which include `--initial-cluster` only at the first start.
fn start(node: &mut Node, etcd: &Path, initial_flags: &[String]) {
    let mut command = Command::new(etcd);
    command.args(["--name", &node.name]).arg("--data-dir").arg(&node.data_dir);
    for prefix in ["", "peer-"] {
        command.arg(format!("--{prefix}auto-tls=false"));
        command.arg(format!("--{prefix}client-cert-auth=true"));
        command.arg(format!("--{prefix}cert-file={}", node.pki_path("member.crt")));
        command.arg(format!("--{prefix}key-file={}", node.pki_path("member.key")));
        command.arg(format!("--{prefix}trusted-ca-file={}", node.pki_path("ca.crt")));
    }
    command.args([
        format!("--listen-peer-urls={}", node.peer_url()),
        format!("--initial-advertise-peer-urls={}", node.peer_url()),
        format!("--listen-client-urls={}", node.client_url()),
        format!("--advertise-client-urls={}", node.client_url()),
        format!("--listen-client-http-urls={}", loopback_url(node.http_port)),
    ]);
    command.args([
        "--feature-gates=InitialCorruptCheck=true",
        "--feature-gates=CompactHashCheck=true",
        "--watch-progress-notify-interval=5s",
        "--tls-min-version=TLS1.3",
    ]);
    command.args(initial_flags);
    node.launch(command);
}

/// Adds a wiped node to the cluster of `members`, in place of its former member.
fn join(node: &mut Node, etcd: &Path, members: &[&Node]) {
    node.wipe();
    if let Some(former_id) = members[0].find_member_id(&node.name) {
        members[0].retry(&["member", "remove", &former_id]);
    }

    let id = members[0].add_learner(node);
    let peers = initial_cluster(members.iter().copied().chain([&*node]));
    let flags = [format!("--initial-cluster={peers}"), "--initial-cluster-state=existing".into()];
    start(node, etcd, &flags);
    members[0].retry(&["member", "promote", &id]);
    node.retry(&["alarm", "list"]);
}

fn join_second_and_third(nodes: &mut [Node; 3], etcd: &Path) {
    let [first, second, third] = nodes;
    join(second, etcd, &[first]);
    join(third, etcd, &[first, second]);
}

fn bootstrap(nodes: &mut [Node; 3], etcd: &Path) {
    let flags = [format!("--initial-cluster={}", initial_cluster(&nodes[..1]))];
    start(&mut nodes[0], etcd, &flags);
    join_second_and_third(nodes, etcd);
}

fn switch_image(nodes: &mut [Node], etcd: &Path) {
    for node in nodes.iter_mut() {
        node.process().stop();
        start(node, etcd, &[]);
        node.retry(&["alarm", "list"]);
    }
    wait_for_equal_hashes(nodes);
}

/// Makes the third node leave through its own member, and then join again.
fn leave_and_rejoin(nodes: &mut [Node; 3], etcd: &Path) {
    let [first, second, third] = nodes;
    let id = third.find_member_id(&third.name).expect("the node is a member");
    third.retry(&["member", "remove", &id]);
    assert!(third.process().wait_for_exit().success());
    join(third, etcd, &[first, second]);
}

fn change_address(node: &mut Node, etcd: &Path) {
    node.process().stop();
    node.ports = free_ports();
    start(node, etcd, &[]);
    let id = node.find_member_id(&node.name).expect("the node is a member");
    node.retry(&["member", "update", &id, "--peer-urls", &node.peer_url()]);
}

#[test]
#[ignore = "needs upstream etcd"]
fn talos_switches_replaces_nodes_recovers_and_goes_back() {
    let directory = TestDirectory::new("talos");
    let upstream = require_upstream_binary(UpstreamBinary::Etcd);
    let etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);
    let mainstay = mainstay_binary("etcd");
    let mut nodes = create_nodes(&directory);

    bootstrap(&mut nodes, &upstream);
    switch_image(&mut nodes, &mainstay);
    nodes[0].retry(&["put", "state", "saved"]);
    leave_and_rejoin(&mut nodes, &mainstay);
    change_address(&mut nodes[2], &mainstay);
    wait_for_equal_hashes(&nodes);

    // Talos recovers from a snapshot, or from the database file of a member without a quorum.
    let snapshot = directory.path().join("snapshot.db");
    nodes[0].retry(&["snapshot", "save", &snapshot.display().to_string()]);
    nodes[0].retry(&["put", "state", "written later"]);
    nodes[1].wipe();
    nodes[2].wipe();
    let db_path = nodes[0].data_dir.join("member/snap/db");
    until("the database has the last write", || {
        fs::read(&db_path).is_ok_and(|db| db.windows(13).any(|bytes| bytes == b"written later"))
    });
    // This waits for the commit that has written the value.
    nodes[0].process().stop();
    let copy = directory.path().join("copy.db");
    fs::copy(&db_path, &copy).expect("the database is copied");

    let sources = [(&snapshot, &[][..], "saved"), (&copy, &["--skip-hash-check"], "written later")];
    for (source, flags, expected_state) in sources {
        nodes[0].restore(&etcdutl, source, flags);
        start(&mut nodes[0], &mainstay, &[]);
        assert_eq!(nodes[0].read_value("state"), expected_state);
    }
    join_second_and_third(&mut nodes, &mainstay);

    switch_image(&mut nodes, &upstream);
    assert_eq!(nodes[2].read_value("state"), "written later");
}

/// A database that comes from upstream etcd has no page checksums, so only the initial corruption
/// check can notice the change.
#[test]
#[ignore = "needs upstream etcd"]
fn member_with_talos_flags_refuses_to_start_with_altered_value() {
    let directory = TestDirectory::new("talos-corrupt");
    let mut nodes = create_nodes(&directory);
    bootstrap(&mut nodes, &require_upstream_binary(UpstreamBinary::Etcd));
    let node = &mut nodes[2];
    node.retry(&["put", "account", "balance=1000"]);
    node.process().stop();

    let db_path = node.data_dir.join("member/snap/db");
    let db = fs::read(&db_path).expect("the database is readable");
    let pattern = regex::bytes::Regex::new("balance=1000").expect("the pattern is valid");
    assert!(pattern.is_match(&db));
    fs::write(&db_path, pattern.replace_all(&db, b"balance=9000"))
        .expect("the database is writable");

    start(node, &mainstay_binary("etcd"), &[]);
    assert!(!node.process().wait_for_exit().success());
    node.process().wait_for_log("found data inconsistency with peers");
}
