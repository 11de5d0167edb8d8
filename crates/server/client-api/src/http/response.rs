//! Responses of the endpoints.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};

use super::request::HttpRequest;
use crate::grpc::{Body, Frame};
use crate::member::MemberApi;

pub(super) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");

/// Returns a response with this content type.
pub(crate) fn with_type(kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::Plain(Some(Frame::plain(body.into()))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

pub(super) const TEXT: &str = "text/plain; charset=utf-8";
pub(super) const SNIFF: HeaderName = HeaderName::from_static("x-content-type-options");

/// Returns an error response like Go's `http.Error`: the text, a newline, and the header that
/// disables content sniffing.
pub(crate) fn error(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = with_type(TEXT, format!("{text}\n"));
    *response.status_mut() = status;
    response.headers_mut().insert(SNIFF, HeaderValue::from_static("nosniff"));
    response
}

/// Returns Go's response for an unknown path.
pub(super) fn not_found() -> Response<Body> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Refuses every method but GET.
pub(super) fn only_get(asked: &HttpRequest) -> Option<Response<Body>> {
    if asked.request.method() == Method::GET {
        return None;
    }
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

/// Adds the cluster id to a response.
pub(crate) fn with_cluster_id<M: MemberApi>(
    member: &M,
    mut response: Response<Body>,
) -> Response<Body> {
    let cluster = member.identity().cluster.to_string();
    let cluster = HeaderValue::from_str(&cluster).expect("hex digits are a header value");
    response.headers_mut().insert(CLUSTER_ID, cluster);
    response
}
