//! Latency histograms, exported as `etcd_server_request_duration_seconds` and
//! `etcd_server_range_duration_seconds`.

use std::time::Instant;

use mainstay_metrics::Histogram;

/// Kinds of requests, by the value of the label `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    Alarm,
}

impl RequestKind {
    const ALL: [RequestKind; 9] = [
        RequestKind::Range,
        RequestKind::ReadonlyTxn,
        RequestKind::Put,
        RequestKind::DeleteRange,
        RequestKind::Txn,
        RequestKind::Compaction,
        RequestKind::LeaseGrant,
        RequestKind::LeaseRevoke,
        RequestKind::Alarm,
    ];

    fn label(self) -> &'static str {
        match self {
            RequestKind::Range => "Range",
            RequestKind::ReadonlyTxn => "ReadonlyTxn",
            RequestKind::Put => "Put",
            RequestKind::DeleteRange => "DeleteRange",
            RequestKind::Txn => "Txn",
            RequestKind::Compaction => "Compaction",
            RequestKind::LeaseGrant => "LeaseGrant",
            RequestKind::LeaseRevoke => "LeaseRevoke",
            RequestKind::Alarm => "Alarm",
        }
    }
}

/// Latency histograms of successful and of failed requests.
#[derive(Debug)]
struct OutcomeHistograms {
    success: Histogram,
    failure: Histogram,
}

/// A request latency histogram, with the values of its labels `type` and `success`.
pub(crate) struct LabeledHistogram<'a> {
    pub(crate) request_type: &'static str,
    pub(crate) is_success: bool,
    pub(crate) histogram: &'a Histogram,
}

/// Latency histograms for each kind of request.
#[derive(Debug)]
pub(crate) struct RequestDurations {
    kinds: [OutcomeHistograms; RequestKind::ALL.len()],
    ranges: OutcomeHistograms,
}

impl Default for RequestDurations {
    fn default() -> RequestDurations {
        let new_request_histogram = || Histogram::exponential(0.001, 2.0, 14);
        let new_range_histogram = || Histogram::exponential(0.0001, 2.0, 20);
        RequestDurations {
            kinds: std::array::from_fn(|_| OutcomeHistograms {
                success: new_request_histogram(),
                failure: new_request_histogram(),
            }),
            ranges: OutcomeHistograms {
                success: new_range_histogram(),
                failure: new_range_histogram(),
            },
        }
    }
}

impl RequestDurations {
    /// Records a request that began at `start`.
    pub(crate) fn record(&self, kind: RequestKind, start: Instant, is_success: bool) {
        self.kinds[kind as usize].histogram_for(is_success).observe(start.elapsed());
    }

    /// Records a read of the key space that began at `start`.
    pub(crate) fn record_range(&self, start: Instant, is_success: bool) {
        self.ranges.histogram_for(is_success).observe(start.elapsed());
    }

    /// Returns each non-empty request histogram, with its `type` and `success` labels.
    pub(crate) fn request_histograms(&self) -> impl Iterator<Item = LabeledHistogram<'_>> {
        RequestKind::ALL.iter().zip(&self.kinds).flat_map(|(kind, outcomes)| {
            outcomes.non_empty_histograms().map(|(is_success, histogram)| LabeledHistogram {
                request_type: kind.label(),
                is_success,
                histogram,
            })
        })
    }

    /// Returns each non-empty range histogram, with the value of its `success` label.
    pub(crate) fn range_histograms(&self) -> impl Iterator<Item = (bool, &Histogram)> {
        self.ranges.non_empty_histograms()
    }
}

impl OutcomeHistograms {
    fn histogram_for(&self, is_success: bool) -> &Histogram {
        if is_success { &self.success } else { &self.failure }
    }

    fn non_empty_histograms(&self) -> impl Iterator<Item = (bool, &Histogram)> {
        let histograms = [(true, &self.success), (false, &self.failure)];
        histograms
            .into_iter()
            .filter(|(_, histogram)| histogram.counts().iter().any(|count| *count > 0))
    }
}
