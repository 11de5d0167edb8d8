//! Internal calls that a service makes on behalf of its caller.
//!
//! They use the caller's metadata and connection, and pass the same checks as direct calls. As in
//! etcd's lock and election services, their errors become `Unknown` with the original message
//! (rpc.md 4.2).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use bytes::{Buf as _, Bytes, BytesMut};
use http::HeaderMap;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status, errors};
use mainstay_proto::{Message, etcdserverpb as pb};
use mainstay_types::prefix_end;
use mainstay_watch::MessageTail;
use pb::range_request::{SortOrder, SortTarget};

use crate::api::{ClientConn, Protocol, ResponseSink, RpcCall, bytes_with_owner};
use crate::grpc::{Service, SingleMessage};

/// Makes internal calls on behalf of one caller.
#[derive(Clone)]
pub(crate) struct InternalClient<S> {
    services: S,
    metadata: HeaderMap,
    client: Rc<ClientConn>,
    skips_audit_wait: bool,
}

impl<S: Service> InternalClient<S> {
    /// Creates a client that acts on behalf of the caller of `call`.
    pub(super) fn new(services: S, call: &RpcCall) -> InternalClient<S> {
        // As in etcd, only the outer call requires a Raft leader, so a client that waits for a lock
        // keeps waiting during a Raft election.
        let mut metadata = call.metadata.clone();
        metadata.remove("hasleader");
        InternalClient::with_metadata(services, metadata, &call.client)
    }

    /// Creates a client that acts on behalf of the caller with this metadata and connection.
    pub(crate) fn with_metadata(
        services: S,
        metadata: HeaderMap,
        connection: &Rc<ClientConn>,
    ) -> InternalClient<S> {
        InternalClient {
            services,
            metadata,
            client: Rc::clone(connection),
            skips_audit_wait: false,
        }
    }

    /// Returns a client whose calls execute without waiting for the audit log. It is used to delete
    /// an abandoned queue key. If that deletion were delayed, the caller might have retried in the
    /// meantime and would lose the key of its new attempt.
    pub(super) fn without_audit_wait(&self) -> InternalClient<S> {
        InternalClient { skips_audit_wait: true, ..self.clone() }
    }

    fn new_call(&self, rpc: Rpc) -> RpcCall {
        let call =
            RpcCall::new(rpc.method(), self.metadata.clone(), &self.client, Protocol::Converted);
        RpcCall { skips_audit_wait: self.skips_audit_wait, ..call }
    }

    pub(crate) async fn call_unary<A: Message + Default>(
        &self,
        rpc: Rpc,
        request: &impl Message,
    ) -> Result<A, Status> {
        let call = self.new_call(rpc);
        let mut out = BytesMut::new();
        let request = Bytes::from(request.encode_to_vec());
        self.services.unary(&call, request, &mut out).await.map_err(to_client_error)?;
        A::decode(out.freeze()).map_err(|error| Status::internal(error.to_string()))
    }

    pub(super) async fn range(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        self.call_unary(Rpc::Range, request).await
    }

    pub(crate) async fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call_unary(Rpc::Txn, request).await
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<pb::DeleteRangeResponse, Status> {
        let request = pb::DeleteRangeRequest { key, ..Default::default() };
        self.call_unary(Rpc::DeleteRange, &request).await
    }

    /// Returns `lease_id`, or grants a new lease if it is 0. The new lease expires after a minute,
    /// because no client renews it.
    pub(super) async fn ensure_lease(&self, lease_id: i64) -> Result<i64, Status> {
        if lease_id != 0 {
            return Ok(lease_id);
        }

        let request = pb::LeaseGrantRequest { ttl: SESSION_TTL_SECONDS, id: 0 };
        let response: pb::LeaseGrantResponse = self.call_unary(Rpc::LeaseGrant, &request).await?;
        Ok(response.id)
    }

    /// Watches a range from `start_revision` on.
    pub(super) fn watch(&self, key: Bytes, range_end: Bytes, start_revision: i64) -> WatchHandle {
        self.open_watch(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        })
    }

    /// Opens a watch stream with one watcher.
    pub(crate) fn open_watch(&self, create: pb::WatchCreateRequest) -> WatchHandle {
        let request_union = pb::watch_request::RequestUnion::CreateRequest(create);
        let request = pb::WatchRequest { request_union: Some(request_union) };
        let requests = SingleMessage(Some(request.encode_to_vec().into()));

        let responses = WatchResponses::default();
        let services = self.services.clone();
        let stream =
            services.stream(Box::new(self.new_call(Rpc::Watch)), requests, responses.clone());
        WatchHandle { stream: Box::pin(stream), responses }
    }

    /// Waits until all keys under `prefix` created at or before `revision` have been deleted.
    pub(super) async fn wait_for_deletes(
        &self,
        prefix: &Bytes,
        revision: i64,
    ) -> Result<(), Status> {
        let predecessor_request = pb::RangeRequest {
            max_create_revision: revision,
            // Omit the value, or every waiting call would hold a copy of it.
            keys_only: true,
            ..range_by_create_revision(prefix, SortOrder::Descend)
        };

        loop {
            let response = self.range(&predecessor_request).await?;
            let Some(kv) = response.kvs.into_iter().next() else { return Ok(()) };

            let start_revision = response.header.map_or(0, |header| header.revision);
            let mut watcher = self.open_watch(pb::WatchCreateRequest {
                key: kv.key,
                start_revision,
                // Filter out puts: a large one may have to wait for memory, delaying the delete
                // event.
                filters: vec![pb::watch_create_request::FilterType::Noput.into()],
                ..Default::default()
            });
            while !watcher.next().await?.events.iter().any(is_delete) {}
        }
    }
}

/// TTL of the lease granted to callers that do not specify one (`defaultSessionTTL` in etcd).
const SESSION_TTL_SECONDS: i64 = 60;

pub(super) fn is_delete(event: &mainstay_proto::mvccpb::Event) -> bool {
    event.r#type() == mainstay_proto::mvccpb::event::EventType::Delete
}

/// Returns a request for the oldest (`Ascend`) or newest (`Descend`) key under `prefix`.
pub(super) fn range_by_create_revision(prefix: &Bytes, order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Returns the key prefix for the lock or election called `name`.
pub(super) fn queue_prefix(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// Returns the queue key for a lease: the prefix plus the lease ID, formatted like Go's `%x`.
pub(super) fn queue_key(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [&prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// Returns the condition that `key` was created at `revision`. 0 means that the key does not exist.
pub(super) fn compare_create_revision(key: Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
    }
}

pub(super) fn request_op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Takes the first key-value pair from the range response at `op_index` in a transaction.
pub(super) fn take_first_kv(
    txn_response: &mut pb::TxnResponse,
    op_index: usize,
) -> Option<mainstay_proto::mvccpb::KeyValue> {
    match txn_response.responses.get_mut(op_index)?.response.take()? {
        pb::response_op::Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// Converts an error the way etcd's in-process client does.
fn to_client_error(status: Status) -> Status {
    match status.code {
        // The caller has cancelled its call or reached its deadline.
        Code::Canceled | Code::DeadlineExceeded
            if mainstay_grpc::errors::find_by_message(&status.message).is_none() =>
        {
            status
        }
        _ => Status::new(Code::Unknown, status.message),
    }
}

/// A watch stream with one watcher. Dropping it closes the stream.
pub(crate) struct WatchHandle {
    stream: Pin<Box<dyn Future<Output = Result<(), Status>>>>,
    responses: WatchResponses,
}

impl WatchHandle {
    /// Returns the next response. It counts against the memory budget until all of its keys and
    /// values are dropped.
    ///
    /// # Errors
    /// Fails if the watcher was canceled or the stream has closed.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let next_message = poll_fn(|cx| {
            loop {
                if let Some(bytes) = self.responses.0.borrow_mut().pop_front() {
                    return Poll::Ready(Ok(bytes));
                }
                let stream_state = self.stream.as_mut().poll(cx);
                if self.responses.0.borrow().is_empty() {
                    return stream_state
                        .map(|result| Err(result.err().unwrap_or_else(lost_watcher_error)));
                }
            }
        });
        let bytes = next_message.await.map_err(to_client_error)?;

        let response = pb::WatchResponse::decode(bytes)
            .map_err(|error| Status::internal(error.to_string()))?;
        if response.compact_revision != 0 {
            return Err(Status::new(Code::Unknown, errors::COMPACTED.message));
        }
        if response.canceled {
            return Err(Status::new(Code::Unknown, response.cancel_reason));
        }
        Ok(response)
    }
}

fn lost_watcher_error() -> Status {
    Status::new(Code::Unknown, "lost watcher waiting for delete")
}

/// Responses of a watch stream that were not read yet: one message, or the fragments of one
/// revision.
#[derive(Clone, Default)]
struct WatchResponses(Rc<RefCell<VecDeque<Bytes>>>);

impl ResponseSink for WatchResponses {
    async fn send_parts(&mut self, head: Bytes, mut tail: MessageTail) {
        // No waker is needed, because the reader polls the stream again after it takes a response.
        poll_fn(|_| {
            let has_unread_response = !self.0.borrow().is_empty();
            if has_unread_response { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;

        let len = head.len() + tail.remaining();
        let message = head.chain(&mut tail).copy_to_bytes(len);
        self.0.borrow_mut().push_back(bytes_with_owner(message, tail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_and_election_keys_match_upstream_format() {
        let prefix = queue_prefix(&Bytes::from_static(b"a"));
        assert_eq!(&prefix[..], b"a/");
        assert_eq!(&prefix_end(&prefix)[..], b"a0");
        assert_eq!(&queue_key(&prefix, 0x7587_96e6_aa0b)[..], b"a/758796e6aa0b");
        assert_eq!(&queue_key(&prefix, -1)[..], b"a/-1");
        assert_eq!(&queue_key(&prefix, i64::MIN)[..], b"a/-8000000000000000");
        assert_eq!(&queue_prefix(&Bytes::new())[..], b"/");
    }

    /// Rejects calls that require a leader, as a member without a leader does.
    #[derive(Clone)]
    struct LeaderlessService;

    impl Service for LeaderlessService {
        async fn check_credentials(&self, _: &RpcCall) -> Result<(), Status> {
            Ok(())
        }

        async fn unary(&self, call: &RpcCall, _: Bytes, _: &mut BytesMut) -> Result<(), Status> {
            if call.requires_leader() { Err(errors::NO_LEADER.status()) } else { Ok(()) }
        }

        async fn stream<R: crate::api::RequestMessages, W: ResponseSink>(
            self,
            _: Box<RpcCall>,
            _: R,
            _: W,
        ) -> Result<(), Status> {
            unreachable!("the test opens no stream")
        }
    }

    #[tokio::test]
    async fn internal_calls_do_not_inherit_hasleader_metadata() {
        let mut metadata = HeaderMap::new();
        metadata.insert("hasleader", http::HeaderValue::from_static("true"));
        let outer_client =
            InternalClient::with_metadata(LeaderlessService, metadata, &Rc::default());
        let internal_client =
            InternalClient::new(LeaderlessService, &outer_client.new_call(Rpc::Lock));

        assert!(outer_client.delete("k".into()).await.is_err());
        assert!(internal_client.delete("k".into()).await.is_ok());
    }
}
