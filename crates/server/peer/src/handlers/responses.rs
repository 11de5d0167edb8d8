//! Responses in the form of Go's.

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use mainstay_connections::RaftBody;

use crate::headers::{CLUSTER_ID, value};
use crate::shared::{Rejected, Shared};

pub(super) fn with_cluster_id(
    shared: &Shared,
    mut response: Response<RaftBody>,
) -> Response<RaftBody> {
    response.headers_mut().insert(CLUSTER_ID, value(shared.me().0));
    response
}

pub(super) fn no_content() -> Response<RaftBody> {
    let mut response = ok_response(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

pub(super) fn forbidden(why: Rejected) -> Response<RaftBody> {
    let mut response = ok_response(format!(r#"{{"message":"{why}"}}"#));
    *response.status_mut() = StatusCode::FORBIDDEN;
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

/// Makes this the last response on its connection.
pub(super) fn with_connection_close(mut response: Response<RaftBody>) -> Response<RaftBody> {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Builds the response that Go's `http.Error` sends.
pub(super) fn error_response(status: StatusCode, text: &str) -> Response<RaftBody> {
    let mut response = ok_response(format!("{text}\n"));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

const CONTENT_TYPE_OPTIONS: HeaderName = HeaderName::from_static("x-content-type-options");

pub(super) fn ok_response(body: impl Into<Bytes>) -> Response<RaftBody> {
    Response::new(Box::pin(Full::new(body.into())))
}
