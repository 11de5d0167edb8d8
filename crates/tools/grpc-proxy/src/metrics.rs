//! Metrics of the proxy, as in etcd (`server/proxy/grpcproxy/metrics.go`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use http::HeaderMap;
use mainstay_grpc::Code;
use mainstay_grpc::method::Method;
use mainstay_limits::memory::MemoryBudget;
use mainstay_metrics::{MetricSample, MetricsTable, Type};

mainstay_metrics::declare! {
    /// Values for `/proxy/metrics`. As in etcd, hits and misses are gauges.
    pub(crate) struct ProxyMetrics {
        /// Watchers that share an upstream watch with another.
        watchers_coalescing: Gauge = "etcd_grpc_proxy_watchers_coalescing_total",
        /// Responses that the cluster did not have to send, because watchers share a watch.
        events_coalescing: Counter = "etcd_grpc_proxy_events_coalescing_total",
        /// Number of responses in the cache.
        cache_keys: Gauge = "etcd_grpc_proxy_cache_keys_total",
        /// Reads served from the cache.
        cache_hits: Gauge = "etcd_grpc_proxy_cache_hits_total",
        /// Serializable reads that had to be forwarded to the cluster.
        cache_misses: Gauge = "etcd_grpc_proxy_cache_misses_total",
    }
    others {
        /// Started calls and their status codes, by path.
        calls: RefCell<BTreeMap<&'static str, MethodCallCounts>>,
    }
}

struct MethodCallCounts {
    method: &'static Method,
    started: u64,
    handled_by_code: [u64; Code::ALL.len()],
}

impl ProxyMetrics {
    /// Counts the start of a call.
    pub(crate) fn start_call(self: &Rc<Self>, method: &'static Method) -> CallMetrics {
        let mut calls = self.calls.borrow_mut();
        let empty_counts =
            MethodCallCounts { method, started: 0, handled_by_code: [0; Code::ALL.len()] };
        calls.entry(method.path).or_insert(empty_counts).started += 1;
        CallMetrics { metrics: Rc::clone(self), method, is_finished: false }
    }

    fn count_finished_call(&self, method: &'static Method, code: Code) {
        if let Some(calls) = self.calls.borrow_mut().get_mut(method.path) {
            calls.handled_by_code[code as usize] += 1;
        }
    }

    /// Formats all metrics in Prometheus' text format.
    pub(crate) fn render(&self, budget: &MemoryBudget) -> String {
        let mut table = MetricsTable::default();
        self.report(&mut table);

        let mut started_samples = Vec::new();
        let mut handled_samples = Vec::new();
        for calls in self.calls.borrow().values() {
            let method = calls.method;
            let labels = [
                ("grpc_method", method.name().to_owned()),
                ("grpc_service", method.service().to_owned()),
                ("grpc_type", method.kind.label().to_owned()),
            ];
            started_samples.push(MetricSample::Value(labels.to_vec(), calls.started as f64));
            for (code, count) in
                Code::ALL.iter().zip(calls.handled_by_code).filter(|(_, count)| *count > 0)
            {
                let labels = [&[("grpc_code", code.name().to_owned())][..], &labels].concat();
                handled_samples.push(MetricSample::Value(labels, count as f64));
            }
        }

        table.add(Type::Counter, "grpc_server_started_total", "Calls started.", started_samples);
        table.add(
            Type::Counter,
            "grpc_server_handled_total",
            "Calls completed, by status code.",
            handled_samples,
        );
        mainstay_connections::add_limit_metrics(&mut table, budget);
        mainstay_metrics::process::report(&mut table);
        table.into_text()
    }
}

/// Records the final status of one call. A call that is dropped early counts as canceled.
pub(crate) struct CallMetrics {
    metrics: Rc<ProxyMetrics>,
    method: &'static Method,
    is_finished: bool,
}

impl CallMetrics {
    /// Counts the call as finished with the status in `trailers`.
    pub(crate) fn finish(&mut self, trailers: &HeaderMap) {
        let code_number =
            trailers.get("grpc-status").and_then(|value| value.to_str().ok()?.parse().ok());
        let code = code_number.and_then(|code_number: usize| Code::ALL.get(code_number).copied());
        self.is_finished = true;
        self.metrics.count_finished_call(self.method, code.unwrap_or(Code::Unknown));
    }

    /// Returns whether the final status has been recorded.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        if !self.is_finished {
            self.metrics.count_finished_call(self.method, Code::Canceled);
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_grpc::method::METHODS;

    use super::*;

    #[test]
    fn proxy_metrics_are_documented() {
        let metrics = Rc::new(ProxyMetrics::default());
        drop(metrics.start_call(&METHODS[0]));

        let scrape = metrics.render(&MemoryBudget::for_tests());
        mainstay_testing::assert_metrics_documented("proxy", &scrape);
    }
}
