//! Per-call telemetry: Insight statistics, logging of slow requests, and sampled traces.
//!
//! A [`CallObservation`] reports its data when it is dropped, so calls that the client cancels are
//! reported too.

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use mainstay_apply::{loggable, nested};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_insight::{
    CallTrace, CompletedRequest, SpanAttribute, TraceParent, contain_panic, truncate_key,
};
use mainstay_proto::mainstaypb::{SlowRequest, Stage, stage::Kind};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use super::Services;
use crate::api::RpcCall;
use crate::authz::Caller;

/// Requests that take at least this long are recorded as slow.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_millis(100);
/// Requests with a response of at least this size are also recorded as slow.
const SLOW_RESPONSE_BYTES: usize = 8 << 20;
/// The trace sampling rate is expressed per this many calls.
const SAMPLING_RATE_SCALE: u64 = 1_000_000;

/// Collects the telemetry of a call in progress. The handler fills in the details.
pub(super) struct CallObservation<'a> {
    services: &'a Services,
    caller: &'a Caller,
    call: &'a RpcCall,
    request: Bytes,
    pub(super) start: Instant,
    /// The operation's name in Insight reports. Empty if the call is not counted.
    operation: &'static str,
    key: Bytes,
    is_single_key: bool,
    is_write: bool,
    /// Whether the comparisons of a transaction failed.
    is_conflict: bool,
    /// When a read finished waiting for the quorum and the applier.
    read_barrier_end: Option<Instant>,
    /// When the read started executing, after any queueing.
    pub(super) read_start: Option<Instant>,
    /// The revision created by a write, or 0.
    pub(super) revision: i64,
    /// Number of keys that were read or deleted.
    pub(super) key_count: i64,
    pub(super) response_bytes: usize,
    code: Code,
}

impl<'a> CallObservation<'a> {
    pub(super) fn new(
        services: &'a Services,
        caller: &'a Caller,
        call: &'a RpcCall,
        request: &Bytes,
    ) -> CallObservation<'a> {
        let (operation, is_write) = match call.method.rpc {
            Rpc::Range | Rpc::RangeStream => ("get", false),
            // The handler replaces this name once it has decoded the request.
            Rpc::Put | Rpc::DeleteRange | Rpc::Txn => ("invalid", true),
            Rpc::Compact => ("compact", true),
            Rpc::LeaseGrant => ("lease grant", true),
            Rpc::LeaseRevoke => ("lease revoke", true),
            Rpc::LeaseTimeToLive | Rpc::LeaseLeases => ("lease read", false),
            Rpc::Authenticate => ("login", true),
            _ if call.method.service() == "etcdserverpb.Auth" => ("auth", true),
            // Other calls are not counted. Locks block by design and appear through their internal
            // calls, and maintenance calls are not application traffic.
            _ => ("", false),
        };

        CallObservation {
            services,
            caller,
            call,
            request: request.clone(),
            start: Instant::now(),
            operation,
            key: Bytes::new(),
            is_single_key: false,
            is_write,
            is_conflict: false,
            read_barrier_end: None,
            read_start: None,
            revision: 0,
            key_count: 0,
            response_bytes: 0,
            code: Code::Canceled,
        }
    }

    pub(super) fn set_key(&mut self, operation: &'static str, key: &Bytes, is_single_key: bool) {
        self.operation = operation;
        self.key = key.clone();
        self.is_single_key = is_single_key;
    }

    pub(super) fn set_range(&mut self, range: &pb::RangeRequest) {
        let operation = match range {
            _ if range.range_end.is_empty() => "get",
            pb::RangeRequest { count_only: true, .. } => "count",
            pb::RangeRequest { limit: 1.., .. } => "list page",
            _ => "list all",
        };
        self.set_key(operation, &range.key, range.range_end.is_empty());
    }

    /// Attributes a transaction to its first written key, using Kubernetes verbs where they apply.
    pub(super) fn set_txn(&mut self, txn: &pb::TxnRequest) {
        let all_ops =
            || txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        let primary_op =
            all_ops().find(|op| !matches!(op, Op::RequestRange(_))).or_else(|| all_ops().next());
        self.is_write = !matches!(primary_op, Some(Op::RequestRange(_)) | None);

        let put_operation =
            match txn.compare.first().and_then(|compare| compare.target_union.as_ref()) {
                _ if txn.success.len() > 1 => "txn",
                Some(
                    TargetUnion::ModRevision(0)
                    | TargetUnion::CreateRevision(0)
                    | TargetUnion::Version(0),
                ) => "create",
                Some(_) => "update",
                None => "put",
            };

        match primary_op {
            Some(Op::RequestPut(put)) => self.set_key(put_operation, &put.key, true),
            Some(Op::RequestDeleteRange(delete)) => {
                self.set_key("delete", &delete.key, delete.range_end.is_empty())
            }
            Some(Op::RequestRange(range)) => self.set_range(range),
            Some(Op::RequestTxn(nested_txn)) => self.set_txn(nested_txn),
            None => self.operation = "txn",
        }
    }

    pub(super) fn set_outcome(&mut self, response: &pb::TxnResponse) {
        self.is_conflict = !response.succeeded;
        self.revision = response
            .header
            .filter(|_| txn_has_modified_keys(response))
            .map_or(0, |header| header.revision);
    }

    /// Records that the read barrier has completed, so the read can start.
    pub(super) fn mark_read_barrier_passed(&mut self) {
        self.read_barrier_end = Some(Instant::now());
        self.read_start = self.read_barrier_end;
    }

    /// Records the result of the call and, by dropping `self`, reports it.
    pub(super) fn finish(mut self, result: &Result<(), Status>, response_bytes: usize) {
        self.code = result.as_ref().map_or_else(|status| status.code, |()| Code::Ok);
        self.response_bytes += response_bytes;
    }

    fn report_to_insight(&self, elapsed: Duration) {
        let insight = &self.services.0.insight;
        let shard_index = self.services.0.shard_index;
        let client = self.call.client.insight_name(&self.caller.identity().user, insight);
        let CallObservation { operation, is_single_key, is_write, is_conflict, revision, .. } =
            *self;
        let request_bytes = self.request.len() as u64;
        let response_bytes = self.response_bytes as u64;
        let elapsed_micros = elapsed.as_micros() as u64;
        let key = &*self.key;
        let is_error = self.code != Code::Ok;

        insight.record_request(
            shard_index,
            &CompletedRequest {
                client: &client,
                operation,
                key,
                is_single_key,
                is_write,
                is_error,
                is_conflict,
                request_bytes,
                response_bytes,
                duration_micros: elapsed_micros,
                revision,
            },
        );

        if elapsed >= SLOW_REQUEST_THRESHOLD || self.response_bytes >= SLOW_RESPONSE_BYTES {
            let slow_request = SlowRequest {
                start: mainstay_insight::unix_now_ms() - elapsed.as_millis() as i64,
                micros: elapsed_micros,
                client: client.to_string(),
                operation: operation.to_owned(),
                key: Bytes::copy_from_slice(truncate_key(key)),
                request_bytes,
                response_bytes,
                error: if is_error { self.code.name().to_owned() } else { String::new() },
                stages: self.split_into_stages(elapsed),
                trace_id: self
                    .trace_parent()
                    .map(|parent| format!("{:032x}", parent.trace_id))
                    .unwrap_or_default(),
            };
            insight.record_slow_request(shard_index, slow_request);
        }
    }

    /// Splits the call's duration into stages. Waiting time that is not explained by this member's
    /// disk or applier is attributed to the quorum.
    fn split_into_stages(&self, elapsed: Duration) -> Vec<Stage> {
        let member = self.services.member();
        let end = self.start + elapsed;
        let waits_for_quorum = !matches!(self.operation, "compact" | "login" | "auth" | "");
        let read_barrier_end = self.read_barrier_end.unwrap_or(end);
        let read_start = self.read_start.unwrap_or(end);

        let wait_time = read_barrier_end - self.start;
        let recent_delays = member.recent_delays(elapsed);
        let disk_time = recent_delays.disk.min(wait_time);
        let apply_time = recent_delays.apply.min(wait_time - disk_time);
        let remainder_kind = if waits_for_quorum && member.membership().members().count() > 1 {
            Kind::Quorum
        } else {
            Kind::Other
        };

        let durations = [
            (Kind::Disk, disk_time),
            (remainder_kind, wait_time - disk_time - apply_time),
            (Kind::Apply, apply_time),
            (Kind::Queue, read_start - read_barrier_end),
            (Kind::Read, end - read_start),
        ];
        let to_stage = |(kind, duration): (Kind, Duration)| Stage {
            kind: kind.into(),
            micros: duration.as_micros() as u64,
        };
        durations.into_iter().map(to_stage).filter(|stage| stage.micros > 0).collect()
    }

    fn decode_request(&self) -> Option<Op> {
        let request = self.request.clone();
        Some(match self.call.method.rpc {
            Rpc::Range | Rpc::RangeStream => {
                Op::RequestRange(pb::RangeRequest::decode(request).ok()?)
            }
            Rpc::Put => Op::RequestPut(pb::PutRequest::decode(request).ok()?),
            Rpc::DeleteRange => {
                Op::RequestDeleteRange(pb::DeleteRangeRequest::decode(request).ok()?)
            }
            Rpc::Txn => Op::RequestTxn(nested::decode_txn(request).ok()?),
            _ => return None,
        })
    }

    fn format_request(&self) -> Option<String> {
        Some(match self.decode_request()? {
            Op::RequestRange(range) => loggable::format_range(&range),
            Op::RequestPut(put) => loggable::format_put(&put),
            Op::RequestDeleteRange(delete) => loggable::format_delete_range(&delete),
            Op::RequestTxn(txn) => loggable::format_txn(&txn),
        })
    }

    /// Logs etcd's two slow-request warnings with the same fields, since operators search for them.
    fn log_if_slow(&self, elapsed: Duration) {
        let expected_duration = self.services.member().options().warning_apply_duration;
        if elapsed > expected_duration
            && !self.is_write
            && let Some(request) = self.format_request()
        {
            let response =
                format!("range_response_count:{} size:{}", self.key_count, self.response_bytes);
            let prefix = "read-only range ";
            tracing::warn!(
                took = ?elapsed,
                "expected-duration" = ?expected_duration,
                prefix,
                request,
                response,
                "apply request took too long"
            );
        }

        if elapsed > self.services.0.insight.settings.slow_call_threshold() {
            let request_text = self.format_request();
            let mut start_time = String::new();
            let start_since_epoch =
                SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(elapsed);
            mainstay_logging::push_timestamp(&mut start_time, start_since_epoch.as_micros() as i64);
            let value_or_unknown = |number: i64| if request_text.is_some() { number } else { -1 };

            tracing::warn!(
                "start time" = start_time,
                "time spent" = ?elapsed,
                remote = self.call.client.address,
                "response type" = self.call.method.path,
                "request count" = value_or_unknown(i64::from(self.is_write && self.operation != "delete")),
                "request size" = value_or_unknown(self.request.len() as i64),
                "response count" = value_or_unknown(self.key_count),
                "response size" = value_or_unknown(self.response_bytes as i64),
                "request content" = request_text.as_deref().unwrap_or_default(),
                "request stats"
            );
        }
    }

    fn trace_parent(&self) -> Option<TraceParent> {
        TraceParent::parse(self.call.metadata.get("traceparent")?.to_str().ok()?)
    }

    /// Returns a trace if the call is sampled. As in etcd, the sampling decision in the caller's
    /// `traceparent` overrides the configured rate.
    fn sample_trace(&self, elapsed: Duration) -> Option<CallTrace> {
        let parent = self.trace_parent();
        let is_sampled = if let Some(parent) = parent {
            parent.is_sampled
        } else {
            let services = &self.services.0;
            let sampling_credit =
                services.sampling_credit.get() + services.insight.settings.sampling_rate();
            services.sampling_credit.set(sampling_credit % SAMPLING_RATE_SCALE);
            sampling_credit >= SAMPLING_RATE_SCALE
        };

        is_sampled.then(|| CallTrace {
            parent,
            path: self.call.method.path,
            start: SystemTime::now() - elapsed,
            duration: elapsed,
            code: self.code as i64,
            request: self.decode_request().map(|request| describe_span(&request, !self.is_write)),
            stages: self.split_into_stages(elapsed),
        })
    }
}

impl Drop for CallObservation<'_> {
    fn drop(&mut self) {
        let elapsed = self.start.elapsed();
        let insight = &self.services.0.insight;
        if insight.counts_requests() && !self.operation.is_empty() {
            contain_panic(|| self.report_to_insight(elapsed));
        }

        // A RangeStream is never logged as slow, because its duration depends on the client.
        if self.call.method.rpc != Rpc::RangeStream {
            self.log_if_slow(elapsed);
        }

        if let Some(tracer) = insight.tracer.get() {
            contain_panic(|| {
                if let Some(trace) = self.sample_trace(elapsed) {
                    tracer(trace);
                }
            });
        }
    }
}

fn txn_has_modified_keys(response: &pb::TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(OpResponse::ResponsePut(_)) => true,
        Some(OpResponse::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(OpResponse::ResponseTxn(nested)) => txn_has_modified_keys(nested),
        Some(OpResponse::ResponseRange(_)) | None => false,
    })
}

/// Returns the name and the attributes that etcd 3.7 gives the span of a request.
fn describe_span(
    request: &Op,
    is_read_only: bool,
) -> (&'static str, Vec<(&'static str, SpanAttribute)>) {
    use SpanAttribute::{Flag, Number, Text};
    let key_attribute = |key: &[u8]| Text(String::from_utf8_lossy(truncate_key(key)).into_owned());

    match request {
        Op::RequestRange(range) => {
            let attributes = vec![
                ("range_begin", key_attribute(&range.key)),
                ("range_end", key_attribute(&range.range_end)),
                ("rev", Number(range.revision)),
                ("limit", Number(range.limit)),
                ("count_only", Flag(range.count_only)),
                ("keys_only", Flag(range.keys_only)),
            ];
            ("range", attributes)
        }
        Op::RequestPut(put) => ("put", vec![("key", key_attribute(&put.key))]),
        Op::RequestDeleteRange(delete) => (
            "delete_range",
            vec![
                ("range_begin", key_attribute(&delete.key)),
                ("range_end", key_attribute(&delete.range_end)),
            ],
        ),
        Op::RequestTxn(txn) => {
            let (kind, key, lease) = match txn.success.first().and_then(|op| op.request.as_ref()) {
                Some(Op::RequestRange(range)) => ("range", &range.key[..], 0),
                Some(Op::RequestPut(put)) => ("put", &put.key[..], put.lease),
                Some(Op::RequestDeleteRange(delete)) => ("delete_range", &delete.key[..], 0),
                Some(Op::RequestTxn(_)) | None => ("", &[][..], 0),
            };
            let compare_key: &[u8] = txn.compare.first().map_or(&[], |compare| &compare.key);
            let attributes = vec![
                ("compare_first_key", key_attribute(compare_key)),
                ("success_first_key", key_attribute(key)),
                ("success_first_type", Text(kind.to_owned())),
                ("success_first_lease", Number(lease)),
                ("compare_len", Number(txn.compare.len() as i64)),
                ("success_len", Number(txn.success.len() as i64)),
                ("failure_len", Number(txn.failure.len() as i64)),
                ("read_only", Flag(is_read_only)),
            ];
            ("txn", attributes)
        }
    }
}
