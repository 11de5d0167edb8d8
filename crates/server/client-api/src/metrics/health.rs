//! Health of the server: the status of the health service, and the counters of the HTTP endpoints.

use mainstay_metrics::{Counter, Gauge};
use mainstay_proto::health::health_check_response::ServingStatus;
use tokio::sync::watch;

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl ProbeCheck {
    /// Returns the name of the check in URL paths and metric labels.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ProbeCheck::DataCorruption => "data_corruption",
            ProbeCheck::SerializableRead => "serializable_read",
            ProbeCheck::LinearizableRead => "linearizable_read",
            ProbeCheck::NonLearner => "non_learner",
        }
    }
}

/// The probe endpoints and their checks, in output order. Upstream prints them in random order.
pub(crate) const PROBE_ENDPOINTS: [(&str, &[ProbeCheck]); 2] = [
    ("livez", &[ProbeCheck::SerializableRead]),
    (
        "readyz",
        &[
            ProbeCheck::DataCorruption,
            ProbeCheck::SerializableRead,
            ProbeCheck::LinearizableRead,
            ProbeCheck::NonLearner,
        ],
    ),
];

/// Result counters of `/health`, `/livez` and `/readyz`.
#[derive(Debug, Default)]
pub(crate) struct HealthCounters {
    /// Successful `/health` checks (`etcd_server_health_success`).
    pub(crate) success: Counter,
    /// Failed `/health` checks (`etcd_server_health_failures`).
    pub(crate) failures: Counter,
    /// Counters per endpoint and check, in the order of [`PROBE_ENDPOINTS`].
    pub(crate) checks: [[CheckCounters; 4]; 2],
}

/// Counters of one check.
#[derive(Debug, Default)]
pub(crate) struct CheckCounters {
    /// 1 if the last run succeeded.
    pub(crate) last_result: Gauge,
    pub(crate) success: Counter,
    pub(crate) failures: Counter,
}

/// The values of one check's counters at the time of a scrape.
pub(crate) struct CheckCountersSnapshot {
    pub(crate) endpoint: &'static str,
    pub(crate) check: &'static str,
    pub(crate) last_result: i64,
    pub(crate) success: u64,
    pub(crate) failures: u64,
}

impl HealthCounters {
    /// Returns the counters of all checks that have run.
    pub(crate) fn counts(&self) -> Vec<CheckCountersSnapshot> {
        let mut counts = Vec::new();
        for ((endpoint, checks), counters) in PROBE_ENDPOINTS.iter().zip(&self.checks) {
            for (check, counters) in checks.iter().zip(counters) {
                let success = counters.success.get();
                let failures = counters.failures.get();
                if success + failures > 0 {
                    counts.push(CheckCountersSnapshot {
                        endpoint,
                        check: check.name(),
                        last_result: counters.last_result.get(),
                        success,
                        failures,
                    });
                }
            }
        }
        counts
    }
}

/// The empty service name, which stands for the whole server. No other name has a status.
pub(crate) const ALL_SERVICES: &str = "";

/// The status that the gRPC health service reports, shared by all shards.
#[derive(Debug)]
pub(crate) struct ServingState {
    /// Whether a defragmentation changes the status.
    stops_on_defrag: bool,
    /// Number of running operations that force the status to `NOT_SERVING`.
    blocker_count: watch::Sender<usize>,
}

/// Holds the status at `NOT_SERVING` until it is dropped. Has no effect if it contains `None`.
pub(crate) struct NotServingGuard<'a>(Option<&'a ServingState>);

impl ServingState {
    /// Starts as `SERVING`. `stops_on_defrag` is the feature gate `StopGRPCServiceOnDefrag`.
    pub(crate) fn new(stops_on_defrag: bool) -> ServingState {
        ServingState { stops_on_defrag, blocker_count: watch::Sender::new(0) }
    }

    /// Marks a defragmentation as running until the returned value is dropped.
    pub(crate) fn begin_defrag(&self) -> NotServingGuard<'_> {
        if !self.stops_on_defrag {
            return NotServingGuard(None);
        }

        self.blocker_count.send_modify(|blocker_count| *blocker_count += 1);
        tracing::warn!(
            service = ALL_SERVICES,
            status = "NOT_SERVING",
            reason = "defrag is active",
            "grpc service status changed"
        );
        NotServingGuard(Some(self))
    }

    pub(crate) fn status(&self) -> ServingStatus {
        status_from_blocker_count(*self.blocker_count.borrow())
    }

    /// Returns a receiver that is notified when the status may have changed. Pass its value to
    /// [`status_from_blocker_count`] to obtain the new status.
    pub(crate) fn subscribe(&self) -> watch::Receiver<usize> {
        self.blocker_count.subscribe()
    }
}

impl Drop for NotServingGuard<'_> {
    fn drop(&mut self) {
        let Some(serving_state) = self.0 else { return };
        serving_state.blocker_count.send_modify(|blocker_count| *blocker_count -= 1);
        if serving_state.status() == ServingStatus::Serving {
            tracing::info!(
                service = ALL_SERVICES,
                status = "SERVING",
                "grpc service status changed"
            );
        }
    }
}

/// Returns `SERVING` unless at least one operation blocks it.
pub(crate) fn status_from_blocker_count(blocker_count: usize) -> ServingStatus {
    if blocker_count == 0 { ServingStatus::Serving } else { ServingStatus::NotServing }
}
