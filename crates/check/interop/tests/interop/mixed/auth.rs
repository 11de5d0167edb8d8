//! Authentication in a mixed cluster. Every member authenticates its clients and accepts the
//! others' tokens. Mainstay refuses peers that apply some entries differently.

use std::process::Command;

use mainstay_interop::cluster::{Cluster, Implementation, Plan, RealVersion};
use mainstay_interop::{RealProgram, real_program};
use mainstay_proto::etcdserverpb as pb;

/// Runs the real etcdctl as root through a member, and returns its output.
fn ctl(cluster: &Cluster, via: usize, args: &[&str]) -> anyhow::Result<String> {
    let told = Command::new(real_program(RealProgram::Etcdctl).expect("it comes with the etcd"))
        .arg(format!("--endpoints={}", cluster.nodes[via].endpoint()))
        // A login must fit into the dial timeout, also on a busy machine.
        .args(["--dial-timeout=60s", "--command-timeout=60s"])
        .args(args)
        .env("ETCDCTL_API", "3")
        .output()
        .expect("etcdctl runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if told.status.success() {
        Ok(text(&told.stdout))
    } else {
        Err(anyhow::Error::msg(text(&told.stderr)))
    }
}

const ROOT: &str = "--user=root:canary-of-root";

fn enable(cluster: &mut Cluster, via: usize) {
    for args in [
        &["user", "add", "root:canary-of-root"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        ctl(cluster, via, args).unwrap_or_else(|why| panic!("{args:?}: {why}"));
    }
}

fn put(cluster: &Cluster, via: usize) -> anyhow::Result<()> {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    cluster.query(via, |client| async move { client.kv().put(put).await.map(drop) })
}

fn check_authentication(cluster: &mut Cluster, n: usize) {
    cluster.eventually("nobody is let in", |cluster| {
        put(cluster, n)
            .is_err_and(|why| why.to_string().contains("user name is empty"))
            .then_some(())
    });
    let wrong = ctl(cluster, n, &["--user=root:wrong", "get", "k"]).expect_err("refused");
    assert!(wrong.to_string().contains("authentication failed"), "{wrong}");
    ctl(cluster, n, &[ROOT, "get", "k"]).expect("root is let in");
    let health = cluster.http_get(n, "/health").expect("an answer");
    assert!(health.contains(r#""health":"true""#), "{health}");
    let metrics = cluster.http_get(n, "/metrics").expect("an answer");
    assert!(metrics.contains("etcd_server_has_leader 1"), "{metrics}");
}

/// Returns a number from a member's status, read as root.
fn status_number(cluster: &Cluster, n: usize, name: &str) -> Option<u64> {
    let told = ctl(cluster, n, &[ROOT, "endpoint", "status", "-w", "json"]).ok()?;
    let (_, rest) = told.split_once(&format!("\"{name}\":"))?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

#[test]
fn ours_follows_and_leads_where_authentication_is_on() {
    let plan = Plan::new("auth", &[Implementation::Go, Implementation::Go, Implementation::Ours]);
    // A stall must not change the leader.
    let plan = plan.flag("--bcrypt-cost=4").flag(crate::patient::PATIENT_ELECTIONS);
    let Some(mut cluster) = plan.our_flag("--unsafe-old-members-with-auth").start() else { return };
    put(&cluster, 2).expect("before");
    enable(&mut cluster, 0);
    check_authentication(&mut cluster, 2);
    // Mainstay leads, and a lease of a key of root expires under it.
    let id = format!("{:x}", cluster.nodes[2].id);
    cluster.eventually("ours leads", |cluster| {
        if status_number(cluster, 2, "leader") == Some(cluster.nodes[2].id) {
            return Some(());
        }
        for via in 0..2 {
            // Only one of the two leads, and the other one refuses.
            let _ = ctl(cluster, via, &[ROOT, "move-leader", &id]);
        }
        None
    });
    cluster.eventually("a put before the lease has expired", |cluster| {
        let granted = ctl(cluster, 0, &[ROOT, "lease", "grant", "2"]).ok()?;
        let lease = granted.split_ascii_whitespace().nth(1).expect("an id");
        ctl(cluster, 0, &[ROOT, "put", &format!("--lease={lease}"), "leased", "v"]).ok()
    });
    cluster.eventually("the lease has run out", |cluster| {
        let told = ctl(cluster, 1, &[ROOT, "get", "leased"]).ok()?;
        told.is_empty().then_some(())
    });
    assert_eq!(status_number(&cluster, 2, "leader"), Some(cluster.nodes[2].id), "under ours");
    // Mainstay also starts with authentication enabled.
    cluster.stop(2);
    cluster.spawn(2, &[]);
    cluster.eventually("it answers", |cluster| {
        status_number(cluster, 2, "leader").filter(|id| *id != 0)
    });
    check_authentication(&mut cluster, 2);
    ctl(&cluster, 0, &[ROOT, "put", "k", "later"]).expect("put");
    cluster.eventually("all have the same", |cluster| {
        let revision = status_number(cluster, 0, "revision");
        (revision.is_some() && revision == status_number(cluster, 2, "revision")).then_some(())
    });
    // Changes of users through one implementation apply to the other one.
    for (via, words) in [
        (2, &[ROOT, "user", "add", "alice:a"][..]),
        (0, &[ROOT, "role", "add", "r"]),
        (2, &[ROOT, "role", "grant-permission", "r", "readwrite", "k"]),
        (1, &[ROOT, "user", "grant-role", "alice", "r"]),
    ] {
        cluster.eventually("a change of users", |cluster| ctl(cluster, via, words).ok());
    }
    for via in 0..3 {
        let alice = "--user=alice:a";
        cluster.eventually("alice writes", |cluster| {
            ctl(cluster, via, &[alice, "put", "k", "v"]).ok()
        });
        let refused = ctl(&cluster, via, &[alice, "put", "other", "v"]).expect_err("not hers");
        assert!(refused.to_string().contains("permission denied"), "{via}: {refused}");
    }
    // After authentication is disabled, clients need no credentials.
    ctl(&cluster, 0, &[ROOT, "auth", "disable"]).expect("disabled");
    cluster.eventually("open again", |cluster| put(cluster, 2).ok());
    cluster.check_equal_hashes();
}

#[test]
fn ours_keeps_away_from_members_that_decide_otherwise() {
    let plan =
        Plan::new("auth-old", &[Implementation::Go, Implementation::Go, Implementation::Ours]);
    let plan = plan.flag("--bcrypt-cost=4").flag(crate::patient::PATIENT_ELECTIONS);
    let Some(mut cluster) = plan.start() else { return };
    // As leader, Mainstay could leave the others before they learn that `auth enable` is committed.
    cluster.move_leader(0);
    enable(&mut cluster, 0);
    if !RealVersion::of_this_run().applies_differently() {
        // The versions in this run apply all entries alike, so the member rejoins the cluster.
        let put = |cluster: &mut Cluster| ctl(cluster, 0, &[ROOT, "put", "k", "v"]).ok();
        cluster.eventually("the others write", |cluster| put(cluster));
        cluster.stop(2);
        cluster.spawn(2, &[]);
        cluster.eventually("it serves", |cluster| {
            cluster.nodes[2].log().contains("ready to serve client requests").then_some(())
        });
        assert!(!cluster.nodes[2].log().contains("authentication is enabled in this cluster"));
        return;
    }
    let why = "authentication is enabled in this cluster, and member m";
    cluster.eventually("the old ones are named", |cluster| {
        let log = cluster.nodes[2].log();
        let named = |name: &str| log.contains(&format!("{why}{name} ("));
        (named("1") && named("2") && log.contains("runs etcd 3.5.")).then_some(())
    });
    // The other two members are a quorum.
    cluster
        .eventually("the others go on", |cluster| ctl(cluster, 0, &[ROOT, "put", "k", "v"]).ok());
    // Without the other members, Mainstay cannot start, and explains why.
    cluster.stop(2);
    cluster.spawn(2, &[]);
    let status = cluster.wait_ended(2);
    assert_eq!(status.code(), Some(1));
    let log = cluster.nodes[2].log();
    assert!(log.contains("failed to start etcd") && log.contains(why), "{log}");
    assert!(log.contains("--unsafe-old-members-with-auth"), "{log}");
}
