//! Counts the failed steps of a thread, and logs some of them.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_driver::ArchiveLink;

/// Time between a failed step and the next one.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two log lines of one thread about failed steps.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Failures {
    /// Has the counter.
    link: Option<Arc<ArchiveLink>>,
    message: &'static str,
    logged: Option<Instant>,
}

impl Failures {
    pub(super) fn new(link: Option<Arc<ArchiveLink>>, message: &'static str) -> Failures {
        Failures { link, message, logged: None }
    }

    pub(super) fn note<T>(&mut self, step: Result<T, impl Display>) -> Option<T> {
        step.map_err(|error| self.add(&error)).ok()
    }

    pub(super) fn add(&mut self, error: &dyn Display) {
        if let Some(link) = &self.link {
            link.stats.errors.inc();
        }
        if self.logged.is_none_or(|logged| logged.elapsed() >= WARNING_INTERVAL) {
            self.logged = Some(Instant::now());
            tracing::warn!(%error, "{}", self.message);
        }
    }
}
