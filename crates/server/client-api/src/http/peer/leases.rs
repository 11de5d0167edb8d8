//! Lease endpoints for other members, served by the leader. `/leases` renews a lease, and
//! `/leases/internal` returns its TTL and keys.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use mainstay_proto::{Message, etcdserverpb as pb, leasepb};
use tokio::time::timeout;

use super::{ReadBodyError, reject_unless_post};
use crate::authz::Authorized;
use crate::grpc::ResponseBody;
use crate::http::HttpEndpoints;
use crate::http::request::HttpRequest;
use crate::http::response::{ok_response, plain_text_error};
use crate::local_member::LeaderOnlyResult;

/// Time that a request may wait for a quorum or for the applier (etcd, `leasehttp.applyTimeout`).
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Error messages that upstream members match exactly (`lease.ErrLeaseNotFound` and
/// `lease.ErrNotPrimary`).
const NOT_FOUND: &str = "lease not found";
const NOT_PRIMARY: &str = "not a primary lessor";

pub(super) async fn handle_renew(
    http: &HttpEndpoints,
    http_request: HttpRequest,
) -> Response<ResponseBody> {
    let request: pb::LeaseKeepAliveRequest = match read_request(http, http_request).await {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };

    let request = Authorized::from_member(request);
    let Ok(renew_result) = timeout(APPLY_TIMEOUT, http.member.lease_renew(&request)).await else {
        return timeout_response();
    };
    match renew_result {
        Ok(LeaderOnlyResult::Done(Some(ttl))) => {
            http.member.stats().leases_renewed.inc();
            protobuf_response(&pb::LeaseKeepAliveResponse { header: None, id: request.id, ttl })
        }
        Ok(LeaderOnlyResult::Done(None)) => plain_text_error(StatusCode::NOT_FOUND, NOT_FOUND),
        Ok(LeaderOnlyResult::NotLeader) => plain_text_error(StatusCode::BAD_REQUEST, NOT_PRIMARY),
        Err(status) => plain_text_error(StatusCode::BAD_REQUEST, &status.message),
    }
}

pub(super) async fn handle_time_to_live(
    http: &HttpEndpoints,
    http_request: HttpRequest,
) -> Response<ResponseBody> {
    let request: leasepb::LeaseInternalRequest = match read_request(http, http_request).await {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };
    let Some(request) = request.lease_time_to_live_request else {
        return plain_text_error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };

    if !matches!(timeout(APPLY_TIMEOUT, http.member.read_barrier()).await, Ok(Ok(()))) {
        return timeout_response();
    }
    match http.member.lease_time_to_live(&Authorized::from_member(request)).await {
        // A granted TTL of 0 means that the lease does not exist.
        Ok(LeaderOnlyResult::Done(ttl_response)) if ttl_response.granted_ttl == 0 => {
            plain_text_error(StatusCode::NOT_FOUND, NOT_FOUND)
        }
        Ok(LeaderOnlyResult::Done(ttl_response)) => {
            let header = Some(pb::ResponseHeader::default());
            let ttl_response = pb::LeaseTimeToLiveResponse { header, ..ttl_response };
            protobuf_response(&leasepb::LeaseInternalResponse {
                lease_time_to_live_response: Some(ttl_response),
            })
        }
        Ok(LeaderOnlyResult::NotLeader) => {
            plain_text_error(StatusCode::INTERNAL_SERVER_ERROR, NOT_PRIMARY)
        }
        Err(status) => plain_text_error(StatusCode::INTERNAL_SERVER_ERROR, &status.message),
    }
}

/// Decodes the protobuf body of a POST request, or returns the error response to send.
#[expect(clippy::result_large_err, reason = "the callers return the response at once")]
async fn read_request<T: Message + Default>(
    http: &HttpEndpoints,
    mut http_request: HttpRequest,
) -> Result<T, Response<ResponseBody>> {
    if let Some(refusal) = reject_unless_post(&http_request) {
        return Err(refusal);
    }

    let request_timeout = http.member.request_timeout();
    let body =
        http_request.read_body(request_timeout).await.map_err(|read_error| match read_error {
            ReadBodyError::TooLarge => {
                plain_text_error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large")
            }
            ReadBodyError::Incomplete => {
                plain_text_error(StatusCode::BAD_REQUEST, "error reading body")
            }
        })?;
    T::decode(body)
        .map_err(|_| plain_text_error(StatusCode::BAD_REQUEST, "error unmarshalling request"))
}

fn timeout_response() -> Response<ResponseBody> {
    let message = "waiting for node to catch up its applied index has timed out";
    plain_text_error(StatusCode::REQUEST_TIMEOUT, message)
}

fn protobuf_response(message: &impl Message) -> Response<ResponseBody> {
    ok_response("application/protobuf", Bytes::from(message.encode_to_vec()))
}
