//! Tests with rows as etcd 3.5 writes them.

use std::path::Path;
use std::sync::Arc;

use mainstay_backend::{Batch, Bucket, OpenOptions, meta};
use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_membership::{Change, Member, Membership};
use mainstay_proto::Message as _;
use mainstay_raft::{Entry, EntryKind};
use mainstay_types::{Index, MemberId, Term, Version};

use crate::quota::Quota;
use crate::{Machine, Options};

fn member(id: u64, is_learner: bool) -> Member {
    let peer_urls = vec![format!("http://m{id}")];
    Member { id: MemberId(id), peer_urls, is_learner, ..Member::default() }
}

/// Returns a disk with a database file at entry 3. Member 1 is a voter, member 2 is still marked as
/// a learner, and member 3 was removed.
fn disk(storage_version: Option<&'static str>) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new("/snap")).unwrap();
    let machine = open(&disk);
    let mut batch = Batch::new((Index(3), Term(2)));
    for member in [member(1, false), member(2, true)] {
        batch.put(Bucket::Members, member.id.to_string(), member.to_json());
    }
    batch.put(Bucket::MembersRemoved, "3", "removed");
    batch.put(Bucket::Cluster, "clusterVersion", "3.5.0");
    if let Some(version) = storage_version {
        batch.put(Bucket::Meta, meta::STORAGE_VERSION, version);
    }
    machine.backend().append(batch);
    machine.backend().commit().unwrap();
    disk
}

fn open(disk: &SimDisk) -> Machine {
    open_with_learners(disk, 1)
}

fn open_with_learners(disk: &SimDisk, learners_max: usize) -> Machine {
    let options = Options {
        lease_ttl_min: 2,
        learners_max,
        quota: Quota::from_flag(0),
        persist_checkpoints: false,
        allow_auth: false,
    };
    let disk = Arc::new(disk.clone());
    Machine::open(disk, Path::new("/snap/db"), OpenOptions::default(), options).unwrap()
}

fn change(index: u64, change: &Change) -> Entry {
    let data = change.encode(9).encode_to_vec().into();
    Entry { term: Term(2), index: Index(index), kind: EntryKind::ConfChange, data }
}

fn log() -> Vec<Entry> {
    vec![
        change(2, &Change::Promote(MemberId(2))),
        // The change was refused when the entry was first applied, and must be refused again.
        change(3, &Change::Add(member(3, false))),
        // The entry is not yet applied.
        change(4, &Change::Remove(MemberId(1))),
    ]
}

/// Returns the membership in the `.snap` file at entry 1.
fn v2() -> Membership {
    let mut v2 = Membership::new([member(1, false), member(2, true), member(3, false)]);
    v2.apply(Change::Remove(MemberId(3)));
    v2
}

#[test]
fn a_promoted_member_votes_although_its_row_says_learner() {
    let disk = disk(None);
    let mut machine = open(&disk);
    assert_eq!(machine.conf_state().voters, [MemberId(1)]);
    let wrong = machine.adopt_v2_membership(v2(), &log()).unwrap();
    assert_eq!(wrong.into_iter().collect::<Vec<_>>(), [MemberId(2)]);
    assert_eq!(machine.conf_state().voters, [MemberId(1), MemberId(2)]);
    assert!(machine.membership().is_removed(MemberId(3)));
    assert_eq!(machine.membership().version(), Some(Version::major_minor(3, 5)));

    let applied = machine.apply(&log()[2], |_| false).unwrap();
    machine.backend().append(applied.batch.unwrap());
    machine.backend().commit().unwrap();
    drop(machine);
    let machine = open(&disk);
    assert_eq!(machine.conf_state().voters, [MemberId(2)], "its row is repaired");
    assert!(machine.conf_state().learners.is_empty());
}

#[test]
fn from_3_6_on_rows_are_believed() {
    let mut machine = open(&disk(Some("3.6.0")));
    let before = Arc::clone(machine.membership());
    assert!(machine.adopt_v2_membership(v2(), &log()).unwrap().is_empty());
    assert_eq!(*machine.membership(), before);
}

#[test]
fn without_a_v2_store_the_rows_stand() {
    let mut machine = open(&disk(None));
    let before = Arc::clone(machine.membership());
    assert!(machine.adopt_v2_membership(Membership::default(), &[]).unwrap().is_empty());
    assert_eq!(*machine.membership(), before);
}

#[test]
fn a_member_that_the_rows_lack_or_have_too_much_is_mended() {
    let disk = disk(None);
    let mut machine = open(&disk);
    let mut v2 = v2();
    v2.apply(Change::Add(member(4, false)));
    v2.apply(Change::Remove(MemberId(2)));
    assert_eq!(machine.adopt_v2_membership(v2.clone(), &[]).unwrap().len(), 2);
    let empty = Entry {
        kind: EntryKind::Normal,
        data: bytes::Bytes::new(),
        ..change(4, &Change::Remove(MemberId(9)))
    };
    let applied = machine.apply(&empty, |_| false).unwrap();
    machine.backend().append(applied.batch.unwrap());
    machine.backend().commit().unwrap();
    drop(machine);
    let machine = open(&disk);
    assert_eq!(
        machine.membership().members().collect::<Vec<_>>(),
        v2.members().collect::<Vec<_>>()
    );
    assert!(machine.membership().is_removed(MemberId(2)));
}

#[test]
fn rows_of_a_cluster_before_a_restore_are_deleted() {
    let disk = disk(None);
    let mut machine = open(&disk);
    machine.adopt_v2_membership(Membership::new([member(3, false)]), &[]).unwrap();
    let batch = machine.take_repair_batch().unwrap();
    machine.backend().append(batch);
    machine.backend().commit().unwrap();
    drop(machine);
    let machine = open(&disk);
    assert_eq!(machine.conf_state().voters, [MemberId(3)]);
    assert!(machine.conf_state().learners.is_empty());
    assert_eq!(machine.membership().removed().len(), 0, "the id 3 is in use again");
}

#[test]
fn another_limit_of_learners_changes_no_applied_result() {
    // The rows know the learners 2 and 3, so both were accepted. Learner 4 was refused.
    let log = [2, 3, 4].map(|id| change(id - 1, &Change::Add(member(id, true))));
    for learners_max in [1, 3] {
        let mut machine = open_with_learners(&disk(None), learners_max);
        machine.adopt_v2_membership(Membership::new([member(1, false)]), &log).unwrap();
        assert_eq!(machine.conf_state().learners, [MemberId(2), MemberId(3)]);
    }
}

#[test]
fn a_configuration_that_differs_from_the_members_is_corrected() {
    for (json, is_matching) in [
        (Some(r#"{"voters":[1],"learners":[2]}"#), true),
        (Some(r#"{"voters":[1,2]}"#), false),
        (Some(r#"{"voters":[1]}"#), false),
        (Some(r#"{"voters":[8,9]}"#), false),
        (None, false),
    ] {
        let machine = open(&disk(None));
        let mut batch = Batch::new(machine.applied());
        json.into_iter().for_each(|json| batch.put(Bucket::Meta, meta::CONF_STATE, json));
        machine.backend().append(batch);
        machine.backend().commit().unwrap();
        assert_eq!(machine.has_matching_conf_state().unwrap(), is_matching, "{json:?}");
        if let Some(batch) = machine.conf_state_repair().unwrap() {
            machine.backend().append(batch);
            machine.backend().commit().unwrap();
        }
        assert!(machine.has_matching_conf_state().unwrap(), "{json:?}");
    }
}
