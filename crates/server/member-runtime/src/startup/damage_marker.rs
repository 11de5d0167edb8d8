//! Damage marker: a file that makes the next startup repair the database.
//!
//! A running member may find damage that startup would not notice, such as a page with a wrong
//! checksum. The member then writes the marker and stops. The next startup fetches the database
//! from another member, and removes the marker once the new database is in place.
//!
//! The marker is one line of text in `member/mainstay/damaged`: a format name, the CRC-32C of the
//! JSON, and a JSON object. The object contains the cluster and member IDs, so that the marker can
//! be ignored if the directory now belongs to another member.

use std::io;
use std::num::ParseIntError;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, OpenMode};
use mainstay_types::{ClusterId, DataDir, MemberId};
use mainstay_wal::marker::{MarkerError, read_json_line, write_json_line};
use serde::{Deserialize, Serialize};

/// Name and version of the file format, written as the first word of the marker.
const FORMAT: &str = "mainstay-damage-1";
/// Maximum length of the stored description. A longer one is truncated.
const DESCRIPTION_CHARS_MAX: usize = 1024;

/// The location and description of damage, as recorded in a damage marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedDamage {
    /// The cluster that the directory belongs to.
    pub cluster: ClusterId,
    /// The member that the directory belongs to.
    pub member: MemberId,
    /// Local path of the damaged file.
    pub file: String,
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Human-readable description of the expected and the actual content.
    pub description: String,
}

/// Result of reading a damage marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DamageMarker {
    /// There is no marker.
    None,
    /// The marker describes this damage.
    Damage(RecordedDamage),
    /// A marker exists but cannot be parsed, for the given reason. It still indicates damage.
    Unreadable(String),
}

#[derive(Serialize, Deserialize)]
struct MarkerJson {
    cluster: String,
    member: String,
    file: String,
    offset: u64,
    what: String,
}

/// Returns the path of the damage marker inside `member_dir`, the data directory's `member/`.
pub fn marker_path(member_dir: &Path) -> PathBuf {
    DataDir::from_member_dir(member_dir).damage_marker()
}

/// Durably writes a damage marker to `path`, replacing any existing one.
///
/// If the write fails, for example on a full disk, an empty file serves as the marker, because it
/// needs no data block.
///
/// # Errors
/// Fails if the empty file cannot be created or synced either.
pub fn write_marker(disk: &dyn Disk, path: &Path, damage: &RecordedDamage) -> io::Result<()> {
    let marker = MarkerJson {
        cluster: damage.cluster.to_string(),
        member: damage.member.to_string(),
        file: damage.file.clone(),
        offset: damage.offset,
        what: damage.description.chars().take(DESCRIPTION_CHARS_MAX).collect(),
    };

    write_json_line(disk, path, FORMAT, &serde_json::to_string(&marker)?).or_else(|_| {
        if disk.metadata(path)?.is_none() {
            disk.open(path, OpenMode::CreateNew)?.sync()?;
        }
        disk.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
    })
}

/// Reads the marker at `path`.
///
/// # Errors
/// Fails on an I/O error. A malformed marker is returned as [`DamageMarker::Unreadable`] instead.
pub fn read_marker(disk: &dyn Disk, path: &Path) -> io::Result<DamageMarker> {
    Ok(match read_json_line(disk, path, FORMAT)? {
        None => DamageMarker::None,
        Some(json) => match json.and_then(|json| parse_damage(&json)) {
            Ok(damage) => DamageMarker::Damage(damage),
            Err(error) => DamageMarker::Unreadable(error.to_string()),
        },
    })
}

fn parse_damage(json: &str) -> Result<RecordedDamage, MarkerError> {
    let marker: MarkerJson = serde_json::from_str(json)?;
    Ok(RecordedDamage {
        cluster: ClusterId(parse_id(&marker.cluster)?),
        member: MemberId(parse_id(&marker.member)?),
        file: marker.file,
        offset: marker.offset,
        description: marker.what,
    })
}

/// Parses a hexadecimal member or cluster ID.
pub(crate) fn parse_id(text: &str) -> Result<u64, ParseIntError> {
    u64::from_str_radix(text, 16)
}

/// Durably removes the marker at `path`, if it exists.
///
/// # Errors
/// Fails on an I/O error.
pub fn clear_marker(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.metadata(path)?.is_none() {
        return Ok(());
    }
    disk.remove_file(path)?;
    disk.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
}

#[cfg(test)]
mod tests;
