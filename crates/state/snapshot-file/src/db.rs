//! The db of a restored member: a copy in which the rows of the old cluster are replaced.

use std::path::Path;

use bytes::Bytes;
use mainstay_backend::{Bucket, encode_revision, meta};
use mainstay_bolt::{Bolt, Options, Reader, WriteBatch};
use mainstay_env::Disk;
use mainstay_membership::{Downgrade, Member};
use mainstay_types::limits::REVISION_MAX;
use mainstay_types::{Revision, Version};

use crate::error::BackupError;
use crate::migrate::{OLDEST_SCHEMA, VersionRow, plan};
use crate::restore::Restored;
use crate::validate_rows::{
    KeyRowValidator, OtherRows, check_buckets, check_other_buckets, rows_of,
};

/// The changes that a restore makes in the copied db.
pub(crate) struct Rewrite<'a> {
    /// The new members.
    pub(crate) members: &'a [Member],
    /// By how much the revision rises; 0 for not at all. Everything below the new revision is
    /// compacted.
    pub(crate) bump_revision: u64,
    /// The revision rises at least to this one.
    pub(crate) revision_min: i64,
    pub(crate) drop_alarms: bool,
    /// The version of the wanted schema; `None` keeps the current one.
    pub(crate) target: Option<Version>,
}

/// Verifies the db at `path`, replaces its rows in one commit, and verifies its pages again. The db
/// is durable when this function returns.
pub(crate) fn rewrite(
    disk: &dyn Disk,
    path: &Path,
    wanted: &Rewrite<'_>,
) -> Result<Restored, BackupError> {
    let (mut bolt, Verified { latest, rows }) = open_verified(disk, path)?;
    let reader = bolt.reader();
    check_buckets(&reader)?;
    let others = check_other_buckets(&reader)?;
    let mut batch = WriteBatch::new();
    replace_members(&reader, wanted.members, &mut batch)?;
    let by = wanted.bump_revision.max(distance(latest, wanted.revision_min));
    let bumped = bump_revision(latest, by, &mut batch)?;
    if wanted.drop_alarms {
        drop_alarms(&reader, &mut batch)?;
    }
    let (schema_before, schema) = set_versions(&others, wanted.target, &mut batch)?;
    drop(reader);
    bolt.commit(batch)?;
    drop(bolt);
    check_pages(disk, path)?;
    Ok(Restored {
        latest,
        rows,
        bumped,
        schema_before,
        schema,
        alarm: others.alarm.filter(|_| !wanted.drop_alarms),
    })
}

/// Returns by how much a revision has to rise to reach `to`.
pub(crate) fn distance(from: Revision, to: i64) -> u64 {
    to.saturating_sub(from.main).max(0).cast_unsigned()
}

/// Removes the alarms, which would keep a new cluster from writing.
pub(crate) fn drop_alarms(reader: &Reader, batch: &mut WriteBatch) -> Result<(), BackupError> {
    for (key, _) in rows_of(reader, Bucket::Alarm)? {
        batch.delete(Bucket::Alarm.name(), key);
    }
    Ok(())
}

/// Summary of a verified db.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The newest revision.
    pub latest: Revision,
    /// Rows of bucket `key`.
    pub rows: u64,
}

/// Checks every page and every row of the db at `path`, as a restore does before it gives a
/// directory its name. The file is not changed.
///
/// # Errors
/// When the file is damaged or not etcd's, or when the disk fails.
pub fn verify(disk: &dyn Disk, path: &Path) -> Result<Verified, BackupError> {
    let (bolt, verified) = open_verified(disk, path)?;
    let reader = bolt.reader();
    check_buckets(&reader)?;
    check_other_buckets(&reader)?;
    Ok(verified)
}

/// Opens a db, and checks every page and the rows of bucket `key` in one pass.
fn open_verified(disk: &dyn Disk, path: &Path) -> Result<(Bolt, Verified), BackupError> {
    // Opening ignores what a stored free list says.
    if Reader::open(disk, path)?.has_stored_freelist() {
        check_pages(disk, path)?;
    }
    let mut keys = KeyRowValidator::default();
    let visit = &mut |key: &[u8], value: &[u8]| keys.row(key, value);
    let opened = Bolt::open_visiting(disk, path, Options::default(), Bucket::Key.name(), visit);
    // The check reports all damaged pages in bbolt's words. Opening reports only the first.
    let bolt = opened.or_else(|error| check_pages(disk, path).and(Err(error.into())))?;
    let (latest, rows) = keys.finish()?;
    Ok((bolt, Verified { latest, rows }))
}

fn check_pages(disk: &dyn Disk, path: &Path) -> Result<(), BackupError> {
    let problems = Reader::open(disk, path)?.check()?;
    if problems.is_empty() {
        return Ok(());
    }
    let shown = problems.into_iter().map(|p| format!("page {}: {}", p.page, p.what));
    Err(BackupError::Check(shown.collect()))
}

/// Replaces the old members by the new ones. Sets index and term to those of the new log, which has
/// one entry of term 1 for each member.
fn replace_members(
    reader: &Reader,
    members: &[Member],
    batch: &mut WriteBatch,
) -> Result<(), BackupError> {
    for bucket in [Bucket::Members, Bucket::MembersRemoved] {
        batch.create_bucket(bucket.name());
        for (key, _) in rows_of(reader, bucket)? {
            batch.delete(bucket.name(), key);
        }
    }
    for member in members {
        let key = Bytes::from(member.id.to_string());
        batch.put(Bucket::Members.name(), key, member.to_json().into());
    }
    let number = |n: u64| Bytes::copy_from_slice(&n.to_be_bytes());
    let mut put = |key, value| batch.put(Bucket::Meta.name(), Bytes::from_static(key), value);
    put(meta::CONSISTENT_INDEX, number(members.len() as u64));
    put(meta::TERM, number(1));
    Ok(())
}

/// Adds a row without a key at the raised revision, and records that a compaction up to there has
/// begun. The first start finishes the compaction, and watchers of older revisions learn of it
/// (etcd, `modifyLatestRevision`).
pub(crate) fn bump_revision(
    latest: Revision,
    by: u64,
    batch: &mut WriteBatch,
) -> Result<Option<i64>, BackupError> {
    if by == 0 {
        return Ok(None);
    }
    let main = i64::try_from(by).ok().and_then(|by| latest.main.checked_add(by));
    let Some(main) = main.filter(|main| *main <= REVISION_MAX) else {
        return Err(BackupError::Bump { latest: latest.main, by });
    };
    let key = encode_revision(Revision::new(main, 0), false);
    batch.put(Bucket::Key.name(), key.clone(), Bytes::new());
    let name = Bytes::from_static(meta::SCHEDULED_COMPACT_REV);
    batch.put(Bucket::Meta.name(), name, key);
    Ok(Some(main))
}

/// Sets the schema and the cluster version to the target. etcd changes only the schema, but then an
/// older etcd would refuse the restored cluster as too new.
fn set_versions(
    others: &OtherRows,
    target: Option<Version>,
    batch: &mut WriteBatch,
) -> Result<(Version, Version), BackupError> {
    // The new row `term` turns a schema of 3.4 into one of 3.5.
    let current = others.storage_version.unwrap_or(OLDEST_SCHEMA);
    let mut set_cluster = |version: Version| {
        let name = Bytes::from_static(b"clusterVersion");
        batch.put(Bucket::Cluster.name(), name, version.to_string().into());
    };
    let Some(target) = target else {
        // Members below 3.5 cannot start from a restored directory, and a cluster keeps its
        // version.
        if others.cluster_version.is_some_and(|version| version < OLDEST_SCHEMA) {
            set_cluster(OLDEST_SCHEMA);
        }
        return Ok((current, current));
    };
    let row = plan(current, target)?;
    if others.cluster_version.is_some() {
        set_cluster(target);
    }
    if others.downgrading {
        // The downgrade is complete, or has to be started again after the restore.
        let name = Bytes::from_static(b"downgrade");
        batch.put(Bucket::Cluster.name(), name, Downgrade::default().to_json().into());
    }
    let name = Bytes::from_static(meta::STORAGE_VERSION);
    match row {
        VersionRow::Keep => {}
        VersionRow::Set(version) => {
            batch.put(Bucket::Meta.name(), name, version.to_string().into());
        }
        VersionRow::Remove => batch.delete(Bucket::Meta.name(), name),
    }
    Ok((current, target))
}
