//! Helpers that build HTTP responses in the same format as upstream.

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use mainstay_connections::RaftBody;

use crate::headers::{CLUSTER_ID, header_value};
use crate::shared::{DeliveryError, TransportState};

pub(super) fn with_cluster_id(
    shared: &TransportState,
    mut response: Response<RaftBody>,
) -> Response<RaftBody> {
    response.headers_mut().insert(CLUSTER_ID, header_value(shared.cluster_id()));
    response
}

pub(super) fn no_content_response() -> Response<RaftBody> {
    let mut response = ok_response(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

pub(super) fn forbidden_response(reason: DeliveryError) -> Response<RaftBody> {
    let mut response = ok_response(format!(r#"{{"message":"{reason}"}}"#));
    *response.status_mut() = StatusCode::FORBIDDEN;
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Makes this the last response on its connection.
pub(super) fn with_connection_close(mut response: Response<RaftBody>) -> Response<RaftBody> {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Builds the response that Go's `http.Error` sends.
pub(super) fn error_response(status: StatusCode, message: &str) -> Response<RaftBody> {
    let mut response = ok_response(format!("{message}\n"));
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
