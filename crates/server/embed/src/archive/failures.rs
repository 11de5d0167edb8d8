//! Counts the failures of an archive thread, and logs them at a limited rate.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_events::EventSink;
use mainstay_member_runtime::{ArchiveLink, MemberHandle};

/// Delay before a failed archive operation is retried.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two warnings from the same reporter.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct FailureReporter {
    /// Holds the error counter. `None` before the member has started.
    link: Option<Arc<ArchiveLink>>,
    events: EventSink,
    message: &'static str,
    last_logged_at: Option<Instant>,
}

impl FailureReporter {
    /// Creates a reporter that only logs, for use before the member has started.
    pub(super) fn new(message: &'static str) -> FailureReporter {
        FailureReporter { link: None, events: EventSink::default(), message, last_logged_at: None }
    }

    /// Creates a reporter that also updates the member's metrics and records events.
    pub(super) fn for_member(handle: &MemberHandle, message: &'static str) -> FailureReporter {
        let options = handle.options();
        FailureReporter {
            link: options.archive.clone(),
            events: options.events.clone(),
            message,
            last_logged_at: None,
        }
    }

    /// Like [`Result::ok`], but reports the error.
    pub(super) fn ok_or_report<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        if let Err(error) = &result {
            self.report(error);
        }
        result.ok()
    }

    pub(super) fn report(&mut self, error: &dyn Display) {
        if let Some(link) = &self.link {
            link.stats.errors.inc();
        }

        if self
            .last_logged_at
            .is_none_or(|last_logged_at| last_logged_at.elapsed() >= WARNING_INTERVAL)
        {
            self.last_logged_at = Some(Instant::now());
            let message = self.message;
            mainstay_events::emit!(self.events, Archive, warn, error = %error, "{message}");
        }
    }
}
