//! The HTTP endpoints besides gRPC, for each kind of listener.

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
use self::response::{error, not_found, only_get, with_type};
use crate::gateway::{self, Gateway};
use crate::grpc::Body;
use crate::member::MemberApi;
use crate::metrics::Registry;
use crate::services::Services;
use crate::v2::V2;

pub use access::Access;

/// State of the endpoints. One per shard, cheap to clone.
pub(crate) struct Http<M> {
    pub(crate) member: M,
    pub(crate) access: Arc<Access>,
    pub(crate) registry: Arc<Registry>,
    /// `None` if turned off (`--enable-grpc-gateway`).
    pub(crate) gateway: Option<Gateway<Services<M>>>,
    /// Present only with `--enable-v2`.
    pub(crate) v2: Option<V2<Services<M>>>,
    /// `--enable-pprof`.
    pub(crate) pprof: bool,
    /// Whether the start has ended. The metrics listeners answer before that.
    pub(crate) accepts_clients: tokio::sync::watch::Receiver<bool>,
}

/// A profiler within the process would unwind stacks in a signal handler, which can end a member.
const NO_PROFILES: &str = "Mainstay has no profiler of its own. On the host of the member, run
  perf record --call-graph dwarf -F 99 -p \"$(pidof etcd)\" -- sleep 30 && perf report";

/// Answers a request.
pub(crate) async fn handle<M: MemberApi>(http: &Http<M>, mut asked: HttpRequest) -> Response<Body> {
    match asked.listener {
        ListenerKind::Client | ListenerKind::ClientHttp => {
            if let Some(refusal) = http.access.check_host(&asked) {
                return refusal;
            }
            if let Some(refusal) = refuse_certificate(http, &asked) {
                return refusal;
            }
            let mut response = if asked.request.method() == Method::OPTIONS {
                Response::new(Body::Empty)
            } else if let Some(redirect) = redirect_to_clean_path(&asked) {
                redirect
            } else {
                handle_client(http, &mut asked).await
            };
            http.access.allow_origin(&asked, response.headers_mut());
            response
        }
        ListenerKind::Metrics => match redirect_to_clean_path(&asked) {
            Some(redirect) => redirect,
            None => metrics_and_health(http, &asked).await.unwrap_or_else(not_found),
        },
        ListenerKind::Peer => match redirect_to_clean_path(&asked) {
            Some(redirect) => redirect,
            None => peer::handle(http, asked).await,
        },
        ListenerKind::ClientGrpc => not_found(),
    }
}

/// Redirects a path that has `//`, `.` or `..`, as Go's router does. The v2 API cleans keys itself.
fn redirect_to_clean_path(asked: &HttpRequest) -> Option<Response<Body>> {
    let path = asked.path();
    if !(path.contains("//") || path.contains("/.")) || path.starts_with("/v2/") {
        return None;
    }
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        match part {
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            _ => parts.push(part),
        }
    }
    parts.extend(path.ends_with('/').then_some(""));
    let clean = Some(format!("/{}", parts.join("/"))).filter(|clean| clean != path)?;
    let query = asked.request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    // Browsers would take `/\host` for another host.
    let location = (clean.replace('\\', "%5C") + &query).try_into().ok()?;
    let mut response = error(StatusCode::TEMPORARY_REDIRECT, "Temporary Redirect");
    response.headers_mut().insert(http::header::LOCATION, location);
    Some(response)
}

/// Refuses gateway requests of clients with a certificate while authentication is on. The gateway
/// ignores certificates, so the client would get other permissions than it expects.
fn refuse_certificate<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Option<Response<Body>> {
    asked.client.common_name.as_ref().filter(|name| !name.is_empty())?;
    http.gateway.as_ref()?;
    gateway::gateway_path(asked.path())?;
    let text = "CommonName of client sending a request against gateway will be ignored and not \
                used as expected";
    http.member.auth_enabled().then(|| error(StatusCode::BAD_REQUEST, text))
}

async fn handle_client<M: MemberApi>(http: &Http<M>, asked: &mut HttpRequest) -> Response<Body> {
    if let Some(gateway) = &http.gateway
        && let Some(path) = gateway::gateway_path(asked.path())
    {
        // Boxed, because the future for every other endpoint would otherwise be as large as this
        // one.
        return Box::pin(gateway.handle(asked, &path)).await;
    }
    if let Some(v2) = &http.v2
        && asked.path().starts_with("/v2/")
    {
        return Box::pin(v2.handle(&http.member, asked)).await;
    }
    match asked.path() {
        "/version" => version(http, asked),
        "/debug/vars" => vars::handle(http, asked),
        path if http.pprof && path.starts_with("/debug/pprof") => {
            error(StatusCode::NOT_IMPLEMENTED, NO_PROFILES)
        }
        _ => metrics_and_health(http, asked).await.unwrap_or_else(not_found),
    }
}

async fn metrics_and_health<M: MemberApi>(
    http: &Http<M>,
    asked: &HttpRequest,
) -> Option<Response<Body>> {
    if asked.path() == "/metrics" {
        let text = http.registry.text(&http.member).await;
        let kind = "text/plain; version=0.0.4; charset=utf-8";
        return Some(with_type(kind, text));
    }
    health::handle(http, asked).await
}

/// Answers `/version`, on client and peer listeners.
fn version<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Response<Body> {
    if let Some(refusal) = only_get(asked) {
        return refusal;
    }
    let shown = |version: Option<mainstay_types::Version>, none: &str| {
        version.map_or_else(|| none.to_owned(), |version| version.to_string())
    };
    let cluster = shown(http.member.cluster_version(), "not_decided");
    let storage = shown(http.member.storage_version(), "unknown");
    let body = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{cluster}","storage":"{storage}"}}"#
    );
    with_type("application/json", body)
}
