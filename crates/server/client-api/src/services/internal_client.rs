//! Internal calls that a service makes in the name of its caller.
//!
//! They go through the same services and checks as calls of the caller, with its metadata and
//! connection. Their errors are converted like in etcd's lock and election services: `Unknown`,
//! with the text (rpc.md 4.2).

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
use mainstay_watch::Tail;
use pb::range_request::{SortOrder, SortTarget};

use crate::api::{Call, ClientConn, Protocol, ResponseSink, bytes_with_source};
use crate::grpc::{Service, SingleMessage};

/// Client for internal calls in the name of one caller.
#[derive(Clone)]
pub(crate) struct InternalClient<S> {
    services: S,
    metadata: HeaderMap,
    client: Rc<ClientConn>,
    is_urgent: bool,
}

impl<S: Service> InternalClient<S> {
    /// Makes a client for the caller of `call`.
    pub(super) fn new(services: S, call: &Call) -> InternalClient<S> {
        // As in etcd, only the call itself needs a leader. A lock waits through an election.
        let mut metadata = call.metadata.clone();
        metadata.remove("hasleader");
        InternalClient::with_metadata(services, metadata, &call.client)
    }

    /// Makes a client for the caller with this connection and metadata.
    pub(crate) fn with_metadata(
        services: S,
        metadata: HeaderMap,
        peer: &Rc<ClientConn>,
    ) -> InternalClient<S> {
        InternalClient { services, metadata, client: Rc::clone(peer), is_urgent: false }
    }

    /// Returns a client whose calls do not wait for the audit log before they are executed. A key
    /// that is given up late may belong to a repetition of the call by then.
    pub(super) fn urgent(&self) -> InternalClient<S> {
        InternalClient { is_urgent: true, ..self.clone() }
    }

    fn new_call(&self, rpc: Rpc) -> Call {
        let call =
            Call::new(rpc.method(), self.metadata.clone(), &self.client, Protocol::Converted);
        Call { is_urgent: self.is_urgent, ..call }
    }

    pub(crate) async fn unary<A: Message + Default>(
        &self,
        rpc: Rpc,
        request: &impl Message,
    ) -> Result<A, Status> {
        let call = self.new_call(rpc);
        let mut out = BytesMut::new();
        let request = Bytes::from(request.encode_to_vec());
        self.services.unary(&call, request, &mut out).await.map_err(as_client_error)?;
        A::decode(out.freeze()).map_err(|error| Status::internal(error.to_string()))
    }

    pub(super) async fn range(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        self.unary(Rpc::Range, request).await
    }

    pub(crate) async fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.unary(Rpc::Txn, request).await
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<pb::DeleteRangeResponse, Status> {
        let request = pb::DeleteRangeRequest { key, ..Default::default() };
        self.unary(Rpc::DeleteRange, &request).await
    }

    /// Returns the given lease, or a new one if the id is 0. The new lease lasts a minute, and no
    /// client renews it.
    pub(super) async fn lease(&self, named: i64) -> Result<i64, Status> {
        if named != 0 {
            return Ok(named);
        }
        let request = pb::LeaseGrantRequest { ttl: SESSION_TTL_SECONDS, id: 0 };
        let granted: pb::LeaseGrantResponse = self.unary(Rpc::LeaseGrant, &request).await?;
        Ok(granted.id)
    }

    /// Watches a range, beginning at a revision.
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
        let union = pb::watch_request::RequestUnion::CreateRequest(create);
        let request = pb::WatchRequest { request_union: Some(union) };
        let requests = SingleMessage(Some(request.encode_to_vec().into()));
        let received = WatchResponses::default();
        let services = self.services.clone();
        let serving =
            services.stream(Box::new(self.new_call(Rpc::Watch)), requests, received.clone());
        WatchHandle { stream: Box::pin(serving), responses: received }
    }

    /// Waits until no key is left below `prefix` that was created at or before `revision`.
    pub(super) async fn wait_for_deletes(
        &self,
        prefix: &Bytes,
        revision: i64,
    ) -> Result<(), Status> {
        let newest = pb::RangeRequest {
            max_create_revision: revision,
            // Each waiting call would keep a copy of the value.
            keys_only: true,
            ..by_creation(prefix, SortOrder::Descend)
        };
        loop {
            let found = self.range(&newest).await?;
            let Some(kv) = found.kvs.into_iter().next() else { return Ok(()) };
            let from = found.header.map_or(0, |header| header.revision);
            let mut watching = self.open_watch(pb::WatchCreateRequest {
                key: kv.key,
                start_revision: from,
                // A large value may wait for memory, and would delay the deletion behind it.
                filters: vec![pb::watch_create_request::FilterType::Noput.into()],
                ..Default::default()
            });
            while !watching.next().await?.events.iter().any(is_delete) {}
        }
    }
}

/// TTL of a lease for callers that name none (etcd, `defaultSessionTTL`).
const SESSION_TTL_SECONDS: i64 = 60;

pub(super) fn is_delete(event: &mainstay_proto::mvccpb::Event) -> bool {
    event.r#type() == mainstay_proto::mvccpb::event::EventType::Delete
}

/// Returns the request for the key below `prefix` that was created first or last.
pub(super) fn by_creation(prefix: &Bytes, order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Returns `name/`.
pub(super) fn prefix_of(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// Returns the key of a lease below a prefix: the lease id in hex, as Go prints it.
pub(super) fn key_of(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [&prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// Returns the condition that `key` was created at `revision`. 0 means that the key does not exist.
pub(super) fn created_at(key: Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
    }
}

pub(super) fn operation(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Returns the first key that an operation of a transaction has read.
pub(super) fn first_of(
    reply: &mut pb::TxnResponse,
    operation: usize,
) -> Option<mainstay_proto::mvccpb::KeyValue> {
    match reply.responses.get_mut(operation)?.response.take()? {
        pb::response_op::Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// Converts an error like etcd's own client.
fn as_client_error(status: Status) -> Status {
    match status.code {
        // The caller has cancelled its call or reached its deadline.
        Code::Canceled | Code::DeadlineExceeded
            if mainstay_grpc::errors::by_text(&status.message).is_none() =>
        {
            status
        }
        _ => Status::new(Code::Unknown, status.message),
    }
}

/// A watch stream with one watcher, which ends when dropped.
pub(crate) struct WatchHandle {
    stream: Pin<Box<dyn Future<Output = Result<(), Status>>>>,
    responses: WatchResponses,
}

impl WatchHandle {
    /// Returns the next response. Its keys and values keep the memory of the response reserved.
    ///
    /// # Errors
    /// The watcher was cancelled, or the stream has ended.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let bytes = poll_fn(|cx| {
            loop {
                if let Some(bytes) = self.responses.0.borrow_mut().pop_front() {
                    return Poll::Ready(Ok(bytes));
                }
                let ended = self.stream.as_mut().poll(cx);
                if self.responses.0.borrow().is_empty() {
                    return ended.map(|result| Err(result.err().unwrap_or_else(watcher_lost)));
                }
            }
        });
        let bytes = bytes.await.map_err(as_client_error)?;
        let response = pb::WatchResponse::decode(bytes)
            .map_err(|error| Status::internal(error.to_string()))?;
        if response.compact_revision != 0 {
            return Err(Status::new(Code::Unknown, errors::COMPACTED.text));
        }
        if response.canceled {
            return Err(Status::new(Code::Unknown, response.cancel_reason));
        }
        Ok(response)
    }
}

fn watcher_lost() -> Status {
    Status::new(Code::Unknown, "lost watcher waiting for delete")
}

/// Responses of a watch stream that were not read yet: one message, or the fragments of one
/// revision.
#[derive(Clone, Default)]
struct WatchResponses(Rc<RefCell<VecDeque<Bytes>>>);

impl ResponseSink for WatchResponses {
    async fn send_parts(&mut self, head: Bytes, mut tail: Tail) {
        // No waker is needed, because the reader polls the stream again after it takes a response.
        poll_fn(|_| {
            let waits = !self.0.borrow().is_empty();
            if waits { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        let len = head.len() + tail.remaining();
        let message = head.chain(&mut tail).copy_to_bytes(len);
        self.0.borrow_mut().push_back(bytes_with_source(message, tail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_formed_as_go_forms_them() {
        let prefix = prefix_of(&Bytes::from_static(b"a"));
        assert_eq!(&prefix[..], b"a/");
        assert_eq!(&prefix_end(&prefix)[..], b"a0");
        assert_eq!(&key_of(&prefix, 0x7587_96e6_aa0b)[..], b"a/758796e6aa0b");
        assert_eq!(&key_of(&prefix, -1)[..], b"a/-1");
        assert_eq!(&key_of(&prefix, i64::MIN)[..], b"a/-8000000000000000");
        assert_eq!(&prefix_of(&Bytes::new())[..], b"/");
    }

    /// Refuses what a member without a leader refuses.
    #[derive(Clone)]
    struct Leaderless;

    impl Service for Leaderless {
        async fn check_credentials(&self, _: &Call) -> Result<(), Status> {
            Ok(())
        }

        async fn unary(&self, call: &Call, _: Bytes, _: &mut BytesMut) -> Result<(), Status> {
            if call.requires_leader() { Err(errors::NO_LEADER.status()) } else { Ok(()) }
        }

        async fn stream<R: crate::api::RequestMessages, W: ResponseSink>(
            self,
            _: Box<Call>,
            _: R,
            _: W,
        ) -> Result<(), Status> {
            unreachable!("the test opens no stream")
        }
    }

    #[tokio::test]
    async fn internal_calls_wait_for_a_leader_although_their_caller_requires_one() {
        let mut metadata = HeaderMap::new();
        metadata.insert("hasleader", http::HeaderValue::from_static("true"));
        let caller = InternalClient::with_metadata(Leaderless, metadata, &Rc::default());
        let client = InternalClient::new(Leaderless, &caller.new_call(Rpc::Lock));
        assert!(caller.delete("k".into()).await.is_err());
        assert!(client.delete("k".into()).await.is_ok());
    }
}
