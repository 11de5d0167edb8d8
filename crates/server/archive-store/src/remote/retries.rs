//! Decides for how long a failed request is retried.
//!
//! `object_store` repeats requests and pauses in between, but has one limit for all of them. Its
//! limit is therefore set high, and the transport ends the retries when [`Retries`] says so.

use std::time::{Duration, Instant};

use mainstay_types::format_duration;
use object_store::{BackoffConfig, RetryConfig};

use crate::Patience;

/// How long a patient request is retried.
const OUTAGE_MAX: Duration = Duration::from_mins(5);
/// How often any other request is attempted, unless that takes [`BRIEF_TIME_MAX`].
const BRIEF_ATTEMPTS_MAX: u32 = 3;
const BRIEF_TIME_MAX: Duration = Duration::from_secs(5);
/// Time between two reports about one outage.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the library's backoff, with limits that [`Retries`] reaches first.
pub(super) fn library_config() -> RetryConfig {
    // A pause is random, up to `base` times the last one. With the default of 2, most stay short.
    let backoff = BackoffConfig { base: 3.0, ..BackoffConfig::default() };
    // The library does not sign a request again, and a signature is valid for 15 minutes.
    RetryConfig { backoff, max_retries: 10_000, retry_timeout: 2 * OUTAGE_MAX }
}

/// What a client's requests have shown about the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Availability {
    /// It has never responded.
    #[default]
    Unknown,
    /// It has responded, if only to say that it is busy.
    Seen,
    /// An outage has outlasted one request, so the next ones do not wait for it again.
    Lost,
}

/// The consecutive failures of a request.
#[derive(Debug)]
pub(super) struct Retries {
    patience: Patience,
    failure_count: u32,
    /// When the first failed attempt began.
    failing_since: Option<Instant>,
    reported_at: Option<Instant>,
}

impl Retries {
    pub(super) fn new(patience: Patience) -> Retries {
        Retries { patience, failure_count: 0, failing_since: None, reported_at: None }
    }

    /// Starts over, so that each page of a listing gets its own retries.
    pub(super) fn record_success(&mut self) {
        *self = Retries::new(self.patience);
    }

    /// Records a failed attempt that ran from `start` until `now`. Returns whether to repeat it.
    pub(super) fn record_failure(
        &mut self,
        start: Instant,
        now: Instant,
        availability: &mut Availability,
    ) -> bool {
        self.failure_count += 1;
        let elapsed = now - *self.failing_since.get_or_insert(start);
        if !self.is_patient(*availability) {
            return self.failure_count < BRIEF_ATTEMPTS_MAX && elapsed < BRIEF_TIME_MAX;
        }

        if elapsed >= OUTAGE_MAX {
            *availability = Availability::Lost;
        }
        elapsed < OUTAGE_MAX
    }

    /// Returns a message for the user if one is due. Failures that even a brief request outlasts
    /// are normal, and are not reported.
    pub(super) fn take_report(&mut self, now: Instant) -> Option<String> {
        let elapsed = now - self.failing_since?;
        let is_notable = self.patience == Patience::OutlastOutage
            && (self.failure_count >= BRIEF_ATTEMPTS_MAX || elapsed >= BRIEF_TIME_MAX);
        if !is_notable || self.reported_at.is_some_and(|time| now - time < REPORT_INTERVAL) {
            return None;
        }

        self.reported_at = Some(now);
        let remaining = Duration::from_secs(OUTAGE_MAX.as_secs().saturating_sub(elapsed.as_secs()));
        Some(format!("the store is failing; retrying for up to {}", format_duration(remaining)))
    }

    fn is_patient(&self, availability: Availability) -> bool {
        self.patience == Patience::OutlastOutage && availability == Availability::Seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails a request once per second. Returns the number of attempts and of reports.
    fn fail_until_given_up(patience: Patience, availability: &mut Availability) -> (u64, usize) {
        let mut retries = Retries::new(patience);
        let start = Instant::now();
        let mut report_count = 0;
        for attempt in 1.. {
            let now = start + Duration::from_secs(attempt);
            if !retries.record_failure(now - Duration::from_secs(1), now, availability) {
                return (attempt, report_count);
            }
            report_count += retries.take_report(now).iter().count();
        }
        unreachable!("the range is endless")
    }

    #[test]
    fn only_patient_request_to_known_store_waits_for_outage_and_only_once() {
        let mut availability = Availability::Unknown;
        assert_eq!(fail_until_given_up(Patience::OutlastOutage, &mut availability), (3, 0));

        availability = Availability::Seen;
        assert_eq!(fail_until_given_up(Patience::Brief, &mut availability), (3, 0));
        assert_eq!(fail_until_given_up(Patience::OutlastOutage, &mut availability), (300, 10));
        assert_eq!(fail_until_given_up(Patience::OutlastOutage, &mut availability), (3, 0));
    }
}
