//! The plain HTTP endpoints: health and metrics, of both the cluster and the proxy.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use mainstay_client::{Client, ConnectError, http_get};
use mainstay_connections::web_page_origin;
use mainstay_grpc::{Status, errors};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use pb::watch_request::RequestUnion;

use crate::GrpcProxy;
use crate::grpc::ProxyBody;

/// Timeouts of the health checks, for a read and for a new watch (etcd, `grpcproxy/health.go`).
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for fetching a member's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// The key that health checks read and watch. It does not have to exist.
const HEALTH_CHECK_KEY: &str = "a";

const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Why a health check failed. The messages match etcd's.
#[derive(Debug, thiserror::Error)]
enum HealthCheckError {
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

impl GrpcProxy {
    /// Handles a request that is not a gRPC call.
    pub(crate) async fn handle_http_request<T>(&self, request: &Request<T>) -> Response<ProxyBody> {
        if web_page_origin(request.headers()).is_some() {
            return text_response(StatusCode::FORBIDDEN, "the proxy does not serve web pages\n");
        }

        let is_get = request.method() == Method::GET;
        match request.uri().path() {
            "/health" | "/proxy/health" if !is_get => {
                let mut response =
                    text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
                response
            }
            "/health" => health_response(self.check_cluster_health().await),
            "/proxy/health" => health_response(self.check_proxy_health().await),
            "/metrics" => match self.fetch_member_metrics().await {
                Some(metrics) => ok_response(METRICS_CONTENT_TYPE, metrics),
                None => text_response(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error\n"),
            },
            "/proxy/metrics" => {
                ok_response(METRICS_CONTENT_TYPE, self.metrics.render(&self.budget))
            }
            _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    /// Checks that a key can be read from the cluster.
    async fn check_cluster_health(&self) -> Result<(), HealthCheckError> {
        let request = pb::RangeRequest { key: HEALTH_CHECK_KEY.into(), ..Default::default() };
        let request = request.encode_to_vec().into();
        let range_call = self.kv.internal_range(request);
        let status = match tokio::time::timeout(READ_TIMEOUT, range_call).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(trailers)) => trailers.status(),
            Err(_) => return Err(HealthCheckError::ReadTimeout),
        };

        // An authorization error also proves that the cluster works. (etcd accepts only
        // `PERMISSION_DENIED`.)
        let auth_errors = [errors::PERMISSION_DENIED.message, errors::USER_EMPTY.message];
        let is_auth_error = auth_errors.contains(&&*status.message);
        if is_auth_error { Ok(()) } else { Err(HealthCheckError::Read(status)) }
    }

    /// Checks that a watch can be created through the proxy's advertised address.
    async fn check_proxy_health(&self) -> Result<(), HealthCheckError> {
        let address = &self.registry.address;
        if address.is_empty() {
            return Err(HealthCheckError::NoAddress);
        }
        self.check_cluster_health().await?;

        let create_watch = async {
            let client = Client::connect(address, &self.health_check_options).await?;
            let create_request =
                pb::WatchCreateRequest { key: HEALTH_CHECK_KEY.into(), ..Default::default() };
            let request_union = Some(RequestUnion::CreateRequest(create_request));
            let requests = tokio_stream::once(pb::WatchRequest { request_union });
            let stream = client
                .watch()
                .watch(requests)
                .await
                .map_err(|error| HealthCheckError::Watch(error.into()))?;
            stream
                .into_inner()
                .message()
                .await
                .map(drop)
                .map_err(|error| HealthCheckError::Watch(error.into()))
        };
        tokio::time::timeout(WATCH_TIMEOUT, create_watch)
            .await
            .unwrap_or(Err(HealthCheckError::WatchTimeout))
    }

    /// Fetches the metrics of the first connected member.
    async fn fetch_member_metrics(&self) -> Option<String> {
        let endpoint = self.backend.metrics_endpoint()?;
        let request = http_get(&endpoint, self.backend.options(), "/metrics");
        tokio::time::timeout(METRICS_TIMEOUT, request).await.ok()?.ok()
    }
}

fn health_response(result: Result<(), HealthCheckError>) -> Response<ProxyBody> {
    let (status, health) = match &result {
        Ok(()) => (StatusCode::OK, "true"),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "false"),
    };
    let reason =
        serde_json::Value::from(result.err().map(|error| error.to_string()).unwrap_or_default());
    let line_ending = if status == StatusCode::OK { "" } else { "\n" };
    text_response(status, format!(r#"{{"health":"{health}","reason":{reason}}}{line_ending}"#))
}

fn text_response(status: StatusCode, body: impl Into<Bytes>) -> Response<ProxyBody> {
    let mut response = ok_response(TEXT_CONTENT_TYPE, body);
    *response.status_mut() = status;
    response
}

fn ok_response(content_type: &'static str, body: impl Into<Bytes>) -> Response<ProxyBody> {
    let mut response = Response::new(ProxyBody::from_data(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
