//! gRPC calls: answered by the proxy, or passed on to the cluster.

use std::rc::Rc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use mainstay_connections::{Admission, MessageReservation};
use mainstay_grpc::method::{Kind, Method, Rpc, route};
use mainstay_grpc::{Encoding, Status};
use mainstay_limits::memory::Client;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::GRPC_OVERHEAD_BYTES;
use tokio::task::spawn_local;

use crate::Proxy;
use crate::grpc::{Body, Messages, Refusal, framed, messages, read, refuse, respond, stream};
use crate::lease::forward_renewals;
use crate::metrics::CallMetrics;
use crate::upstream::refusal;

/// Maximum bytes of a lease renewal, with a margin.
const RENEWAL_BYTES_MAX: usize = 1 << 10;

/// Time after which a call goes on without the end of its request. A client could otherwise hold
/// the budget for ever.
const REQUEST_END_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

impl Proxy {
    /// Handles a call.
    pub(crate) async fn call(
        &self,
        request: Request<Incoming>,
        admission: &Rc<Admission>,
    ) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let method = match route(parts.uri.path()) {
            Ok(method) => method,
            Err(unknown) => {
                return refuse(&Status::unimplemented(unknown.to_string()).into(), None);
            }
        };
        let call_metrics = self.metrics.begin(method);
        let mut headers = parts.headers;
        let encoding = match Encoding::of(&headers) {
            Ok(encoding) => encoding,
            Err(status) => return refuse(&status.into(), Some(call_metrics)),
        };
        // The proxy decompresses the messages and frames them again, so these headers no longer
        // apply.
        for name in
            [HOST.as_str(), CONTENT_LENGTH.as_str(), "grpc-encoding", "grpc-accept-encoding"]
        {
            headers.remove(name);
        }
        let requests =
            |bytes_max| messages(body, (encoding, bytes_max), MessageReservation::new(admission));
        if method.rpc == Rpc::Watch {
            return stream(
                &self.watches.serve(&headers, requests(crate::watch::REQUEST_BYTES_MAX)),
                call_metrics,
            );
        }
        // A stream of lease renewals, the only other kind.
        if method.kind == Kind::BidiStream {
            let outbox = self.watches.new_outbox();
            let upstream = Rc::clone(&self.upstream);
            let requests = requests(RENEWAL_BYTES_MAX);
            spawn_local(forward_renewals(upstream, headers, requests, Rc::clone(&outbox)));
            return stream(&outbox, call_metrics);
        }
        let bytes_max = self.upstream.options().send_bytes_max + GRPC_OVERHEAD_BYTES as usize;
        match read_message(requests(bytes_max)).await {
            Ok(message) => {
                self.one_request(method, (headers, message), admission.client(), call_metrics).await
            }
            Err(refusal) => refuse(&refusal, Some(call_metrics)),
        }
    }

    /// Handles a call with one request.
    async fn one_request(
        &self,
        method: &'static Method,
        (headers, message): (HeaderMap, Bytes),
        client: &Client,
        call_metrics: CallMetrics,
    ) -> Response<Body> {
        match method.rpc {
            Rpc::RangeStream => {
                let text = "RangeStream is not supported by the gRPC proxy";
                refuse(&Status::unimplemented(text).into(), Some(call_metrics))
            }
            // These calls would tell of keys outside the namespace, and of any one member.
            _ if method.is_insight() => {
                let text = "the gRPC proxy does not serve reports about members";
                refuse(&Status::unimplemented(text).into(), Some(call_metrics))
            }
            Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn | Rpc::Compact => {
                finish(self.kv.call(method.rpc, &headers, message).await, client, call_metrics)
            }
            Rpc::LeaseTimeToLive if !self.namespace.is_empty() => {
                finish(self.time_to_live(method, &headers, &message).await, client, call_metrics)
            }
            Rpc::MemberList if !self.registry.address.is_empty() => {
                let members = self.registry.members().await.encode_to_vec();
                respond(&members, call_metrics, client)
            }
            _ => {
                let body = Body::Whole(Some(framed(&[&message])), None);
                self.forward(method, headers, body, call_metrics).await
            }
        }
    }

    async fn time_to_live(
        &self,
        method: &Method,
        headers: &HeaderMap,
        message: &Bytes,
    ) -> Result<Bytes, Refusal> {
        let answer = self.upstream.unary(method.path, headers, message, true).await?;
        let mut answer: pb::LeaseTimeToLiveResponse = read(answer)?;
        self.namespace.strip_keys(&mut answer.keys);
        Ok(answer.encode_to_vec().into())
    }

    /// Passes a call on to the cluster.
    async fn forward(
        &self,
        method: &Method,
        headers: HeaderMap,
        body: Body,
        call_metrics: CallMetrics,
    ) -> Response<Body> {
        match self.upstream.send(method.path, headers, body).await {
            Ok(answer) if answer.headers().contains_key("grpc-status") => {
                refuse(&refusal(answer.headers()), Some(call_metrics))
            }
            Ok(answer) => answer.map(|body| Body::Response(body, call_metrics)),
            Err(status) => refuse(&status.into(), Some(call_metrics)),
        }
    }
}

fn finish(
    answer: Result<Bytes, Refusal>,
    client: &Client,
    call_metrics: CallMetrics,
) -> Response<Body> {
    match answer {
        Ok(message) => respond(&message, call_metrics, client),
        Err(refusal) => refuse(&refusal, Some(call_metrics)),
    }
}

/// Reads the only message of a request, and waits for the end of the stream. In HTTP/2 a reply
/// before that end looks like an aborted call.
async fn read_message(mut messages: Messages) -> Result<Bytes, Refusal> {
    let message = messages.next().await?.ok_or_else(|| Status::internal("unexpected EOF"))?;
    let end = async {
        while messages.next().await?.is_some() {}
        Ok::<(), Status>(())
    };
    tokio::time::timeout(REQUEST_END_TIMEOUT, end).await.unwrap_or(Ok(()))?;
    Ok(message)
}
