//! Per-method gRPC counters. Each shard has its own set, so that cores do not contend for the same
//! cache lines.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mainstay_grpc::method::{METHODS, Method};
use mainstay_grpc::{Code, Status};
use mainstay_metrics::Histogram;

/// The counters of one gRPC method.
#[derive(Debug, Default)]
pub(crate) struct MethodCounters {
    /// Calls started (`grpc_server_started_total`).
    pub(crate) started: AtomicU64,
    /// Calls completed, by status code (`grpc_server_handled_total`).
    pub(crate) handled: [AtomicU64; Code::ALL.len()],
    /// Messages received (`grpc_server_msg_received_total`).
    pub(crate) received: AtomicU64,
    /// Messages sent (`grpc_server_msg_sent_total`).
    pub(crate) sent: AtomicU64,
}

/// The counters of one shard.
#[derive(Debug)]
pub(crate) struct ShardCounters {
    /// One entry per method, in the order of [`METHODS`].
    pub(crate) methods: Vec<MethodCounters>,
    /// Exported as `etcd_network_client_grpc_received_bytes_total`.
    pub(crate) received_bytes: AtomicU64,
    /// Exported as `etcd_network_client_grpc_sent_bytes_total`.
    pub(crate) sent_bytes: AtomicU64,
    /// `grpc_server_handling_seconds`, in the order of [`METHODS`]. Only with
    /// `--metrics=extensive`.
    pub(crate) handling_durations: Option<Vec<Histogram>>,
}

impl ShardCounters {
    /// Creates zeroed counters, plus histograms of call durations if `records_durations` is set.
    pub(crate) fn new(records_durations: bool) -> ShardCounters {
        let new_histogram = |_| Histogram::with_bounds(HANDLING_SECONDS_BUCKETS.to_vec());
        ShardCounters {
            methods: METHODS.iter().map(|_| MethodCounters::default()).collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            handling_durations: records_durations
                .then(|| METHODS.iter().map(new_histogram).collect()),
        }
    }
}

/// Histogram buckets for call durations in seconds: the defaults of Prometheus, which etcd uses.
const HANDLING_SECONDS_BUCKETS: [f64; 11] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// A shard's handle for its counters.
#[derive(Debug)]
pub(crate) struct GrpcCounters(Arc<ShardCounters>);

impl GrpcCounters {
    pub(crate) fn new(counters: Arc<ShardCounters>) -> Rc<GrpcCounters> {
        Rc::new(GrpcCounters(counters))
    }

    /// Counts a received message.
    pub(crate) fn record_received(&self, method: &Method, bytes: usize) {
        increment(&self.0.methods[method.rpc as usize].received, 1);
        increment(&self.0.received_bytes, bytes as u64);
    }
}

/// Records the metrics of one call. Dropping it before the call has a result records `Canceled`.
pub(crate) struct CallMetrics {
    counters: Rc<GrpcCounters>,
    method: &'static Method,
    /// Start of the call, if durations are measured.
    start_time: Option<Instant>,
    is_finished: bool,
}

impl CallMetrics {
    pub(crate) fn start(counters: &Rc<GrpcCounters>, method: &'static Method) -> CallMetrics {
        let start_time = counters.0.handling_durations.as_ref().map(|_| Instant::now());
        let call_metrics =
            CallMetrics { counters: Rc::clone(counters), method, start_time, is_finished: false };
        increment(&call_metrics.method_counters().started, 1);
        call_metrics
    }

    pub(crate) fn record_received(&mut self, bytes: usize) {
        self.counters.record_received(self.method, bytes);
    }

    pub(crate) fn record_sent_messages(&mut self, message_count: u64) {
        if message_count > 0 {
            increment(&self.method_counters().sent, message_count);
        }
    }

    pub(crate) fn record_sent_bytes(&mut self, bytes: u64) {
        increment(&self.counters.0.sent_bytes, bytes);
    }

    pub(crate) fn record_result(&mut self, result: &Result<(), Status>) {
        let code = result.as_ref().err().map_or(Code::Ok, |status| status.code);
        self.record_code(code);
    }

    fn record_code(&mut self, code: Code) {
        if self.is_finished {
            return;
        }
        self.is_finished = true;

        increment(&self.method_counters().handled[code as usize], 1);
        if let Some(start_time) = self.start_time
            && let Some(histograms) = &self.counters.0.handling_durations
        {
            histograms[self.method.rpc as usize].observe(start_time.elapsed());
        }
    }

    fn method_counters(&self) -> &MethodCounters {
        &self.counters.0.methods[self.method.rpc as usize]
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        self.record_code(Code::Canceled);
    }
}

fn increment(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}
