//! HTTP endpoints beside gRPC: health and metrics of the cluster and of the proxy.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use mainstay_client::{Client, ConnectError, http_get};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Status, errors};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use pb::watch_request::RequestUnion;

use crate::Proxy;
use crate::grpc::{Body, own_headers};

/// Timeouts of the health checks, for a read and for a new watch (etcd, `grpcproxy/health.go`).
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a member's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// Key that health checks read, whether it exists or not.
const KEY: &str = "a";

const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4";

/// Reason why a check of the health fails, in etcd's words.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error("GET ERROR:context deadline exceeded")]
    ReadTimeout,
    #[error("GET ERROR:{}", .0.message)]
    Read(Status),
    #[error("no connection to proxy")]
    NoAddress,
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Watch(Box<dyn std::error::Error + Send + Sync>),
    #[error("WATCH TIMEOUT")]
    WatchTimeout,
}

impl Proxy {
    /// Handles a request that is not a gRPC call.
    pub(crate) async fn endpoint<T>(&self, request: &Request<T>) -> Response<Body> {
        let is_get = request.method() == Method::GET;
        match request.uri().path() {
            "/health" | "/proxy/health" if !is_get => {
                let mut refused = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
                refused.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
                refused
            }
            "/health" => health(self.cluster_health().await),
            "/proxy/health" => health(self.own_health().await),
            "/metrics" => match self.cluster_metrics().await {
                Some(metrics) => with_type(METRICS, metrics),
                None => text(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error\n"),
            },
            "/proxy/metrics" => with_type(METRICS, self.metrics.text(&self.budget)),
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    /// Reads a key from the cluster, and returns the error if that fails.
    async fn cluster_health(&self) -> Result<(), Unhealthy> {
        let request = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        let headers = own_headers();
        let request = request.encode_to_vec().into();
        let reading = self.kv.call(Rpc::Range, &headers, request);
        let refused = match tokio::time::timeout(READ_TIMEOUT, reading).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(refusal)) => refusal.status(),
            Err(_) => return Err(Unhealthy::ReadTimeout),
        };
        // A refusal for lack of permission also proves that the cluster works. (etcd accepts only
        // the first text.)
        let answers = [errors::PERMISSION_DENIED.text, errors::USER_EMPTY.text];
        let is_answer = answers.contains(&&*refused.message);
        if is_answer { Ok(()) } else { Err(Unhealthy::Read(refused)) }
    }

    /// Watches a key through the proxy's advertised address, and returns the error if that fails.
    async fn own_health(&self) -> Result<(), Unhealthy> {
        let address = &self.registry.address;
        if address.is_empty() {
            return Err(Unhealthy::NoAddress);
        }
        self.cluster_health().await?;
        let watching = async {
            let client = Client::connect(address, &self.own).await?;
            let create = pb::WatchCreateRequest { key: KEY.into(), ..Default::default() };
            let request_union = Some(RequestUnion::CreateRequest(create));
            let asks = tokio_stream::once(pb::WatchRequest { request_union });
            let stream =
                client.watch().watch(asks).await.map_err(|e| Unhealthy::Watch(e.into()))?;
            stream.into_inner().message().await.map(drop).map_err(|e| Unhealthy::Watch(e.into()))
        };
        let late = |_| Err(Unhealthy::WatchTimeout);
        tokio::time::timeout(WATCH_TIMEOUT, watching).await.unwrap_or_else(late)
    }

    /// Returns the metrics of the next member in turn.
    async fn cluster_metrics(&self) -> Option<String> {
        let endpoints = self.upstream.endpoints();
        let endpoint = endpoints.get(self.upstream.next_number() % endpoints.len().max(1))?;
        let asking = http_get(endpoint, self.upstream.options(), "/metrics");
        tokio::time::timeout(METRICS_TIMEOUT, asking).await.ok()?.ok()
    }
}

fn health(state: Result<(), Unhealthy>) -> Response<Body> {
    let (status, health) = match &state {
        Ok(()) => (StatusCode::OK, "true"),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "false"),
    };
    let reason =
        serde_json::Value::from(state.err().map(|why| why.to_string()).unwrap_or_default());
    let end = if status == StatusCode::OK { "" } else { "\n" };
    text(status, format!(r#"{{"health":"{health}","reason":{reason}}}{end}"#))
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = with_type(TEXT, text);
    *response.status_mut() = status;
    response
}

fn with_type(kind: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::Whole(Some(text.into()), None));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
