//! Routes each gRPC call: the proxy either handles it or forwards it to the cluster.

use std::rc::Rc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use mainstay_connections::{ConnectionAdmission, MessageReservation};
use mainstay_grpc::method::{Method, Rpc, RpcKind, route};
use mainstay_grpc::{MessageEncoding, Status};
use mainstay_limits::memory::ClientBudget;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::GRPC_OVERHEAD_BYTES;
use tokio::task::spawn_local;

use crate::GrpcProxy;
use crate::backend::extract_trailers;
use crate::grpc::{
    ErrorTrailers, IncomingMessages, ProxyBody, decode_message, error_response, message_reader,
    streaming_response, unary_response,
};
use crate::lease::forward_renewals;
use crate::metrics::CallMetrics;

/// Maximum size of a `LeaseKeepAlive` request, with a generous margin.
const RENEWAL_BYTES_MAX: usize = 1 << 10;

/// How long to wait for the end of the request stream after its message has arrived. Without a
/// limit, a client could hold its memory reservation forever.
const REQUEST_END_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

impl GrpcProxy {
    /// Dispatches a gRPC call according to its method.
    pub(crate) async fn handle_grpc_call(
        &self,
        request: Request<Incoming>,
        admission: &Rc<ConnectionAdmission>,
    ) -> Response<ProxyBody> {
        let (parts, body) = request.into_parts();
        let method = match route(parts.uri.path()) {
            Ok(method) => method,
            Err(error) => {
                return error_response(&Status::unimplemented(error.to_string()).into(), None);
            }
        };

        let call_metrics = self.metrics.start_call(method);
        let mut headers = parts.headers;
        let encoding = match MessageEncoding::from_headers(&headers) {
            Ok(encoding) => encoding,
            Err(status) => return error_response(&status.into(), Some(call_metrics)),
        };

        // The proxy decompresses the messages and frames them again, so these headers no longer
        // apply.
        for name in
            [HOST.as_str(), CONTENT_LENGTH.as_str(), "grpc-encoding", "grpc-accept-encoding"]
        {
            headers.remove(name);
        }

        let request_reader = |bytes_max| {
            message_reader(body, encoding, bytes_max, MessageReservation::new(admission))
        };
        if method.rpc == Rpc::Watch {
            return streaming_response(
                &self.watches.serve(&headers, request_reader(crate::watch::REQUEST_BYTES_MAX)),
                call_metrics,
            );
        }

        // `LeaseKeepAlive` is the only other bidirectional stream.
        if method.kind == RpcKind::BidiStream {
            let outbox = self.watches.new_outbox();
            let backend = Rc::clone(&self.backend);
            let requests = request_reader(RENEWAL_BYTES_MAX);
            spawn_local(forward_renewals(backend, headers, requests, Rc::clone(&outbox)));
            return streaming_response(&outbox, call_metrics);
        }

        let bytes_max = self.backend.options().send_bytes_max + GRPC_OVERHEAD_BYTES as usize;
        let mut messages = request_reader(bytes_max);
        let message = match read_first_message(&mut messages).await {
            Ok(message) => message,
            Err(status) => return error_response(&status.into(), Some(call_metrics)),
        };

        // Only the response waits for the end of the stream. Under memory pressure, the socket may
        // not be read again until this request has been forwarded and freed.
        let client = admission.client();
        let call = self.handle_single_request_call(method, headers, message, client, call_metrics);
        let (response, ()) = tokio::join!(call, wait_for_end_of_stream(messages));
        response
    }

    /// Handles a unary or server-streaming call.
    async fn handle_single_request_call(
        &self,
        method: &'static Method,
        headers: HeaderMap,
        message: Bytes,
        client: &ClientBudget,
        call_metrics: CallMetrics,
    ) -> Response<ProxyBody> {
        match method.rpc {
            Rpc::RangeStream => {
                let reason = "RangeStream is not supported by the gRPC proxy";
                error_response(&Status::unimplemented(reason).into(), Some(call_metrics))
            }
            // Reject Mainstay's diagnostic service. Its reports would reveal keys outside the
            // namespace, and would describe an arbitrary member.
            _ if method.is_insight() => {
                let reason = "the gRPC proxy does not serve reports about members";
                error_response(&Status::unimplemented(reason).into(), Some(call_metrics))
            }
            Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn | Rpc::Compact => {
                into_http_response(
                    self.kv.call(method.rpc, &headers, message, client).await,
                    client,
                    call_metrics,
                )
            }
            Rpc::LeaseTimeToLive if !self.namespace.is_empty() => into_http_response(
                self.lease_time_to_live(method, &headers, &message).await,
                client,
                call_metrics,
            ),
            Rpc::MemberList if !self.registry.address.is_empty() => {
                let members = self.registry.members().await.encode_to_vec();
                unary_response(members.into(), call_metrics, client)
            }
            _ => {
                let body = ProxyBody::request(message);
                self.forward(method, headers, body, call_metrics).await
            }
        }
    }

    /// Forwards `LeaseTimeToLive`, and hides the lease's keys that are outside the namespace.
    async fn lease_time_to_live(
        &self,
        method: &Method,
        headers: &HeaderMap,
        message: &Bytes,
    ) -> Result<Bytes, ErrorTrailers> {
        let response_bytes = self.backend.send_unary(method.path, headers, message, true).await?;
        let mut response: pb::LeaseTimeToLiveResponse = decode_message(response_bytes)?;
        self.namespace.strip_keys(&mut response.keys);
        Ok(response.encode_to_vec().into())
    }

    /// Forwards a call to the cluster, and streams the response back unchanged.
    async fn forward(
        &self,
        method: &Method,
        headers: HeaderMap,
        body: ProxyBody,
        call_metrics: CallMetrics,
    ) -> Response<ProxyBody> {
        match self.backend.send(method.path, headers, body).await {
            Ok(response) if response.headers().contains_key("grpc-status") => {
                error_response(&extract_trailers(response.headers()), Some(call_metrics))
            }
            Ok(response) => response.map(|body| ProxyBody::Response(body, call_metrics)),
            Err(status) => error_response(&status.into(), Some(call_metrics)),
        }
    }
}

fn into_http_response(
    result: Result<Bytes, ErrorTrailers>,
    client: &ClientBudget,
    call_metrics: CallMetrics,
) -> Response<ProxyBody> {
    match result {
        Ok(message) => unary_response(message, call_metrics, client),
        Err(trailers) => error_response(&trailers, Some(call_metrics)),
    }
}

async fn read_first_message(messages: &mut IncomingMessages) -> Result<Bytes, Status> {
    messages.next().await?.ok_or_else(|| Status::internal("unexpected EOF"))
}

/// Discards the rest of a request. In HTTP/2, an earlier response would look like an aborted call.
async fn wait_for_end_of_stream(mut messages: IncomingMessages) {
    let end_of_stream = async { while let Ok(Some(_)) = messages.next().await {} };
    let _ = tokio::time::timeout(REQUEST_END_TIMEOUT, end_of_stream).await;
}
