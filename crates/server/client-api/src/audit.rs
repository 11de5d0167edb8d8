//! Records calls in the audit log.
//!
//! A unary call, or a stream with one request, is one record, written when the call ends. A call
//! that its caller gives up is recorded as `Canceled`, since its request may have been applied. In
//! a stream of requests (Watch, LeaseKeepAlive) each request is a record, written when it is
//! accepted or refused. The lock and election services make calls in their caller's name. These
//! calls are records of their own.

mod handshake_refusals;
mod request_summary;

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use mainstay_audit::{Api, AuditLog, Record, RequestSummary, Slot};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_logging::now_micros;

use crate::api::{Call, RequestMessages};
use crate::authz::caller::Caller;
use request_summary::summarize;

pub use handshake_refusals::HANDSHAKES;
pub(crate) use handshake_refusals::HandshakeRefusals;

/// A call that will be recorded when it ends.
pub(crate) struct PendingRecord {
    audit_log: AuditLog,
    rpc: Rpc,
    request: Rc<RefCell<Option<Bytes>>>,
    /// The record. `None` once it is written, and for a call that is not to be recorded.
    record: Option<Record>,
    begun: Instant,
}

impl PendingRecord {
    /// Begins the record of a call. Returns `None` if the policy excludes the call.
    pub(crate) fn new(
        audit_log: Option<&AuditLog>,
        call: &Call,
        request: Option<&Bytes>,
    ) -> Option<PendingRecord> {
        let audit_log = audit_log?;
        let record = new_record(call);
        if !audit_log.may_record(record.call) {
            return None;
        }
        let begun = Instant::now();
        let request = Rc::new(RefCell::new(request.cloned()));
        let audit_log = audit_log.clone();
        let rpc = call.method.rpc;
        Some(PendingRecord { audit_log, rpc, request, record: Some(record), begun })
    }

    /// Waits until the log has room, so that no call is executed while its record would be lost.
    pub(crate) async fn wait_for_room(&self) {
        // The slot is not kept: calls may wait for hours, and would block all other records.
        drop(self.audit_log.reserve().await);
    }

    /// Sets the caller of the record.
    pub(crate) fn set_caller(&mut self, caller: &Caller) {
        if let Some(record) = &mut self.record {
            set_user(record, caller);
        }
    }

    /// Writes the record; `answer` is the message that the client gets. Waits for room in the log,
    /// so that no call is answered before it is recorded.
    pub(crate) async fn end(mut self, result: Result<(), &Status>, answer: &[u8]) {
        // The call has not ended while it waits here. If the caller gives up now, `Drop` records
        // it.
        let slot = self.audit_log.reserve().await;
        let revision = if result.is_ok() { revision_of(answer) } else { None };
        self.write(slot, result, revision);
    }

    /// Drops the record, because each message of the stream is recorded instead.
    pub(crate) fn discard(mut self) {
        self.record = None;
    }

    fn write(&mut self, slot: Option<Slot>, result: Result<(), &Status>, revision: Option<i64>) {
        let Some((slot, mut record)) = slot.zip(self.record.take()) else { return };
        finish(&mut record, result);
        record.revision = revision;
        record.took_micros = u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        let request = self.request.borrow_mut().take();
        record.request = request.map(|request| summarize(self.rpc, request));
        self.audit_log.record(slot, record);
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        if self.record.is_some() {
            let gone = Status::new(Code::Canceled, "the caller went away");
            // `drop` cannot wait for room in the log.
            let slot = self.audit_log.try_reserve();
            self.write(slot, Err(&gone), None);
        }
    }
}

/// Records one message of a stream.
pub(crate) fn record_message(
    audit_log: &AuditLog,
    call: &Call,
    caller: Option<&Caller>,
    asked: impl FnOnce() -> RequestSummary,
    result: Result<(), &Status>,
) {
    let mut record = new_record(call);
    if !audit_log.may_record(record.call) {
        return;
    }
    let Some(slot) = audit_log.try_reserve() else { return };
    if let Some(caller) = caller {
        set_user(&mut record, caller);
    }
    record.request = Some(asked());
    finish(&mut record, result);
    audit_log.record(slot, record);
}

fn new_record(call: &Call) -> Record {
    let gateway = call.metadata.contains_key("grpcgateway-accept");
    Record {
        begun_micros: now_micros(),
        call: &call.method.path[1..],
        api: if gateway { Api::Gateway } else { Api::Grpc },
        remote: call.client.address.clone(),
        certificate: call.client.common_name.clone(),
        ..Record::default()
    }
}

fn set_user(record: &mut Record, caller: &Caller) {
    record.user.clone_from(&caller.identity().user);
    record.auth_method = caller.auth_method();
}

fn finish(record: &mut Record, result: Result<(), &Status>) {
    match result {
        Ok(()) => record.code = Code::Ok.name(),
        Err(status) => {
            record.code = status.code.name();
            record.message = status.message.to_string();
        }
    }
}

/// Returns the revision in the header of a response. Every response with a header has it in field
/// 1.
fn revision_of(answer: &[u8]) -> Option<i64> {
    use mainstay_proto::Message as _;
    use mainstay_proto::etcdserverpb::LeaseRevokeResponse;
    // `LeaseRevokeResponse` consists of a header alone. Decoding it skips all other fields.
    let header = LeaseRevokeResponse::decode(answer).ok()?.header?;
    Some(header.revision)
}

/// A request stream that keeps a copy of its first message for the audit log.
pub(crate) struct FirstMessageTap<R> {
    requests: R,
    first_message: Option<Rc<RefCell<Option<Bytes>>>>,
}

impl<R> FirstMessageTap<R> {
    /// Wraps `requests`. The first message becomes the request in the record of `pending_record`,
    /// if there is one.
    pub(crate) fn new(requests: R, pending_record: Option<&PendingRecord>) -> FirstMessageTap<R> {
        FirstMessageTap {
            requests,
            first_message: pending_record.map(|pending_record| Rc::clone(&pending_record.request)),
        }
    }
}

impl<R: RequestMessages> RequestMessages for FirstMessageTap<R> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let next = self.requests.poll_next(cx);
        if let Poll::Ready(Some(Ok(request))) = &next
            && let Some(received) = self.first_message.take()
        {
            *received.borrow_mut() = Some(request.clone());
        }
        next
    }
}
