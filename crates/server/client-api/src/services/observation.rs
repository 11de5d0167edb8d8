//! What a call leaves behind: its counts, and if it is slow or sampled, log lines and a trace.
//!
//! An [`Observation`] reports when it is dropped, so a call whose client has given up counts too.

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use mainstay_apply::{loggable, nested};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_insight::{Attribute, Request, Trace, TraceParent, contained, short_name};
use mainstay_proto::mainstaypb::{SlowRequest, Stage, stage::Kind};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use pb::response_op::Response as Reply;

use super::Services;
use crate::api::Call;
use crate::authz::Caller;
use crate::member::MemberApi;

/// A request that takes this long is kept as a slow one.
const SLOW: Duration = Duration::from_millis(100);
/// So is one with a response of this size, in bytes.
const LARGE_BYTES: usize = 8 << 20;
/// Calls of which the sampling rate is a share.
const MILLION: u64 = 1_000_000;

/// A call in progress. Its handler fills in what it learns.
pub(super) struct Observation<'a, M: MemberApi> {
    services: &'a Services<M>,
    caller: &'a Caller,
    call: &'a Call,
    request: Bytes,
    pub(super) start: Instant,
    operation: &'static str,
    key: Bytes,
    is_one_key: bool,
    is_write: bool,
    is_conflict: bool,
    /// When a read no longer had to wait for other members or the applier.
    confirmed: Option<Instant>,
    /// When the read itself began.
    pub(super) read_from: Option<Instant>,
    /// The revision that a write has made, or 0.
    pub(super) revision: i64,
    /// Keys that were read or deleted.
    pub(super) count: i64,
    pub(super) response_bytes: usize,
    code: Code,
}

impl<'a, M: MemberApi> Observation<'a, M> {
    pub(super) fn begin(
        services: &'a Services<M>,
        caller: &'a Caller,
        call: &'a Call,
        request: &Bytes,
    ) -> Observation<'a, M> {
        let (operation, is_write) = match call.method.rpc {
            Rpc::Range | Rpc::RangeStream => ("get", false),
            Rpc::Put | Rpc::DeleteRange | Rpc::Txn => ("invalid", true),
            Rpc::Compact => ("compact", true),
            Rpc::LeaseGrant => ("lease grant", true),
            Rpc::LeaseRevoke => ("lease revoke", true),
            Rpc::LeaseTimeToLive | Rpc::LeaseLeases => ("lease read", false),
            Rpc::Authenticate => ("login", true),
            _ if call.method.service() == "etcdserverpb.Auth" => ("auth", true),
            // Locks wait by design, and count by their own requests. Maintenance is no traffic.
            _ => ("", false),
        };
        Observation {
            services,
            caller,
            call,
            request: request.clone(),
            start: Instant::now(),
            operation,
            key: Bytes::new(),
            is_one_key: false,
            is_write,
            is_conflict: false,
            confirmed: None,
            read_from: None,
            revision: 0,
            count: 0,
            response_bytes: 0,
            code: Code::Canceled,
        }
    }

    pub(super) fn set_key(&mut self, operation: &'static str, key: &Bytes, is_one_key: bool) {
        (self.operation, self.key, self.is_one_key) = (operation, key.clone(), is_one_key);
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

    /// A transaction counts under its first written key, in the words of Kubernetes if they fit.
    pub(super) fn set_txn(&mut self, txn: &pb::TxnRequest) {
        let ops = || txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        let first = ops().find(|op| !matches!(op, Op::RequestRange(_))).or_else(|| ops().next());
        self.is_write = !matches!(first, Some(Op::RequestRange(_)) | None);
        let put = match txn.compare.first().and_then(|it| it.target_union.as_ref()) {
            _ if txn.success.len() > 1 => "txn",
            Some(
                TargetUnion::ModRevision(0)
                | TargetUnion::CreateRevision(0)
                | TargetUnion::Version(0),
            ) => "create",
            Some(_) => "update",
            None => "put",
        };
        match first {
            Some(Op::RequestPut(it)) => self.set_key(put, &it.key, true),
            Some(Op::RequestDeleteRange(it)) => {
                self.set_key("delete", &it.key, it.range_end.is_empty())
            }
            Some(Op::RequestRange(it)) => self.set_range(it),
            Some(Op::RequestTxn(nested)) => self.set_txn(nested),
            None => self.operation = "txn",
        }
    }

    pub(super) fn set_outcome(&mut self, reply: &pb::TxnResponse) {
        self.is_conflict = !reply.succeeded;
        self.revision =
            reply.header.filter(|_| has_written(reply)).map_or(0, |header| header.revision);
    }

    /// Notes that a read may begin.
    pub(super) fn confirm(&mut self) {
        self.confirmed = Some(Instant::now());
        self.read_from = self.confirmed;
    }

    pub(super) fn end(mut self, result: &Result<(), Status>, response_bytes: usize) {
        self.code = result.as_ref().map_or_else(|status| status.code, |()| Code::Ok);
        self.response_bytes += response_bytes;
    }

    fn count(&self, took: Duration) {
        let insight = &self.services.0.insight;
        let shard = self.services.0.shard;
        let client = self.call.client.name(&self.caller.identity().user, insight);
        let Observation { operation, is_one_key, is_write, is_conflict, revision, .. } = *self;
        let bytes = (self.request.len() as u64, self.response_bytes as u64);
        let micros = took.as_micros() as u64;
        let key = &*self.key;
        let is_error = self.code != Code::Ok;
        insight.count(
            shard,
            &Request {
                client: &client,
                operation,
                key,
                is_one_key,
                is_write,
                is_error,
                is_conflict,
                bytes,
                micros,
                revision,
            },
        );
        if took >= SLOW || self.response_bytes >= LARGE_BYTES {
            let slow = SlowRequest {
                start: mainstay_insight::now() - took.as_millis() as i64,
                micros,
                client: client.to_string(),
                operation: operation.to_owned(),
                key: Bytes::copy_from_slice(short_name(key)),
                request_bytes: bytes.0,
                response_bytes: bytes.1,
                error: if is_error { self.code.name().to_owned() } else { String::new() },
                stages: self.stages(took),
                trace_id: self
                    .parent()
                    .map(|it| format!("{:032x}", it.trace_id))
                    .unwrap_or_default(),
            };
            insight.add_slow(shard, slow);
        }
    }

    /// Divides the duration. A wait that no delay of this member explains was one for the others.
    fn stages(&self, took: Duration) -> Vec<Stage> {
        let member = self.services.member();
        let end = self.start + took;
        let waits = !matches!(self.operation, "compact" | "login" | "auth" | "");
        let confirmed = self.confirmed.unwrap_or(end);
        let read_from = self.read_from.unwrap_or(end);
        let waited = confirmed - self.start;
        let [disk, apply] = member.delays(took).map(|delay| delay.min(waited));
        let apply = apply.min(waited - disk);
        let rest = if waits && member.membership().members().count() > 1 {
            Kind::Quorum
        } else {
            Kind::Other
        };
        let all = [
            (Kind::Disk, disk),
            (rest, waited - disk - apply),
            (Kind::Apply, apply),
            (Kind::Queue, read_from - confirmed),
            (Kind::Read, end - read_from),
        ];
        let stage = |(kind, time): (Kind, Duration)| Stage {
            kind: kind.into(),
            micros: time.as_micros() as u64,
        };
        all.into_iter().map(stage).filter(|stage| stage.micros > 0).collect()
    }

    fn decoded(&self) -> Option<Op> {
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

    fn content(&self) -> Option<String> {
        Some(match self.decoded()? {
            Op::RequestRange(it) => loggable::range(&it),
            Op::RequestPut(it) => loggable::put(&it),
            Op::RequestDeleteRange(it) => loggable::delete_range(&it),
            Op::RequestTxn(it) => loggable::txn(&it),
        })
    }

    /// Logs etcd's two lines, with its fields. Operators search for both.
    fn log_if_slow(&self, took: Duration) {
        let expected = self.services.member().settings().warning_apply;
        if took > expected
            && !self.is_write
            && let Some(request) = self.content()
        {
            let response =
                format!("range_response_count:{} size:{}", self.count, self.response_bytes);
            let prefix = "read-only range ";
            tracing::warn!(took = ?took, "expected-duration" = ?expected, prefix, request, response, "apply request took too long");
        }
        if took > self.services.0.insight.settings.slow_call() {
            let content = self.content();
            let mut start = String::new();
            let since_1970 =
                SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(took);
            mainstay_logging::push_timestamp(&mut start, since_1970.as_micros() as i64);
            let known = |number: i64| if content.is_some() { number } else { -1 };
            tracing::warn!(
                "start time" = start,
                "time spent" = ?took,
                remote = self.call.client.address,
                "response type" = self.call.method.path,
                "request count" = known(i64::from(self.is_write && self.operation != "delete")),
                "request size" = known(self.request.len() as i64),
                "response count" = known(self.count),
                "response size" = known(self.response_bytes as i64),
                "request content" = content.as_deref().unwrap_or_default(),
                "request stats"
            );
        }
    }

    fn parent(&self) -> Option<TraceParent> {
        TraceParent::parse(self.call.metadata.get("traceparent")?.to_str().ok()?)
    }

    /// Returns the trace, if the call is sampled. As in etcd, the caller's decision wins over the rate.
    fn trace(&self, took: Duration) -> Option<Trace> {
        let parent = self.parent();
        let inner = &self.services.0;
        let is_drawn = || {
            let credit = inner.sampling_credit.get() + inner.insight.settings.sampling_rate();
            inner.sampling_credit.set(credit % MILLION);
            credit >= MILLION
        };
        parent.map_or_else(is_drawn, |parent| parent.is_sampled).then(|| Trace {
            parent,
            path: self.call.method.path,
            start: SystemTime::now() - took,
            took,
            code: self.code as i64,
            request: self.decoded().map(|request| span_of(&request, !self.is_write)),
            stages: self.stages(took),
        })
    }
}

impl<M: MemberApi> Drop for Observation<'_, M> {
    fn drop(&mut self) {
        let took = self.start.elapsed();
        let insight = &self.services.0.insight;
        if insight.counts_requests() && !self.operation.is_empty() {
            contained(|| self.count(took));
        }
        // The duration of a stream depends on its client.
        if self.call.method.rpc != Rpc::RangeStream {
            self.log_if_slow(took);
        }
        if let Some(tracer) = insight.tracer.get() {
            contained(|| self.trace(took).into_iter().for_each(tracer));
        }
    }
}

fn has_written(reply: &pb::TxnResponse) -> bool {
    reply.responses.iter().any(|op| match &op.response {
        Some(Reply::ResponsePut(_)) => true,
        Some(Reply::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Reply::ResponseTxn(nested)) => has_written(nested),
        Some(Reply::ResponseRange(_)) | None => false,
    })
}

/// Returns the name and the attributes that etcd 3.7 gives the span of a request.
fn span_of(request: &Op, is_read_only: bool) -> (&'static str, Vec<(&'static str, Attribute)>) {
    use Attribute::{Flag, Number, Text};
    let text = |key: &[u8]| Text(String::from_utf8_lossy(short_name(key)).into_owned());
    match request {
        Op::RequestRange(it) => {
            let keys = [("range_begin", text(&it.key)), ("range_end", text(&it.range_end))];
            let numbers = [("rev", Number(it.revision)), ("limit", Number(it.limit))];
            (
                "range",
                [
                    keys,
                    numbers,
                    [("count_only", Flag(it.count_only)), ("keys_only", Flag(it.keys_only))],
                ]
                .concat(),
            )
        }
        Op::RequestPut(it) => ("put", vec![("key", text(&it.key))]),
        Op::RequestDeleteRange(it) => (
            "delete_range",
            vec![("range_begin", text(&it.key)), ("range_end", text(&it.range_end))],
        ),
        Op::RequestTxn(it) => {
            let (kind, key, lease) = match it.success.first().and_then(|op| op.request.as_ref()) {
                Some(Op::RequestRange(it)) => ("range", &it.key[..], 0),
                Some(Op::RequestPut(it)) => ("put", &it.key[..], it.lease),
                Some(Op::RequestDeleteRange(it)) => ("delete_range", &it.key[..], 0),
                Some(Op::RequestTxn(_)) | None => ("", &[][..], 0),
            };
            let attributes = vec![
                ("compare_first_key", text(it.compare.first().map_or(&[], |it| &it.key))),
                ("success_first_key", text(key)),
                ("success_first_type", Text(kind.to_owned())),
                ("success_first_lease", Number(lease)),
                ("compare_len", Number(it.compare.len() as i64)),
                ("success_len", Number(it.success.len() as i64)),
                ("failure_len", Number(it.failure.len() as i64)),
                ("read_only", Flag(is_read_only)),
            ];
            ("txn", attributes)
        }
    }
}
