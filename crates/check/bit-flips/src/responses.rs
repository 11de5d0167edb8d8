//! Reads a member's entire state and reduces it to digests that can be compared.

use bytes::Bytes;
use mainstay_apply::StateMachine;
use mainstay_backend::{BackendError, Bucket};
use mainstay_mvcc::MvccError;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{Revision, crc32c, crc32c_append};

/// Number of historical revisions to read in addition to the current one.
const OLD_REVISIONS: i64 = 6;

/// The results of a series of reads, each as a label and a digest of the response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseDigests(Vec<(String, u64)>);

impl ResponseDigests {
    pub(crate) fn add(&mut self, label: impl Into<String>, digest: u64) {
        self.0.push((label.into(), digest));
    }

    /// Returns a comma-separated list of the reads whose responses differ from `expected`.
    #[must_use]
    pub fn describe_differences(&self, expected: &ResponseDigests) -> String {
        let mut differences = Vec::new();
        for ((label, digest), (expected_label, expected_digest)) in self.0.iter().zip(&expected.0) {
            if label != expected_label || digest != expected_digest {
                differences.push(format!("{label} {digest:x} instead of {expected_digest:x}"));
            }
        }

        if self.0.len() != expected.0.len() {
            differences.push(format!("{} responses instead of {}", self.0.len(), expected.0.len()));
        }
        differences.join(", ")
    }
}

/// A CRC-32C over a sequence of byte strings. Each length is hashed too, so boundaries matter.
#[derive(Default)]
struct Digest(u32);

impl Digest {
    fn add(&mut self, bytes: &[u8]) {
        self.0 = crc32c_append(self.0, &(bytes.len() as u64).to_le_bytes());
        self.0 = crc32c_append(self.0, bytes);
    }

    fn add_i64(&mut self, value: i64) {
        self.add(&value.to_le_bytes());
    }

    fn value(&self) -> u64 {
        u64::from(self.0)
    }
}

/// The error message of a failed read.
#[derive(Debug)]
pub struct StateReadError(pub String);

impl From<MvccError> for StateReadError {
    fn from(error: MvccError) -> Self {
        StateReadError(error.to_string())
    }
}

impl From<BackendError> for StateReadError {
    fn from(error: BackendError) -> Self {
        StateReadError(error.to_string())
    }
}

/// Commits the applied entries, then reads the entire state: all keys at several revisions, the
/// history since the last compaction, the KV hash, the leases and the remaining buckets.
///
/// # Errors
/// Fails if the commit or any of the reads fails.
pub fn read_responses(state_machine: &StateMachine) -> Result<ResponseDigests, StateReadError> {
    state_machine.backend().commit()?;

    let mut digests = ResponseDigests::default();
    let view = state_machine.view();
    let current_revision = view.revision();
    let compact_revision = view.compact_revision();
    digests.add("revision", current_revision as u64);
    digests.add("compacted revision", compact_revision as u64);
    digests.add("keys", view.len() as u64);

    let oldest_revision = compact_revision.max(1);
    for step in 0..=OLD_REVISIONS {
        let revision =
            oldest_revision + (current_revision - oldest_revision) * step / OLD_REVISIONS;
        digests.add(format!("keys at {revision}"), digest_keys_at(state_machine, revision)?);
    }
    digests.add("hash", u64::from(view.hash_kv(0)?.hash));

    let mut history_digest = Digest::default();
    let mut rows = view.rows().rows(Revision::new(compact_revision + 1, 0), current_revision)?;
    while let Some(row) = rows.next()? {
        history_digest.add_i64(row.revision.main);
        history_digest.add_i64(row.revision.sub);
        history_digest.add_i64(i64::from(row.tombstone));
        history_digest.add(&row.value);
    }
    digests.add("changes", history_digest.value());

    digests.add("members", u64::from(crc32c(&state_machine.snapshot_v2_json())));
    digests.add("leases", digest_leases(state_machine));
    for bucket in [
        Bucket::Lease,
        Bucket::Alarm,
        Bucket::Auth,
        Bucket::AuthUsers,
        Bucket::AuthRoles,
        Bucket::Cluster,
        Bucket::Members,
        Bucket::MembersRemoved,
    ] {
        let mut digest = Digest::default();
        for (key, value) in state_machine.backend().read_bucket(bucket)? {
            digest.add(&key);
            digest.add(&value);
        }
        digests.add(format!("{bucket:?}"), digest.value());
    }
    Ok(digests)
}

fn digest_keys_at(state_machine: &StateMachine, revision: i64) -> Result<u64, StateReadError> {
    let zero_byte = Bytes::from_static(b"\0");
    let request = pb::RangeRequest {
        key: zero_byte.clone(),
        range_end: zero_byte,
        revision,
        ..Default::default()
    };
    let response = state_machine.view().range(&request)?;

    let mut digest = Digest::default();
    digest.add_i64(response.count);
    for kv in &response.kvs {
        digest.add(kv);
    }
    Ok(digest.value())
}

fn digest_leases(state_machine: &StateMachine) -> u64 {
    let mut digest = Digest::default();
    for lease in state_machine.leases().leases() {
        digest.add_i64(lease.id.0);
        digest.add_i64(lease.ttl);
        for key in state_machine.leases().keys(lease.id) {
            digest.add(key);
        }
    }
    digest.value()
}
