//! Tests of the log's queue, and of power cuts while the log stores a leader's snapshot.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mainstay_apply::{CommittedState, committed_state};
use mainstay_env::Disk;
use mainstay_env_os::OsClock;
use mainstay_env_sim::{CrashEffect, SimDisk};
use mainstay_membership::{self as membership, Member};
use mainstay_raft::{Entry, EntryKind, HardState, Snapshot, WriteId};
use mainstay_raft_node::{Effect, RaftInput};
use mainstay_types::{Index, MemberId, Term};

use super::{LogStorage, LogWriter, PersistBatch, PersistRequest};
use crate::startup::boot::{BootedMember, boot};
use crate::startup::test_member::SmallSegments;
use crate::stats::Stats;
use crate::storage::snapshot_receiver::SnapshotReceiver;
use crate::storage::space_monitor::SpaceMonitor;
use crate::{Bootstrap, RuntimeOptions};

fn members() -> Vec<Member> {
    let new_member = |id| Member {
        id: MemberId(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("http://m{id}:2380")],
        ..Member::default()
    };
    [1, 2].map(new_member).into()
}

fn boot_member(disk: &SimDisk, options: &RuntimeOptions) -> Result<BootedMember, crate::BootError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    boot(&disk, options, 1, &mut SmallSegments)
}

/// Returns the snapshot and database of a member that has applied only the initial membership.
fn leader_snapshot() -> (Snapshot, Vec<u8>) {
    let bootstrap = Bootstrap::New { local_id: MemberId(1), members: members() };
    let options = RuntimeOptions { data_dir: "/m".into(), bootstrap, ..RuntimeOptions::default() };
    let booted = boot_member(&SimDisk::new(1), &options).expect("the member is created");
    let BootedMember { mut raft_node, mut state_machine, .. } = booted;

    let mut effects = Vec::new();
    raft_node.flush(&mut effects);
    while !effects.is_empty() {
        for effect in std::mem::take(&mut effects) {
            match effect {
                Effect::Persist { write_id, .. } => raft_node.feed(RaftInput::Persisted(write_id)),
                Effect::Apply(entries) => {
                    for entry in &entries {
                        let batch = state_machine
                            .apply(entry, |_| false)
                            .expect("the entry is applied")
                            .batch;
                        state_machine
                            .backend()
                            .append(batch.expect("adding a member writes a row"));
                    }
                }
                _ => {}
            }
        }
        raft_node.flush(&mut effects);
    }

    state_machine.backend().commit().expect("the commit succeeds");
    let CommittedState { snapshot, reader } =
        committed_state(state_machine.backend()).expect("the read succeeds");
    let db_file = reader.export_db();
    let mut db = vec![0; usize::try_from(db_file.len()).expect("the value is in range")];
    db_file.read_at(0, &mut db).expect("the read succeeds");
    (snapshot, db)
}

/// Returns a batch with a received snapshot and the two entries that follow it.
fn batch_with_snapshot(snapshot: &Snapshot) -> PersistBatch {
    let entry = |offset| Entry {
        term: snapshot.term,
        index: Index(snapshot.index.0 + offset),
        kind: EntryKind::Normal,
        data: Bytes::from(vec![b'e'; 700]),
    };

    let mut batch = PersistBatch::default();
    batch.add(PersistRequest {
        snapshot: Some(Box::new(snapshot.clone())),
        hard_state: Some(HardState {
            term: Term(snapshot.term.0 + 1),
            vote: MemberId::NONE,
            commit: snapshot.index,
        }),
        entries: vec![entry(1), entry(2)],
        must_sync: true,
        write_id: WriteId(1),
        then_send: Vec::new(),
    });
    batch
}

/// The commit index that validates a received snapshot must be durable before the entries after it.
/// Otherwise a crash could leave a gap in the log (fixed in 184c27a).
#[test]
fn saving_received_snapshot_is_atomic_under_power_cuts() {
    let (snapshot, db) = leader_snapshot();
    let cluster = membership::cluster_id(members().iter().map(|member| member.id));
    let bootstrap = Bootstrap::Join { cluster, local_id: MemberId(2), members: members() };
    let options = RuntimeOptions { data_dir: "/m".into(), bootstrap, ..RuntimeOptions::default() };
    let disk = SimDisk::new(2);
    let BootedMember { wal, .. } = boot_member(&disk, &options).expect("the member is created");

    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut receiver =
        SnapshotReceiver::create(Arc::clone(&shared_disk), options.snap_path(), snapshot.index, 1)
            .expect("the file exists");
    receiver.write(&db).expect("the write succeeds");
    receiver.finish().expect("the sync succeeds");

    let crashes = Arc::new(Mutex::new(Vec::new()));
    let observer_crashes = Arc::clone(&crashes);
    disk.observe(move |disk, step| {
        for seed in 0..80 {
            let crash_mode = CrashEffect::ALL[seed as usize % 4];
            let crash_point = format!("{} {:?}, {crash_mode:?} {seed}", step.number, step.kind);
            observer_crashes
                .lock()
                .expect("the lock is not poisoned")
                .push((crash_point, disk.crash_with(crash_mode, seed)));
        }
    });

    let storage = LogStorage {
        disk: shared_disk,
        space: SpaceMonitor::default(),
        snap_dir: options.snap_path(),
        max_wals: 0,
    };
    let stats = Arc::new(Stats::default());
    let clock: Arc<dyn mainstay_env::Clock> = Arc::new(OsClock::new());
    let mut writer = LogWriter::new(wal, storage, &clock, &stats, Arc::new(()));
    writer.save(&mut batch_with_snapshot(&snapshot)).expect("the save succeeds");

    let crashes = std::mem::take(&mut *crashes.lock().expect("the lock is not poisoned"));
    let mut last_indexes = std::collections::BTreeSet::new();
    for (crash_point, disk) in crashes.into_iter().chain([("the end".to_owned(), disk.copy())]) {
        let booted = boot_member(&disk, &options)
            .unwrap_or_else(|error| panic!("cut at {crash_point}: {error}"));
        let applied_index = booted.applied_index.0;
        let last_index = booted.raft_node.status().last.0;
        let is_installed = applied_index == snapshot.index.0 && last_index >= applied_index;
        assert!(
            is_installed || (applied_index, last_index) == (0, 0),
            "cut at {crash_point}: {applied_index} to {last_index}"
        );
        last_indexes.insert(last_index);
    }

    assert!(
        last_indexes.contains(&0) && last_indexes.contains(&(snapshot.index.0 + 2)),
        "both outcomes must occur: {last_indexes:?}"
    );
}
