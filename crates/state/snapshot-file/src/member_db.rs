//! Checks of a database that is still in its data directory, and so has no trailing checksum.

use std::path::Path;
use std::sync::Arc;

use mainstay_bolt::{BoltReader, ChecksumLocation, ChecksumState};
use mainstay_env::Disk;
use mainstay_types::DataDir;

use crate::error::SnapshotFileError;

/// Verifies the pages of a database against the checksums in its data directory, if there are any.
///
/// # Errors
/// Fails if a page does not match its checksum, or cannot be read.
pub fn verify_page_checksums(disk: &Arc<dyn Disk>, db: &Path) -> Result<(), mainstay_bolt::Error> {
    if let Some(location) = find_checksums(disk, db) {
        let (reader, _) = BoltReader::open_with_checksums(&**disk, db, &location)?;
        reader.scrub(0, u64::MAX)?;
    }
    Ok(())
}

/// Rejects a database that has a damage marker, unless valid checksums can locate the damage. The
/// checksums may be outdated after a full disk or a power failure.
///
/// # Errors
/// Fails for such a database, or if it cannot be opened.
pub fn check_damage_marker(disk: &Arc<dyn Disk>, db: &Path) -> Result<(), SnapshotFileError> {
    let marker = DataDir::from_db(db).damage_marker();
    if !db.ends_with("db") || !matches!(disk.metadata(&marker), Ok(Some(_))) {
        return Ok(());
    }

    if let Some(location) = find_checksums(disk, db)
        && let (_, ChecksumState::Valid) = BoltReader::open_with_checksums(&**disk, db, &location)
            .map_err(SnapshotFileError::Bolt)?
    {
        return Ok(());
    }
    Err(SnapshotFileError::DamageMarker { db: db.to_owned(), marker })
}

fn find_checksums(disk: &Arc<dyn Disk>, db: &Path) -> Option<ChecksumLocation> {
    ChecksumLocation::open_existing(Arc::clone(disk), &DataDir::from_db(db).page_checksums_file())
}
