//! Random changes to a data directory that no checksum reveals.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_backend::{Bucket, encode_revision, meta};
use mainstay_bolt::{Bolt, BoltOptions, WriteBatch};
use mainstay_env::{Disk as _, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::RuntimeOptions;
use mainstay_membership::{ClusterDowngrade, Member};
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState};
use mainstay_types::limits::{KEY_VERSION_MAX, REVISION_MAX};
use mainstay_types::{Index, MemberId, Revision, Term};
use mainstay_wal::{SnapshotRecord, Wal, WalError, snap};
use prost::encoding;

use super::{NAMES, pick};
use crate::cluster::harness::test_member;

/// Alters a few rows of the database, and sometimes the log.
pub(super) fn alter_files(disk: &SimDisk, options: &RuntimeOptions, rng: &mut SimRng) {
    disk.remove_file(&options.checksums_path()).expect("the pages have checksums");
    let mut bolt =
        Bolt::open(disk, &options.db_path(), BoltOptions::default()).expect("the database opens");
    for _ in 0..=rng.below(4) {
        let bucket = if rng.one_in(3) { Bucket::Key } else { pick(rng, &Bucket::ALL) };
        alter_bucket(&mut bolt, bucket, rng);
    }

    if rng.one_in(3)
        && let Err(error) = alter_log(disk, options, rng)
    {
        assert_matches!(error, WalError::Invalid(_));
    }
}

/// Returns a small number, or one at which arithmetic may overflow.
fn random_number(rng: &mut SimRng) -> i64 {
    match rng.below(3) {
        0 => rng.below(4) as i64,
        1 => rng.below(120) as i64,
        _ => pick(rng, &[-1, -2, i64::MIN, i64::MAX, REVISION_MAX, KEY_VERSION_MAX, 0xffff_ffff]),
    }
}

fn random_revision(rng: &mut SimRng) -> Bytes {
    let sub_revision = if rng.one_in(3) { random_number(rng) } else { 0 };
    encode_revision(Revision::new(random_number(rng), sub_revision), rng.one_in(3))
}

/// Returns a member that may or may not be in the cluster.
pub(super) fn random_member(rng: &mut SimRng) -> Member {
    let member = if rng.one_in(8) { Member::default() } else { test_member(rng.below(4) as usize) };
    Member { is_learner: rng.one_in(2), ..member }
}

fn alter_bucket(bolt: &mut Bolt, bucket: Bucket, rng: &mut SimRng) {
    let mut rows = Vec::new();
    let reader = bolt.reader().bucket(bucket.name()).expect("the file is readable");
    let mut add_row = |key: &[u8], value: &[u8]| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
    };
    reader.expect("the bucket exists").for_each_row(&mut add_row).expect("the file is readable");

    // Prefer the last rows, which hold the current values of keys.
    let first_row = if rng.one_in(2) { rows.len().saturating_sub(3) } else { 0 };
    let (key, value) = if rows.is_empty() || rng.one_in(4) {
        (random_key(bucket, rng), Bytes::new())
    } else {
        pick(rng, &rows[first_row..])
    };

    let mut batch = WriteBatch::new();
    match rng.below(10) {
        0 => {
            batch.delete_bucket(bucket.name());
            batch.create_bucket(bucket.name());
        }
        1 | 2 => batch.delete(bucket.name(), key),
        3 | 4 => batch.put(bucket.name(), random_key(bucket, rng), value),
        _ => batch.put(bucket.name(), key.clone(), alter_value(bucket, &key, &value, rng)),
    }
    bolt.commit(batch).expect("the rows are written");
}

fn random_key(bucket: Bucket, rng: &mut SimRng) -> Bytes {
    match bucket {
        Bucket::Key => random_revision(rng),
        Bucket::Meta => {
            pick(rng, &[meta::SCHEDULED_COMPACT_REV, meta::FINISHED_COMPACT_REV]).into()
        }
        Bucket::Lease => random_number(rng).to_be_bytes().to_vec().into(),
        Bucket::Alarm => append_field(&[], &[1, 2], &[3], rng),
        Bucket::Cluster => "downgrade".into(),
        Bucket::Members | Bucket::MembersRemoved => random_member(rng).id.to_string().into(),
        Bucket::Auth => "authEnabled".into(),
        Bucket::AuthUsers | Bucket::AuthRoles => pick(rng, &NAMES).into(),
    }
}

fn alter_value(bucket: Bucket, key: &[u8], value: &[u8], rng: &mut SimRng) -> Bytes {
    let version = pick(rng, &["0.0.0", "3.0.0", "3.5.0", "3.7.0", "2.18446744073709551615.0", ""]);
    match (bucket, key) {
        (Bucket::Key, _) => append_field(value, &[2, 3, 4, 6], &[1, 5, 9], rng),
        (Bucket::Lease, _) => append_field(value, &[1, 2, 3], &[9], rng),
        (Bucket::AuthUsers | Bucket::AuthRoles, _) => append_field(value, &[9], &[1, 2, 3], rng),
        (Bucket::Members, _) => random_member(rng).to_json().into(),
        (_, meta::SCHEDULED_COMPACT_REV | meta::FINISHED_COMPACT_REV) => random_revision(rng),
        (_, meta::STORAGE_VERSION | b"clusterVersion") => version.into(),
        (_, b"downgrade") => {
            ClusterDowngrade { target: version.into(), enabled: rng.one_in(2) }.to_json().into()
        }
        (_, b"authEnabled") => vec![1].into(),
        _ => random_number(rng).to_be_bytes().to_vec().into(),
    }
}

/// Appends one of the given fields to a protobuf message, which overrides an earlier value.
fn append_field(
    message: &[u8],
    integer_fields: &[u32],
    bytes_fields: &[u32],
    rng: &mut SimRng,
) -> Bytes {
    let mut message = message.to_vec();
    if rng.one_in(2) {
        encoding::int64::encode(pick(rng, integer_fields), &random_number(rng), &mut message);
    } else {
        let reversed_permission = "\x08\x02\x12\x01b\x1a\x01a";
        let value = Bytes::from(pick(rng, &["", "a", "root", reversed_permission]));
        encoding::bytes::encode(pick(rng, bytes_fields), &value, &mut message);
    }
    message.into()
}

/// Appends a hard state, an entry or a snapshot that need not fit the log or the database.
fn alter_log(disk: &SimDisk, options: &RuntimeOptions, rng: &mut SimRng) -> Result<(), WalError> {
    let start = mainstay_wal::valid_snapshots(disk, &options.wal_path())?.pop().unwrap_or_default();
    let (mut wal, replay) = Wal::open(Arc::new(disk.clone()), &options.wal_path(), &start)?;
    let hard_state = replay.hard_state;
    let term = if rng.one_in(2) { hard_state.term } else { Term(random_number(rng) as u64) };
    let index = match rng.below(5) {
        0 => Index(random_number(rng) as u64),
        1 => Index(wal.last_index().0 - rng.below(3)),
        _ => wal.last_index().next(),
    };
    let member = random_member(rng);

    match rng.below(4) {
        0 => {
            let commit = index.min(wal.last_index());
            wal.save(Some(&HardState { term, vote: member.id, commit }), &[], true)
        }
        1 => wal.save(None, &[Entry { term, index, ..Entry::default() }], true),
        2 => {
            use ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
            let kind = pick(rng, &[AddNode, AddLearnerNode, RemoveNode, UpdateNode]);
            let context = member.to_json().into();
            let data = ConfChange { id: 0, kind, node: member.id, context }.encode();
            wal.save(None, &[Entry { term, index, kind: EntryKind::ConfChange, data }], true)
        }
        _ => {
            let index = if rng.one_in(2) { index } else { hard_state.commit };
            let mut random_ids =
                || -> Vec<MemberId> { (0..rng.below(3)).map(|_| random_member(rng).id).collect() };
            let mut snapshot = mainstay_raft::Snapshot { index, term, ..Default::default() };
            snapshot.conf_state.voters = random_ids();
            snapshot.conf_state.voters_outgoing = random_ids();
            snapshot.conf_state.learners = random_ids();
            snap::save(disk, &options.snap_path(), &snapshot)?;
            let record = SnapshotRecord { index, term, conf_state: Some(snapshot.conf_state) };
            wal.save_received_snapshot(&record, None)
        }
    }
}
