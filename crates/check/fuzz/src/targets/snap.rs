//! Fuzzes `.snap` files and the v2 store that they contain.
//!
//! The first byte selects what the rest is: 1 for a Raft snapshot, which gets a valid checksum, 2
//! for the v2 store's JSON, and anything else for a complete file.

use std::path::Path;

use bytes::Bytes;
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_membership::{Member, Membership, V2Snapshot};
use mainstay_proto::{Message as _, raftpb, snappb};
use mainstay_raft::{ConfState, Snapshot};
use mainstay_types::{Index, MemberId, Term, Version};
use mainstay_wal::snap::{list, load, load_newest, save};
use mainstay_wal::{SnapshotRecord, convert};

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "snap", seed_inputs, run_input };

const SNAP_DIR: &str = "/snap";

fn sample_membership() -> Membership {
    let mut membership = Membership::default();
    for id in [7, 9] {
        membership.apply(mainstay_membership::MembershipChange::Add(Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_urls: vec!["http://127.0.0.1:2380".into()],
            client_urls: vec!["http://127.0.0.1:2379".into()],
            ..Member::default()
        }));
    }

    membership.apply(mainstay_membership::MembershipChange::Remove(MemberId(9)));
    membership.set_version(Version::major_minor(3, 5));
    membership
}

fn sample_snapshot() -> Snapshot {
    let data = Bytes::from(sample_membership().to_v2_json());
    let conf_state = ConfState { voters: vec![MemberId(7)], ..ConfState::default() };
    Snapshot { data, index: Index(5), term: Term(2), conf_state }
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new(SNAP_DIR)).expect("the disk has no faults");
    let path =
        save(&disk, Path::new(SNAP_DIR), &sample_snapshot()).expect("the disk has no faults");
    let file = disk.contents(path).expect("the file exists");
    let raft_snapshot = convert::snapshot_to_pb(&sample_snapshot()).encode_to_vec();

    vec![
        [&[0], &file[..]].concat(),
        [&[1], &raft_snapshot[..]].concat(),
        [&[2], &sample_membership().to_v2_json()[..]].concat(),
    ]
}

fn run_input(input: &[u8]) -> u64 {
    let mut outcome = OutcomeHasher::default();
    let Some((mode, rest)) = input.split_first() else { return 0 };
    match mode {
        2 => check_v2_store(rest, &mut outcome),
        1 => {
            let metadata = raftpb::Snapshot::decode(rest)
                .ok()
                .and_then(|snapshot| snapshot.metadata)
                .unwrap_or_default();
            let term = metadata.term.unwrap_or(0);
            let index = metadata.index.unwrap_or(0);
            let data = Bytes::copy_from_slice(rest);
            let envelope =
                snappb::Snapshot { crc: Some(super::wal::crc32c(0, rest)), data: Some(data) };
            check_snap_file(&envelope.encode_to_vec(), term, index, &mut outcome);
        }
        _ => check_snap_file(rest, 2, 5, &mut outcome),
    }
    outcome.finish()
}

/// Loads `bytes` from a directory that also holds an older, valid snapshot. If `bytes` is
/// invalid, loading must fall back to the older one.
fn check_snap_file(bytes: &[u8], term: u64, index: u64, outcome: &mut OutcomeHasher) {
    let disk = SimDisk::new(1);
    let dir = Path::new(SNAP_DIR);
    disk.create_dir_all(dir).expect("the disk has no faults");
    let older_snapshot = Snapshot { index: Index(1), term: Term(1), ..sample_snapshot() };
    save(&disk, dir, &older_snapshot).expect("the disk has no faults");
    disk.install(format!("{SNAP_DIR}/{term:016x}-{index:016x}.snap"), bytes);

    for name in list(&disk, dir).expect("the disk has no faults") {
        match load(&disk, dir, name) {
            Ok(snapshot) => check_v2_store(&snapshot.data, outcome),
            Err(error) => outcome.add_text(&error.to_string()),
        }
    }

    let make_snapshot_record =
        |term, index| SnapshotRecord { index: Index(index), term: Term(term), conf_state: None };
    let snapshot_records = [make_snapshot_record(1, 1), make_snapshot_record(term, index)];
    let (newest_snapshot, damaged_files) =
        load_newest(&disk, dir, &snapshot_records).expect("the disk has no faults");
    outcome.add_magnitude(damaged_files.len());
    if (term, index) != (1, 1) {
        assert!(newest_snapshot.is_some(), "loading did not fall back to the older snapshot");
    }
}

/// Parses v2 store JSON. If it is accepted, the member IDs must survive a round trip.
fn check_v2_store(json: &[u8], outcome: &mut OutcomeHasher) {
    match V2Snapshot::parse(json) {
        Ok(v2_store) => {
            let round_trip_membership = V2Snapshot::parse(&v2_store.membership.to_v2_json())
                .expect("serialized membership can be parsed")
                .membership;
            let member_ids = |membership: &Membership| {
                membership.members().map(|member| member.id).collect::<Vec<_>>()
            };
            assert_eq!(member_ids(&round_trip_membership), member_ids(&v2_store.membership));
            outcome.add_magnitude(member_ids(&round_trip_membership).len());
        }
        Err(error) => outcome.add_text(&error.to_string()),
    }
}
