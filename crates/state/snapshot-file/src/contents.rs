//! Reads individual parts of a snapshot file, without checking the rest.

use std::ops::ControlFlow;
use std::path::Path;

use mainstay_backend::{Bucket, KeyValueRef, decode_revision};
use mainstay_bolt::BoltReader;
use mainstay_env::Disk;
use mainstay_membership::Membership;
use mainstay_proto::etcdserverpb::AlarmType;

use crate::db::read_old_members;
use crate::error::SnapshotFileError;
use crate::validate_rows::check_non_key_buckets;

/// Returns the members of the cluster that a snapshot was saved from.
///
/// # Errors
/// Fails if the file is missing or not an etcd database, or if a page that is needed is damaged.
pub fn read_members(disk: &dyn Disk, path: &Path) -> Result<Membership, SnapshotFileError> {
    read_old_members(&BoltReader::open(disk, path)?)
}

/// Returns the most severe alarm in a snapshot.
///
/// # Errors
/// Fails like [`read_members`].
pub fn read_alarm(disk: &dyn Disk, path: &Path) -> Result<Option<AlarmType>, SnapshotFileError> {
    Ok(check_non_key_buckets(&BoltReader::open(disk, path)?)?.alarm)
}

/// Calls `visit` with the key and value of each stored change, oldest first, until it breaks. The
/// value of a deletion is `None`. Returns whether `visit` has ended the scan.
///
/// # Errors
/// Fails like [`read_members`].
pub fn scan_changes(
    disk: &dyn Disk,
    path: &Path,
    mut visit: impl FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()>,
) -> Result<bool, SnapshotFileError> {
    let reader = BoltReader::open(disk, path)?;
    let mut cursor = reader.cursor(Bucket::Key.name())?;
    let mut next_row = cursor.first()?;
    while let Some((row_key, row_value)) = next_row {
        let row = decode_revision(&row_key).ok().zip(KeyValueRef::decode(&row_value));
        let ((_, is_deletion), change) = row.ok_or_else(|| SnapshotFileError::Row {
            bucket: "key".into(),
            key: row_key.to_vec(),
            reason: "it cannot be decoded".into(),
        })?;
        if visit(change.key, (!is_deletion).then_some(change.value)).is_break() {
            return Ok(true);
        }
        next_row = cursor.next()?;
    }
    Ok(false)
}
