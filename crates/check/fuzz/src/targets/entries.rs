//! Fuzzes the state machine with arbitrary log entries. No entry may cause a panic, and the
//! proposer, its peers and a restarted member must all reach the same state.
//!
//! Each entry is a flags byte (the entry kind, and whether a local client is waiting) followed by
//! length-prefixed data.

use mainstay_apply::{AppliedEntry, FatalApplyError};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::EntryKind;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

use crate::FuzzTarget;
use crate::input::{InputReader, write_length_prefixed};
use crate::outcome::OutcomeHasher;
use crate::test_member::{FuzzedMember, LEASE_ID, encode_request, put_request, setup_entries};

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "entries", seed_inputs, run_input };

/// Maximum number of entries in an input.
const ENTRIES_MAX: usize = 16;
/// Set in the flags byte if a client on this member is waiting for the entry's result.
const LOCAL_CLIENT_FLAG: u8 = 4;

fn wrap_op(op: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(op) }
}

/// Returns a transaction with every kind of operation, nested once.
pub(crate) fn sample_txn() -> pb::TxnRequest {
    let compare = pb::Compare {
        target: CompareTarget::Version as i32,
        key: "a".into(),
        target_union: Some(TargetUnion::Version(2)),
        ..Default::default()
    };
    let range = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "d".into(), range_end: "\0".into(), prev_kv: true };
    let put_ignoring_value =
        pb::PutRequest { ignore_value: true, value: "".into(), ..put_request("b", LEASE_ID) };
    let nested_txn = pb::TxnRequest {
        success: vec![
            wrap_op(Op::RequestPut(put_request("e", 0))),
            wrap_op(Op::RequestDeleteRange(delete)),
        ],
        ..Default::default()
    };

    pb::TxnRequest {
        compare: vec![compare],
        success: vec![
            wrap_op(Op::RequestRange(range.clone())),
            wrap_op(Op::RequestTxn(nested_txn)),
            wrap_op(Op::RequestPut(put_ignoring_value)),
        ],
        failure: vec![wrap_op(Op::RequestRange(range))],
    }
}

/// Returns one encoded request of each kind that the setup entries do not cover.
fn additional_requests() -> Vec<Vec<u8>> {
    let alarm = pb::AlarmRequest { action: 1, member_id: 7, alarm: 1 };
    let checkpoint = pb::LeaseCheckpoint { id: LEASE_ID, remaining_ttl: 5 };
    let attributes = mainstay_proto::membershippb::ClusterMemberAttrSetRequest {
        member_id: 7,
        ..Default::default()
    };

    vec![
        encode_request(2, |request| request.txn = Some(sample_txn())),
        encode_request(3, |request| request.alarm = Some(alarm)),
        encode_request(4, |request| {
            let checkpoints = vec![checkpoint];
            request.lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints });
        }),
        encode_request(5, |request| {
            request.lease_revoke = Some(pb::LeaseRevokeRequest { id: LEASE_ID })
        }),
        encode_request(6, |request| request.cluster_member_attr_set = Some(attributes)),
        encode_request(7, |request| {
            request.range = Some(pb::RangeRequest { key: "a".into(), ..Default::default() })
        }),
        encode_request(8, |request| request.auth_status = Some(pb::AuthStatusRequest {})),
        pb::Request {
            id: Some(9),
            method: Some("PUT".into()),
            path: Some("/0/members/7/attributes".into()),
            val: Some(r#"{"name":"x","clientURLs":["http://x"]}"#.into()),
            ..Default::default()
        }
        .encode_to_vec(),
    ]
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let mut combined_seed = Vec::new();
    for (kind, data) in setup_entries() {
        let mut seed = vec![LOCAL_CLIENT_FLAG | u8::from(kind == EntryKind::ConfChange)];
        write_length_prefixed(&mut seed, &data);
        seeds.push(seed);
    }

    for data in additional_requests() {
        let mut seed = vec![LOCAL_CLIENT_FLAG];
        write_length_prefixed(&mut seed, &data);
        combined_seed.extend_from_slice(&seed);
        seeds.push(seed);
    }
    seeds.push(combined_seed);
    seeds
}

fn run_input(input: &[u8]) -> u64 {
    let mut reader = InputReader::new(input);
    let mut member = FuzzedMember::new();
    let mut peer = FuzzedMember::new();
    let mut outcome = OutcomeHasher::default();

    for _ in 0..ENTRIES_MAX {
        if reader.is_empty() {
            break;
        }
        let flags = reader.read_u8();
        let data = reader.read_length_prefixed();
        let entry_kind = match flags % 4 {
            1 => EntryKind::ConfChange,
            2 => EntryKind::ConfChangeV2,
            _ => EntryKind::Normal,
        };

        let result = member.apply(entry_kind, data, flags & LOCAL_CLIENT_FLAG != 0);
        let peer_result = peer.apply(entry_kind, data, flags & LOCAL_CLIENT_FLAG == 0);
        assert_eq!(
            result.is_ok(),
            peer_result.is_ok(),
            "the entry stopped only one of the members"
        );
        hash_apply_result(&mut outcome, &result);
        if result.is_err() {
            break;
        }
    }

    let digest = member.digest();
    assert_eq!(digest, peer.digest(), "the proposer and its peer diverged");
    outcome.add_magnitude(member.read_all_keys().expect("the disk has no faults"));

    let restarted_member = member.restart();
    assert_eq!(digest, restarted_member.digest(), "the state changed across a restart");
    outcome.finish()
}

/// Hashes the response variant or error of an applied entry, and the size of its effects.
pub(crate) fn hash_apply_result(
    outcome: &mut OutcomeHasher,
    result: &Result<AppliedEntry, FatalApplyError>,
) {
    match result {
        Ok(applied_entry) => {
            match &applied_entry.outcome {
                Ok(response) => {
                    let debug_text = format!("{response:?}");
                    let variant_name = debug_text.split(['(', ' ']).next().unwrap_or("");
                    outcome.add_text(variant_name);
                }
                Err(error) => outcome.add_text(&error.to_string()),
            }
            outcome.add_magnitude(applied_entry.events().len());
            outcome.add_magnitude(applied_entry.lease_changes.len());
        }
        Err(stop_error) => outcome.add_text(&stop_error.reason.to_string()),
    }
}
