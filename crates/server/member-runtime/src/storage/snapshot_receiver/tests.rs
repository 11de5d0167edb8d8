//! Tests of receiving invalid or oversized databases, and of installing valid ones.

use std::sync::Arc;

use mainstay_apply::{CommittedState, committed_state};
use mainstay_backend::{Backend, BackendOptions, Batch};
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_membership::Member;
use mainstay_types::{MemberId, Term};

use super::*;

fn new_receiver(disk: &SimDisk) -> SnapshotReceiver {
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    shared_disk.create_dir_all(Path::new("/snap")).expect("the directory exists");
    SnapshotReceiver::create(shared_disk, "/snap".into(), Index(9), 1)
        .expect("the file exists")
        .with_expected_index(Index(9))
}

#[test]
fn snapshot_receiver_rejects_and_removes_non_database_file() {
    for garbage in [&b""[..], b"rubbish", &[0x5a; 40_000], &[0; 16_384]] {
        let disk = SimDisk::new(1);
        let mut receiver = new_receiver(&disk);
        receiver.write(garbage).expect("the write succeeds");
        receiver.finish().expect_err("verification fails");
        assert!(
            disk.list(Path::new("/snap")).expect("the directory exists").is_empty(),
            "the file must be removed"
        );
    }
}

#[test]
fn snapshot_receiver_rejects_db_with_wrong_applied_index() {
    let disk = SimDisk::new(1);
    drop(open_backend(&disk));
    let bytes = disk.contents("/db").expect("the file exists");

    let mut receiver = new_receiver(&disk);
    receiver.write(&bytes).expect("the write succeeds");
    let error = receiver.finish().expect_err("the applied index is wrong");

    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    assert!(
        disk.list(Path::new("/snap")).expect("the directory exists").is_empty(),
        "the file must be removed"
    );
}

#[test]
fn snapshot_receiver_fails_on_full_disk_and_frees_space_on_drop() {
    let disk = SimDisk::new(1);
    let capacity = 64 << 20;
    disk.set_capacity(Some(capacity));
    disk.hide_free_space();

    let mut receiver = new_receiver(&disk);
    let chunk = vec![7; 256 << 10];
    let error = loop {
        if let Err(error) = receiver.write(&chunk) {
            break error;
        }
    };
    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
    assert_eq!(receiver.bytes_written, capacity);

    drop(receiver);
    assert_eq!(disk.used_bytes(), 0);
}

/// Returns a database with the applied index `index`, and a single member whose ID is also `index`.
fn db_at_index(index: u64) -> Vec<u8> {
    let disk = SimDisk::new(1);
    let backend = open_backend(&disk);
    let mut batch = Batch::new((Index(index), Term(1)));
    let member = Member { id: MemberId(index), ..Member::default() };
    batch.put(Bucket::Members, member.id.to_string(), member.to_json());
    backend.append(batch);
    backend.commit().expect("the commit succeeds");
    disk.contents("/db").expect("the file exists")
}

fn open_backend(disk: &SimDisk) -> Backend {
    let disk = Arc::new(disk.clone());
    let options = BackendOptions::default();
    Backend::open(disk, Path::new("/db"), options, &mut |_, _, _| {}).expect("opening succeeds")
}

/// The committer may prepare a snapshot for a peer while the applier installs a received one.
#[test]
fn committed_state_is_consistent_during_concurrent_snapshot_installs() {
    let disk = SimDisk::new(1);
    let dbs = [db_at_index(1), db_at_index(2)];
    disk.install("/db", &dbs[0]);
    let backend = open_backend(&disk);

    std::thread::scope(|scope| {
        let installer = scope.spawn(|| {
            for db in dbs.iter().cycle().take(5000) {
                disk.install("/received", db);
                backend
                    .replace_db(Path::new("/received"), &mut |_, _, _| {})
                    .expect("the database is installed");
            }
        });

        while !installer.is_finished() {
            let CommittedState { snapshot, reader } =
                committed_state(&backend).expect("the read succeeds");
            let index = snapshot.index.0;
            assert_eq!(snapshot.conf_state.voters, [MemberId(index)], "members of another db");
            let row =
                reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX).expect("the read succeeds");
            assert_eq!(
                row.expect("the applied index is stored"),
                index.to_be_bytes()[..],
                "rows of another db"
            );
        }
    });
}
