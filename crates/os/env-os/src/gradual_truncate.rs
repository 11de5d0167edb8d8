//! Frees the blocks of removed files in small steps.
//!
//! If ext4 is mounted with `discard`, it reports every freed block to the disk, in the journal
//! commit that all syncs wait for. For a WAL segment of 64 MB, that took 40 to 100 ms. With small
//! steps, a sync waits for a few milliseconds at most.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// Number of bytes that are freed in one step.
const STEP_BYTES: u64 = 4 << 20;
/// Minimum pause between two steps. Each pause is at least three times as long as the step before
/// it.
const PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of waiting files, each with an open descriptor. Further files are freed at once.
const WAITING_MAX: usize = 32;
/// Number of pauses for which other users of a removed file are given time to close it.
const CLOSE_CHECKS: usize = 10;

/// A removed file, and its directory.
type RemovedFile = (File, PathBuf);

/// Channel to the thread that frees files. `None` if the thread could not be started.
static QUEUE: LazyLock<Option<SyncSender<RemovedFile>>> = LazyLock::new(|| {
    let (removed, files) = sync_channel::<RemovedFile>(WAITING_MAX);
    let work =
        move || files.into_iter().for_each(|(file, dir)| drop(truncate_gradually(&file, &dir)));
    thread::Builder::new().name("free".into()).spawn(work).ok().map(|_| removed)
});

/// Frees the blocks of a removed file in the background. If that fails, the file system frees them
/// when the file is closed.
pub(crate) fn enqueue(removed: File, path: &Path) {
    if let (Some(freeing), Some(dir)) = (&*QUEUE, path.parent()) {
        // If the channel is full, the file is closed here, which frees its blocks at once.
        let _ = freeing.try_send((removed, dir.to_owned()));
    }
}

fn truncate_gradually(file: &File, dir: &Path) -> io::Result<()> {
    // Without this sync, a power cut could restore the name of a partly freed file.
    File::open(dir)?.sync_all()?;
    let found = file.metadata()?;
    // A hard link, or the target of a symbolic one, is somebody's copy.
    let mut len = if found.nlink() == 0 && wait_until_unused(file) { found.len() } else { 0 };
    while len > 0 {
        len = len.saturating_sub(STEP_BYTES);
        let begun = Instant::now();
        file.set_len(len)?;
        thread::sleep(PAUSE.max(3 * begun.elapsed()));
    }
    Ok(())
}

/// Returns whether nobody else has the file open. A reader such as `tar` must get all of it, but
/// the code that removed the file may just be about to close it.
fn wait_until_unused(file: &File) -> bool {
    for _ in 0..CLOSE_CHECKS {
        if mainstay_file_lease::is_only_handle(file) {
            return true;
        }
        thread::sleep(PAUSE);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_file_is_not_truncated_while_a_reader_has_it_open() {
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
    fn a_file_with_another_name_keeps_its_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let [name, link] = ["segment", "backup"].map(|name| directory.path().join(name));
        std::fs::write(&name, "bytes").unwrap();
        std::fs::hard_link(&name, &link).unwrap();
        let file = File::options().write(true).open(&name).unwrap();
        for (removed, left) in [(name, 5), (link, 0)] {
            std::fs::remove_file(removed).unwrap();
            truncate_gradually(&file, directory.path()).unwrap();
            assert_eq!(file.metadata().unwrap().len(), left);
        }
    }
}
