//! Receives the database file of a leader's snapshot.
//!
//! The file is synced and renamed to its final path before Raft sees the snapshot (disk.md 3;
//! etcd, `snap.SaveDBFrom`).

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::{Bucket, meta};
use mainstay_env::{Clock, Disk, File, OpenMode};
use mainstay_failpoints::{fail_point, fail_value};
use mainstay_types::{DataDir, Index};
use mainstay_wal::snap;

use crate::stats::Stats;

/// Bytes written between syncs. Otherwise the OS would flush gigabytes in one burst, stalling every
/// WAL on the disk.
const SYNC_INTERVAL_BYTES: u64 = 4 << 20;

/// Returns the path where the database of the snapshot at `index` is kept until it is installed.
pub fn received_db_path(snap_dir: &Path, index: Index) -> PathBuf {
    DataDir::from_snap_dir(snap_dir).received_db(index)
}

/// Returns the snapshot indexes of all received databases in `snap_dir`.
pub(crate) fn list_received_dbs(disk: &dyn Disk, snap_dir: &Path) -> io::Result<Vec<Index>> {
    Ok(disk.list(snap_dir)?.iter().filter_map(|name| DataDir::received_db_index(name)).collect())
}

/// Returns whether the log may have a record of the snapshot at `index`. If so, the snapshot's
/// database must be kept.
///
/// A crash can leave the record without its hard state. Raft is then unaware of the snapshot, but a
/// later startup continues from it once `index` is committed. Every record has a `.snap` file, so
/// this function looks for that file.
pub(crate) fn may_be_in_log(disk: &dyn Disk, snap_dir: &Path, index: Index) -> bool {
    match snap::list(disk, snap_dir) {
        Ok(names) => names.iter().any(|name| name.index == index),
        Err(_) => true,
    }
}

/// Writes the database of an incoming snapshot to a temporary file.
///
/// The file is removed if the receiver is dropped before [`SnapshotReceiver::finish`] succeeds.
pub struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    snap_dir: PathBuf,
    temp_path: PathBuf,
    target_path: PathBuf,
    file: Option<Box<dyn File>>,
    bytes_written: u64,
    /// The applied index that the database must have. `None` skips verification.
    expected_index: Option<Index>,
    timer: Option<TransferTimer>,
}

/// Measures how long a transfer takes.
struct TransferTimer {
    clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    start: Duration,
}

impl SnapshotReceiver {
    /// Creates the temporary file. `serial` distinguishes concurrent transfers of one snapshot.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a transfer with the same index and serial is in progress.
    pub fn create(
        disk: Arc<dyn Disk>,
        snap_dir: PathBuf,
        index: Index,
        serial: u64,
    ) -> io::Result<SnapshotReceiver> {
        // Startup removes all files whose names begin with `tmp`.
        let temp_path = snap_dir.join(format!("tmp.{:016x}.{serial}", index.0));
        let target_path = received_db_path(&snap_dir, index);
        let file = disk.open(&temp_path, OpenMode::CreateNew)?;
        Ok(SnapshotReceiver {
            disk,
            snap_dir,
            temp_path,
            target_path,
            file: Some(file),
            bytes_written: 0,
            expected_index: None,
            timer: None,
        })
    }

    /// Makes [`SnapshotReceiver::finish`] verify the applied index and every page and row.
    /// Installing an unreadable database would stop the member.
    pub(crate) fn with_expected_index(mut self, expected_index: Index) -> SnapshotReceiver {
        self.expected_index = Some(expected_index);
        self
    }

    /// Starts timing the transfer, for the metrics in `stats`.
    pub(crate) fn with_metrics(
        mut self,
        clock: Arc<dyn Clock>,
        stats: Arc<Stats>,
    ) -> SnapshotReceiver {
        let start = clock.now();
        self.timer = Some(TransferTimer { clock, stats, start });
        self
    }

    /// Appends `bytes` to the file. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk. In the latter case, the log can use the disk reserve
    /// until the file is removed.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.write_at(self.bytes_written, bytes)?;

        let previous_sync_count = self.bytes_written / SYNC_INTERVAL_BYTES;
        self.bytes_written += bytes.len() as u64;
        if self.bytes_written / SYNC_INTERVAL_BYTES > previous_sync_count {
            file.sync()?;
        }
        Ok(())
    }

    /// Checks that the file is an intact database whose applied index is `expected_index`.
    fn verify(&self, expected_index: Index) -> io::Result<()> {
        let invalid_data = |message: String| io::Error::new(io::ErrorKind::InvalidData, message);
        mainstay_snapshot_file::verify(&*self.disk, &self.temp_path)
            .map_err(|error| invalid_data(error.to_string()))?;

        let to_error = |error: mainstay_bolt::Error| invalid_data(error.to_string());
        let reader =
            mainstay_bolt::BoltReader::open(&*self.disk, &self.temp_path).map_err(to_error)?;
        let row = reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX).map_err(to_error)?;
        let applied_index = row.and_then(|row| Some(u64::from_be_bytes(*row.first_chunk()?)));
        if applied_index != Some(expected_index.0) {
            let applied_index = applied_index.unwrap_or_default();
            return Err(invalid_data(format!(
                "the database ends with entry {applied_index}, but its message names entry \
                 {expected_index}"
            )));
        }
        Ok(())
    }

    /// Syncs the file and renames it to its [`received_db_path`]. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is not the expected database. The temporary file is
    /// removed in both cases.
    pub fn finish(mut self) -> io::Result<()> {
        let timer = self.timer.take();
        let sync_start = timer.as_ref().map(|timer| timer.clock.now());
        if let Some(file) = &self.file {
            file.sync()?;
        }
        if let Some((TransferTimer { clock, stats, start }, sync_start)) =
            timer.as_ref().zip(sync_start)
        {
            let now = clock.now();
            stats.snap_db_fsync.observe(now.saturating_sub(sync_start));
            stats.snap_db_save.observe(now.saturating_sub(*start));
        }

        if let Some(expected_index) = self.expected_index {
            self.verify(expected_index)?;
        }

        self.disk.rename(&self.temp_path, &self.target_path)?;
        self.file = None;

        fail_point!("snapDBRenameBeforeDirSync");
        if let Some(message) = fail_value!("snapDBDirSyncError") {
            return Err(io::Error::other(message));
        }
        self.disk.sync_dir(&self.snap_dir)
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            // If this fails, the next startup removes the file.
            let _ = self.disk.remove_file(&self.temp_path);
        }
    }
}
