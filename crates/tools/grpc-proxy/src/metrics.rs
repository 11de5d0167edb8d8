//! Metrics of the proxy, as in etcd (`server/proxy/grpcproxy/metrics.go`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::rc::Rc;

use http::HeaderMap;
use mainstay_grpc::Code;
use mainstay_grpc::method::Method;
use mainstay_protection::{Limit, METRIC, METRIC_HELP};
use tokio::sync::OwnedSemaphorePermit;

/// Values for `/proxy/metrics`.
#[derive(Default)]
pub(crate) struct Metrics {
    /// Watchers that share an upstream watch with another.
    pub(crate) watchers_coalescing: Cell<usize>,
    /// Responses with events that the cluster did not have to send, because watchers share a watch.
    pub(crate) events_coalescing: Cell<u64>,
    /// Number of cached replies.
    pub(crate) cache_keys: Cell<usize>,
    pub(crate) cache_hits: Cell<u64>,
    pub(crate) cache_misses: Cell<u64>,
    /// Started calls and their status codes, by path.
    calls: RefCell<BTreeMap<&'static str, Calls>>,
}

struct Calls {
    method: &'static Method,
    started: u64,
    ended: [u64; Code::ALL.len()],
}

/// Adds one to the counter.
pub(crate) fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

impl Metrics {
    /// Counts the start of a call.
    pub(crate) fn begin(self: &Rc<Self>, method: &'static Method) -> CallMetrics {
        let mut calls = self.calls.borrow_mut();
        let new = Calls { method, started: 0, ended: [0; Code::ALL.len()] };
        calls.entry(method.path).or_insert(new).started += 1;
        CallMetrics { counts: Rc::clone(self), method, has_ended: false, permit: None }
    }

    fn end(&self, method: &'static Method, code: Code) {
        if let Some(calls) = self.calls.borrow_mut().get_mut(method.path) {
            calls.ended[code as usize] += 1;
        }
    }

    /// Formats all metrics in Prometheus' text format.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        let mut family = |name: &str, kind: &str, help: &str, value: u64| {
            let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
        };
        let keys = self.cache_keys.get() as u64;
        let (hits, misses) = (self.cache_hits.get(), self.cache_misses.get());
        let help = "Total number of cache hits";
        family("etcd_grpc_proxy_cache_hits_total", "gauge", help, hits);
        let help = "Total number of keys/ranges cached";
        family("etcd_grpc_proxy_cache_keys_total", "gauge", help, keys);
        let help = "Total number of cache misses";
        family("etcd_grpc_proxy_cache_misses_total", "gauge", help, misses);
        let (name, help) =
            ("etcd_grpc_proxy_events_coalescing_total", "Total number of events coalescing");
        family(name, "counter", help, self.events_coalescing.get());
        let (name, help) = (
            "etcd_grpc_proxy_watchers_coalescing_total",
            "Total number of current watchers coalescing",
        );
        family(name, "gauge", help, self.watchers_coalescing.get() as u64);
        self.calls_text(&mut out);
        let _ = writeln!(out, "# HELP {METRIC} {METRIC_HELP}\n# TYPE {METRIC} counter");
        for limit in Limit::ALL {
            let _ = writeln!(out, "{METRIC}{{reason=\"{}\"}} {}", limit.name(), limit.refusals());
        }
        out
    }

    fn calls_text(&self, out: &mut String) {
        let calls = self.calls.borrow();
        let labels = |method: &Method| {
            let (name, service, kind) = (method.name(), method.service(), method.kind.label());
            format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
        };
        let name = "grpc_server_handled_total";
        let help =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} counter");
        for Calls { method, ended, .. } in calls.values() {
            let some = Code::ALL.iter().zip(ended).filter(|(_, count)| **count > 0);
            for (code, count) in some {
                let (code, labels) = (code.name(), labels(method));
                let _ = writeln!(out, "{name}{{grpc_code=\"{code}\",{labels}}} {count}");
            }
        }
        let name = "grpc_server_started_total";
        let help = "Total number of RPCs started on the server.";
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} counter");
        for Calls { method, started, .. } in calls.values() {
            let _ = writeln!(out, "{name}{{{}}} {started}", labels(method));
        }
    }
}

/// Counts the end of a call, also when it is dropped.
pub(crate) struct CallMetrics {
    counts: Rc<Metrics>,
    method: &'static Method,
    has_ended: bool,
    /// Permit for the number of calls in progress at the cluster.
    permit: Option<OwnedSemaphorePermit>,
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

    /// Holds the permit until the call ends.
    pub(crate) fn hold_permit(&mut self, permit: OwnedSemaphorePermit) {
        self.permit = Some(permit);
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
