//! Reads a snapshot or a member's database.
//!
//! Rows are stored by revision. One pass in that order finds each key's last row and hashes its
//! value, so that only the values which differ are read again, out of order.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::ops::Bound;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use indicatif::ProgressBar;
use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta, revision_key};
use mainstay_bolt::BoltReader;
use mainstay_env_os::OsDisk;
use mainstay_snapshot_file::{
    LoggedDb, check_damage_marker, checksum_matches, is_truncated, read_latest_revision,
    verify_page_checksums,
};
use mainstay_types::{DataDir, Revision};

use crate::state::{Entry, EntryValue, Fingerprint, Page, Source, State};

const PAGE_KEYS: usize = 1000;
const DAMAGED_ROW: &str = "it has a row that cannot be decoded";

pub(crate) struct DatabaseState {
    reader: BoltReader,
    rows: BTreeMap<Box<[u8]>, (Revision, Fingerprint)>,
}

/// Returns the database in a data directory or in its `member` directory, if `dir` is either.
pub fn find_member_db(dir: &Path) -> Option<PathBuf> {
    let layouts = [DataDir::new(dir), DataDir::from_member_dir(dir)];
    layouts.into_iter().map(|layout| layout.db).find(|db| db.exists())
}

impl DatabaseState {
    pub(crate) fn open(
        path: &Path,
        revision: Option<i64>,
        scratch_dir: &Path,
        progress: &ProgressBar,
    ) -> Result<State> {
        let path = match find_member_db(path) {
            Some(db) => db,
            None if path.is_dir() => bail!("it is not a data directory: it has no member/snap/db"),
            None => path.to_owned(),
        };
        check_file(&path)?;
        let Some(logged_db) = LoggedDb::find(&OsDisk, &path)? else {
            return DatabaseState::read(&path, revision, progress);
        };

        let copy_error = || format!("cannot copy it to {}", scratch_dir.display());
        let mut copy = tempfile::tempfile_in(scratch_dir).with_context(copy_error)?;
        std::io::copy(&mut File::open(&logged_db.path)?, &mut copy).with_context(copy_error)?;
        let copy_path = PathBuf::from(format!("/proc/self/fd/{}", copy.as_raw_fd()));
        let loss = logged_db.apply_log(&(Arc::new(OsDisk) as _), &copy_path)?;

        let warning = loss.map(|loss| format!("its log is incomplete, so it lacks {loss}"));
        Ok(State { warning, ..DatabaseState::read(&copy_path, revision, progress)? })
    }

    fn read(path: &Path, requested_revision: Option<i64>, progress: &ProgressBar) -> Result<State> {
        let reader = BoltReader::open(&OsDisk, path)?;
        let compact_revision = read_compact_revision(&reader)?;
        // A compaction may have removed the last row, and a new cluster is at revision 1.
        let latest_revision = read_latest_revision(&OsDisk, path)?.max(compact_revision).max(1);
        let revision = requested_revision.unwrap_or(latest_revision);
        let oldest_revision = compact_revision.max(1);
        ensure!(
            (oldest_revision..=latest_revision).contains(&revision),
            "it has only the revisions from {oldest_revision} to {latest_revision}"
        );

        let size = reader.bytes_in_use();
        progress.inc_length(size);
        let mut unread_bytes = size;
        let mut rows = BTreeMap::new();
        reader.try_for_each_row(Bucket::Key.name(), |row_key, row_value| {
            let row_bytes = unread_bytes.min(row_value.len() as u64);
            unread_bytes -= row_bytes;
            progress.inc(row_bytes);

            let (row_revision, is_deletion) = decode_revision(row_key).context(DAMAGED_ROW)?;
            if row_revision.main > revision {
                return anyhow::Ok(());
            }

            let kv = KeyValueRef::decode(row_value).context(DAMAGED_ROW)?;
            // The row with which a restore raises the revision has no key.
            if is_deletion || kv.key.is_empty() {
                rows.remove(kv.key);
            } else {
                rows.insert(kv.key.into(), (row_revision, Fingerprint::new(kv.value, kv.lease)));
            }
            Ok(())
        })??;
        progress.inc(unread_bytes);

        let source = Source::Database(DatabaseState { reader, rows });
        Ok(State { source, revision, warning: None })
    }

    fn range<'a>(
        &'a self,
        key: &[u8],
        range_end: &[u8],
    ) -> impl Iterator<Item = (&'a Box<[u8]>, &'a (Revision, Fingerprint))> {
        let end = match range_end {
            [] => Bound::Included(key),
            [0] => Bound::Unbounded,
            end => Bound::Excluded(end.max(key)),
        };
        self.rows.range::<[u8], _>((Bound::Included(key), end))
    }

    pub(crate) fn count(&self, key: &[u8], range_end: &[u8]) -> u64 {
        self.range(key, range_end).count() as u64
    }

    pub(crate) fn read_page(&self, key: &[u8], range_end: &[u8]) -> Page {
        let mut entries = self.range(key, range_end).map(|(key, &(revision, fingerprint))| Entry {
            key: Bytes::copy_from_slice(key),
            fingerprint,
            value: EntryValue::InRow(revision),
        });
        Page {
            entries: entries.by_ref().take(PAGE_KEYS).collect(),
            has_more: entries.next().is_some(),
        }
    }

    pub(crate) fn read_value(&self, revision: Revision) -> Result<Bytes> {
        let row = self.reader.get(Bucket::Key.name(), &revision_key(revision))?;
        let row = row.context("a database is damaged, or has changed while it was read")?;
        Ok(row.slice_ref(KeyValueRef::decode(&row).context(DAMAGED_ROW)?.value))
    }
}

/// Rejects a file that is being written or is known to be damaged.
fn check_file(path: &Path) -> Result<()> {
    if let Err(TryLockError::WouldBlock) = File::open(path)?.try_lock_shared() {
        bail!("a running member is using it. Compare with the cluster instead");
    }
    ensure!(!is_truncated(&OsDisk, path)?, "it is truncated, or not a snapshot");

    match checksum_matches(&OsDisk, path)? {
        Some(is_intact) => ensure!(is_intact, "it does not match its checksum"),
        None => {
            let disk = Arc::new(OsDisk) as _;
            check_damage_marker(&disk, path)?;
            verify_page_checksums(&disk, path)?;
        }
    }
    Ok(())
}

/// Returns the revision of the last compaction, which may not have finished, or 0.
fn read_compact_revision(reader: &BoltReader) -> Result<i64> {
    let mut compact_revision = 0;
    for name in [meta::SCHEDULED_COMPACT_REV, meta::FINISHED_COMPACT_REV] {
        if let Some(row) = reader.get(Bucket::Meta.name(), name)? {
            let (revision, _) = decode_revision(&row).context(DAMAGED_ROW)?;
            compact_revision = compact_revision.max(revision.main);
        }
    }
    Ok(compact_revision)
}
