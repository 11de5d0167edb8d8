//! Computes the summary of a snapshot file (etcd, `SnapshotStatus`).

use std::path::Path;

use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta};
use mainstay_bolt::BoltReader;
use mainstay_env::Disk;
use mainstay_types::Crc32cHasher;

use crate::error::{IoContext, SnapshotFileError};
use crate::validate_rows::{KeyRowValidator, check_non_key_buckets, check_required_buckets};

/// The summary that `etcdutl snapshot status` prints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// CRC-32C over the names of all buckets and all of their rows (disk.md 7.3).
    pub hash: u32,
    /// The revision of the last row in the `key` bucket, or 0 if the bucket is empty.
    pub revision: i64,
    /// Number of keys that have not been deleted.
    pub total_keys: u64,
    /// Whether that includes the empty key of the row that a revision bump adds, which no client sees.
    pub has_empty_key: bool,
    /// Size of the database in bytes, excluding the trailing checksum.
    pub total_size: u64,
    /// The schema version, which is empty before 3.6.
    pub version: String,
    /// Why a restore would refuse the rows, if it would.
    pub row_damage: Option<String>,
}

/// Reads a whole snapshot file, checks its pages, and summarizes it. The trailing checksum is
/// neither required nor verified. All live keys are held in memory in order to count them.
///
/// # Errors
/// Fails if the file is missing, damaged or not an etcd database.
pub fn read_status(disk: &dyn Disk, path: &Path) -> Result<SnapshotStatus, SnapshotFileError> {
    if disk.metadata(path).context("stat", path)?.is_none() {
        let source = std::io::Error::from(std::io::ErrorKind::NotFound);
        return Err(SnapshotFileError::Disk { context: "stat", path: path.to_owned(), source });
    }

    let reader = BoltReader::open(disk, path)?;
    let problems = reader.check()?;
    if !problems.is_empty() {
        let messages = problems
            .into_iter()
            .map(|problem| format!("page {}: {}", problem.page, problem.description));
        return Err(SnapshotFileError::Check(messages.collect()));
    }

    let mut hasher = Crc32cHasher::default();
    let mut counter = RowCounter::default();
    let mut validator = KeyRowValidator::default();
    for name in reader.buckets()? {
        hasher.update(&name);
        let is_key_bucket = name == Bucket::Key.name();
        reader.try_for_each_row(&name, |key, value| {
            hasher.update(key);
            hasher.update(value);
            if !is_key_bucket {
                return Ok(());
            }
            validator.add_row(key, value);
            counter.add_key_row(key, value)
        })??;
    }

    let validation = validator
        .finish()
        .and_then(|_| check_required_buckets(&reader))
        .and_then(|()| check_non_key_buckets(&reader));
    let version = reader.get(Bucket::Meta.name(), meta::STORAGE_VERSION)?;
    Ok(SnapshotStatus {
        hash: hasher.checksum(),
        revision: counter.revision,
        total_keys: counter.live_keys.len() as u64,
        has_empty_key: counter.live_keys.contains(&b""[..]),
        total_size: reader.size(),
        version: version.map(|text| format_version(&text)).unwrap_or_default(),
        row_damage: validation.err().map(|error| error.to_string()),
    })
}

#[derive(Default)]
struct RowCounter {
    revision: i64,
    #[expect(clippy::disallowed_types, reason = "the keys are only counted, in any order")]
    live_keys: std::collections::HashSet<Box<[u8]>>,
}

impl RowCounter {
    fn add_key_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotFileError> {
        let row_error = |reason: String| SnapshotFileError::Row {
            bucket: "key".into(),
            key: key.to_vec(),
            reason,
        };
        let (revision, is_tombstone) = decode_revision(key)
            .map_err(|error| row_error(format!("cannot parse revision key: {error}")))?;
        self.revision = revision.main;

        let kv = KeyValueRef::decode(value)
            .ok_or_else(|| row_error("cannot unmarshal value".to_owned()))?;
        if is_tombstone {
            self.live_keys.remove(kv.key);
        } else if !self.live_keys.contains(kv.key) {
            self.live_keys.insert(kv.key.into());
        }
        Ok(())
    }
}

/// Formats a version as upstream's semver library does, or returns an empty string if it is
/// invalid.
fn format_version(text: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(text) else { return String::new() };
    let numeric_part = &text[..text.find(['-', '+']).unwrap_or(text.len())];
    let is_number = |part: &str| part.parse::<i64>().is_ok_and(|number| number >= 0);
    let parts: Vec<&str> = numeric_part.split('.').collect();

    if parts.len() == 3 && parts.iter().all(|part| is_number(part)) {
        text.to_owned()
    } else {
        String::new()
    }
}

/// Returns the latest revision of a snapshot file, or 0 if it has none. This only reads the pages
/// on the path to the last leaf, and does not check the rest of the file.
///
/// # Errors
/// Fails if the file is missing or not an etcd database, or if one of those pages is damaged.
pub fn read_latest_revision(disk: &dyn Disk, path: &Path) -> Result<i64, SnapshotFileError> {
    let last_row = BoltReader::open(disk, path)?.cursor(Bucket::Key.name())?.last()?;
    let Some((key, _)) = last_row else { return Ok(0) };

    let row_error =
        |reason: String| SnapshotFileError::Row { bucket: "key".into(), key: key.to_vec(), reason };
    decode_revision(&key)
        .map(|(revision, _)| revision.main)
        .map_err(|error| row_error(error.to_string()))
}
