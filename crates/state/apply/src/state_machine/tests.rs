//! Tests of the state machine on a simulated disk: rows, outcomes, effects and restarts.

use std::assert_matches;
use std::path::Path;

use mainstay_backend::BackendOptions;
use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_lease::Lease;
use mainstay_membership::{Member, MembershipChange};
use mainstay_proto::{Message as _, etcdserverpb as pb, membershippb};
use mainstay_raft::{ConfChangeKind, EntryKind};
use mainstay_types::{LeaseId, Version};
use pb::alarm_request::AlarmAction;
use pb::request_op::Request as TxnOp;

use super::*;
use crate::{EntryFault, StateLoadError};

const MEMBER_ID: MemberId = MemberId(0x2e12_59d4_15f2_a040);

fn default_options() -> StateMachineOptions {
    StateMachineOptions {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(0),
        persist_lease_checkpoints: false,
        allow_auth: false,
    }
}

/// A state machine on a simulated disk.
struct StateMachineFixture {
    disk: SimDisk,
    state_machine: StateMachine,
    options: StateMachineOptions,
}

impl StateMachineFixture {
    fn new() -> StateMachineFixture {
        StateMachineFixture::with_options(default_options())
    }

    fn with_options(options: StateMachineOptions) -> StateMachineFixture {
        let disk = SimDisk::new(1);
        disk.create_dir_all(Path::new("/snap")).unwrap();
        let state_machine = StateMachineFixture::open(&disk, options).unwrap();
        StateMachineFixture { disk, state_machine, options }
    }

    fn open(disk: &SimDisk, options: StateMachineOptions) -> Result<StateMachine, StateLoadError> {
        let disk = Arc::new(disk.clone());
        StateMachine::open(disk, Path::new("/snap/db"), BackendOptions::default(), options)
    }

    fn next_entry(&self, kind: EntryKind, data: Vec<u8>) -> Entry {
        Entry {
            term: Term(2),
            index: self.state_machine.last_applied().0.next(),
            kind,
            data: data.into(),
        }
    }

    fn apply_entry(&mut self, kind: EntryKind, data: Vec<u8>) -> AppliedEntry {
        let entry = self.next_entry(kind, data);
        let result = self.state_machine.apply(&entry, |_| true).unwrap();
        let batch = result.batch.clone().expect("a new entry has a batch");
        assert_eq!(batch.log_position(), (entry.index, entry.term));
        self.state_machine.backend().append(batch);
        result
    }

    fn apply_request(&mut self, request: pb::InternalRaftRequest) -> AppliedEntry {
        self.apply_entry(
            EntryKind::Normal,
            pb::InternalRaftRequest { id: 9, ..request }.encode_to_vec(),
        )
    }

    fn put_key(&mut self, key: &'static str, lease: i64) -> Result<ApplyReply, ApplyError> {
        let put =
            pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() };
        self.apply_request(pb::InternalRaftRequest { put: Some(put), ..Default::default() }).outcome
    }

    fn grant_lease(&mut self, id: i64, ttl: i64) -> AppliedEntry {
        let lease_grant = Some(pb::LeaseGrantRequest { id, ttl });
        self.apply_request(pb::InternalRaftRequest { lease_grant, ..Default::default() })
    }

    fn revoke_lease(&mut self, id: i64) -> AppliedEntry {
        let lease_revoke = Some(pb::LeaseRevokeRequest { id });
        self.apply_request(pb::InternalRaftRequest { lease_revoke, ..Default::default() })
    }

    fn apply_alarm(&mut self, action: AlarmAction, alarm: pb::AlarmType) -> AppliedEntry {
        let alarm =
            Some(pb::AlarmRequest { action: action as i32, member_id: 7, alarm: alarm as i32 });
        self.apply_request(pb::InternalRaftRequest { alarm, ..Default::default() })
    }

    fn apply_membership_change(&mut self, change: &MembershipChange) -> AppliedEntry {
        self.apply_entry(EntryKind::ConfChange, change.encode(9).encode_to_vec())
    }

    /// Commits the rows and reopens the state machine on a copy of the database file.
    fn restart(&mut self) {
        self.state_machine.backend().commit().unwrap();
        let new_disk = SimDisk::new(2);
        new_disk.create_dir_all(Path::new("/snap")).unwrap();
        new_disk.install("/snap/db", &self.disk.contents("/snap/db").unwrap());
        self.state_machine = StateMachineFixture::open(&new_disk, self.options).unwrap();
        self.disk = new_disk;
    }
}

fn header_revision(reply: &Result<ApplyReply, ApplyError>) -> i64 {
    let header = match reply.as_ref().unwrap() {
        ApplyReply::Put(response) => response.header,
        ApplyReply::LeaseGrant(response) => response.header,
        ApplyReply::LeaseRevoke(response) => response.header,
        ApplyReply::Compaction(response) => response.header,
        other => panic!("{other:?}"),
    };
    header.unwrap().revision
}

fn test_member(id: u64, is_learner: bool) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://m{id}")],
        is_learner,
        ..Member::default()
    }
}

#[test]
fn applied_index_advances_for_every_entry_and_survives_restart() {
    let mut fixture = StateMachineFixture::new();
    assert!(fixture.apply_entry(EntryKind::Normal, Vec::new()).effects.is_empty_entry);
    assert_eq!(header_revision(&fixture.put_key("a", 0)), 2);
    assert_eq!(fixture.put_key("b", 77), Err(ApplyError::LeaseNotFound));
    assert_eq!(fixture.state_machine.last_applied(), (Index(3), Term(2)));

    fixture.restart();
    assert_eq!(fixture.state_machine.last_applied(), (Index(3), Term(2)));
    assert_eq!(fixture.state_machine.view().revision(), 2);

    let replayed_entry =
        Entry { index: Index(2), ..fixture.next_entry(EntryKind::Normal, vec![0xff]) };
    assert!(
        fixture.state_machine.apply(&replayed_entry, |_| true).is_err(),
        "old entries are decoded"
    );
    let replayed_entry =
        Entry { index: Index(2), ..fixture.next_entry(EntryKind::Normal, Vec::new()) };
    assert!(fixture.state_machine.apply(&replayed_entry, |_| true).unwrap().batch.is_none());
    assert_eq!(header_revision(&fixture.put_key("a", 0)), 3);
}

#[test]
#[should_panic(expected = "only entries in the loaded database may be skipped")]
fn applying_entry_twice_panics() {
    let mut fixture = StateMachineFixture::new();
    let entry = fixture.next_entry(EntryKind::Normal, Vec::new());
    fixture.apply_entry(EntryKind::Normal, Vec::new());
    let _ = fixture.state_machine.apply(&entry, |_| true);
}

#[test]
#[should_panic(expected = "entries must be applied one by one")]
fn applying_entry_after_gap_panics() {
    let mut fixture = StateMachineFixture::new();
    let entry = Entry { index: Index(2), ..fixture.next_entry(EntryKind::Normal, Vec::new()) };
    let _ = fixture.state_machine.apply(&entry, |_| true);
}

#[test]
fn lease_revoke_deletes_keys_in_sorted_order_in_one_revision() {
    let mut fixture = StateMachineFixture::new();
    let lease_changes = fixture.grant_lease(5, 1).lease_changes;
    assert_eq!(
        lease_changes,
        [LeaseChange::Granted(Lease { id: LeaseId(5), ttl: 2, remaining_ttl: 0 })]
    );
    for key in ["c", "a", "b", "x"] {
        fixture.put_key(key, 5).unwrap();
    }
    fixture.put_key("x", 0).unwrap();
    fixture.restart();
    assert_eq!(fixture.state_machine.leases().keys(LeaseId(5)).count(), 3);

    let revoke_result = fixture.revoke_lease(5);
    assert_eq!(header_revision(&revoke_result.outcome), 7);
    let keys: Vec<_> = revoke_result.events().map(|event| event.key).collect();
    assert_eq!(keys, ["a", "b", "c"]);
    assert!(revoke_result.events().all(|event| event.deleted && event.revision.main == 7));
    assert_eq!(revoke_result.lease_changes, [LeaseChange::Revoked(LeaseId(5))]);
    assert_eq!(fixture.revoke_lease(5).outcome, Err(ApplyError::LeaseNotFound));

    fixture.restart();
    assert!(fixture.state_machine.leases().is_empty());
    assert_eq!(fixture.state_machine.view().len(), 1);
}

#[test]
fn delete_detaches_key_from_lease() {
    let mut fixture = StateMachineFixture::new();
    fixture.grant_lease(5, 60).outcome.unwrap();
    fixture.put_key("a", 5).unwrap();
    fixture.put_key("b", 5).unwrap();

    let delete_range = Some(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() });
    fixture
        .apply_request(pb::InternalRaftRequest { delete_range, ..Default::default() })
        .outcome
        .unwrap();
    let attached_keys =
        |fixture: &StateMachineFixture| fixture.state_machine.leases().copy_keys(LeaseId(5));
    assert_eq!(attached_keys(&fixture), ["b"]);
    fixture.restart();
    assert_eq!(attached_keys(&fixture), ["b"]);
}

#[test]
fn state_machine_and_applied_entry_are_send() {
    fn assert_send<T: Send>() {}
    assert_send::<StateMachine>();
    assert_send::<AppliedEntry>();
}

#[test]
fn lease_checkpoints_are_persisted_since_cluster_version_3_6() {
    for (version, persisted_ttl_secs) in [("3.5.0", 0), ("3.6.0", 40)] {
        let mut fixture = StateMachineFixture::new();
        let version_request = membershippb::ClusterVersionSetRequest { ver: version.into() };
        fixture.apply_request(pb::InternalRaftRequest {
            cluster_version_set: Some(version_request),
            ..Default::default()
        });
        fixture.grant_lease(5, 100);

        let checkpoints = vec![pb::LeaseCheckpoint { id: 5, remaining_ttl: 40 }];
        let lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints });
        let result = fixture
            .apply_request(pb::InternalRaftRequest { lease_checkpoint, ..Default::default() });
        assert_eq!(result.lease_changes, [LeaseChange::Checkpointed(LeaseId(5), 40)]);
        assert_eq!(fixture.state_machine.leases().lease(LeaseId(5)).unwrap().remaining_ttl, 40);

        fixture.restart();
        assert_eq!(
            fixture.state_machine.leases().lease(LeaseId(5)).unwrap().remaining_ttl,
            persisted_ttl_secs
        );
        assert_eq!(fixture.state_machine.membership().version(), version.parse().ok());
    }
}

#[test]
fn nospace_and_corrupt_alarms_reject_same_requests_as_etcd() {
    let mut fixture = StateMachineFixture::new();
    fixture.grant_lease(5, 60).outcome.unwrap();
    fixture.put_key("a", 5).unwrap();

    let activate_result = fixture.apply_alarm(AlarmAction::Activate, pb::AlarmType::Nospace);
    assert!(activate_result.effects.alarms_changed);
    assert!(
        !fixture.apply_alarm(AlarmAction::Activate, pb::AlarmType::Nospace).effects.alarms_changed,
        "the alarm is already active"
    );
    fixture.restart();
    assert_eq!(fixture.put_key("a", 0), Err(ApplyError::NoSpace));
    assert_eq!(fixture.grant_lease(6, 60).outcome, Err(ApplyError::NoSpace));
    let delete = pb::DeleteRangeRequest { key: "x".into(), ..Default::default() };
    let delete_range = Some(delete.clone());
    let result =
        fixture.apply_request(pb::InternalRaftRequest { delete_range, ..Default::default() });
    assert!(result.outcome.is_ok());

    fixture.apply_alarm(AlarmAction::Activate, pb::AlarmType::Corrupt);
    let delete_range = Some(delete);
    let result =
        fixture.apply_request(pb::InternalRaftRequest { delete_range, ..Default::default() });
    assert_eq!(result.outcome, Err(ApplyError::Corrupt));
    assert_eq!(
        fixture.put_key("a", 0),
        Err(ApplyError::Corrupt),
        "CORRUPT takes precedence over NOSPACE"
    );
    assert_eq!(fixture.revoke_lease(5).outcome, Err(ApplyError::Corrupt));

    fixture.apply_alarm(AlarmAction::Deactivate, pb::AlarmType::Corrupt);
    assert!(fixture.revoke_lease(5).outcome.is_ok(), "revoking frees space");
    fixture.apply_alarm(AlarmAction::Deactivate, pb::AlarmType::Nospace);
    assert!(fixture.put_key("a", 0).is_ok());
    let Ok(ApplyReply::Alarm(response)) =
        fixture.apply_alarm(AlarmAction::Get, pb::AlarmType::None).outcome
    else {
        panic!("unexpected response type")
    };
    assert!(response.alarms.is_empty());
}

#[test]
fn put_over_quota_is_executed_but_returns_no_space() {
    let mut fixture = StateMachineFixture::with_options(StateMachineOptions {
        quota: Quota::from_flag(1),
        ..default_options()
    });
    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    let result =
        fixture.apply_request(pb::InternalRaftRequest { put: Some(put), ..Default::default() });
    assert_eq!(result.outcome, Err(ApplyError::NoSpace));
    assert!(result.effects.raise_nospace);
    assert_eq!(result.events().len(), 1);
    assert_eq!(fixture.state_machine.view().revision(), 2);

    fixture.apply_alarm(AlarmAction::Activate, pb::AlarmType::Nospace);
    let second_outcome = fixture.put_key("a", 0);
    assert_eq!(second_outcome, Err(ApplyError::NoSpace));
    assert_eq!(fixture.state_machine.view().revision(), 2, "the alarm prevents the second write");
}

#[test]
fn compaction_revision_is_validated_and_survives_restart() {
    let mut fixture = StateMachineFixture::new();
    for _ in 0..5 {
        fixture.put_key("a", 0).unwrap();
    }

    let mut compact_at = |revision| {
        let compaction = Some(pb::CompactionRequest { revision, physical: true });
        fixture.apply_request(pb::InternalRaftRequest { compaction, ..Default::default() })
    };
    assert_eq!(compact_at(99).outcome, Err(ApplyError::FutureRevision));
    let result = compact_at(4);
    assert_eq!(
        result.effects.compaction,
        Some(crate::AppliedCompaction { revision: 4, physical: true })
    );
    assert_eq!(compact_at(4).outcome, Err(ApplyError::Compacted));

    let mut is_finished = false;
    while let Some((batch, step)) = fixture.state_machine.run_compaction_step(10) {
        fixture.state_machine.backend().append(batch);
        is_finished = step.is_finished;
    }
    assert!(is_finished && !fixture.state_machine.is_compacting());

    fixture.restart();
    assert_eq!(fixture.state_machine.view().compact_revision(), 4);
}

#[test]
fn conf_change_updates_member_rows_and_conf_state() {
    let mut fixture = StateMachineFixture::new();
    let result = fixture.apply_membership_change(&MembershipChange::Add(test_member(1, false)));
    let effect = result.effects.conf_change.unwrap();
    assert_eq!(effect.raft_change.node, MemberId(1));
    assert_eq!(effect.conf_state.unwrap().voters, [MemberId(1)]);

    fixture.apply_membership_change(&MembershipChange::Add(test_member(2, true)));
    let rejected_add =
        fixture.apply_membership_change(&MembershipChange::Add(test_member(3, true)));
    assert_eq!(
        rejected_add.outcome,
        Err(ApplyError::Membership(MembershipChangeError::TooManyLearners))
    );
    let effect = rejected_add.effects.conf_change.unwrap();
    assert_eq!(
        (effect.raft_change.node, effect.raft_change.kind),
        (MemberId::NONE, ConfChangeKind::AddLearnerNode)
    );
    assert_eq!(effect.conf_state, None);

    fixture.state_machine.backend().commit().unwrap();
    let json = fixture.state_machine.backend().meta().unwrap().conf_state.unwrap();
    assert_eq!(json, &br#"{"voters":[1],"learners":[2],"auto_leave":false}"#[..]);

    fixture.apply_membership_change(&MembershipChange::Promote(MemberId(2)));
    let remove_result = fixture.apply_membership_change(&MembershipChange::Remove(MemberId(1)));
    assert_eq!(
        remove_result.effects.conf_change.unwrap().outcome,
        Ok(MemberChange::Removed(MemberId(1)))
    );

    fixture.restart();
    assert_eq!(fixture.state_machine.conf_state().voters, [MemberId(2)]);
    assert!(fixture.state_machine.membership().is_removed(MemberId(1)));
    let add_after_removal =
        fixture.apply_membership_change(&MembershipChange::Add(test_member(1, false)));
    assert_eq!(
        add_after_removal.outcome,
        Err(ApplyError::Membership(MembershipChangeError::IdRemoved))
    );
}

#[test]
fn member_attributes_cluster_version_and_downgrade_survive_restart() {
    let mut fixture = StateMachineFixture::new();
    fixture.apply_membership_change(&MembershipChange::Add(Member {
        id: MEMBER_ID,
        ..test_member(1, false)
    }));
    let attributes = membershippb::Attributes { name: "n1".into(), client_urls: vec!["c".into()] };
    let attributes_request = membershippb::ClusterMemberAttrSetRequest {
        member_id: MEMBER_ID.0,
        member_attributes: Some(attributes),
    };
    let request = pb::InternalRaftRequest {
        cluster_member_attr_set: Some(attributes_request.clone()),
        ..Default::default()
    };
    assert!(fixture.apply_request(request).effects.membership_changed);

    let mut set_version = |version: &str| {
        let version_request = membershippb::ClusterVersionSetRequest { ver: version.into() };
        let request = pb::InternalRaftRequest {
            cluster_version_set: Some(version_request),
            ..Default::default()
        };
        fixture.apply_request(request).effects
    };
    assert!(!set_version("3.7.0").needs_snapshot);
    assert!(set_version("3.6.0").needs_snapshot, "a downgrade needs a snapshot");

    let downgrade_info_set =
        Some(membershippb::DowngradeInfoSetRequest { enabled: true, ver: "3.5.0".into() });
    fixture.apply_request(pb::InternalRaftRequest { downgrade_info_set, ..Default::default() });

    fixture.restart();
    let membership = fixture.state_machine.membership();
    assert_eq!(membership.member(MEMBER_ID).unwrap().name, "n1");
    assert_eq!(membership.version(), Some(Version::major_minor(3, 6)));
    assert_eq!(membership.downgrade().target, "3.5.0");
    let json = String::from_utf8(fixture.state_machine.snapshot_v2_json()).unwrap();
    assert!(json.contains("/0/members/2e1259d415f2a040/attributes") && json.contains("3.6.0"));
}

#[test]
fn unsupported_cluster_version_and_unknown_member_are_fatal() {
    let mut fixture = StateMachineFixture::new();
    let apply_expecting_fault = |fixture: &mut StateMachineFixture,
                                 request: pb::InternalRaftRequest| {
        let entry = fixture.next_entry(EntryKind::Normal, request.encode_to_vec());
        fixture.state_machine.apply(&entry, |_| true).unwrap_err().reason
    };

    let version_request = membershippb::ClusterVersionSetRequest { ver: "3.8.0".into() };
    let upgrade_request = pb::InternalRaftRequest {
        cluster_version_set: Some(version_request),
        ..Default::default()
    };
    assert!(matches!(
        apply_expecting_fault(&mut fixture, upgrade_request),
        EntryFault::InvalidDowngrade { .. }
    ));

    let unknown_member_request =
        membershippb::ClusterMemberAttrSetRequest { member_id: 4, ..Default::default() };
    let request = pb::InternalRaftRequest {
        cluster_member_attr_set: Some(unknown_member_request),
        ..Default::default()
    };
    assert_matches!(apply_expecting_fault(&mut fixture, request), EntryFault::Attributes(_));

    assert_eq!(fixture.state_machine.last_applied().0, Index(0));
    let status_request =
        pb::InternalRaftRequest { auth_status: Some(Default::default()), ..Default::default() };
    assert_matches!(fixture.apply_request(status_request).outcome, Ok(ApplyReply::AuthStatus(_)));
}

#[test]
fn open_rejects_enabled_auth_newer_versions_and_malformed_rows() {
    for (bucket, key, value, expected_message) in [
        (Bucket::Auth, "authEnabled", &b"\x01"[..], "authentication is enabled"),
        (Bucket::Cluster, "clusterVersion", b"3.8.0", "cluster version is 3.8.0"),
        (Bucket::Meta, "storageVersion", b"3.8.0", "storage version is 3.8.0"),
        (Bucket::Members, "zz", b"{}", "\"zz\""),
        (Bucket::Alarm, "\u{8}", b"", "alarm"),
        (Bucket::Lease, "k", b"\xff", "lease"),
    ] {
        let fixture = StateMachineFixture::new();
        let mut batch = Batch::new((Index(1), Term(1)));
        batch.put(bucket, key.as_bytes(), value);
        fixture.state_machine.backend().append(batch);
        fixture.state_machine.backend().commit().unwrap();

        let new_disk = SimDisk::new(2);
        new_disk.create_dir_all(Path::new("/snap")).unwrap();
        new_disk.install("/snap/db", &fixture.disk.contents("/snap/db").unwrap());
        let Err(error) = StateMachineFixture::open(&new_disk, default_options()) else {
            panic!("{expected_message}")
        };
        assert!(error.to_string().contains(expected_message), "{error}");
    }
}

#[test]
fn txn_rows_and_events_match_on_proposer_and_other_members() {
    let mut proposer = StateMachineFixture::new();
    let mut peer = StateMachineFixture::new();
    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let put = pb::PutRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let wrap_op = |request| pb::RequestOp { request: Some(request) };
    let success = vec![wrap_op(TxnOp::RequestRange(range)), wrap_op(TxnOp::RequestPut(put))];
    let txn = Some(pb::TxnRequest { success, ..Default::default() });
    let request = pb::InternalRaftRequest { id: 3, txn, ..Default::default() };

    for _ in 0..3 {
        let entry = proposer.next_entry(EntryKind::Normal, request.encode_to_vec());
        let proposer_result = proposer.state_machine.apply(&entry, |_| true).unwrap();
        let peer_result = peer.state_machine.apply(&entry, |_| false).unwrap();
        assert_eq!(proposer_result.batch, peer_result.batch);
        proposer.state_machine.backend().append(proposer_result.batch.unwrap());
        peer.state_machine.backend().append(peer_result.batch.unwrap());
    }

    let hash_keys =
        |fixture: &StateMachineFixture| fixture.state_machine.view().hash_kv(0).unwrap();
    assert_eq!(hash_keys(&proposer), hash_keys(&peer));
}
