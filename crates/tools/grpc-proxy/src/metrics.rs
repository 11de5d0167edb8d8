//! Metrics of the proxy, as in etcd (`server/proxy/grpcproxy/metrics.go`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use http::HeaderMap;
use mainstay_grpc::Code;
use mainstay_grpc::method::Method;
use mainstay_limits::memory::Budget;
use mainstay_metrics::{Sample, Table, Type};

mainstay_metrics::declare! {
    /// Values for `/proxy/metrics`. As in etcd, hits and misses are gauges.
    pub(crate) struct Metrics {
        /// Watchers that share an upstream watch with another.
        watchers_coalescing: Gauge = "etcd_grpc_proxy_watchers_coalescing_total",
        /// Responses that the cluster did not have to send, because watchers share a watch.
        events_coalescing: Counter = "etcd_grpc_proxy_events_coalescing_total",
        /// Responses in the cache.
        cache_keys: Gauge = "etcd_grpc_proxy_cache_keys_total",
        /// Reads that the cache has answered.
        cache_hits: Gauge = "etcd_grpc_proxy_cache_hits_total",
        /// Reads that the cache could not answer.
        cache_misses: Gauge = "etcd_grpc_proxy_cache_misses_total",
    }
    others {
        /// Started calls and their status codes, by path.
        calls: RefCell<BTreeMap<&'static str, Calls>>,
    }
}

struct Calls {
    method: &'static Method,
    started: u64,
    ended: [u64; Code::ALL.len()],
}

impl Metrics {
    /// Counts the start of a call.
    pub(crate) fn begin(self: &Rc<Self>, method: &'static Method) -> CallMetrics {
        let mut calls = self.calls.borrow_mut();
        let new = Calls { method, started: 0, ended: [0; Code::ALL.len()] };
        calls.entry(method.path).or_insert(new).started += 1;
        CallMetrics { counts: Rc::clone(self), method, has_ended: false }
    }

    fn end(&self, method: &'static Method, code: Code) {
        if let Some(calls) = self.calls.borrow_mut().get_mut(method.path) {
            calls.ended[code as usize] += 1;
        }
    }

    /// Formats all metrics in Prometheus' text format.
    pub(crate) fn text(&self, budget: &Budget) -> String {
        let mut table = Table::default();
        self.report(&mut table);
        let mut started = Vec::new();
        let mut handled = Vec::new();
        for calls in self.calls.borrow().values() {
            let method = calls.method;
            let labels = [
                ("grpc_method", method.name().to_owned()),
                ("grpc_service", method.service().to_owned()),
                ("grpc_type", method.kind.label().to_owned()),
            ];
            started.push(Sample::Value(labels.to_vec(), calls.started as f64));
            for (code, count) in Code::ALL.iter().zip(calls.ended).filter(|(_, count)| *count > 0) {
                let labels = [&[("grpc_code", code.name().to_owned())][..], &labels].concat();
                handled.push(Sample::Value(labels, count as f64));
            }
        }
        table.add(Type::Counter, "grpc_server_started_total", "Calls started.", started);
        table.add(
            Type::Counter,
            "grpc_server_handled_total",
            "Calls completed, by status code.",
            handled,
        );
        mainstay_connections::report_limits(&mut table, budget);
        table.text()
    }
}

/// Counts the end of a call, also when it is dropped.
pub(crate) struct CallMetrics {
    counts: Rc<Metrics>,
    method: &'static Method,
    has_ended: bool,
}

impl CallMetrics {
    /// Counts the end of the call with the status in these trailers.
    pub(crate) fn end(&mut self, trailers: &HeaderMap) {
        let number =
            trailers.get("grpc-status").and_then(|value| value.to_str().ok()?.parse().ok());
        let code = number.and_then(|number: usize| Code::ALL.get(number).copied());
        self.has_ended = true;
        self.counts.end(self.method, code.unwrap_or(Code::Unknown));
    }

    /// Returns whether the end is counted.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }
}

impl Drop for CallMetrics {
    /// The client has dropped the call.
    fn drop(&mut self) {
        if !self.has_ended {
            self.counts.end(self.method, Code::Canceled);
        }
    }
}
