//! Receives the db file of a leader's snapshot.
//!
//! The file is synced and has its final name before raft sees the snapshot's message (disk.md 3;
//! etcd, `snap.SaveDBFrom`).

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::{Bucket, meta};
use mainstay_env::{Clock, Disk, File, OpenMode};
use mainstay_types::{DataDir, Index};
use mainstay_wal::snap;

use crate::stats::Stats;

/// Bytes between two syncs. The system would write gigabytes at once, and stall each log on the disk.
const SYNC_BYTES: u64 = 4 << 20;

/// Returns the path at which the db of the snapshot at `index` waits to be installed.
pub fn received_db_path(snap_dir: &Path, index: Index) -> PathBuf {
    DataDir::from_snap_dir(snap_dir).received_db(index)
}

/// Returns the indexes of all dbs that wait to be installed.
pub(crate) fn list_received_dbs(disk: &dyn Disk, snap_dir: &Path) -> io::Result<Vec<Index>> {
    Ok(disk.list(snap_dir)?.iter().filter_map(|name| DataDir::received_db_index(name)).collect())
}

/// Returns whether the log may have a record of the snapshot at `index`, whose db must then stay.
///
/// A crash can leave the record without its hard state. Raft then knows nothing of the snapshot, but
/// a later start continues from it once `index` is committed. Each record has a `.snap` file.
pub(crate) fn may_be_in_log(disk: &dyn Disk, snap_dir: &Path, index: Index) -> bool {
    !snap::list(disk, snap_dir).is_ok_and(|snaps| snaps.iter().all(|name| name.index != index))
}

/// File that is being received. If dropped before [`SnapshotReceiver::finish`], the file is
/// removed.
pub struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    snap_dir: PathBuf,
    temporary: PathBuf,
    target: PathBuf,
    file: Option<Box<dyn File>>,
    written: u64,
    /// The raft index that the db must contain. `None` skips the check.
    expected_index: Option<Index>,
    timer: Option<TransferTimer>,
}

/// Measures how long a transfer takes.
struct TransferTimer {
    clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    begun: Duration,
}

impl SnapshotReceiver {
    /// Creates the file. `serial` distinguishes transfers of one snapshot that run at the same
    /// time.
    ///
    /// # Errors
    /// When the disk fails, or when a transfer with this index and serial is running.
    pub fn create(
        disk: Arc<dyn Disk>,
        snap_dir: PathBuf,
        index: Index,
        serial: u64,
    ) -> io::Result<SnapshotReceiver> {
        // A start removes all files with this prefix.
        let temporary = snap_dir.join(format!("tmp.{:016x}.{serial}", index.0));
        let target = received_db_path(&snap_dir, index);
        let file = disk.open(&temporary, OpenMode::CreateNew)?;
        let file = Some(file);
        let expected_index = None;
        let timer = None;
        Ok(SnapshotReceiver {
            disk,
            snap_dir,
            temporary,
            target,
            file,
            written: 0,
            expected_index,
            timer,
        })
    }

    /// Makes [`SnapshotReceiver::finish`] check every page and row before the file gets its name.
    /// An unreadable db would stop the member when it is installed.
    pub(crate) fn expecting(mut self, of: Index) -> SnapshotReceiver {
        self.expected_index = Some(of);
        self
    }

    /// Starts to measure how long the transfer takes.
    pub(crate) fn timed(mut self, clock: Arc<dyn Clock>, stats: Arc<Stats>) -> SnapshotReceiver {
        let begun = clock.now();
        self.timer = Some(TransferTimer { clock, stats, begun });
        self
    }

    /// Appends bytes. Blocks while the disk writes.
    ///
    /// # Errors
    /// When the disk fails or is full. The log has the reserve until the file is removed.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.write_at(self.written, bytes)?;
        let synced = self.written / SYNC_BYTES;
        self.written += bytes.len() as u64;
        if self.written / SYNC_BYTES > synced { file.sync() } else { Ok(()) }
    }

    /// Checks that the file is an undamaged db, and contains exactly the expected index.
    fn verify(&self, of: Index) -> io::Result<()> {
        let wrong = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        mainstay_snapshot_file::verify(&*self.disk, &self.temporary)
            .map_err(|e| wrong(e.to_string()))?;
        let to_error = |e: mainstay_bolt::Error| wrong(e.to_string());
        let reader = mainstay_bolt::Reader::open(&*self.disk, &self.temporary).map_err(to_error)?;
        let row = reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX).map_err(to_error)?;
        let found = row.and_then(|row| Some(u64::from_be_bytes(*row.first_chunk()?)));
        if found != Some(of.0) {
            let found = found.unwrap_or_default();
            return Err(wrong(format!(
                "the database ends with entry {found}, but its message names entry {of}"
            )));
        }
        Ok(())
    }

    /// Syncs the file and gives it its final name. Blocks while the disk works.
    ///
    /// # Errors
    /// When the disk fails, or when the file is not the expected db. The file is removed then.
    pub fn finish(mut self) -> io::Result<()> {
        let counting = self.timer.take();
        let before = counting.as_ref().map(|counting| counting.clock.now());
        if let Some(file) = &self.file {
            file.sync()?;
        }
        if let Some((TransferTimer { clock, stats, begun }, before)) = counting.as_ref().zip(before)
        {
            let now = clock.now();
            stats.snap_db_fsync.observe(now.saturating_sub(before));
            stats.snap_db_save.observe(now.saturating_sub(*begun));
        }
        if let Some(of) = self.expected_index {
            self.verify(of)?;
        }
        self.disk.rename(&self.temporary, &self.target)?;
        self.file = None;
        self.disk.sync_dir(&self.snap_dir)
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            // If the file stays, the next start removes it.
            let _ = self.disk.remove_file(&self.temporary);
        }
    }
}
