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
use serde::{Deserialize, Serialize};

/// Name and version of the file format, written as the first word of the marker.
const FORMAT: &str = "mainstay-damage-1";
/// Maximum size of a marker file. A larger file is rejected without being read.
const MARKER_BYTES_MAX: u64 = 64 << 10;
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

/// Reason why a marker file cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MarkerError {
    #[error("the file is not a marker")]
    NotAMarker,
    #[error("the file does not begin with {0}")]
    Format(String),
    #[error("the crc is {computed:08x}, not {stored}")]
    Crc { computed: u32, stored: String },
    #[error(transparent)]
    Utf8(#[from] std::str::Utf8Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Id(#[from] ParseIntError),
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

/// Durably replaces the file at `path` with one line: `format`, the CRC-32C of `json`, and `json`.
pub(crate) fn write_json_line(
    disk: &dyn Disk,
    path: &Path,
    format: &str,
    json: &str,
) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    disk.create_dir_all(directory)?;

    let line = format!("{format} {:08x} {json}\n", crc32c::crc32c(json.as_bytes()));
    let temp_path = path.with_extension("tmp");
    if disk.metadata(&temp_path)?.is_some() {
        disk.remove_file(&temp_path)?;
    }
    let file = disk.open(&temp_path, OpenMode::CreateNew)?;
    file.write_at(0, line.as_bytes())?;
    file.sync()?;

    disk.rename(&temp_path, path)?;
    disk.sync_dir(directory)?;
    match directory.parent() {
        Some(parent) => disk.sync_dir(parent),
        None => Ok(()),
    }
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

/// Reads the JSON from a file written by [`write_json_line`].
///
/// Returns `None` if the file does not exist, and the inner error if it is malformed.
pub(crate) fn read_json_line(
    disk: &dyn Disk,
    path: &Path,
    format: &str,
) -> io::Result<Option<Result<String, MarkerError>>> {
    let Some(metadata) = disk.metadata(path)? else { return Ok(None) };
    if metadata.is_dir || metadata.len > MARKER_BYTES_MAX {
        return Ok(Some(Err(MarkerError::NotAMarker)));
    }

    let mut bytes = vec![0; usize::try_from(metadata.len).unwrap_or_default()];
    disk.open(path, OpenMode::Read)?.read_exact_at(0, &mut bytes)?;
    Ok(Some(parse_checksummed_line(&bytes, format)))
}

fn parse_checksummed_line(bytes: &[u8], expected_format: &str) -> Result<String, MarkerError> {
    let text = std::str::from_utf8(bytes)?;
    let mut fields = text.trim_end_matches('\n').splitn(3, ' ');
    let format = fields.next();
    let crc_hex = fields.next();
    let json = fields.next().unwrap_or_default();
    if format != Some(expected_format) {
        return Err(MarkerError::Format(expected_format.to_owned()));
    }

    let stored_crc = crc_hex.and_then(|crc_hex| u32::from_str_radix(crc_hex, 16).ok());
    let computed_crc = crc32c::crc32c(json.as_bytes());
    if stored_crc != Some(computed_crc) {
        return Err(MarkerError::Crc {
            computed: computed_crc,
            stored: crc_hex.unwrap_or_default().to_owned(),
        });
    }
    Ok(json.to_owned())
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
