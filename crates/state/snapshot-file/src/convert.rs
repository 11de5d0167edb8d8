//! Turns a snapshot file into a db and back, in place.

use std::path::Path;

use mainstay_bolt::{Bolt, Options, WriteBatch};
use mainstay_env::{Disk, OpenMode};

use crate::copy::{CHECKSUM_BYTES, checksum};
use crate::db::{bump_revision, distance, drop_alarms, verify};
use crate::error::{BackupError, IoContext};

/// Compares the checksum behind a db, if there is one, and cuts it off. Then verifies the db.
///
/// # Errors
/// When the file is damaged or not etcd's, or when the disk fails.
pub fn into_db(disk: &dyn Disk, path: &Path) -> Result<(), BackupError> {
    let file = disk.open(path, OpenMode::ReadWrite).context("open", path)?;
    let len = file.len().context("stat", path)?;
    if len % 512 == CHECKSUM_BYTES {
        let mut expected = [0; CHECKSUM_BYTES as usize];
        let mut found = [0; CHECKSUM_BYTES as usize];
        file.read_exact_at(len - CHECKSUM_BYTES, &mut expected).context("read", path)?;
        found.copy_from_slice(&checksum(disk, path)?);
        if expected != found {
            return Err(BackupError::HashWrong { expected, found });
        }
        file.set_len(len - CHECKSUM_BYTES).context("truncate", path)?;
    }
    verify(disk, path).map(drop)
}

/// Verifies a db, removes its alarms, appends its checksum and syncs it. With `raise_to` above the
/// newest revision, that becomes the revision, and all earlier ones count as compacted.
///
/// # Errors
/// When the db is damaged, or the disk fails.
pub fn into_snapshot(disk: &dyn Disk, path: &Path, raise_to: i64) -> Result<(), BackupError> {
    let latest = verify(disk, path)?.latest;
    let mut bolt = Bolt::open(disk, path, Options::default())?;
    let mut batch = WriteBatch::new();
    drop_alarms(&bolt.reader(), &mut batch)?;
    bump_revision(latest, distance(latest, raise_to), &mut batch)?;
    bolt.commit(batch)?;
    let len = bolt.reader().size();
    drop(bolt);
    let file = disk.open(path, OpenMode::ReadWrite).context("open", path)?;
    file.set_len(len).context("truncate", path)?;
    file.write_at(len, &checksum(disk, path)?).context("write", path)?;
    file.sync().context("sync", path)
}
