//! Reads the whole state of a member, and reduces it to digests that can be compared.

use bytes::Bytes;
use mainstay_apply::Machine;
use mainstay_backend::{BackendError, Bucket};
use mainstay_mvcc::MvccError;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::Revision;

/// Number of old revisions to read, besides the newest and the oldest.
const OLD_REVISIONS: i64 = 6;

/// Requests, each with a digest of the reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replies(Vec<(String, u64)>);

impl Replies {
    pub(crate) fn add(&mut self, what: impl Into<String>, answer: u64) {
        self.0.push((what.into(), answer));
    }

    /// Lists the requests whose replies differ.
    #[must_use]
    pub fn differ_from(&self, right: &Replies) -> String {
        let pairs = self.0.iter().zip(&right.0).filter(|(ours, right)| ours != right);
        let mut list: Vec<String> =
            pairs.map(|((what, is), (_, was))| format!("{what} {is:x} and not {was:x}")).collect();
        if self.0.len() != right.0.len() {
            list.push(format!("{} answers, not {}", self.0.len(), right.0.len()));
        }
        list.join(", ")
    }
}

/// Digest of byte strings. The boundaries between the strings count, too.
#[derive(Default)]
struct Digest(u32);

impl Digest {
    fn add(&mut self, bytes: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, &(bytes.len() as u64).to_le_bytes());
        self.0 = crc32c::crc32c_append(self.0, bytes);
    }

    fn number(&mut self, n: i64) {
        self.add(&n.to_le_bytes());
    }

    fn value(&self) -> u64 {
        u64::from(self.0)
    }
}

/// Reason why a read was refused.
#[derive(Debug)]
pub struct ReadRefused(pub String);

impl From<MvccError> for ReadRefused {
    fn from(error: MvccError) -> Self {
        ReadRefused(error.to_string())
    }
}

impl From<BackendError> for ReadRefused {
    fn from(error: BackendError) -> Self {
        ReadRefused(error.to_string())
    }
}

/// Reads the whole state: all keys at several revisions, all changes since the compaction, hashes,
/// leases, and the rows of the other buckets. Applied entries are committed first.
///
/// # Errors
/// A read fails.
pub fn read_replies(machine: &Machine) -> Result<Replies, ReadRefused> {
    machine.backend().commit()?;
    let mut all = Replies::default();
    let view = machine.view();
    let head = view.revision();
    let compacted = view.compact_revision();
    all.add("revision", head as u64);
    all.add("compacted revision", compacted as u64);
    all.add("keys", view.len() as u64);
    let first = compacted.max(1);
    for n in 0..=OLD_REVISIONS {
        let revision = first + (head - first) * n / OLD_REVISIONS;
        all.add(format!("keys at {revision}"), range(machine, revision)?);
    }
    all.add("hash", u64::from(view.hash_kv(0)?.hash));
    let mut changes = Digest::default();
    let mut rows = view.rows().rows(Revision::new(compacted + 1, 0), head)?;
    while let Some(row) = rows.next()? {
        changes.number(row.revision.main);
        changes.number(row.revision.sub);
        changes.number(i64::from(row.tombstone));
        changes.add(&row.value);
    }
    all.add("changes", changes.value());
    all.add("members", u64::from(crc32c::crc32c(&machine.snapshot_v2_json())));
    all.add("leases", leases(machine));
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
        for (key, value) in machine.backend().rows_of(bucket)? {
            digest.add(&key);
            digest.add(&value);
        }
        all.add(format!("{bucket:?}"), digest.value());
    }
    Ok(all)
}

fn range(machine: &Machine, revision: i64) -> Result<u64, ReadRefused> {
    let zero = Bytes::from_static(b"\0");
    let request =
        pb::RangeRequest { key: zero.clone(), range_end: zero, revision, ..Default::default() };
    let reply = machine.view().range(&request)?;
    let mut digest = Digest::default();
    digest.number(reply.count);
    reply.kvs.iter().for_each(|kv| digest.add(kv));
    Ok(digest.value())
}

fn leases(machine: &Machine) -> u64 {
    let mut digest = Digest::default();
    for lease in machine.leases().leases() {
        digest.number(lease.id.0);
        digest.number(lease.ttl);
        machine.leases().keys(lease.id).for_each(|key| digest.add(key));
    }
    digest.value()
}
