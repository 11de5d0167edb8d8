//! Counts the failed steps of a thread, and logs some of them.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_events::Events;
use mainstay_member_runtime::{ArchiveLink, Handle};

/// Time between a failed step and the next one.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two log lines of one thread about failed steps.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Failures {
    /// Has the counter.
    link: Option<Arc<ArchiveLink>>,
    events: Events,
    message: &'static str,
    logged: Option<Instant>,
}

impl Failures {
    /// Only logs failures, for work that precedes the member's startup.
    pub(super) fn new(message: &'static str) -> Failures {
        Failures { link: None, events: Events::default(), message, logged: None }
    }

    /// Also counts failures in the member's metrics, and records them as events.
    pub(super) fn of_member(handle: &Handle, message: &'static str) -> Failures {
        let options = handle.options();
        Failures {
            link: options.archive.clone(),
            events: options.events.clone(),
            message,
            logged: None,
        }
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
            let message = self.message;
            mainstay_events::emit!(self.events, Archive, warn, error = %error, "{message}");
        }
    }
}
