//! Tests for recovering the membership from databases written by etcd 3.5.

use std::path::Path;
use std::sync::Arc;

use mainstay_backend::{BackendOptions, Batch, Bucket, meta};
use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_membership::{Member, Membership, MembershipChange};
use mainstay_proto::Message as _;
use mainstay_raft::{Entry, EntryKind};
use mainstay_types::{Index, MemberId, Term, Version};

use crate::quota::Quota;
use crate::{StateMachine, StateMachineOptions};

fn test_member(id: u64, is_learner: bool) -> Member {
    let peer_urls = vec![format!("http://m{id}")];
    Member { id: MemberId(id), peer_urls, is_learner, ..Member::default() }
}

/// Returns a disk with a database file at entry 3. Member 1 is a voter, member 2 is still marked as
/// a learner, and member 3 was removed.
fn disk_with_stale_rows(storage_version: Option<&'static str>) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new("/snap")).unwrap();
    let state_machine = open_state_machine(&disk);

    let mut batch = Batch::new((Index(3), Term(2)));
    for member in [test_member(1, false), test_member(2, true)] {
        batch.put(Bucket::Members, member.id.to_string(), member.to_json());
    }
    batch.put(Bucket::MembersRemoved, "3", "removed");
    batch.put(Bucket::Cluster, "clusterVersion", "3.5.0");
    if let Some(version) = storage_version {
        batch.put(Bucket::Meta, meta::STORAGE_VERSION, version);
    }

    state_machine.backend().append(batch);
    state_machine.backend().commit().unwrap();
    disk
}

fn open_state_machine(disk: &SimDisk) -> StateMachine {
    open_with_learner_limit(disk, 1)
}

fn open_with_learner_limit(disk: &SimDisk, learners_max: usize) -> StateMachine {
    let options = StateMachineOptions {
        lease_ttl_min: 2,
        learners_max,
        quota: Quota::from_flag(0),
        persist_lease_checkpoints: false,
        allow_auth: false,
    };
    let disk = Arc::new(disk.clone());
    StateMachine::open(disk, Path::new("/snap/db"), BackendOptions::default(), options).unwrap()
}

fn conf_change_entry(index: u64, change: &MembershipChange) -> Entry {
    let data = change.encode(9).encode_to_vec().into();
    Entry { term: Term(2), index: Index(index), kind: EntryKind::ConfChange, data }
}

fn entries_after_snapshot() -> Vec<Entry> {
    vec![
        conf_change_entry(2, &MembershipChange::Promote(MemberId(2))),
        // The change was rejected when the entry was first applied, and must be rejected again.
        conf_change_entry(3, &MembershipChange::Add(test_member(3, false))),
        // The entry is not yet applied.
        conf_change_entry(4, &MembershipChange::Remove(MemberId(1))),
    ]
}

/// Returns the membership in the `.snap` file at entry 1.
fn v2_membership() -> Membership {
    let mut membership =
        Membership::new([test_member(1, false), test_member(2, true), test_member(3, false)]);
    membership.apply(MembershipChange::Remove(MemberId(3)));
    membership
}

#[test]
fn v2_membership_overrides_stale_learner_row() {
    let disk = disk_with_stale_rows(None);
    let mut state_machine = open_state_machine(&disk);
    assert_eq!(state_machine.conf_state().voters, [MemberId(1)]);

    let stale_ids =
        state_machine.adopt_v2_membership(v2_membership(), &entries_after_snapshot()).unwrap();
    assert_eq!(stale_ids.into_iter().collect::<Vec<_>>(), [MemberId(2)]);
    assert_eq!(state_machine.conf_state().voters, [MemberId(1), MemberId(2)]);
    assert!(state_machine.membership().is_removed(MemberId(3)));
    assert_eq!(state_machine.membership().version(), Some(Version::major_minor(3, 5)));

    let result = state_machine.apply(&entries_after_snapshot()[2], |_| false).unwrap();
    state_machine.backend().append(result.batch.unwrap());
    state_machine.backend().commit().unwrap();
    drop(state_machine);

    let state_machine = open_state_machine(&disk);
    assert_eq!(
        state_machine.conf_state().voters,
        [MemberId(2)],
        "the row of member 2 was repaired"
    );
    assert!(state_machine.conf_state().learners.is_empty());
}

#[test]
fn member_rows_are_kept_without_v2_store() {
    let mut state_machine = open_state_machine(&disk_with_stale_rows(None));
    let stored_membership = Arc::clone(state_machine.membership());
    assert!(state_machine.adopt_v2_membership(Membership::default(), &[]).unwrap().is_empty());
    assert_eq!(*state_machine.membership(), stored_membership);
}

#[test]
fn adopting_v2_membership_repairs_missing_and_extra_member_rows() {
    let disk = disk_with_stale_rows(None);
    let mut state_machine = open_state_machine(&disk);
    let mut membership = v2_membership();
    membership.apply(MembershipChange::Add(test_member(4, false)));
    membership.apply(MembershipChange::Remove(MemberId(2)));
    assert_eq!(state_machine.adopt_v2_membership(membership.clone(), &[]).unwrap().len(), 2);

    let empty_entry = Entry {
        kind: EntryKind::Normal,
        data: bytes::Bytes::new(),
        ..conf_change_entry(4, &MembershipChange::Remove(MemberId(9)))
    };
    let result = state_machine.apply(&empty_entry, |_| false).unwrap();
    state_machine.backend().append(result.batch.unwrap());
    state_machine.backend().commit().unwrap();
    drop(state_machine);

    let state_machine = open_state_machine(&disk);
    assert_eq!(
        state_machine.membership().members().collect::<Vec<_>>(),
        membership.members().collect::<Vec<_>>()
    );
    assert!(state_machine.membership().is_removed(MemberId(2)));
}

#[test]
fn repair_batch_deletes_member_rows_from_before_restore() {
    let disk = disk_with_stale_rows(None);
    let mut state_machine = open_state_machine(&disk);
    state_machine.adopt_v2_membership(Membership::new([test_member(3, false)]), &[]).unwrap();
    let batch = state_machine.take_repair_batch().unwrap();
    state_machine.backend().append(batch);
    state_machine.backend().commit().unwrap();
    drop(state_machine);

    let state_machine = open_state_machine(&disk);
    assert_eq!(state_machine.conf_state().voters, [MemberId(3)]);
    assert!(state_machine.conf_state().learners.is_empty());
    assert_eq!(state_machine.membership().removed_ids().len(), 0, "ID 3 is in use again");
}

#[test]
fn changing_learner_limit_does_not_affect_replayed_learner_additions() {
    // Learners 2 and 3 have rows, so both were accepted. Learner 4 was rejected.
    let entries = [2, 3, 4]
        .map(|id| conf_change_entry(id - 1, &MembershipChange::Add(test_member(id, true))));
    for learners_max in [1, 3] {
        let mut state_machine = open_with_learner_limit(&disk_with_stale_rows(None), learners_max);
        state_machine
            .adopt_v2_membership(Membership::new([test_member(1, false)]), &entries)
            .unwrap();
        assert_eq!(state_machine.conf_state().learners, [MemberId(2), MemberId(3)]);
    }
}

#[test]
fn conf_state_row_is_repaired_if_it_differs_from_membership() {
    for (json, should_match) in [
        (Some(r#"{"voters":[1],"learners":[2]}"#), true),
        (Some(r#"{"voters":[1,2]}"#), false),
        (Some(r#"{"voters":[1]}"#), false),
        (Some(r#"{"voters":[8,9]}"#), false),
        (None, false),
    ] {
        let state_machine = open_state_machine(&disk_with_stale_rows(None));
        let mut batch = Batch::new(state_machine.last_applied());
        if let Some(json) = json {
            batch.put(Bucket::Meta, meta::CONF_STATE, json);
        }
        state_machine.backend().append(batch);
        state_machine.backend().commit().unwrap();
        assert_eq!(state_machine.has_matching_conf_state().unwrap(), should_match, "{json:?}");

        if let Some(batch) = state_machine.conf_state_repair_batch().unwrap() {
            state_machine.backend().append(batch);
            state_machine.backend().commit().unwrap();
        }
        assert!(state_machine.has_matching_conf_state().unwrap(), "{json:?}");
    }
}
