//! Marker files, which record damage next to the log.
//!
//! A marker is one line of text: a format name, the CRC-32C of the JSON, and a JSON object.

use std::io;
use std::num::ParseIntError;
use std::path::Path;

use mainstay_env::{Disk, OpenMode};
use mainstay_types::{Term, crc32c};
use serde_json::{Value, json};

use crate::WalMetadata;

/// Name and version of the lost-log marker's format.
const LOST_LOG_FORMAT: &str = "mainstay-forgotten-1";
/// Maximum size of a marker file. A larger file is rejected without being read.
const MARKER_BYTES_MAX: u64 = 64 << 10;

/// Reason why a marker file cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error message describes each variant")]
pub enum MarkerError {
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

/// The contents of a lost-log marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostLogMarker {
    /// The member may have lost votes and acknowledgments up to this term.
    Term(Term),
    /// The marker belongs to another member.
    OtherOwner,
}

/// Writes a marker to `path` that keeps the member `owner` from voting until its log has an entry
/// from a term after `term`.
///
/// # Errors
/// Fails on an I/O error.
pub fn write_lost_log_marker(
    disk: &dyn Disk,
    path: &Path,
    owner: WalMetadata,
    term: Term,
) -> io::Result<()> {
    // Never lower the term of an existing marker, because the log may have lost that term too.
    let term = match read_lost_log_marker(disk, path, owner)? {
        Some(Ok(LostLogMarker::Term(stored_term))) => term.max(stored_term),
        _ => term,
    };
    let cluster = owner.cluster.to_string();
    let marker = json!({"cluster": cluster, "member": owner.member.to_string(), "term": term.0});
    write_json_line(disk, path, LOST_LOG_FORMAT, &marker.to_string())
}

/// Reads a lost-log marker. Returns `None` if there is none, and the inner error if it is malformed.
///
/// # Errors
/// Fails on an I/O error.
pub fn read_lost_log_marker(
    disk: &dyn Disk,
    path: &Path,
    owner: WalMetadata,
) -> io::Result<Option<Result<LostLogMarker, MarkerError>>> {
    let parse = |json: String| {
        let marker: Value = serde_json::from_str(&json)?;
        let cluster = marker["cluster"].as_str().ok_or(MarkerError::NotAMarker)?;
        let member = marker["member"].as_str().ok_or(MarkerError::NotAMarker)?;
        let term = marker["term"].as_u64().ok_or(MarkerError::NotAMarker)?;
        if cluster != owner.cluster.to_string() || member != owner.member.to_string() {
            return Ok(LostLogMarker::OtherOwner);
        }
        Ok(LostLogMarker::Term(Term(term)))
    };
    Ok(read_json_line(disk, path, LOST_LOG_FORMAT)?.map(|json| json.and_then(parse)))
}

/// Durably replaces the file at `path` with one line: `format`, the CRC-32C of `json`, and `json`.
///
/// # Errors
/// Fails on an I/O error.
pub fn write_json_line(disk: &dyn Disk, path: &Path, format: &str, json: &str) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    disk.create_dir_all(directory)?;

    let line = format!("{format} {:08x} {json}\n", crc32c(json.as_bytes()));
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

/// Reads the JSON from a file written by [`write_json_line`].
///
/// Returns `None` if the file does not exist, and the inner error if it is malformed.
///
/// # Errors
/// Fails on an I/O error.
pub fn read_json_line(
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
    let computed_crc = crc32c(json.as_bytes());
    if stored_crc != Some(computed_crc) {
        return Err(MarkerError::Crc {
            computed: computed_crc,
            stored: crc_hex.unwrap_or_default().to_owned(),
        });
    }
    Ok(json.to_owned())
}
