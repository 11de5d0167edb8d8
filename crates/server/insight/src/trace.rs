//! Records of sampled calls, which a background thread converts to OpenTelemetry spans.

use std::time::{Duration, SystemTime};

use mainstay_proto::mainstaypb::Stage;

/// A parsed `traceparent` header (W3C Trace Context, section 3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// ID of the whole trace. Never 0.
    pub trace_id: u128,
    /// ID of the caller's span. Never 0.
    pub span_id: u64,
    /// Whether the caller records this trace.
    pub is_sampled: bool,
}

impl TraceParent {
    /// Parses a header value. Returns `None` if it is invalid.
    pub fn parse(header: &str) -> Option<TraceParent> {
        let mut parts = header.split('-');
        let mut parse_hex_field = |digits: usize| {
            u128::from_str_radix(parts.next().filter(|field| field.len() == digits)?, 16).ok()
        };
        let version = parse_hex_field(2)?;
        let trace_id = parse_hex_field(32)?;
        let span_id = parse_hex_field(16)? as u64;
        let flags = parse_hex_field(2)?;

        let is_valid = version != 0xff && trace_id != 0 && span_id != 0;
        is_valid.then_some(TraceParent { trace_id, span_id, is_sampled: flags & 1 == 1 })
    }
}

/// The value of an OpenTelemetry span attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variant names are self-explanatory")]
pub enum SpanAttribute {
    Text(String),
    Number(i64),
    Flag(bool),
}

/// The trace data of a completed gRPC call.
#[derive(Clone, Debug)]
pub struct CallTrace {
    /// The caller's trace context. If it is `None`, the call starts a new trace.
    pub parent: Option<TraceParent>,
    /// The gRPC method path, in the form `/package.Service/Method`.
    pub path: &'static str,
    /// When the call started.
    pub start: SystemTime,
    /// How long the call took.
    pub duration: Duration,
    /// The gRPC status code of the response.
    pub code: i64,
    /// Name and attributes of the span that upstream etcd creates for this request, if any.
    pub request: Option<(&'static str, Vec<(&'static str, SpanAttribute)>)>,
    /// The stages of the call, in chronological order.
    pub stages: Vec<Stage>,
}
