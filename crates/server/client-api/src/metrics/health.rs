//! Health of the server: the status of the health service, and the counters of the HTTP endpoints.

use mainstay_metrics::{Counter, Gauge};
use mainstay_proto::health::health_check_response::ServingStatus;
use tokio::sync::watch;

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    /// Returns the name in paths and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }
}

/// The endpoints and their checks, in the order in which results are printed. etcd's order is
/// random.
pub(crate) const ENDPOINTS: [(&str, &[Check]); 2] = [
    ("livez", &[Check::SerializableRead]),
    (
        "readyz",
        &[
            Check::DataCorruption,
            Check::SerializableRead,
            Check::LinearizableRead,
            Check::NonLearner,
        ],
    ),
];

/// Counters of the endpoints.
#[derive(Debug, Default)]
pub(crate) struct HealthCounters {
    /// `etcd_server_health_success`.
    pub(crate) success: Counter,
    /// `etcd_server_health_failures`.
    pub(crate) failures: Counter,
    /// Counters per endpoint and check, in the order of [`ENDPOINTS`].
    pub(crate) checks: [[CheckCounters; 4]; 2],
}

/// Counters of one check.
#[derive(Debug, Default)]
pub(crate) struct CheckCounters {
    /// 1 if the last run succeeded.
    pub(crate) last: Gauge,
    pub(crate) success: Counter,
    pub(crate) failures: Counter,
}

/// Counters of one check, for the metrics.
pub(crate) struct CheckCount {
    pub(crate) endpoint: &'static str,
    pub(crate) check: &'static str,
    pub(crate) last: i64,
    pub(crate) success: u64,
    pub(crate) failures: u64,
}

impl HealthCounters {
    /// Returns the counters of all checks that have run.
    pub(crate) fn counts(&self) -> Vec<CheckCount> {
        let mut counts = Vec::new();
        for ((endpoint, checks), counters) in ENDPOINTS.iter().zip(&self.checks) {
            for (check, counters) in checks.iter().zip(counters) {
                let success = counters.success.get();
                let failures = counters.failures.get();
                if success + failures > 0 {
                    let last = counters.last.get();
                    let check = check.name();
                    counts.push(CheckCount { endpoint, check, last, success, failures });
                }
            }
        }
        counts
    }
}

/// The only service name with a status, which stands for all services.
pub(crate) const ALL_SERVICES: &str = "";

/// Health status, shared by all shards.
#[derive(Debug)]
pub(crate) struct Health {
    /// Whether a defragmentation changes the status.
    stops_on_defrag: bool,
    /// Number of current reasons not to serve.
    reasons: watch::Sender<usize>,
}

/// A reason not to serve, until dropped.
pub(crate) struct NotServingGuard<'a>(Option<&'a Health>);

impl Health {
    /// Makes the status `SERVING`. `stops_on_defrag` is the gate `StopGRPCServiceOnDefrag`.
    pub(crate) fn new(stops_on_defrag: bool) -> Health {
        Health { stops_on_defrag, reasons: watch::Sender::new(0) }
    }

    /// Marks a defragmentation as running until the returned value is dropped.
    pub(crate) fn defragmenting(&self) -> NotServingGuard<'_> {
        if !self.stops_on_defrag {
            return NotServingGuard(None);
        }
        self.reasons.send_modify(|reasons| *reasons += 1);
        tracing::warn!(
            service = ALL_SERVICES,
            status = "NOT_SERVING",
            reason = "defrag is active",
            "grpc service status changed"
        );
        NotServingGuard(Some(self))
    }

    /// Returns the status.
    pub(crate) fn status(&self) -> ServingStatus {
        status(*self.reasons.borrow())
    }

    /// Returns a receiver that is notified when the status may have changed. Its value belongs into
    /// [`status`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<usize> {
        self.reasons.subscribe()
    }
}

impl Drop for NotServingGuard<'_> {
    fn drop(&mut self) {
        let Some(health) = self.0 else { return };
        health.reasons.send_modify(|reasons| *reasons -= 1);
        if health.status() == ServingStatus::Serving {
            tracing::info!(
                service = ALL_SERVICES,
                status = "SERVING",
                "grpc service status changed"
            );
        }
    }
}

/// Returns the status for this number of reasons not to serve.
pub(crate) fn status(reasons: usize) -> ServingStatus {
    if reasons == 0 { ServingStatus::Serving } else { ServingStatus::NotServing }
}
