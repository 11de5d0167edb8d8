//! The audit log: an [`OutputQueue`] whose callers wait for space instead of dropping old lines.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_logging::{
    LineCounts, LineOutput, LogFile, OutputQueue, QueuedLine, RotationPolicy, now_micros,
    push_timestamp,
};
use mainstay_types::limits::{
    AUDIT_QUEUE_BYTES_MAX, AUDIT_RECORD_BYTES_MAX, AUDIT_RECORDS_WAITING_MAX,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::Level;

use crate::policy::{AuditDetail, AuditPolicy};
use crate::record::{AuditRecord, RequestSummary};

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

/// A shared handle to a member's audit log.
///
/// The writer thread exits when the last clone is dropped.
#[derive(Clone)]
pub struct AuditLog {
    policy: Arc<AuditPolicy>,
    queue: Arc<OutputQueue>,
    /// One permit for each free byte of the queue. A line keeps its permits until it is written.
    free_bytes: Arc<Semaphore>,
}

/// Queue capacity reserved for one record.
pub struct AuditSlot(OwnedSemaphorePermit);

/// The number of bytes that a slot reserves, which is enough for the largest record.
const SLOT_BYTES: u32 = AUDIT_RECORD_BYTES_MAX as u32;
/// Permissions of the log file. Only its owner may read it.
const FILE_MODE: u32 = 0o600;
/// How often to check whether the file has been renamed or removed.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two log messages about a failed write.
const ERROR_LOG_INTERVAL: Duration = Duration::from_mins(1);

impl AuditLog {
    /// Opens the file and starts the writer thread.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the thread cannot be spawned.
    pub fn start(settings: AuditLogSettings) -> io::Result<AuditLog> {
        let file = LogFile::open(&settings.path, settings.rotation, FILE_MODE)?;
        let free_bytes = Arc::new(Semaphore::new(AUDIT_QUEUE_BYTES_MAX));
        let output = AuditOutput {
            file,
            path: settings.path,
            free_bytes: Arc::clone(&free_bytes),
            path_checked_at: Instant::now(),
            error_logged_at: None,
        };

        let queue = Arc::new(OutputQueue::start("audit log", output, AUDIT_QUEUE_BYTES_MAX)?);
        Ok(AuditLog { policy: Arc::new(settings.policy), queue, free_bytes })
    }

    /// Returns whether the policy may record calls to this method.
    pub fn may_record(&self, call: &str) -> bool {
        self.policy.may_record(call)
    }

    /// Returns whether the policy may record a call to this method that succeeds. The answer is more
    /// precise if the `request` is known.
    pub fn may_record_success(&self, call: &str, request: Option<&RequestSummary>) -> bool {
        self.policy.may_record_success(call, request)
    }

    /// Returns whether the policy selects this finished call, which then needs a slot.
    pub fn should_record(&self, record: &AuditRecord) -> bool {
        self.policy.detail_for(record) != AuditDetail::None
    }

    /// Returns whether a slot is free now.
    pub fn has_free_slot(&self) -> bool {
        self.free_bytes.available_permits() >= AUDIT_RECORD_BYTES_MAX
    }

    /// Waits for a free slot.
    pub async fn reserve(&self) -> AuditSlot {
        let permits = Arc::clone(&self.free_bytes).acquire_many_owned(SLOT_BYTES).await;
        AuditSlot(permits.expect("the semaphore is never closed"))
    }

    /// Returns a slot if one is free now. Otherwise the record counts as lost.
    pub fn try_reserve(&self) -> Option<AuditSlot> {
        let permits = Arc::clone(&self.free_bytes).try_acquire_many_owned(SLOT_BYTES);
        if permits.is_err() {
            self.queue.count_lost_line();
        }
        permits.ok().map(AuditSlot)
    }

    /// Records a call, with the level of detail that the policy selects.
    pub fn record(&self, slot: AuditSlot, mut record: AuditRecord) {
        match self.policy.detail_for(&record) {
            AuditDetail::None => return,
            AuditDetail::Call => record.request = None,
            AuditDetail::Keys => {}
        }

        record.truncate_fields();
        let mut text = String::new();
        record.push_line(&mut text);
        let line = QueuedLine { text: text.into(), level: Level::INFO, unix_micros: now_micros() };

        // The slot was sized for the largest record. Release the bytes that this one does not need.
        let AuditSlot(mut permits) = slot;
        drop(permits.split(AUDIT_RECORD_BYTES_MAX - reserved_bytes(&line)));
        permits.forget();
        self.queue.push(line);
    }

    /// Never returns once the process has begun to exit. A call waits for this between its record
    /// and its response, because the exit neither writes nor counts a record that comes too late.
    pub async fn block_if_exiting(&self) {
        if self.queue.is_exiting() {
            std::future::pending::<()>().await;
        }
    }

    /// Blocks until all earlier records are written. If the file hangs, gives up and logs how many
    /// records are lost.
    pub fn flush_or_report(&self) {
        self.queue.flush_or_report();
    }

    /// Returns the number of written and lost records.
    pub fn counts(&self) -> LineCounts {
        self.queue.counts()
    }
}

/// Returns how much of the queue's capacity a line takes. The minimum limits the number of records.
fn reserved_bytes(line: &QueuedLine) -> usize {
    let bytes_min = AUDIT_QUEUE_BYTES_MAX / AUDIT_RECORDS_WAITING_MAX;
    line.memory_bytes().clamp(bytes_min, AUDIT_RECORD_BYTES_MAX)
}

/// The file of the audit log.
struct AuditOutput {
    file: LogFile,
    path: PathBuf,
    free_bytes: Arc<Semaphore>,
    path_checked_at: Instant,
    error_logged_at: Option<Instant>,
}

impl LineOutput for AuditOutput {
    const BATCH_LINES_MAX: usize = 256;

    /// Opens a new file if the current one has been renamed or removed.
    fn begin_batch(&mut self) {
        if self.path_checked_at.elapsed() < PATH_CHECK_INTERVAL {
            return;
        }

        self.path_checked_at = Instant::now();
        if let Err(error) = self.file.reopen_if_moved() {
            self.log_write_error(&error);
        }
    }

    fn write_loss_report(&mut self, count: u64) -> io::Result<()> {
        let mut line = String::new();
        push_lost_records_line(&mut line, now_micros(), count);
        self.append(&line)
    }

    fn write_lines(&mut self, lines: &[QueuedLine]) -> io::Result<()> {
        let text: String = lines.iter().map(|line| &*line.text).collect();
        let result = self.append(&text);
        self.free_bytes.add_permits(lines.iter().map(reserved_bytes).sum());
        result
    }
}

impl AuditOutput {
    fn append(&mut self, text: &str) -> io::Result<()> {
        let result = self.file.write(text.as_bytes(), now_micros());
        result.inspect_err(|error| self.log_write_error(error))
    }

    fn log_write_error(&mut self, error: &io::Error) {
        if self.error_logged_at.is_some_and(|logged_at| logged_at.elapsed() < ERROR_LOG_INTERVAL) {
            return;
        }

        self.error_logged_at = Some(Instant::now());
        tracing::error!(
            path = %self.path.display(),
            %error,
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
