//! A member of the other implementation joins as a learner, receives a snapshot, is promoted, and
//! leads.

use mainstay_interop::cluster::{Cluster, Implementation, Load, Plan, RealVersion};
use mainstay_interop::{RealProgram, our_program, patient, real_program};
use mainstay_testing::gate_or_soak;

/// Adds a member with the etcdctl of the cluster's implementation, as an operator does.
fn member_add(cluster: &mut Cluster, n: usize) {
    let ctl = match cluster.nodes[0].implementation {
        Implementation::Ours => our_program("etcdctl"),
        Implementation::Go => real_program(RealProgram::Etcdctl).expect("it comes with the etcd"),
    };
    // Neither implementation accepts a new member in the first seconds after the peers have
    // connected.
    let out = cluster.eventually("a new member", |cluster| {
        let told = patient::etcdctl(&ctl)
            .arg(format!("--endpoints={}", cluster.nodes[0].endpoint()))
            .args(["member", "add", &cluster.nodes[n].name, "--learner"])
            .arg(format!("--peer-urls={}", cluster.nodes[n].peer_url()))
            .env("ETCDCTL_API", "3")
            .output()
            .expect("etcdctl runs");
        let err = String::from_utf8_lossy(&told.stderr);
        assert!(told.status.success() || err.contains("unhealthy cluster"), "{err}");
        told.status.success().then(|| String::from_utf8_lossy(&told.stdout).into_owned())
    });
    let id = out.split_ascii_whitespace().nth(1).expect("Member ID ...");
    cluster.nodes[n].id = u64::from_str_radix(id, 16).expect("an id");
}

fn check_join(name: &'static str, make: Implementation) {
    let plan = Plan::new(name, &[make; 3]).flag(patient::PATIENT_ELECTIONS);
    let Some(mut cluster) = plan.short_logs().start() else { return };
    if make.other().binary().is_none() {
        return;
    }
    let load = Load::start(7, &mut cluster, true);
    // Many more writes than the log keeps.
    load.wait_for(&mut cluster, 300);
    let n = cluster.new_node(make.other());
    member_add(&mut cluster, n);
    cluster.join(n, &[0, 1, 2]);
    cluster.promote(0, n);
    cluster.wait_healthy(n);
    let got = cluster.nodes[n].log().contains("applied snapshot");
    assert!(got, "it must have come by snapshot:\n{}", cluster.nodes[n].log_tail());
    load.add_member(&cluster, n);
    load.wait_for_member(&mut cluster, n, 50);
    cluster.move_leader(n);
    for m in 0..4 {
        load.wait_for_member(&mut cluster, m, 50);
        let version = cluster.cluster_version(m);
        assert_eq!(version, Some(RealVersion::of_this_run().reported_cluster_version()));
        let list = cluster.eventually("a list", |cluster| cluster.list(m).ok());
        assert_eq!(list.len(), 4);
        assert!(list.iter().all(|member| !member.is_learner && !member.name.is_empty()));
    }
    // The data from the snapshot must be there after a restart.
    load.allow_failures(n);
    cluster.stop(n);
    cluster.restart(n);
    load.forbid_failures(n);
    load.wait_for_member(&mut cluster, n, 50);
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}

#[test]
fn ours_joins_theirs_by_snapshot_and_leads() {
    check_join("join-theirs", Implementation::Go);
}

#[test]
fn theirs_joins_ours_by_snapshot_and_leads() {
    check_join("join-ours", Implementation::Ours);
}

/// After a change of its peer URLs, a learner must still be one on members of etcd 3.5, which take
/// this property from the update itself.
#[test]
fn a_learner_whose_urls_change_still_learns() {
    let makes = [Implementation::Ours, Implementation::Go, Implementation::Ours];
    let plan = Plan::new("update", &makes).flag(patient::PATIENT_ELECTIONS);
    let Some(mut cluster) = plan.start() else { return };
    let n = cluster.new_node(Implementation::Ours);
    member_add(&mut cluster, n);
    let id = format!("{:x}", cluster.nodes[n].id);
    let url = "http://127.0.0.1:9".to_owned();
    let told = patient::etcdctl(our_program("etcdctl"))
        .arg(format!("--endpoints={}", cluster.nodes[0].endpoint()))
        .args(["member", "update", &id, &format!("--peer-urls={url}")])
        .output()
        .expect("etcdctl runs");
    assert!(told.status.success(), "{}", String::from_utf8_lossy(&told.stderr));
    for m in 0..3 {
        let member = cluster.eventually("the URL has changed", |cluster| {
            let members = cluster.list(m).ok()?;
            members.into_iter().find(|member| member.peer_ur_ls == [url.clone()])
        });
        assert!(member.is_learner, "member {} says that it has a vote", m + 1);
    }
}

/// A member returns after the others have removed the log entries that it needs.
#[test]
fn members_that_lag_behind_the_log_receive_a_snapshot() {
    let makes =
        [Implementation::Ours, Implementation::Go, Implementation::Ours, Implementation::Go];
    let Some(mut cluster) = Plan::new("away", &makes).short_logs().start() else { return };
    let load = Load::start(8, &mut cluster, true);
    load.wait_for(&mut cluster, 100);
    // etcd keeps its log for half a minute after it has sent a snapshot, so each leader sends only
    // one here.
    for (leader, away) in [(0, 1), (1, 0), (0, 2)].into_iter().take(gate_or_soak(2, 3)) {
        // The leader may have sent a snapshot to a slow member, and then still has its log.
        cluster.eventually(&format!("member {} gets a snapshot", away + 1), |cluster| {
            cluster.move_leader(leader);
            load.allow_failures(away);
            cluster.nodes[away].kill();
            load.wait_for_member(cluster, leader, 200);
            cluster.restart(away);
            load.forbid_failures(away);
            load.wait_for_member(cluster, away, 20);
            cluster.nodes[away].log().contains("applied snapshot").then_some(())
        });
    }
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}
