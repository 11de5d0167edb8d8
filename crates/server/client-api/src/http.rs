//! Routes non-gRPC HTTP requests to the endpoints that each kind of listener serves.

mod access;
mod health;
mod peer;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod time;
pub(crate) mod upgrade;
mod vars;

use std::sync::Arc;

use http::{Method, Response, StatusCode};
use mainstay_connections::ListenerKind;
use mainstay_types::ETCD_VERSION;

use self::request::HttpRequest;
use self::response::{not_found, ok_response, plain_text_error, reject_unless_get};
use crate::gateway::{self, Gateway};
use crate::grpc::ResponseBody;
use crate::local_member::LocalMember;
use crate::metrics::MetricsRegistry;
use crate::services::Services;
use crate::v2::V2Api;

pub use access::HttpAccessPolicy;

/// Per-shard state of the HTTP endpoints.
pub(crate) struct HttpEndpoints {
    pub(crate) member: LocalMember,
    pub(crate) access: Arc<HttpAccessPolicy>,
    pub(crate) registry: Arc<MetricsRegistry>,
    /// `None` with `--enable-grpc-gateway=false`.
    pub(crate) gateway: Option<Gateway<Services>>,
    /// Present only with `--enable-v2`.
    pub(crate) v2: Option<V2Api<Services>>,
    /// Whether `--enable-pprof` is set.
    pub(crate) is_pprof_enabled: bool,
    /// Whether startup has finished. The metrics listeners respond even before then.
    pub(crate) accepts_clients: tokio::sync::watch::Receiver<bool>,
}

/// Response for `/debug/pprof`. Mainstay has no built-in profiler, because one would have to unwind
/// stacks in a signal handler, which can crash the member.
const NO_PROFILER_MESSAGE: &str =
    "Mainstay has no profiler of its own. On the host of the member, run
  perf record --call-graph dwarf -F 99 -p \"$(pidof etcd)\" -- sleep 30 && perf report";

/// Routes a request according to its listener and path.
pub(crate) async fn handle(
    http: &HttpEndpoints,
    mut request: HttpRequest,
) -> Response<ResponseBody> {
    match request.listener {
        ListenerKind::Client | ListenerKind::ClientHttp => {
            if let Some(refusal) = http.access.check_host(&request) {
                return refusal;
            }
            if let Some(refusal) = reject_gateway_client_cert(http, &request) {
                return refusal;
            }

            let mut response = if request.head.method() == Method::OPTIONS {
                Response::new(ResponseBody::Empty)
            } else if let Some(redirect) = redirect_to_clean_path(&request) {
                redirect
            } else {
                handle_client_request(http, &mut request).await
            };
            http.access.add_cors_headers(&request, response.headers_mut());
            response
        }
        ListenerKind::Metrics => match redirect_to_clean_path(&request) {
            Some(redirect) => redirect,
            None => handle_metrics_or_health(http, &request).await.unwrap_or_else(not_found),
        },
        ListenerKind::Peer => match redirect_to_clean_path(&request) {
            Some(redirect) => redirect,
            None => peer::handle(http, request).await,
        },
        ListenerKind::ClientGrpc => not_found(),
    }
}

/// Redirects a path containing `//`, `.` or `..` to its canonical form, as Go's router does. The v2
/// API is exempt, because it normalizes its keys itself.
fn redirect_to_clean_path(request: &HttpRequest) -> Option<Response<ResponseBody>> {
    let path = request.path();
    if !(path.contains("//") || path.contains("/.")) || path.starts_with("/v2/") {
        return None;
    }

    let mut segments = Vec::new();
    for segment in path.split('/').filter(|segment| !matches!(*segment, "" | ".")) {
        match segment {
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            _ => segments.push(segment),
        }
    }
    if path.ends_with('/') {
        segments.push("");
    }
    let clean_path = format!("/{}", segments.join("/"));
    if clean_path == path {
        return None;
    }

    let query = request.head.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    // Escape backslashes, because browsers would treat `/\host` as a redirect to another host.
    let location = (clean_path.replace('\\', "%5C") + &query).try_into().ok()?;
    let mut response = plain_text_error(StatusCode::TEMPORARY_REDIRECT, "Temporary Redirect");
    response.headers_mut().insert(http::header::LOCATION, location);
    Some(response)
}

/// Rejects a gateway request with a client certificate while authentication is enabled. The gateway
/// ignores certificates, so the client would not get the permissions that it expects.
fn reject_gateway_client_cert(
    http: &HttpEndpoints,
    request: &HttpRequest,
) -> Option<Response<ResponseBody>> {
    let has_common_name = request.client.common_name.as_ref().is_some_and(|name| !name.is_empty());
    if !has_common_name || http.gateway.is_none() || gateway::gateway_path(request.path()).is_none()
    {
        return None;
    }

    let message = "CommonName of client sending a request against gateway will be ignored and not \
                used as expected";
    http.member.auth_enabled().then(|| plain_text_error(StatusCode::BAD_REQUEST, message))
}

async fn handle_client_request(
    http: &HttpEndpoints,
    request: &mut HttpRequest,
) -> Response<ResponseBody> {
    if let Some(gateway) = &http.gateway
        && let Some(path) = gateway::gateway_path(request.path())
    {
        // Boxed, so that this large future does not inflate the future of every other endpoint.
        return Box::pin(gateway.handle(request, &path)).await;
    }
    if let Some(v2) = &http.v2
        && request.path().starts_with("/v2/")
    {
        return Box::pin(v2.handle(&http.member, request)).await;
    }

    match request.path() {
        "/version" => handle_version(http, request),
        "/debug/vars" => vars::handle(http, request),
        path if http.is_pprof_enabled && path.starts_with("/debug/pprof") => {
            plain_text_error(StatusCode::NOT_IMPLEMENTED, NO_PROFILER_MESSAGE)
        }
        _ => handle_metrics_or_health(http, request).await.unwrap_or_else(not_found),
    }
}

async fn handle_metrics_or_health(
    http: &HttpEndpoints,
    request: &HttpRequest,
) -> Option<Response<ResponseBody>> {
    if request.path() == "/metrics" {
        let body = http.registry.scrape(&http.member);
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        return Some(ok_response(content_type, body));
    }
    health::handle(http, request).await
}

/// Serves `/version` on client and peer listeners.
fn handle_version(http: &HttpEndpoints, request: &HttpRequest) -> Response<ResponseBody> {
    if let Some(refusal) = reject_unless_get(request) {
        return refusal;
    }

    let format_version = |version: Option<mainstay_types::Version>, fallback: &str| {
        version.map_or_else(|| fallback.to_owned(), |version| version.to_string())
    };
    let cluster_version = format_version(http.member.cluster_version(), "not_decided");
    let storage_version = format_version(http.member.storage_version(), "unknown");
    let body = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{}","storage":"{}"}}"#,
        cluster_version, storage_version
    );
    ok_response("application/json", body)
}
