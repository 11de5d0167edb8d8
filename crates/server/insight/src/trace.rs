//! The record of a sampled call, from which another thread makes spans of OpenTelemetry.

use std::time::{Duration, SystemTime};

use mainstay_proto::mainstaypb::Stage;

/// The header `traceparent` (W3C Trace Context, 3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// Never 0.
    pub trace_id: u128,
    /// The caller's span; never 0.
    pub span_id: u64,
    /// Whether the caller records this trace.
    pub is_sampled: bool,
}

impl TraceParent {
    /// Returns `None` for an invalid header.
    pub fn parse(header: &str) -> Option<TraceParent> {
        let mut parts = header.split('-');
        let mut number = |digits: usize| {
            u128::from_str_radix(parts.next().filter(|it| it.len() == digits)?, 16).ok()
        };
        let version = number(2)?;
        let trace_id = number(32)?;
        let span_id = number(16)? as u64;
        let flags = number(2)?;
        (version != 0xff && trace_id != 0 && span_id != 0).then_some(TraceParent {
            trace_id,
            span_id,
            is_sampled: flags & 1 == 1,
        })
    }
}

/// Value of an attribute of a span.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Attribute {
    Text(String),
    Number(i64),
    Flag(bool),
}

/// A call that has ended.
#[derive(Clone, Debug)]
pub struct Trace {
    /// Without one, the call begins a trace.
    pub parent: Option<TraceParent>,
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Its beginning.
    pub start: SystemTime,
    /// Its duration.
    pub took: Duration,
    /// gRPC's code.
    pub code: i64,
    /// Name and attributes of etcd's span for the request, if it has one.
    pub request: Option<(&'static str, Vec<(&'static str, Attribute)>)>,
    /// In their order.
    pub stages: Vec<Stage>,
}
