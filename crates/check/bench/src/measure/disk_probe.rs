//! Disk probe: measures how long synced writes to a separate file take while a server runs.
//!
//! A disk has pauses of its own, which get longer under heavy writes. No server can acknowledge a
//! durable write during such a pause.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::time::Instant;

use crate::measure::figures::Span;

/// Pause between two syncs: short enough to notice longer pauses of the disk, and long enough to
/// add little load.
const SYNC_PAUSE: Duration = Duration::from_millis(10);
const BLOCK_BYTES: usize = 4096;

/// Thread that writes and syncs one block repeatedly.
pub(crate) struct DiskProbe {
    stopping: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<Vec<Span>>>,
    path: PathBuf,
}

impl DiskProbe {
    /// Starts to write to a file beside `directory`.
    pub(crate) fn start(directory: &Path) -> io::Result<DiskProbe> {
        let path = directory.with_extension("bare");
        let file = File::create(&path)?;
        file.write_all_at(&[1; BLOCK_BYTES], 0)?;
        file.sync_all()?;
        let ends = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&ends);
        let thread = std::thread::spawn(move || {
            let mut syncs = Vec::new();
            while !seen.load(Ordering::Relaxed) {
                let begun = Instant::now();
                file.write_all_at(&[syncs.len() as u8; BLOCK_BYTES], 0)?;
                file.sync_data()?;
                syncs.push((begun, Instant::now()));
                std::thread::sleep(SYNC_PAUSE);
            }
            Ok(syncs)
        });
        Ok(DiskProbe { stopping: ends, thread, path })
    }

    /// Stops the thread. Returns start and end of each synced write.
    pub(crate) fn stop(self) -> io::Result<Vec<Span>> {
        self.stopping.store(true, Ordering::Relaxed);
        let syncs = self.thread.join().map_err(|_| io::Error::other("it has panicked"))?;
        std::fs::remove_file(&self.path)?;
        syncs
    }
}
