//! Writer of the audit log: a bounded queue, and a thread that writes the file.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstay_logging::{LogFile, Rotation, now_micros, push_timestamp};
use mainstay_types::limits::{
    AUDIT_QUEUE_BYTES_MAX, AUDIT_RECORD_BYTES_MAX, AUDIT_RECORDS_WAITING_MAX,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::policy::{Detail, Policy};
use crate::record::Record;

/// Settings of the audit log.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Path of the file.
    pub path: PathBuf,
    /// Rotation of the file. `None` disables it.
    pub rotation: Option<Rotation>,
    /// Selects the calls to record.
    pub policy: Policy,
}

/// Number of records since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Lines that were written to the file.
    pub written: u64,
    /// Lines that could not be written, or for which no slot was free when the caller disconnected.
    pub lost: u64,
}

/// The audit log of a member. Clones share it. Its thread ends when the last clone is dropped.
#[derive(Clone)]
pub struct AuditLog {
    policy: Arc<Policy>,
    counters: Arc<Counters>,
    queue: mpsc::Sender<Command>,
    /// One permit for each free byte of the queue.
    free_bytes: Arc<Semaphore>,
}

/// Messages to the writer thread.
enum Command {
    Record(Box<Record>, OwnedSemaphorePermit),
    /// Requests a notification once all earlier records are written.
    Flush(oneshot::Sender<()>),
}

#[derive(Default)]
struct Counters {
    written: AtomicU64,
    lost: AtomicU64,
}

/// A reserved place in the queue for one record.
pub struct Slot {
    place: mpsc::OwnedPermit<Command>,
    bytes: OwnedSemaphorePermit,
}

/// Permits that a slot takes.
const SLOT_BYTES: u32 = AUDIT_RECORD_BYTES_MAX as u32;
/// Mode of the file. Only its owner may read it.
const MODE: u32 = 0o600;
/// Maximum number of lines in one write.
const LINES_AT_ONCE: usize = 256;
/// Interval of checks whether the file was moved away.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two log messages about a failed write.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

impl AuditLog {
    /// Opens the file and starts the writer thread.
    ///
    /// # Errors
    /// The file could not be opened, or the thread could not be started.
    pub fn start(settings: Settings) -> io::Result<AuditLog> {
        let file = LogFile::open(&settings.path, settings.rotation, MODE)?;
        let (queue, commands) = mpsc::channel(AUDIT_RECORDS_WAITING_MAX);
        let counters = Arc::<Counters>::default();
        let writer = Writer {
            file,
            path: settings.path,
            counters: Arc::clone(&counters),
            reported_lost: 0,
            path_checked_at: Instant::now(),
            error_logged_at: None,
        };
        let thread = std::thread::Builder::new().name("audit".to_owned());
        thread.spawn(move || writer.run(commands))?;
        let free_bytes = Arc::new(Semaphore::new(AUDIT_QUEUE_BYTES_MAX));
        Ok(AuditLog { policy: Arc::new(settings.policy), counters, queue, free_bytes })
    }

    /// Returns whether calls of this name may be recorded.
    pub fn may_record(&self, call: &str) -> bool {
        self.policy.may_record(call)
    }

    /// Waits for a free slot. Returns `None` if the thread has died. The record then counts as
    /// lost.
    pub async fn reserve(&self) -> Option<Slot> {
        let place = self.queue.clone().reserve_owned().await.ok();
        let bytes = Arc::clone(&self.free_bytes).acquire_many_owned(SLOT_BYTES).await.ok();
        self.count_if_lost(place.zip(bytes))
    }

    /// Returns a slot if one is free now. Otherwise the record counts as lost.
    pub fn try_reserve(&self) -> Option<Slot> {
        let place = self.queue.clone().try_reserve_owned().ok();
        let bytes = Arc::clone(&self.free_bytes).try_acquire_many_owned(SLOT_BYTES).ok();
        self.count_if_lost(place.zip(bytes))
    }

    fn count_if_lost(
        &self,
        slot: Option<(mpsc::OwnedPermit<Command>, OwnedSemaphorePermit)>,
    ) -> Option<Slot> {
        if slot.is_none() {
            self.counters.lost.fetch_add(1, Ordering::Relaxed);
        }
        slot.map(|(place, bytes)| Slot { place, bytes })
    }

    /// Records a call, with the level of detail that the policy selects.
    pub fn record(&self, slot: Slot, mut record: Record) {
        match self.policy.detail_of(&record) {
            Detail::None => return,
            Detail::Call => record.request = None,
            Detail::Keys => {}
        }
        let Slot { place, mut bytes } = slot;
        drop(bytes.split(AUDIT_RECORD_BYTES_MAX.saturating_sub(record.shorten())));
        place.send(Command::Record(Box::new(record), bytes));
    }

    /// Waits until all earlier records are written to the file.
    pub async fn flush(&self) {
        let (done, wait) = oneshot::channel();
        if self.queue.send(Command::Flush(done)).await.is_ok() {
            // An error means that the thread has ended, so there is nothing to wait for.
            let _ = wait.await;
        }
    }

    /// Returns the number of written and lost lines.
    pub fn counts(&self) -> Counts {
        let read = |cell: &AtomicU64| cell.load(Ordering::Relaxed);
        Counts { written: read(&self.counters.written), lost: read(&self.counters.lost) }
    }
}

/// The writer thread: converts records to lines.
struct Writer {
    file: LogFile,
    path: PathBuf,
    counters: Arc<Counters>,
    /// Number of lost lines that were already reported in the file.
    reported_lost: u64,
    path_checked_at: Instant,
    error_logged_at: Option<Instant>,
}

impl Writer {
    fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut batch = Vec::with_capacity(LINES_AT_ONCE);
        while commands.blocking_recv_many(&mut batch, LINES_AT_ONCE) > 0 {
            self.reopen_if_moved();
            let mut lines = String::new();
            let mut count = 0;
            let mut flushes = Vec::new();
            for command in batch.drain(..) {
                match command {
                    Command::Record(record, _bytes) => {
                        record.push_line(&mut lines);
                        count += 1;
                    }
                    Command::Flush(done) => flushes.push(done),
                }
            }
            self.write(&lines, count);
            for done in flushes {
                // The caller may have stopped waiting.
                let _ = done.send(());
            }
        }
    }

    /// Opens a new file if the current one was moved away.
    fn reopen_if_moved(&mut self) {
        if self.path_checked_at.elapsed() < PATH_CHECK_INTERVAL {
            return;
        }
        self.path_checked_at = Instant::now();
        if let Err(error) = self.file.reopen_if_moved() {
            self.log_write_error(&error);
        }
    }

    fn write(&mut self, lines: &str, count: u64) {
        if count == 0 {
            return;
        }
        let now = now_micros();
        let lost = self.counters.lost.load(Ordering::Relaxed);
        let mut text = String::with_capacity(lines.len() + 80);
        if lost > self.reported_lost {
            push_gap(&mut text, now, lost - self.reported_lost);
        }
        text.push_str(lines);
        match self.file.write(text.as_bytes(), now) {
            Ok(()) => {
                self.reported_lost = lost;
                self.counters.written.fetch_add(count, Ordering::Relaxed);
            }
            Err(error) => {
                self.counters.lost.fetch_add(count, Ordering::Relaxed);
                self.log_write_error(&error);
            }
        }
    }

    fn log_write_error(&mut self, error: &io::Error) {
        if self.error_logged_at.is_some_and(|last| last.elapsed() < ERROR_LOG_INTERVAL) {
            return;
        }
        self.error_logged_at = Some(Instant::now());
        tracing::error!(
            path = %self.path.display(),
            %error,
            lost = self.counters.lost.load(Ordering::Relaxed),
            "the audit log cannot be written; calls are served without audit records"
        );
    }
}

/// Appends a line with the number of lost records.
fn push_gap(out: &mut String, now_micros: i64, lost: u64) {
    out.push_str("{\"ts\":\"");
    push_timestamp(out, now_micros);
    // Writing to a String cannot fail.
    let _ = writeln!(out, "\",\"lost\":{lost}}}");
}
