//! Damage marker: a file that makes the next start repair the db.
//!
//! A running member may find damage that a start would not notice, such as a page with a wrong
//! checksum. The member then writes the marker and stops. The next start fetches the db from
//! another member, and removes the marker once the new db is in place.
//!
//! The marker is one line of text in `member/mainstay/damaged`: format, CRC-32C of the rest, and a
//! JSON object. The object names cluster and member, so that a marker is ignored in a directory
//! that now belongs to another member.

use std::io;
use std::num::ParseIntError;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, OpenMode};
use mainstay_types::{ClusterId, DataDir, MemberId};
use serde::{Deserialize, Serialize};

/// First word of the line: the format and its version.
const FORMAT: &str = "mainstay-damage-1";
/// Most bytes of a marker. A larger file is not one.
const MARKER_BYTES_MAX: u64 = 64 << 10;
/// Most characters of a description that are kept.
const DESCRIPTION_CHARS_MAX: usize = 1024;

/// Description of the damage that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The cluster that the directory belongs to.
    pub cluster: ClusterId,
    /// The member that the directory belongs to.
    pub member: MemberId,
    /// The damaged file, as a path of this machine.
    pub file: String,
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// The expected and the found content, in words.
    pub what: String,
}

/// Reason why the file of a marker cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MarkerError {
    #[error("the file is not a marker")]
    NoMarker,
    #[error("the file does not begin with {0}")]
    Format(String),
    #[error("the crc is {is:08x}, not {stored}")]
    Crc { is: u32, stored: String },
    #[error(transparent)]
    Utf8(#[from] std::str::Utf8Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Id(#[from] ParseIntError),
}

/// Result of reading a damage marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Marker {
    /// There is no marker.
    None,
    /// The marker describes this damage.
    Damage(Damage),
    /// There is a marker, but it cannot be read. Some file is damaged.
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

/// Returns the path of the marker, given `member/` of the data directory.
pub fn marker_path(member_dir: &Path) -> PathBuf {
    DataDir::from_member_dir(member_dir).damage_marker()
}

/// Writes the marker at `path`, in the place of any other. The marker is durable when this function
/// returns. On a full disk it is an empty file, which needs no block.
///
/// # Errors
/// The error of the disk.
pub fn write_marker(disk: &dyn Disk, path: &Path, damage: &Damage) -> io::Result<()> {
    let line = MarkerJson {
        cluster: damage.cluster.to_string(),
        member: damage.member.to_string(),
        file: damage.file.clone(),
        offset: damage.offset,
        what: damage.what.chars().take(DESCRIPTION_CHARS_MAX).collect(),
    };
    write_json_line(disk, path, FORMAT, &serde_json::to_string(&line)?).or_else(|_| {
        if disk.metadata(path)?.is_none() {
            disk.open(path, OpenMode::CreateNew)?.sync()?;
        }
        disk.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
    })
}

/// Writes one line of text at `path`, in the place of any other file: `format`, the CRC-32C of the
/// rest, and `json`. The file is durable when this function returns.
pub(crate) fn write_json_line(
    disk: &dyn Disk,
    path: &Path,
    format: &str,
    json: &str,
) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    disk.create_dir_all(directory)?;
    let text = format!("{format} {:08x} {json}\n", crc32c::crc32c(json.as_bytes()));
    let temporary = path.with_extension("tmp");
    if disk.metadata(&temporary)?.is_some() {
        disk.remove_file(&temporary)?;
    }
    let file = disk.open(&temporary, OpenMode::CreateNew)?;
    file.write_at(0, text.as_bytes())?;
    file.sync()?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(directory)?;
    match directory.parent() {
        Some(above) => disk.sync_dir(above),
        None => Ok(()),
    }
}

/// Reads the marker at `path`.
///
/// # Errors
/// The error of the disk.
pub fn read_marker(disk: &dyn Disk, path: &Path) -> io::Result<Marker> {
    Ok(match read_json_line(disk, path, FORMAT)? {
        None => Marker::None,
        Some(json) => match json.and_then(|json| parse_damage(&json)) {
            Ok(damage) => Marker::Damage(damage),
            Err(why) => Marker::Unreadable(why.to_string()),
        },
    })
}

/// Returns the JSON that [`write_json_line`] has written, or why it cannot be read. Returns `None`
/// without a file.
pub(crate) fn read_json_line(
    disk: &dyn Disk,
    path: &Path,
    format: &str,
) -> io::Result<Option<Result<String, MarkerError>>> {
    let Some(found) = disk.metadata(path)? else { return Ok(None) };
    if found.is_dir || found.len > MARKER_BYTES_MAX {
        return Ok(Some(Err(MarkerError::NoMarker)));
    }
    let mut bytes = vec![0; usize::try_from(found.len).unwrap_or_default()];
    disk.open(path, OpenMode::Read)?.read_exact_at(0, &mut bytes)?;
    Ok(Some(parse_line(&bytes, format)))
}

fn parse_line(bytes: &[u8], expected: &str) -> Result<String, MarkerError> {
    let text = std::str::from_utf8(bytes)?;
    let mut words = text.trim_end_matches('\n').splitn(3, ' ');
    let format = words.next();
    let sum = words.next();
    let json = words.next().unwrap_or_default();
    if format != Some(expected) {
        return Err(MarkerError::Format(expected.to_owned()));
    }
    let stored = sum.and_then(|sum| u32::from_str_radix(sum, 16).ok());
    let is = crc32c::crc32c(json.as_bytes());
    if stored != Some(is) {
        return Err(MarkerError::Crc { is, stored: sum.unwrap_or_default().to_owned() });
    }
    Ok(json.to_owned())
}

fn parse_damage(json: &str) -> Result<Damage, MarkerError> {
    let line: MarkerJson = serde_json::from_str(json)?;
    Ok(Damage {
        cluster: ClusterId(parse_id(&line.cluster)?),
        member: MemberId(parse_id(&line.member)?),
        file: line.file,
        offset: line.offset,
        what: line.what,
    })
}

/// Parses an id in hex.
pub(crate) fn parse_id(text: &str) -> Result<u64, ParseIntError> {
    u64::from_str_radix(text, 16)
}

/// Removes the marker at `path`, if there is one. The removal is durable when this function
/// returns.
///
/// # Errors
/// The error of the disk.
pub fn clear_marker(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.metadata(path)?.is_none() {
        return Ok(());
    }
    disk.remove_file(path)?;
    disk.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
}

#[cfg(test)]
mod tests;
