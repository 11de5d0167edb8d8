//! Checks that rows are such as etcd writes. A checksum of pages does not show that, and a file may
//! have none.

use bytes::Bytes;
use mainstay_auth::{Auth, Rows};
use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta};
use mainstay_bolt::Reader;
use mainstay_membership::Membership;
use mainstay_proto::{Message as _, etcdserverpb as pb, leasepb};
use mainstay_types::limits::{KEY_VERSION_MAX, REVISION_MAX};
use mainstay_types::{Revision, Version};

use crate::error::BackupError;

/// Reason why etcd would not have written a row.
#[derive(Debug, thiserror::Error)]
enum RowError {
    #[error("the revision does not follow {0:?}")]
    OutOfOrder(Revision),
    #[error("the revision is impossibly high")]
    RevisionTooHigh,
    #[error("the value is not a key-value")]
    NoKeyValue,
    #[error("the key-value has no key")]
    NoKey,
    #[error("the key-value was changed at revision {0}")]
    ModRevision(i64),
    #[error("the key-value was created at revision {0}")]
    CreateRevision(i64),
    #[error("the key-value has version {0}")]
    KeyVersion(i64),
    #[error("{0} bytes, not 8")]
    Length(usize),
    #[error("compacted at revision {0}")]
    Compaction(i64),
    #[error("the lease has id {0:x}")]
    LeaseId(i64),
    #[error(transparent)]
    Revision(#[from] mainstay_backend::BadRevision),
    #[error(transparent)]
    Protobuf(#[from] mainstay_proto::prost::DecodeError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Utf8(#[from] std::str::Utf8Error),
    #[error(transparent)]
    Version(#[from] mainstay_types::ParseVersionError),
    #[error(transparent)]
    Cluster(#[from] mainstay_membership::RowError),
}

/// Checks every row of bucket `key`, in order, and remembers the first invalid one.
#[derive(Debug, Default)]
pub(crate) struct KeyRowValidator {
    newest: Revision,
    rows: u64,
    first_error: Option<(Vec<u8>, RowError)>,
}

impl KeyRowValidator {
    pub(crate) fn row(&mut self, key: &[u8], value: &[u8]) {
        self.rows += 1;
        if self.first_error.is_none()
            && let Err(why) = self.check(key, value)
        {
            self.first_error = Some((key.to_vec(), why));
        }
    }

    fn check(&mut self, key: &[u8], value: &[u8]) -> Result<(), RowError> {
        let (revision, tombstone) = decode_revision(key)?;
        if revision <= self.newest {
            return Err(RowError::OutOfOrder(self.newest));
        }
        self.newest = revision;
        if revision.main > REVISION_MAX || u32::try_from(revision.sub).is_err() {
            return Err(RowError::RevisionTooHigh);
        }
        // A restore with a raised revision leaves such a row (disk.md 8.1).
        if value.is_empty() && !tombstone && revision.sub == 0 {
            return Ok(());
        }
        let kv = KeyValueRef::decode(value).ok_or(RowError::NoKeyValue)?;
        if kv.key.is_empty() {
            return Err(RowError::NoKey);
        }
        if tombstone {
            return Ok(());
        }
        if kv.mod_revision != revision.main {
            return Err(RowError::ModRevision(kv.mod_revision));
        }
        if kv.create_revision < 1 || kv.create_revision > kv.mod_revision {
            return Err(RowError::CreateRevision(kv.create_revision));
        }
        // A version of 0 counts as 1, as in a start.
        if kv.version < 0 || kv.version > KEY_VERSION_MAX {
            return Err(RowError::KeyVersion(kv.version));
        }
        Ok(())
    }

    /// Returns the newest revision (0 without rows) and the number of rows.
    pub(crate) fn finish(self) -> Result<(Revision, u64), BackupError> {
        match self.first_error {
            None => Ok((self.newest, self.rows)),
            Some((key, why)) => {
                Err(BackupError::Row { bucket: "key".into(), key, why: why.to_string() })
            }
        }
    }
}

/// Values of the other buckets that a restore needs.
#[derive(Debug, Default)]
pub(crate) struct OtherRows {
    /// The version of the schema, if the db has one.
    pub(crate) storage_version: Option<Version>,
    /// The version of the cluster, if the db has one.
    pub(crate) cluster_version: Option<Version>,
    /// Whether a downgrade was under way.
    pub(crate) downgrading: bool,
    /// The type of the gravest alarm, if one is raised.
    pub(crate) alarm: Option<pb::AlarmType>,
}

/// Checks that the buckets are etcd's. A newer version may have more buckets. But if a known bucket
/// is missing and there is an unknown one, a name is damaged.
pub(crate) fn check_buckets(reader: &Reader) -> Result<(), BackupError> {
    let found = reader.buckets()?;
    let is_known = |name: &Bytes| Bucket::ALL.iter().any(|bucket| bucket.name() == name);
    let has_unknown = !found.iter().all(is_known);
    for bucket in Bucket::ALL {
        let is_needed = has_unknown || matches!(bucket, Bucket::Key | Bucket::Meta);
        if is_needed && !found.iter().any(|name| name == bucket.name()) {
            let name = String::from_utf8_lossy(bucket.name()).into_owned();
            return Err(BackupError::NotEtcd(name));
        }
    }
    Ok(())
}

/// Checks every row of the other buckets, except those of members, which a restore replaces.
pub(crate) fn check_other_buckets(reader: &Reader) -> Result<OtherRows, BackupError> {
    let mut others = OtherRows::default();
    for_each_row(reader, Bucket::Meta, |key, value| check_meta(key, &value, &mut others))?;
    for_each_row(reader, Bucket::Lease, |key, value| {
        let lease = leasepb::Lease::decode(value)?;
        if key != lease.id.to_be_bytes() {
            return Err(RowError::LeaseId(lease.id));
        }
        Ok(())
    })?;
    for_each_row(reader, Bucket::Alarm, |key, _| {
        let alarm = pb::AlarmMember::decode(key)?.alarm();
        others.alarm = others.alarm.max(Some(alarm).filter(|kind| *kind != pb::AlarmType::None));
        Ok(())
    })?;
    let mut cluster = Membership::default();
    for_each_row(reader, Bucket::Cluster, |key, value| {
        let loaded = match key {
            b"clusterVersion" => cluster.load_version(&value),
            b"downgrade" => cluster.load_downgrade(&value),
            _ => Ok(()),
        };
        loaded.map_err(RowError::from)
    })?;
    others.cluster_version = cluster.version();
    others.downgrading = cluster.downgrade().enabled;
    check_auth(reader)?;
    Ok(others)
}

fn check_meta(key: &[u8], value: &Bytes, others: &mut OtherRows) -> Result<(), RowError> {
    match key {
        meta::CONSISTENT_INDEX | meta::TERM if value.len() != 8 => {
            Err(RowError::Length(value.len()))
        }
        meta::SCHEDULED_COMPACT_REV | meta::FINISHED_COMPACT_REV => {
            let (revision, _) = decode_revision(value)?;
            if revision.main > REVISION_MAX {
                return Err(RowError::Compaction(revision.main));
            }
            Ok(())
        }
        meta::CONF_STATE => {
            let json = serde_json::from_slice::<serde_json::Value>(value);
            json.map(drop).map_err(RowError::from)
        }
        meta::STORAGE_VERSION => {
            let text = std::str::from_utf8(value)?;
            let version: Version = text.parse()?;
            others.storage_version = Some(version.without_patch());
            Ok(())
        }
        _ => Ok(()),
    }
}

fn check_auth(reader: &Reader) -> Result<(), BackupError> {
    let rows = Rows {
        auth: rows_of(reader, Bucket::Auth)?,
        users: rows_of(reader, Bucket::AuthUsers)?,
        roles: rows_of(reader, Bucket::AuthRoles)?,
    };
    let wrong = |error: mainstay_auth::RowError| BackupError::Row {
        bucket: error.bucket.to_owned(),
        key: error.key.into_bytes(),
        why: error.why,
    };
    Auth::load(rows).map(drop).map_err(wrong)
}

/// Returns all rows of a small bucket, or none when the bucket is missing.
pub(crate) fn rows_of(reader: &Reader, bucket: Bucket) -> Result<Vec<(Bytes, Bytes)>, BackupError> {
    let mut rows = Vec::new();
    for_each_row(reader, bucket, |key, value| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(&value)));
        Ok(())
    })?;
    Ok(rows)
}

/// Passes every row of a bucket to `visit`, and converts its error into one of that row.
fn for_each_row(
    reader: &Reader,
    bucket: Bucket,
    mut visit: impl FnMut(&[u8], Bytes) -> Result<(), RowError>,
) -> Result<(), BackupError> {
    let mut cursor = reader.cursor(bucket.name())?;
    let mut next = cursor.first()?;
    while let Some((key, value)) = next {
        visit(&key, value).map_err(|why| BackupError::Row {
            bucket: String::from_utf8_lossy(bucket.name()).into_owned(),
            key: key.to_vec(),
            why: why.to_string(),
        })?;
        next = cursor.next()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_backend::{encode_key_value, encode_revision};

    use super::*;

    fn kv() -> KeyValueRef<'static> {
        KeyValueRef {
            key: b"k",
            create_revision: 2,
            mod_revision: 5,
            version: 3,
            value: b"v",
            lease: 0,
        }
    }

    fn validate(rows: &[(Revision, bool, &[u8])]) -> Result<(Revision, u64), BackupError> {
        let mut all = KeyRowValidator::default();
        for (revision, tombstone, value) in rows {
            all.row(&encode_revision(*revision, *tombstone), value);
        }
        all.finish()
    }

    #[test]
    fn rows_that_etcd_writes_are_accepted() {
        let put = encode_key_value(&kv());
        let gone = encode_key_value(&KeyValueRef { key: b"k", ..KeyValueRef::default() });
        let at = Revision::new;
        let rows: [(Revision, bool, &[u8]); 3] =
            [(at(5, 1), false, &put), (at(6, 0), true, &gone), (at(1000, 0), false, b"")];
        assert_eq!(validate(&rows).expect("right"), (at(1000, 0), 3));
        assert_eq!(validate(&[]).expect("nothing"), (Revision::default(), 0));
    }

    #[test]
    fn rows_that_etcd_does_not_write_are_found() {
        let at = Revision::new;
        let mut all = KeyRowValidator::default();
        all.row(b"five", b"");
        assert!(all.finish().is_err(), "no revision");
        let put = encode_key_value(&kv());
        assert!(validate(&[(at(5, 0), false, &put), (at(5, 0), true, &put)]).is_err(), "twice");
        assert!(validate(&[(at(4, 0), false, &put)]).is_err(), "of another revision");
        assert!(validate(&[(at(5, 1), false, b"")]).is_err(), "empty");
        assert!(validate(&[(at(5, 0), false, b"\xff")]).is_err(), "not a key-value");
        let wrong = [
            KeyValueRef { key: b"", ..kv() },
            KeyValueRef { create_revision: 6, ..kv() },
            KeyValueRef { create_revision: 0, ..kv() },
            KeyValueRef { version: -1, ..kv() },
        ];
        for kv in wrong {
            let value = encode_key_value(&kv);
            assert!(validate(&[(at(5, 0), false, &value)]).is_err(), "{kv:?}");
        }
    }
}
