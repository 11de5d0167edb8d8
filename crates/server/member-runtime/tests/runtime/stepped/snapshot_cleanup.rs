//! Tests that unused snapshot databases are removed outside the Raft lock, and needed ones kept.

use std::path::Path;
use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{DbExport, RuntimeOptions, received_db_path};
use mainstay_raft::{Message, MessageKind, Snapshot};
use mainstay_types::Term;

use super::cluster::{SteppedCluster, transfer_snapshot_db};

/// A cluster with a follower that has missed two writes, and has not run since its restart.
struct Fixture {
    cluster: SteppedCluster,
    leader: usize,
    follower: usize,
}

impl Fixture {
    /// Also returns the leader's database after each of the two writes.
    fn new() -> (Fixture, [DbExport; 2]) {
        let (mut cluster, leader) =
            SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
        let follower = (leader + 1) % 3;
        cluster.crash(follower);

        let handle = cluster.handle(leader);
        let dbs = std::array::from_fn(|_| {
            cluster.put(leader, 1).expect("write succeeds");
            cluster.block_on(handle.export_db()).expect("database is exported")
        });
        cluster.start(follower);
        (Fixture { cluster, leader, follower }, dbs)
    }

    /// Sends `db` to the follower as a snapshot from the leader of `term`, and lets Raft see it.
    fn send_snapshot(&mut self, db: &DbExport, term: Term) {
        let conf_state = self.cluster.member(self.leader).raft_node().conf_state();
        let snapshot =
            Snapshot { index: db.index, term: db.term, conf_state, ..Snapshot::default() };
        let message = Message {
            kind: MessageKind::Snap,
            from: self.cluster.nodes[self.leader].id,
            to: self.cluster.nodes[self.follower].id,
            term,
            snapshot: Some(Box::new(snapshot)),
            ..Message::default()
        };

        let handle = self.cluster.handle(self.follower);
        transfer_snapshot_db(&handle, &message, &*db.copy).expect("database is received");
        handle.receive(message).expect("message is queued");
        self.cluster.part(self.follower, PartName::Consensus).turn();
    }

    fn has_received_db(&self, db: &DbExport) -> bool {
        let path = received_db_path(Path::new("/m/member/snap"), db.index);
        self.cluster.nodes[self.follower].disk.contents(path).is_some()
    }

    fn run_with_stalled_part(&mut self, part: PartName) {
        self.cluster.nodes[self.follower].stalled_parts = vec![part];
        self.cluster.run_for(Duration::from_secs(1));
        self.cluster.nodes[self.follower].stalled_parts.clear();
    }

    fn wait_until_installed(&mut self, db: &DbExport) {
        let handle = self.cluster.handle(self.follower);
        self.cluster
            .run_until("the snapshot is installed", |_| handle.raft_status().applied >= db.index);
    }
}

#[test]
fn delayed_removal_spares_ignored_snapshot_that_is_later_accepted() {
    let (mut fixture, [old_db, new_db]) = Fixture::new();
    let outdated_term = Term(1);
    for db in [&old_db, &new_db] {
        fixture.send_snapshot(db, outdated_term);
        assert!(fixture.has_received_db(db), "Raft itself removes no files");
    }

    // With a stalled log, no `.snap` file protects the accepted database.
    fixture.send_snapshot(&new_db, new_db.term);
    fixture.run_with_stalled_part(PartName::Log);
    assert!(!fixture.has_received_db(&old_db));
    assert!(fixture.has_received_db(&new_db));
    fixture.wait_until_installed(&new_db);
}

#[test]
fn superseded_snapshot_is_removed_while_applier_is_stalled() {
    let (mut fixture, [old_db, new_db]) = Fixture::new();
    for db in [&old_db, &new_db] {
        fixture.send_snapshot(db, db.term);
        fixture.cluster.part(fixture.follower, PartName::Log).turn();
    }
    assert!(fixture.has_received_db(&old_db), "Raft itself removes no files");

    fixture.run_with_stalled_part(PartName::Apply);
    assert!(!fixture.has_received_db(&old_db));
    fixture.wait_until_installed(&new_db);
}
