//! Fuzzes the loading of a database with arbitrary rows. The state machine must either reject the
//! database with an error, or load it and keep working.
//!
//! Each row is a byte that selects the bucket, followed by a length-prefixed key and value.

use std::path::Path;

use bytes::Bytes;
use mainstay_backend::Bucket;
use mainstay_bolt::{Bolt, BoltOptions, WriteBatch};
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::EntryKind;

use super::entries::{hash_apply_result, sample_txn};
use crate::FuzzTarget;
use crate::input::{InputReader, write_length_prefixed};
use crate::outcome::OutcomeHasher;
use crate::test_member::{DB_PATH, FuzzedMember, LEASE_ID, encode_request, put_request};

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "rows", seed_inputs, run_input };

const OPTIONS: BoltOptions = BoltOptions { page_size: 1024, no_sync: true };

fn seed_inputs() -> Vec<Vec<u8>> {
    let member = FuzzedMember::new().restart();
    let mut all_rows = Vec::new();
    let mut key_rows = Vec::new();
    for (bucket_index, bucket) in Bucket::ALL.into_iter().enumerate() {
        for (key, value) in
            member.state_machine.backend().read_bucket(bucket).expect("the disk has no faults")
        {
            let mut row = vec![bucket_index as u8];
            write_length_prefixed(&mut row, &key);
            write_length_prefixed(&mut row, &value);
            if bucket == Bucket::Key {
                key_rows.extend_from_slice(&row);
            }
            all_rows.extend_from_slice(&row);
        }
    }
    vec![all_rows, key_rows]
}

fn disk_with_rows(input: &[u8]) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new("/snap")).expect("the disk has no faults");
    let mut bolt =
        Bolt::open(&disk, Path::new(DB_PATH), OPTIONS).expect("a new database can be created");

    let mut batch = WriteBatch::new();
    let mut reader = InputReader::new(input);
    while !reader.is_empty() {
        let bucket = Bucket::ALL[usize::from(reader.read_u8()) % Bucket::ALL.len()];
        let key = reader.read_length_prefixed();
        let value = reader.read_length_prefixed();
        batch.create_bucket(bucket.name());
        if !key.is_empty() && key.len() < 1000 {
            let key = Bytes::copy_from_slice(key);
            let value = Bytes::copy_from_slice(value);
            batch.put(bucket.name(), key, value);
        }
    }

    bolt.commit(batch).expect("the disk has no faults");
    disk
}

/// Returns requests that exercise a database after it has been loaded.
fn probe_requests(revision: i64) -> Vec<Vec<u8>> {
    let delete_all =
        pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let compaction = pb::CompactionRequest { revision, ..Default::default() };
    let lease = pb::LeaseGrantRequest { id: 5, ttl: 9 };
    let checkpoints = vec![pb::LeaseCheckpoint { id: LEASE_ID, remaining_ttl: -1 }];

    vec![
        encode_request(1, |request| {
            request.put = Some(pb::PutRequest { prev_kv: true, ..put_request("a", 0) })
        }),
        encode_request(1, |request| request.lease_grant = Some(lease)),
        encode_request(1, |request| {
            request.lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints })
        }),
        encode_request(1, |request| request.put = Some(put_request("b", 5))),
        encode_request(1, |request| request.txn = Some(sample_txn())),
        encode_request(1, |request| {
            request.lease_revoke = Some(pb::LeaseRevokeRequest { id: LEASE_ID })
        }),
        encode_request(1, |request| request.compaction = Some(compaction)),
        encode_request(1, |request| request.delete_range = Some(delete_all)),
    ]
}

fn run_input(input: &[u8]) -> u64 {
    let disk = disk_with_rows(input);
    let mut outcome = OutcomeHasher::default();
    let mut member = match FuzzedMember::open(&disk) {
        Ok(member) => member,
        Err(error) => {
            outcome.add_text(&error.to_string());
            return outcome.finish();
        }
    };

    match member.read_all_keys() {
        Ok(key_count) => outcome.add_magnitude(key_count),
        Err(error) => outcome.add_text(&error.to_string()),
    }

    let revision = member.state_machine.view().revision();
    let (applied_index, _) = member.state_machine.last_applied();
    if applied_index.0 > u64::MAX / 2 {
        // Skip this input. No real log gets this long, so startup would reject the database when it
        // compares the applied index with the WAL.
        return outcome.finish();
    }

    for entry in probe_requests(revision) {
        let result = member.apply(EntryKind::Normal, &entry, true);
        hash_apply_result(&mut outcome, &result);
        if result.is_err() {
            break;
        }
    }
    outcome.finish()
}
