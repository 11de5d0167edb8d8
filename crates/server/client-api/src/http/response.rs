//! Helpers that build the responses of the HTTP endpoints.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};

use super::request::HttpRequest;
use crate::grpc::{ResponseBody, ResponseFrame};
use crate::local_member::LocalMember;

pub(super) const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");

/// Returns a `200 OK` response with the given content type and body.
pub(crate) fn ok_response(
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Plain(Some(ResponseFrame::plain(body.into()))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(super) const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
pub(super) const CONTENT_TYPE_OPTIONS_HEADER: HeaderName =
    HeaderName::from_static("x-content-type-options");

/// Returns an error response like Go's `http.Error`: the message and a newline, with the header
/// that disables content sniffing.
pub(crate) fn plain_text_error(status: StatusCode, message: &str) -> Response<ResponseBody> {
    let mut response = ok_response(TEXT_CONTENT_TYPE, format!("{message}\n"));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE_OPTIONS_HEADER, HeaderValue::from_static("nosniff"));
    response
}

/// Returns Go's response for an unknown path.
pub(super) fn not_found() -> Response<ResponseBody> {
    plain_text_error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Returns a 405 response unless the request is a GET.
pub(super) fn reject_unless_get(request: &HttpRequest) -> Option<Response<ResponseBody>> {
    if request.head.method() == Method::GET {
        return None;
    }
    let mut response = plain_text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

/// Adds the `X-Etcd-Cluster-ID` header to a response.
pub(crate) fn with_cluster_id(
    member: &LocalMember,
    mut response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    let cluster_id = member.identity().cluster.to_string();
    let header_value =
        HeaderValue::from_str(&cluster_id).expect("hex digits are valid in a header");
    response.headers_mut().insert(CLUSTER_ID_HEADER, header_value);
    response
}
