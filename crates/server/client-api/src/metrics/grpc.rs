//! Counters per call. Each shard has its own set, so that counting does not touch the cache of
//! another core.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mainstay_grpc::method::{METHODS, Method};
use mainstay_grpc::{Code, Status};
use mainstay_metrics::Histogram;

/// The counters of one call.
#[derive(Debug, Default)]
pub(crate) struct MethodCounters {
    /// `grpc_server_started_total`.
    pub(crate) started: AtomicU64,
    /// `grpc_server_handled_total`, by code.
    pub(crate) handled: [AtomicU64; Code::ALL.len()],
    /// `grpc_server_msg_received_total`.
    pub(crate) received: AtomicU64,
    /// `grpc_server_msg_sent_total`.
    pub(crate) sent: AtomicU64,
}

/// The counters of one shard.
#[derive(Debug)]
pub(crate) struct ShardCounters {
    /// In the order of [`METHODS`].
    pub(crate) methods: Vec<MethodCounters>,
    /// `etcd_network_client_grpc_received_bytes_total`.
    pub(crate) received_bytes: AtomicU64,
    /// `etcd_network_client_grpc_sent_bytes_total`.
    pub(crate) sent_bytes: AtomicU64,
    /// `grpc_server_handling_seconds`, in the order of [`METHODS`]. Only with
    /// `--metrics=extensive`.
    pub(crate) handling: Option<Vec<Histogram>>,
}

impl ShardCounters {
    /// Makes counters at zero. `extensive` adds histograms of call durations.
    pub(crate) fn new(extensive: bool) -> ShardCounters {
        let histogram = |_| Histogram::with_bounds(HANDLING_BOUNDS.to_vec());
        ShardCounters {
            methods: METHODS.iter().map(|_| MethodCounters::default()).collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            handling: extensive.then(|| METHODS.iter().map(histogram).collect()),
        }
    }
}

/// Histogram buckets for call durations in seconds: the defaults of Prometheus, which etcd uses.
const HANDLING_BOUNDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// A shard's handle for its counters.
#[derive(Debug)]
pub(crate) struct GrpcCounters(Arc<ShardCounters>);

impl GrpcCounters {
    pub(crate) fn new(counters: Arc<ShardCounters>) -> Rc<GrpcCounters> {
        Rc::new(GrpcCounters(counters))
    }

    /// Counts a received message.
    pub(crate) fn received(&self, method: &Method, bytes: usize) {
        add(&self.0.methods[method.rpc as usize].received, 1);
        add(&self.0.received_bytes, bytes as u64);
    }
}

/// Counts one call. If a tally is dropped before the call ended, the client has cancelled the call.
pub(crate) struct CallMetrics {
    counters: Rc<GrpcCounters>,
    method: &'static Method,
    /// Start of the call, if durations are measured.
    begun: Option<Instant>,
    ended: bool,
}

impl CallMetrics {
    pub(crate) fn start(counters: &Rc<GrpcCounters>, method: &'static Method) -> CallMetrics {
        let begun = counters.0.handling.as_ref().map(|_| Instant::now());
        let call_metrics =
            CallMetrics { counters: Rc::clone(counters), method, begun, ended: false };
        add(&call_metrics.own().started, 1);
        call_metrics
    }

    pub(crate) fn received(&mut self, bytes: usize) {
        self.counters.received(self.method, bytes);
    }

    pub(crate) fn sent(&mut self, messages: u64) {
        if messages > 0 {
            add(&self.own().sent, messages);
        }
    }

    pub(crate) fn sent_bytes(&mut self, bytes: u64) {
        add(&self.counters.0.sent_bytes, bytes);
    }

    pub(crate) fn end(&mut self, result: &Result<(), Status>) {
        let code = result.as_ref().err().map_or(Code::Ok, |status| status.code);
        self.end_with(code);
    }

    fn end_with(&mut self, code: Code) {
        if !std::mem::replace(&mut self.ended, true) {
            add(&self.own().handled[code as usize], 1);
            if let Some((begun, handling)) = self.begun.zip(self.counters.0.handling.as_ref()) {
                handling[self.method.rpc as usize].observe(begun.elapsed());
            }
        }
    }

    fn own(&self) -> &MethodCounters {
        &self.counters.0.methods[self.method.rpc as usize]
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        self.end_with(Code::Canceled);
    }
}

fn add(cell: &AtomicU64, n: u64) {
    cell.fetch_add(n, Ordering::Relaxed);
}
