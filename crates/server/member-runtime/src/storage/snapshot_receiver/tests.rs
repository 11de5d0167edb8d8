//! Wrong files that a peer may send in the place of a db, and the installation of a right one.

use std::sync::Arc;

use mainstay_apply::{CommittedState, committed_state};
use mainstay_backend::{Backend, Batch, OpenOptions};
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_membership::Member;
use mainstay_types::{MemberId, Term};

use super::*;

fn receiving(disk: &SimDisk) -> SnapshotReceiver {
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    shared.create_dir_all(Path::new("/snap")).expect("a directory");
    SnapshotReceiver::create(shared, "/snap".into(), Index(9), 1)
        .expect("a file")
        .expecting(Index(9))
}

#[test]
fn a_file_that_is_no_db_gets_no_name() {
    for rubbish in [&b""[..], b"rubbish", &[0x5a; 40_000], &[0; 16_384]] {
        let disk = SimDisk::new(1);
        let mut db = receiving(&disk);
        db.write(rubbish).expect("it is taken");
        db.finish().expect_err("and looked at");
        assert!(disk.list(Path::new("/snap")).expect("a directory").is_empty(), "nothing is left");
    }
}

#[test]
fn a_sound_db_of_another_entry_gets_no_name() {
    let disk = SimDisk::new(1);
    drop(open(&disk));
    let bytes = disk.contents("/db").expect("it is there");
    let mut db = receiving(&disk);
    db.write(&bytes).expect("it is taken");
    let refused = db.finish().expect_err("it is of no entry");
    assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{refused}");
    assert!(disk.list(Path::new("/snap")).expect("a directory").is_empty(), "nothing is left");
}

#[test]
fn a_body_is_taken_while_it_fits_and_leaves_nothing_behind() {
    let disk = SimDisk::new(1);
    let total = 64 << 20;
    disk.set_capacity(Some(total));
    disk.hide_free_space();
    let mut db = receiving(&disk);
    let piece = vec![7; 256 << 10];
    let refused = loop {
        if let Err(refused) = db.write(&piece) {
            break refused;
        }
    };
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    assert_eq!(db.written, total);
    drop(db);
    assert_eq!(disk.used(), 0);
}

/// Returns a db at `index`, whose only member has that number as its id.
fn db_at(index: u64) -> Vec<u8> {
    let disk = SimDisk::new(1);
    let backend = open(&disk);
    let mut batch = Batch::new((Index(index), Term(1)));
    let member = Member { id: MemberId(index), ..Member::default() };
    batch.put(Bucket::Members, member.id.to_string(), member.to_json());
    backend.append(batch);
    backend.commit().expect("commits");
    disk.contents("/db").expect("it is there")
}

fn open(disk: &SimDisk) -> Backend {
    let disk = Arc::new(disk.clone());
    let options = OpenOptions::default();
    Backend::open(disk, Path::new("/db"), options, &mut |_, _, _| {}).expect("opens")
}

/// The committer makes a snapshot for another member while the apply thread installs one.
#[test]
fn a_snapshot_is_of_one_db_while_received_ones_are_installed() {
    let disk = SimDisk::new(1);
    let dbs = [db_at(1), db_at(2)];
    disk.install("/db", &dbs[0]);
    let backend = open(&disk);
    std::thread::scope(|scope| {
        let apply = scope.spawn(|| {
            for db in dbs.iter().cycle().take(5000) {
                disk.install("/received", db);
                backend.replace_db(Path::new("/received"), &mut |_, _, _| {}).expect("installs");
            }
        });
        while !apply.is_finished() {
            let CommittedState { snapshot, reader } = committed_state(&backend).expect("reads");
            let index = snapshot.index.0;
            assert_eq!(snapshot.conf_state.voters, [MemberId(index)], "members of another db");
            let row = reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX).expect("reads");
            assert_eq!(row.expect("an index"), index.to_be_bytes()[..], "rows of another db");
        }
    });
}
