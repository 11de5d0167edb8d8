//! Fuzzes client requests. Each is decoded and validated as in the server, then applied if valid.
//! No valid request may stop a member.
//!
//! The first byte selects the type of the request.

use bytes::Bytes;
use mainstay_apply::{check, classify, quota};
use mainstay_proto::{Message, etcdserverpb as pb};
use mainstay_raft::EntryKind;
use mainstay_types::limits::TXN_OPS_DEFAULT;

use super::entries::{hash_apply_result, sample_txn};
use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;
use crate::test_member::{FuzzedMember, LEASE_ID, encode_request, put_request};

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "requests", seed_inputs, run_input };

const REQUEST_TYPE_COUNT: u8 = 10;

fn seed_inputs() -> Vec<Vec<u8>> {
    let range = pb::RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        limit: 3,
        revision: 6,
        sort_order: 1,
        sort_target: 2,
        min_mod_revision: 1,
        max_create_revision: 9,
        ..Default::default()
    };
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: true };
    let compaction = pb::CompactionRequest { revision: 7, physical: true };

    let mut deeply_nested_txn = sample_txn();
    for _ in 0..40 {
        let op = pb::request_op::Request::RequestTxn(deeply_nested_txn);
        let success = vec![pb::RequestOp { request: Some(op) }];
        deeply_nested_txn = pb::TxnRequest { success, ..Default::default() };
    }

    let watch = pb::WatchCreateRequest { key: "a".into(), start_revision: 3, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(watch));

    vec![
        make_seed(0, &range),
        make_seed(1, &pb::PutRequest { prev_kv: true, ..put_request("a", LEASE_ID) }),
        make_seed(2, &delete),
        make_seed(3, &sample_txn()),
        make_seed(3, &deeply_nested_txn),
        make_seed(4, &compaction),
        make_seed(5, &pb::LeaseGrantRequest { ttl: 10, id: 3 }),
        make_seed(6, &pb::LeaseRevokeRequest { id: LEASE_ID }),
        make_seed(7, &pb::AlarmRequest { action: 1, member_id: 7, alarm: 2 }),
        make_seed(8, &pb::WatchRequest { request_union }),
        make_seed(9, &pb::LeaseTimeToLiveRequest { id: LEASE_ID, keys: true }),
    ]
}

fn make_seed(request_type: u8, message: &impl Message) -> Vec<u8> {
    [&[request_type], &message.encode_to_vec()[..]].concat()
}

fn run_input(input: &[u8]) -> u64 {
    let Some((request_type, rest)) = input.split_first() else { return 0 };
    let request_type = request_type % REQUEST_TYPE_COUNT;
    let bytes = Bytes::copy_from_slice(rest);
    let mut outcome = OutcomeHasher::default();
    outcome.add(u64::from(request_type));

    let mut member = FuzzedMember::new();
    // Empty data means that the request does not go through the log.
    let entry_data = match request_type {
        0 => handle_range(&member, bytes, &mut outcome),
        3 => handle_txn(&member, bytes, &mut outcome),
        8 => decode_request::<pb::WatchRequest>(bytes).map(|_| Vec::new()),
        9 => decode_request::<pb::LeaseTimeToLiveRequest>(bytes).map(|_| Vec::new()),
        _ => encode_proposal(request_type, bytes),
    };

    match entry_data {
        Err(error) => outcome.add_text(&error.to_string()),
        Ok(entry_data) if entry_data.is_empty() => {}
        Ok(entry_data) => {
            let result = member.apply(EntryKind::Normal, &entry_data, true);
            hash_apply_result(&mut outcome, &result);
            let applied_entry = result.expect("no client request can stop a member");
            // An error here is just returned to the client.
            if let Err(error) = applied_entry.outcome {
                outcome.add_text(&error.to_string());
            }
            outcome.add_magnitude(member.read_all_keys().expect("the disk has no faults"));
        }
    }
    outcome.finish()
}

fn decode_request<M: Message + Default>(bytes: Bytes) -> anyhow::Result<M> {
    Ok(M::decode(bytes)?)
}

fn handle_range(
    member: &FuzzedMember,
    bytes: Bytes,
    outcome: &mut OutcomeHasher,
) -> anyhow::Result<Vec<u8>> {
    let request: pb::RangeRequest = decode_request(bytes)?;
    check::validate_range(&request)?;
    match member.state_machine.view().range(&request) {
        Ok(response) => outcome.add_magnitude(response.kvs.len()),
        Err(error) => outcome.add_text(&error.to_string()),
    }
    Ok(Vec::new())
}

fn handle_txn(
    member: &FuzzedMember,
    bytes: Bytes,
    outcome: &mut OutcomeHasher,
) -> anyhow::Result<Vec<u8>> {
    let request: pb::TxnRequest = decode_request(bytes)?;
    outcome.add_magnitude(quota::txn_cost_bytes(&request) as usize);
    check::validate_txn(&request, TXN_OPS_DEFAULT)?;

    if classify::is_read_only(&request) {
        match classify::execute_read_only_txn(member.state_machine.view(), &request) {
            Ok((response, _)) => outcome.add_magnitude(response.responses.len()),
            Err(error) => outcome.add_text(&error.to_string()),
        }
    }
    Ok(encode_request(1, |proposal| proposal.txn = Some(request)))
}

fn encode_proposal(request_type: u8, bytes: Bytes) -> anyhow::Result<Vec<u8>> {
    Ok(match request_type {
        1 => {
            let request: pb::PutRequest = decode_request(bytes)?;
            check::validate_put(&request)?;
            encode_request(1, |proposal| proposal.put = Some(request))
        }
        2 => {
            let request: pb::DeleteRangeRequest = decode_request(bytes)?;
            check::validate_delete_range(&request)?;
            encode_request(1, |proposal| proposal.delete_range = Some(request))
        }
        4 => {
            let request = decode_request(bytes)?;
            encode_request(1, |proposal| proposal.compaction = Some(request))
        }
        5 => {
            let request = decode_request(bytes)?;
            encode_request(1, |proposal| proposal.lease_grant = Some(request))
        }
        6 => {
            let request = decode_request(bytes)?;
            encode_request(1, |proposal| proposal.lease_revoke = Some(request))
        }
        _ => {
            let request = decode_request(bytes)?;
            encode_request(1, |proposal| proposal.alarm = Some(request))
        }
    })
}
