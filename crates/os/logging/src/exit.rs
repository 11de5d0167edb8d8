//! The rule for every queue at every exit: write its lines, or say how many are lost.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::line::json_string;
use crate::queue::{FLUSH_STALL_TIMEOUT, SharedQueue};
use crate::server_log::{SERVER_LOG, ServerLog};

/// How long a flush waits for an output that is slow, but makes progress.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

const LOSS_MESSAGE: &str = "gave up on log lines, because their output is too slow or has failed";

/// The queues of this process.
static QUEUES: Mutex<Vec<Weak<SharedQueue>>> = Mutex::new(Vec::new());

/// Held from counting lost lines until their report is queued. Several threads may be exiting, and
/// one that finds nothing left to count must flush the report of another.
static REPORT_LOCK: Mutex<()> = Mutex::new(());

pub(crate) fn register(queue: &Arc<SharedQueue>) {
    let mut queues = QUEUES.lock();
    queues.retain(|queue| queue.strong_count() > 0);
    queues.push(Arc::downgrade(queue));
}

fn all_queues() -> Vec<Arc<SharedQueue>> {
    QUEUES.lock().iter().filter_map(Weak::upgrade).collect()
}

/// Waits until every queue of the process is written, and reports the lines that are not.
///
/// Gives up on an output that accepts no line for five seconds, and on all outputs after thirty.
/// The report gets another five seconds.
pub fn flush_before_exit() {
    flush_before_exit_within(FLUSH_TIMEOUT);
}

/// Like [`flush_before_exit`], but waits for at most `timeout`, and as long again for the report.
pub fn flush_before_exit_within(timeout: Duration) {
    let queues = all_queues();
    for queue in &queues {
        queue.begin_exit();
    }
    flush_or_report(&queues, timeout);

    let start = Instant::now();
    for queue in all_queues() {
        queue.flush(start, timeout.min(FLUSH_STALL_TIMEOUT));
    }
}

/// Flushes `queues`, and logs how many lines each of them has lost without saying so itself.
pub(crate) fn flush_or_report(queues: &[Arc<SharedQueue>], timeout: Duration) {
    let start = Instant::now();
    let flush_results: Vec<bool> = queues.iter().map(|queue| queue.flush(start, timeout)).collect();

    // Count first, so that the reports themselves are not counted.
    let report_guard = REPORT_LOCK.lock();
    let mut losses = Vec::new();
    for (queue, is_flushed) in queues.iter().zip(flush_results) {
        let unwritten_count = if is_flushed { 0 } else { queue.abandon() };
        let count = unwritten_count + queue.take_unreported_count();
        if count > 0 {
            losses.push((queue.name.as_str(), count));
        }
    }

    if let Some(server_log) = SERVER_LOG.get() {
        return report_to_server_log(server_log, &losses);
    }

    // The logger belongs to a program that embeds the member, and may block.
    drop(report_guard);
    for (output, count) in losses {
        tracing::error!(output, "lost-lines" = count, "{LOSS_MESSAGE}");
    }
}

fn report_to_server_log(server_log: &ServerLog, losses: &[(&str, u64)]) {
    for (output, count) in losses {
        let json_fields = format!(",\"output\":{},\"lost-lines\":{count}", json_string(output));
        server_log.write_last_report(LOSS_MESSAGE, json_fields);
    }
}
