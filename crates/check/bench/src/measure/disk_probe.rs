//! Disk probe: measures how long synced writes to a separate file take while a server runs.
//!
//! Disks stall on their own, especially under heavy writes. No server can acknowledge a durable
//! write during a stall, so the probe shows how much latency is unavoidable.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::time::Instant;

use crate::measure::metrics::TimeSpan;

/// Delay between syncs: short enough to detect disk stalls, and long enough to add little load.
const SYNC_PAUSE: Duration = Duration::from_millis(10);
const BLOCK_BYTES: usize = 4096;

/// A background thread that repeatedly writes and syncs one block.
pub(crate) struct DiskProbe {
    stop_flag: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<Vec<TimeSpan>>>,
    path: PathBuf,
}

impl DiskProbe {
    /// Starts writing to a file next to `directory`.
    pub(crate) fn start(directory: &Path) -> io::Result<DiskProbe> {
        let path = directory.with_extension("bare");
        let file = File::create(&path)?;
        file.write_all_at(&[1; BLOCK_BYTES], 0)?;
        file.sync_all()?;

        let stop_flag = Arc::new(AtomicBool::new(false));
        let thread_stop_flag = Arc::clone(&stop_flag);
        let thread = std::thread::spawn(move || {
            let mut sync_spans = Vec::new();
            while !thread_stop_flag.load(Ordering::Relaxed) {
                let started_at = Instant::now();
                file.write_all_at(&[sync_spans.len() as u8; BLOCK_BYTES], 0)?;
                file.sync_data()?;
                sync_spans.push(TimeSpan::since(started_at));
                std::thread::sleep(SYNC_PAUSE);
            }
            Ok(sync_spans)
        });

        Ok(DiskProbe { stop_flag, thread, path })
    }

    /// Stops the thread and returns the time span of each synced write.
    pub(crate) fn stop(self) -> io::Result<Vec<TimeSpan>> {
        self.stop_flag.store(true, Ordering::Relaxed);
        let sync_spans =
            self.thread.join().map_err(|_| io::Error::other("the disk probe panicked"))?;
        std::fs::remove_file(&self.path)?;
        sync_spans
    }
}
