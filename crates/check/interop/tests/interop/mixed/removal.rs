//! Removed members cannot rejoin, a cluster restarts after all members have stopped, and one member
//! can continue alone on the other implementation's data.

use std::fs;
use std::path::Path;

use mainstay_interop::cluster::{Cluster, Implementation, Load, Plan};
use mainstay_interop::{Directory, Kind, Start};
use mainstay_testing::TIMEOUT;
use mainstay_testing::gate_or_soak;

const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Removes a running member, and a stopped one that learns of its removal only at the next start.
fn check_removed_members(cluster: &mut Cluster, load: &Load, told: usize, away: usize) {
    let codes: Vec<Option<i32>> = [told, away]
        .into_iter()
        .map(|n| {
            load.remove_member(n);
            if n == away {
                cluster.nodes[n].kill();
            }
            let via = cluster.running().into_iter().find(|m| *m != n && *m != told);
            cluster.eventually("the member is removed", |cluster| {
                match cluster.remove(via.expect("others run"), n) {
                    Ok(()) => Some(()),
                    Err(why) if why.to_string().contains("member not found") => Some(()),
                    Err(why) => {
                        eprintln!("member remove: {why}");
                        None
                    }
                }
            });
            if n == away {
                cluster.spawn(n, &[]);
            }
            let status = cluster.wait_ended(n);
            let node = &cluster.nodes[n];
            assert!(
                node.log().contains(REMOVED),
                "{:?}:\n{}",
                node.implementation,
                node.log_tail()
            );
            eprintln!("removed {} ({:?}): {status}", node.name, node.implementation);
            status.code()
        })
        .collect();
    for (n, code) in [told, away].into_iter().zip(codes) {
        // An etcd that learns of its removal during the start exits with 1 ("listener failed").
        let late =
            cluster.nodes[n].implementation == Implementation::Go && n == away && code == Some(1);
        assert!(code == Some(0) || late, "{}: {code:?}", cluster.nodes[n].name);
    }
    // Start the member once more: its data must not let it rejoin.
    cluster.spawn(told, &[]);
    let status = cluster.wait_ended(told);
    let node = &cluster.nodes[told];
    eprintln!("removed {} ({:?}) again: {status}", node.name, node.implementation);
    assert!(node.log().contains(REMOVED), "{:?}:\n{}", node.implementation, node.log_tail());
}

fn check_removal(name: &'static str, makes: &[Implementation; 5], told: usize, away: usize) {
    let Some(mut cluster) = Plan::new(name, makes).start() else { return };
    let load = Load::start(9, &mut cluster, true);
    load.wait_for(&mut cluster, 100);
    // Also test a leader that removes itself.
    cluster.move_leader(told);
    check_removed_members(&mut cluster, &load, told, away);
    load.wait_for(&mut cluster, 100);
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}

#[test]
fn ours_that_were_removed_stay_out() {
    check_removal(
        "out-ours",
        &[
            Implementation::Go,
            Implementation::Ours,
            Implementation::Ours,
            Implementation::Ours,
            Implementation::Go,
        ],
        1,
        2,
    );
}

#[test]
fn theirs_that_were_removed_stay_out() {
    check_removal(
        "out-theirs",
        &[
            Implementation::Ours,
            Implementation::Go,
            Implementation::Go,
            Implementation::Ours,
            Implementation::Ours,
        ],
        1,
        2,
    );
}

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a new directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("a copy");
        }
    }
}

#[test]
fn all_end_and_come_back_and_one_goes_on_alone() {
    let makes = [
        Implementation::Ours,
        Implementation::Go,
        Implementation::Go,
        Implementation::Ours,
        Implementation::Ours,
    ];
    let Some(mut cluster) = Plan::new("whole", &makes).flag("--snapshot-count=300").start() else {
        return;
    };
    let load = Load::start(10, &mut cluster, true);
    for signal in [true, false, true].into_iter().take(gate_or_soak(2, 3)) {
        load.wait_for(&mut cluster, gate_or_soak(160, 200));
        (0..5).for_each(|n| load.allow_failures(n));
        for n in 0..5 {
            if signal {
                cluster.stop(n);
            } else {
                cluster.nodes[n].kill();
            }
        }
        (0..5).for_each(|n| cluster.spawn(n, &[]));
        cluster.wait_all_healthy();
        (0..5).for_each(|n| load.forbid_failures(n));
    }
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
    let revision = cluster.check_equal_hashes();
    for n in 0..5 {
        cluster.stop(n);
    }
    // Each implementation continues alone on the other's data, and then the other one does again.
    let directory = Directory::new("alone");
    for (from, kinds) in [(1, [Kind::Ours, Kind::Real]), (0, [Kind::Real, Kind::Ours])] {
        let dir = directory.path().join(format!("{from}.etcd"));
        copy(cluster.nodes[from].dir(), &dir);
        let alone = Start::new(kinds[0], &dir).flag("--force-new-cluster");
        for start in [alone.clone(), alone.with_kind(kinds[0]), alone.with_kind(kinds[1])] {
            let member = start.run().expect("the binary is there");
            let health = member.http_get("/health").expect("an answer");
            assert!(health.contains("true"), "{health}");
            let hash = hash_at(&member.endpoint(), revision);
            eprintln!("{:?} alone on what {:?} left: {hash:?}", start.kind, makes[from]);
            assert_eq!(hash.1, 1, "members");
            member.stop();
        }
    }
}

/// Returns the hash at a revision, and the number of members.
fn hash_at(endpoint: &str, revision: i64) -> (u32, usize) {
    use mainstay_client::Client;
    use mainstay_proto::etcdserverpb as pb;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let asked = async {
        let client =
            Client::connect(endpoint, &crate::patient::options()).await.expect("it listens");
        let hash = client.maintenance().hash_kv(pb::HashKvRequest { revision }).await;
        let list = client.cluster().member_list(pb::MemberListRequest { linearizable: true }).await;
        let members = list.expect("a list").into_inner().members.len();
        (hash.expect("a hash").into_inner().hash, members)
    };
    let asked = async { tokio::time::timeout(TIMEOUT, asked).await.expect("an answer in time") };
    runtime.expect("an event loop").block_on(asked)
}
