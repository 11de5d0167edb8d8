//! Records calls in the audit log.
//!
//! A unary or server-streaming call produces one record, which is written when the call finishes.
//! A call that the client abandons is recorded as `Canceled`, because its request may have been
//! applied anyway. In a request stream (Watch, LeaseKeepAlive), each request gets its own record
//! when it is accepted or rejected. The calls that the lock and election services make on behalf of
//! a client are recorded separately.

mod handshake_refusals;
mod request_summary;

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use mainstay_audit::{AuditLog, AuditRecord, AuditSlot, CallProtocol, RequestSummary};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status, failover};
use mainstay_logging::now_micros;

use crate::api::{RequestMessages, RpcCall};
use crate::authz::caller::Caller;
use request_summary::summarize;

pub(crate) use handshake_refusals::HandshakeRefusalRecorder;

/// The audit record of a call in progress, which is written when the call finishes.
pub(crate) struct PendingAuditRecord {
    audit_log: AuditLog,
    rpc: Rpc,
    /// The encoded request. For a streaming call, [`FirstMessageRecorder`] fills it in.
    request: Rc<RefCell<Option<Bytes>>>,
    /// `None` once the record has been written or discarded.
    record: Option<AuditRecord>,
    /// Whether `record` has the call's result.
    is_complete: bool,
    start_time: Instant,
}

impl PendingAuditRecord {
    /// Starts recording a call. Returns `None` if auditing is off or the policy excludes the call.
    pub(crate) fn new(
        audit_log: Option<&AuditLog>,
        call: &RpcCall,
        request: Option<&Bytes>,
    ) -> Option<PendingAuditRecord> {
        let audit_log = audit_log?;
        let record = new_record(call);
        if !audit_log.may_record(record.call) {
            return None;
        }

        Some(PendingAuditRecord {
            start_time: Instant::now(),
            request: Rc::new(RefCell::new(request.cloned())),
            audit_log: audit_log.clone(),
            rpc: call.method.rpc,
            record: Some(record),
            is_complete: false,
        })
    }

    /// Returns whether the call needs [`PendingAuditRecord::wait_for_capacity`] before it executes.
    /// It does not if the policy records its method or its keys only after a failure.
    pub(crate) fn must_wait_for_capacity(&self) -> bool {
        let Some(record) = &self.record else { return false };
        if !self.audit_log.may_record_success(record.call, None) || self.audit_log.has_free_slot() {
            return false;
        }

        // Decode the request only now, because the queue is seldom full.
        let summary = self.request.borrow().clone().map(|request| summarize(self.rpc, request));
        self.audit_log.may_record_success(record.call, summary.as_ref())
    }

    /// Waits until the audit log can accept a record, so that a call does not execute at a time
    /// when its record would be dropped.
    pub(crate) async fn wait_for_capacity(&self) {
        // Release the queue slot immediately. A call may run for hours, and holding the slot that
        // long would block other records.
        drop(self.audit_log.reserve().await);
    }

    /// Adds the authenticated user and the authentication method to the record.
    pub(crate) fn set_caller(&mut self, caller: &Caller) {
        if let Some(record) = &mut self.record {
            set_user(record, caller);
        }
    }

    /// Writes the record if the policy selects it, given the encoded `response`. That waits for
    /// capacity in the audit log, so that the client never receives a response before its call is
    /// recorded.
    ///
    /// A call that was turned away loses its record instead. It was not executed, and its client
    /// needs the response to try another member.
    pub(crate) async fn finish(mut self, result: Result<(), &Status>, response: &[u8]) {
        let revision = if result.is_ok() { parse_header_revision(response) } else { None };
        self.complete_record(result, revision);
        if self.record.is_none() {
            return;
        }

        let is_turned_away = result.is_err_and(|status| *status == failover::turned_away_status());
        let slot = if is_turned_away {
            self.audit_log.try_reserve()
        } else {
            // If the client cancels the call during this wait, `Drop` still records it.
            Some(self.audit_log.reserve().await)
        };
        self.write(slot);
        if !is_turned_away {
            self.audit_log.block_if_exiting().await;
        }
    }

    /// Drops the record, because each message of the stream is recorded instead.
    pub(crate) fn discard(mut self) {
        self.record = None;
    }

    /// Adds the result to the record, and then drops the record unless the policy selects it.
    fn complete_record(&mut self, result: Result<(), &Status>, revision: Option<i64>) {
        let Some(record) = &mut self.record else { return };

        set_result(record, result);
        record.revision = revision;
        record.duration_micros =
            u64::try_from(self.start_time.elapsed().as_micros()).unwrap_or(u64::MAX);
        let request = self.request.borrow_mut().take();
        record.request = request.map(|request| summarize(self.rpc, request));
        self.is_complete = true;

        if !self.audit_log.should_record(record) {
            self.record = None;
        }
    }

    fn write(&mut self, slot: Option<AuditSlot>) {
        if let Some((slot, record)) = slot.zip(self.record.take()) {
            self.audit_log.record(slot, record);
        }
    }
}

impl Drop for PendingAuditRecord {
    fn drop(&mut self) {
        if self.record.is_some() && !self.is_complete {
            let status = Status::new(Code::Canceled, "the caller went away");
            self.complete_record(Err(&status), None);
        }

        if self.record.is_some() {
            // `drop` cannot wait for capacity, so the record is lost if the audit log's queue is
            // full.
            let slot = self.audit_log.try_reserve();
            self.write(slot);
        }
    }
}

/// Records one message of a stream.
pub(crate) fn record_message(
    audit_log: &AuditLog,
    call: &RpcCall,
    caller: Option<&Caller>,
    build_summary: impl FnOnce() -> RequestSummary,
    result: Result<(), &Status>,
) {
    let mut record = new_record(call);
    if !audit_log.may_record(record.call) {
        return;
    }

    if let Some(caller) = caller {
        set_user(&mut record, caller);
    }
    record.request = Some(build_summary());
    set_result(&mut record, result);
    if audit_log.should_record(&record)
        && let Some(slot) = audit_log.try_reserve()
    {
        audit_log.record(slot, record);
    }
}

fn new_record(call: &RpcCall) -> AuditRecord {
    let is_gateway_call = call.metadata.contains_key("grpcgateway-accept");
    AuditRecord {
        start_micros: now_micros(),
        call: &call.method.path[1..],
        api: if is_gateway_call { CallProtocol::Gateway } else { CallProtocol::Grpc },
        remote: call.client.address.clone(),
        certificate: call.client.common_name.clone(),
        ..AuditRecord::default()
    }
}

fn set_user(record: &mut AuditRecord, caller: &Caller) {
    record.user.clone_from(&caller.identity().user);
    record.auth_method = caller.auth_method();
}

fn set_result(record: &mut AuditRecord, result: Result<(), &Status>) {
    match result {
        Ok(()) => record.code = Code::Ok.name(),
        Err(status) => {
            record.code = status.code.name();
            record.message = status.message.to_string();
        }
    }
}

/// Returns the revision in the header of an encoded response of any type.
fn parse_header_revision(response: &[u8]) -> Option<i64> {
    use mainstay_proto::Message as _;
    use mainstay_proto::etcdserverpb::LeaseRevokeResponse;

    // The header is always field 1, and `LeaseRevokeResponse` has no other field. Decoding any
    // response as this type therefore skips everything but the header.
    let header = LeaseRevokeResponse::decode(response).ok()?.header?;
    Some(header.revision)
}

/// A request stream that keeps a copy of its first message for the audit log.
pub(crate) struct FirstMessageRecorder<R> {
    requests: R,
    first_message: Option<Rc<RefCell<Option<Bytes>>>>,
}

impl<R> FirstMessageRecorder<R> {
    /// Wraps `requests`, storing the first message in `pending_record` if the call is audited.
    pub(crate) fn new(
        requests: R,
        pending_record: Option<&PendingAuditRecord>,
    ) -> FirstMessageRecorder<R> {
        FirstMessageRecorder {
            requests,
            first_message: pending_record.map(|pending_record| Rc::clone(&pending_record.request)),
        }
    }
}

impl<R: RequestMessages> RequestMessages for FirstMessageRecorder<R> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let poll_result = self.requests.poll_next(cx);
        if let Poll::Ready(Some(Ok(request))) = &poll_result
            && let Some(first_message) = self.first_message.take()
        {
            *first_message.borrow_mut() = Some(request.clone());
        }
        poll_result
    }
}
