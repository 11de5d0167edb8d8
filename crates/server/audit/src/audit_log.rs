//! The audit log writer: a bounded queue, and a thread that drains it to the file.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstay_env_os::threads;
use mainstay_logging::{LogFile, RotationPolicy, now_micros, push_timestamp};
use mainstay_types::limits::{
    AUDIT_QUEUE_BYTES_MAX, AUDIT_RECORD_BYTES_MAX, AUDIT_RECORDS_WAITING_MAX,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::policy::{AuditDetail, AuditPolicy};
use crate::record::AuditRecord;

/// Specifies where the audit log is written and which calls it records.
#[derive(Clone, Debug)]
pub struct AuditLogSettings {
    /// Path of the log file (`--audit-log-path`).
    pub path: PathBuf,
    /// When to rotate the file. `None` disables rotation.
    pub rotation: Option<RotationPolicy>,
    /// Selects the calls to record.
    pub policy: AuditPolicy,
}

/// The number of records written and lost since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AuditCounts {
    /// Lines that were written to the file.
    pub written: u64,
    /// Lines dropped because a write failed, or no slot was free for a call that could not wait.
    pub lost: u64,
}

/// A shared handle to a member's audit log.
///
/// The writer thread exits when the last clone is dropped.
#[derive(Clone)]
pub struct AuditLog {
    policy: Arc<AuditPolicy>,
    counters: Arc<RecordCounters>,
    queue: mpsc::Sender<WriterCommand>,
    /// One permit for each free byte of the queue.
    free_bytes: Arc<Semaphore>,
}

/// Messages to the writer thread.
enum WriterCommand {
    Record(Box<AuditRecord>, OwnedSemaphorePermit),
    /// Requests a notification once all earlier records are written.
    Flush(oneshot::Sender<()>),
}

#[derive(Default)]
struct RecordCounters {
    written: AtomicU64,
    lost: AtomicU64,
}

/// Queue capacity reserved for one record.
pub struct AuditSlot {
    queue_permit: mpsc::OwnedPermit<WriterCommand>,
    bytes_permit: OwnedSemaphorePermit,
}

/// The number of bytes that a slot reserves, which is enough for the largest record.
const SLOT_BYTES: u32 = AUDIT_RECORD_BYTES_MAX as u32;
/// Permissions of the log file. Only its owner may read it.
const FILE_MODE: u32 = 0o600;
/// Maximum number of lines in one write.
const BATCH_LINES_MAX: usize = 256;
/// How often to check whether the file has been renamed or removed.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two log messages about a failed write.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

impl AuditLog {
    /// Opens the file and starts the writer thread.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the thread cannot be spawned.
    pub fn start(settings: AuditLogSettings) -> io::Result<AuditLog> {
        let file = LogFile::open(&settings.path, settings.rotation, FILE_MODE)?;
        let (queue, commands) = mpsc::channel(AUDIT_RECORDS_WAITING_MAX);
        let counters = Arc::<RecordCounters>::default();

        let writer = AuditWriter {
            file,
            path: settings.path,
            counters: Arc::clone(&counters),
            reported_lost_count: 0,
            path_checked_at: Instant::now(),
            error_logged_at: None,
        };
        threads::spawn("audit", move || writer.run(commands))?;

        let free_bytes = Arc::new(Semaphore::new(AUDIT_QUEUE_BYTES_MAX));
        Ok(AuditLog { policy: Arc::new(settings.policy), counters, queue, free_bytes })
    }

    /// Returns whether the policy may record calls to this method.
    pub fn may_record(&self, call: &str) -> bool {
        self.policy.may_record(call)
    }

    /// Returns whether the policy may record calls to this method that succeed.
    pub fn may_record_success(&self, call: &str) -> bool {
        self.policy.may_record_success(call)
    }

    /// Returns whether the policy selects this finished call, which then needs a slot.
    pub fn should_record(&self, record: &AuditRecord) -> bool {
        self.policy.detail_for(record) != AuditDetail::None
    }

    /// Waits for a free slot. If the writer thread has died, counts the record as lost and
    /// returns `None`.
    pub async fn reserve(&self) -> Option<AuditSlot> {
        let queue_permit = self.queue.clone().reserve_owned().await.ok();
        let bytes_permit = Arc::clone(&self.free_bytes).acquire_many_owned(SLOT_BYTES).await.ok();
        self.slot_from_permits(queue_permit, bytes_permit)
    }

    /// Returns a slot if one is free now. Otherwise the record counts as lost.
    pub fn try_reserve(&self) -> Option<AuditSlot> {
        let queue_permit = self.queue.clone().try_reserve_owned().ok();
        let bytes_permit = Arc::clone(&self.free_bytes).try_acquire_many_owned(SLOT_BYTES).ok();
        self.slot_from_permits(queue_permit, bytes_permit)
    }

    /// Combines the permits into a slot, or counts a lost record if either is missing.
    fn slot_from_permits(
        &self,
        queue_permit: Option<mpsc::OwnedPermit<WriterCommand>>,
        bytes_permit: Option<OwnedSemaphorePermit>,
    ) -> Option<AuditSlot> {
        let Some((queue_permit, bytes_permit)) = queue_permit.zip(bytes_permit) else {
            self.counters.lost.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        Some(AuditSlot { queue_permit, bytes_permit })
    }

    /// Records a call, with the level of detail that the policy selects.
    pub fn record(&self, slot: AuditSlot, mut record: AuditRecord) {
        match self.policy.detail_for(&record) {
            AuditDetail::None => return,
            AuditDetail::Call => record.request = None,
            AuditDetail::Keys => {}
        }

        let AuditSlot { queue_permit, mut bytes_permit } = slot;
        let record_bytes = record.truncate_and_measure();
        // The slot was sized for the largest record. Release the bytes that this one does not need.
        drop(bytes_permit.split(AUDIT_RECORD_BYTES_MAX.saturating_sub(record_bytes)));
        queue_permit.send(WriterCommand::Record(Box::new(record), bytes_permit));
    }

    /// Waits until all earlier records are written to the file.
    pub async fn flush(&self) {
        let (flushed_tx, flushed_rx) = oneshot::channel();
        if self.queue.send(WriterCommand::Flush(flushed_tx)).await.is_ok() {
            // An error means that the thread has exited, so there is nothing to wait for.
            let _ = flushed_rx.await;
        }
    }

    /// Returns the number of written and lost lines.
    pub fn counts(&self) -> AuditCounts {
        AuditCounts {
            written: self.counters.written.load(Ordering::Relaxed),
            lost: self.counters.lost.load(Ordering::Relaxed),
        }
    }
}

/// The state of the writer thread, which formats records and appends them to the file.
struct AuditWriter {
    file: LogFile,
    path: PathBuf,
    counters: Arc<RecordCounters>,
    /// Number of lost lines that were already reported in the file.
    reported_lost_count: u64,
    path_checked_at: Instant,
    error_logged_at: Option<Instant>,
}

impl AuditWriter {
    fn run(mut self, mut commands: mpsc::Receiver<WriterCommand>) {
        let mut batch = Vec::with_capacity(BATCH_LINES_MAX);
        while commands.blocking_recv_many(&mut batch, BATCH_LINES_MAX) > 0 {
            self.reopen_if_moved();

            let mut lines = String::new();
            let mut line_count = 0;
            let mut flush_waiters = Vec::new();
            for command in batch.drain(..) {
                match command {
                    WriterCommand::Record(record, _bytes_permit) => {
                        record.push_line(&mut lines);
                        line_count += 1;
                    }
                    WriterCommand::Flush(waiter) => flush_waiters.push(waiter),
                }
            }

            self.write(&lines, line_count);
            for waiter in flush_waiters {
                // The caller may have stopped waiting.
                let _ = waiter.send(());
            }
        }
    }

    /// Opens a new file if the current one has been renamed or removed.
    fn reopen_if_moved(&mut self) {
        if self.path_checked_at.elapsed() < PATH_CHECK_INTERVAL {
            return;
        }

        self.path_checked_at = Instant::now();
        if let Err(error) = self.file.reopen_if_moved() {
            self.log_write_error(&error);
        }
    }

    /// Appends `lines` to the file, preceded by a report of any newly lost records.
    fn write(&mut self, lines: &str, line_count: u64) {
        if line_count == 0 {
            return;
        }

        let now = now_micros();
        let total_lost_count = self.counters.lost.load(Ordering::Relaxed);
        let mut buffer = String::with_capacity(lines.len() + 80);
        if total_lost_count > self.reported_lost_count {
            push_lost_records_line(&mut buffer, now, total_lost_count - self.reported_lost_count);
        }
        buffer.push_str(lines);

        match self.file.write(buffer.as_bytes(), now) {
            Ok(()) => {
                self.reported_lost_count = total_lost_count;
                self.counters.written.fetch_add(line_count, Ordering::Relaxed);
            }
            Err(error) => {
                self.counters.lost.fetch_add(line_count, Ordering::Relaxed);
                self.log_write_error(&error);
            }
        }
    }

    fn log_write_error(&mut self, error: &io::Error) {
        if self.error_logged_at.is_some_and(|logged_at| logged_at.elapsed() < ERROR_LOG_INTERVAL) {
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
fn push_lost_records_line(out: &mut String, now_micros: i64, lost_count: u64) {
    out.push_str("{\"ts\":\"");
    push_timestamp(out, now_micros);
    // Writing to a String cannot fail.
    let _ = writeln!(out, "\",\"lost\":{lost_count}}}");
}
