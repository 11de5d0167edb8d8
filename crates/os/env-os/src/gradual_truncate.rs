//! Frees the blocks of removed files in small steps.
//!
//! If ext4 is mounted with `discard`, it reports every freed block to the disk, in the journal
//! commit that all syncs wait for. For a WAL segment of 64 MB, that took 40 to 100 ms. With small
//! steps, a sync waits for a few milliseconds at most.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::FairMutex;
use tokio::sync::Semaphore;

use crate::{may_wait_for_disk, threads};

/// Number of bytes that are freed in one step.
const STEP_BYTES: u64 = 4 << 20;
/// Minimum pause between two steps. Each pause is at least three times as long as the step before
/// it.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum number of files in progress, each with a thread and a descriptor. Further files are
/// freed in one step, unless the caller must not wait for that.
const FILES_MAX: usize = 32;
/// How many times to check whether all other handles to a removed file have been closed.
const CLOSE_CHECKS: usize = 10;

static FILE_PERMITS: Semaphore = Semaphore::const_new(FILES_MAX);
/// Held during a step and the pause after it, so that the rate applies to all files together.
static STEP_LOCK: FairMutex<()> = FairMutex::new(());

/// Frees the blocks of a removed file in the background. If that fails or the member stops, the
/// file system frees them when the file is closed.
pub(crate) fn enqueue(file: File, path: &Path) {
    let Some(dir) = path.parent().map(Path::to_owned) else { return };
    let permit = FILE_PERMITS.try_acquire();
    if permit.is_err() && may_wait_for_disk() {
        return;
    }
    let _ = threads::spawn("free", move || {
        let _ = truncate_gradually(&file, &dir);
        drop(permit);
    });
}

fn truncate_gradually(file: &File, dir: &Path) -> io::Result<()> {
    // Without this sync, a power failure could bring back a partly truncated file.
    File::open(dir)?.sync_all()?;
    // Never truncate a file that is still linked (a hard link, or a symlink's target), because it
    // may be someone's backup.
    let metadata = file.metadata()?;
    if metadata.nlink() != 0 || !wait_until_unused(file) {
        return Ok(());
    }

    let mut len = metadata.len();
    while len > 0 {
        len = len.saturating_sub(STEP_BYTES);
        let _step_guard = STEP_LOCK.lock();
        let step_start = Instant::now();
        file.set_len(len)?;
        threads::sleep(PAUSE_MIN.max(3 * step_start.elapsed())).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Waits briefly for all other handles to be closed, and returns whether they were.
///
/// The file must not be truncated while a program such as `tar` is reading it. Waiting helps
/// because the other handle may instead belong to this process, which is about to close it.
fn wait_until_unused(file: &File) -> bool {
    for _ in 0..CLOSE_CHECKS {
        if mainstay_file_lease::is_only_handle(file) {
            return true;
        }
        std::thread::sleep(PAUSE_MIN);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_file_is_not_truncated_while_open_for_reading() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("segment");
        std::fs::write(&path, "bytes").unwrap();
        let reader = File::open(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();

        std::fs::remove_file(path).unwrap();
        truncate_gradually(&file, directory.path()).unwrap();

        assert_eq!(io::read_to_string(reader).unwrap(), "bytes");
    }

    #[test]
    fn removed_file_is_not_truncated_while_hard_link_exists() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("segment");
        let link = directory.path().join("backup");
        std::fs::write(&path, "bytes").unwrap();
        std::fs::hard_link(&path, &link).unwrap();
        let file = File::options().write(true).open(&path).unwrap();

        for (path_to_remove, expected_len) in [(path, 5), (link, 0)] {
            std::fs::remove_file(path_to_remove).unwrap();
            truncate_gradually(&file, directory.path()).unwrap();
            assert_eq!(file.metadata().unwrap().len(), expected_len);
        }
    }
}
