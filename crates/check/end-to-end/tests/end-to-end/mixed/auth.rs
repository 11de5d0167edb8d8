//! Authentication in a mixed cluster. Every member authenticates its clients and accepts the
//! others' tokens. Mainstay rejects peers whose etcd version applies some entries differently.

use std::process::Command;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, UpstreamBinary, UpstreamVersion, require_upstream_binary};
use mainstay_proto::etcdserverpb as pb;

/// Runs upstream etcdctl against a member, and returns its stdout, or its stderr as an error.
fn run_etcdctl(
    cluster: &ProcessCluster,
    via_member: usize,
    args: &[&str],
) -> anyhow::Result<String> {
    let output = Command::new(require_upstream_binary(UpstreamBinary::Etcdctl))
        .arg(format!("--endpoints={}", cluster.nodes[via_member].endpoint()))
        // The login must finish within the dial timeout, even on a busy machine.
        .args(["--dial-timeout=60s", "--command-timeout=60s"])
        .args(args)
        .output()
        .expect("etcdctl runs");

    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(anyhow::Error::msg(to_text(&output.stderr)))
    }
}

const ROOT_USER_FLAG: &str = "--user=root:canary-of-root";

fn enable_auth(cluster: &mut ProcessCluster, via_member: usize) {
    for args in [
        &["user", "add", "root:canary-of-root"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        run_etcdctl(cluster, via_member, args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
    }
}

fn put_without_credentials(cluster: &ProcessCluster, via_member: usize) -> anyhow::Result<()> {
    let request = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    cluster.query(via_member, |client| async move { client.kv().put(request).await.map(drop) })
}

/// Checks that `member` requires valid credentials, except for `/health` and `/metrics`.
fn check_authentication(cluster: &mut ProcessCluster, member: usize) {
    cluster.eventually("anonymous puts are rejected", |cluster| {
        put_without_credentials(cluster, member)
            .is_err_and(|error| error.to_string().contains("user name is empty"))
            .then_some(())
    });

    let login_error = run_etcdctl(cluster, member, &["--user=root:wrong", "get", "k"])
        .expect_err("the request is rejected");
    assert!(login_error.to_string().contains("authentication failed"), "{login_error}");
    run_etcdctl(cluster, member, &[ROOT_USER_FLAG, "get", "k"]).expect("root can log in");

    let health = cluster.http_get(member, "/health").expect("the member responds");
    assert!(health.contains(r#""health":"true""#), "{health}");
    let metrics = cluster.http_get(member, "/metrics").expect("the member responds");
    assert!(metrics.contains("etcd_server_has_leader 1"), "{metrics}");
}

/// Returns a numeric field of a member's `endpoint status`, queried as root.
fn read_status_field(cluster: &ProcessCluster, member: usize, name: &str) -> Option<u64> {
    let output =
        run_etcdctl(cluster, member, &[ROOT_USER_FLAG, "endpoint", "status", "-w", "json"]).ok()?;
    let (_, rest) = output.split_once(&format!("\"{name}\":"))?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

#[test]
#[expect(clippy::too_many_lines, reason = "the steps share one cluster of processes")]
#[ignore = "needs upstream etcd"]
fn auth_works_in_mixed_cluster_with_mainstay_as_follower_or_leader() {
    let spec =
        ClusterSpec::new("auth", &[EtcdKind::Upstream, EtcdKind::Upstream, EtcdKind::Mainstay]);
    // A stall of the test machine must not trigger an election.
    let mut spec =
        spec.flag("--bcrypt-cost=4").flag(crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG);
    if spec.upstream_version.has_legacy_auth_apply() {
        spec = spec.mainstay_flag("--unsafe-old-members-with-auth");
    }
    let mut cluster = spec.start();
    put_without_credentials(&cluster, 2).expect("auth is still disabled");
    enable_auth(&mut cluster, 0);
    check_authentication(&mut cluster, 2);

    // Make Mainstay the leader.
    let mainstay_id = format!("{:x}", cluster.nodes[2].id);
    cluster.eventually("Mainstay is the leader", |cluster| {
        if read_status_field(cluster, 2, "leader") == Some(cluster.nodes[2].id) {
            return Some(());
        }
        for via_member in 0..2 {
            // Only the current leader accepts `move-leader`, so try both members.
            let _ =
                run_etcdctl(cluster, via_member, &[ROOT_USER_FLAG, "move-leader", &mainstay_id]);
        }
        None
    });

    // The Mainstay leader must expire a lease whose key was written by root.
    cluster.eventually("a key is attached to a new lease", |cluster| {
        let grant_output =
            run_etcdctl(cluster, 0, &[ROOT_USER_FLAG, "lease", "grant", "2"]).ok()?;
        let lease_id =
            grant_output.split_ascii_whitespace().nth(1).expect("the output contains an ID");
        run_etcdctl(
            cluster,
            0,
            &[ROOT_USER_FLAG, "put", &format!("--lease={lease_id}"), "leased", "v"],
        )
        .ok()
    });
    cluster.eventually("the lease expires", |cluster| {
        let output = run_etcdctl(cluster, 1, &[ROOT_USER_FLAG, "get", "leased"]).ok()?;
        output.is_empty().then_some(())
    });
    assert_eq!(
        read_status_field(&cluster, 2, "leader"),
        Some(cluster.nodes[2].id),
        "Mainstay still leads"
    );

    // Mainstay also starts with authentication enabled.
    cluster.stop(2);
    cluster.spawn(2, &[]);
    cluster.eventually("the restarted member has a leader", |cluster| {
        read_status_field(cluster, 2, "leader").filter(|id| *id != 0)
    });
    check_authentication(&mut cluster, 2);
    run_etcdctl(&cluster, 0, &[ROOT_USER_FLAG, "put", "k", "later"]).expect("the put succeeds");
    cluster.eventually("the revisions match", |cluster| {
        let revision = read_status_field(cluster, 0, "revision");
        (revision.is_some() && revision == read_status_field(cluster, 2, "revision")).then_some(())
    });

    // User and role changes made through one implementation take effect on the other.
    for (via_member, args) in [
        (2, &[ROOT_USER_FLAG, "user", "add", "alice:a"][..]),
        (0, &[ROOT_USER_FLAG, "role", "add", "r"]),
        (2, &[ROOT_USER_FLAG, "role", "grant-permission", "r", "readwrite", "k"]),
        (1, &[ROOT_USER_FLAG, "user", "grant-role", "alice", "r"]),
    ] {
        cluster.eventually("the auth change succeeds", |cluster| {
            run_etcdctl(cluster, via_member, args).ok()
        });
    }
    for via_member in 0..3 {
        let alice_flag = "--user=alice:a";
        cluster.eventually("alice writes", |cluster| {
            run_etcdctl(cluster, via_member, &[alice_flag, "put", "k", "v"]).ok()
        });
        let error = run_etcdctl(&cluster, via_member, &[alice_flag, "put", "other", "v"])
            .expect_err("alice has no permission for this key");
        assert!(error.to_string().contains("permission denied"), "{via_member}: {error}");
    }

    // After authentication is disabled, clients need no credentials.
    run_etcdctl(&cluster, 0, &[ROOT_USER_FLAG, "auth", "disable"]).expect("auth disable succeeds");
    cluster
        .eventually("anonymous puts succeed", |cluster| put_without_credentials(cluster, 2).ok());
    cluster.check_equal_hashes();
}

#[test]
#[ignore = "needs upstream etcd"]
fn mainstay_rejects_incompatible_upstream_peers_when_auth_is_enabled() {
    let spec =
        ClusterSpec::new("auth-old", &[EtcdKind::Upstream, EtcdKind::Upstream, EtcdKind::Mainstay]);
    let spec = spec.flag("--bcrypt-cost=4").flag(crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG);
    let mut cluster = spec.with_upstream(UpstreamVersion::V3516).start();

    // A Mainstay leader could disconnect from the upstream members before they learn that
    // `auth enable` is committed, so let one of them lead.
    cluster.move_leader(0);
    enable_auth(&mut cluster, 0);

    let rejection_message = "authentication is enabled in this cluster, and member m";
    cluster.eventually("the incompatible members are logged", |cluster| {
        let log = cluster.nodes[2].log();
        let mentions_member = |name: &str| log.contains(&format!("{rejection_message}{name} ("));
        (mentions_member("1") && mentions_member("2") && log.contains("runs etcd 3.5."))
            .then_some(())
    });

    // The two upstream members still form a quorum.
    cluster.eventually("the upstream members accept a put", |cluster| {
        run_etcdctl(cluster, 0, &[ROOT_USER_FLAG, "put", "k", "v"]).ok()
    });

    // Mainstay cannot restart without its peers, and logs the reason.
    cluster.stop(2);
    cluster.spawn(2, &[]);
    let status = cluster.wait_for_exit(2);
    assert_eq!(status.code(), Some(1));
    let log = cluster.nodes[2].log();
    assert!(log.contains("failed to start etcd") && log.contains(rejection_message), "{log}");
    assert!(log.contains("--unsafe-old-members-with-auth"), "{log}");
}
