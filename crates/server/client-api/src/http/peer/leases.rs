//! Lease endpoints for other members, served by the leader. `/leases` renews a lease, and
//! `/leases/internal` returns its times and keys.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use mainstay_proto::{Message, etcdserverpb as pb, leasepb};
use tokio::time::timeout;

use super::{BadBody, only_post};
use crate::authz::Authorized;
use crate::grpc::Body;
use crate::http::Http;
use crate::http::request::HttpRequest;
use crate::http::response::{error, with_type};
use crate::member::{IfLeader, MemberApi};

/// Time that a request may wait for a quorum or for the applier (etcd, `leasehttp.applyTimeout`).
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Error texts of etcd, which its members compare (`lease.ErrLeaseNotFound`,
/// `lease.ErrNotPrimary`).
const NOT_FOUND: &str = "lease not found";
const NOT_PRIMARY: &str = "not a primary lessor";

pub(super) async fn renew<M: MemberApi>(http: &Http<M>, asked: HttpRequest) -> Response<Body> {
    let request: pb::LeaseKeepAliveRequest = match read_request(http, asked).await {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };
    let request = Authorized::from_member(request);
    let Ok(renewed) = timeout(APPLY_TIMEOUT, http.member.lease_renew(&request)).await else {
        return timed_out();
    };
    match renewed {
        Ok(IfLeader::Done(Some(ttl))) => {
            http.member.stats().leases_renewed.inc();
            message(&pb::LeaseKeepAliveResponse { header: None, id: request.id, ttl })
        }
        Ok(IfLeader::Done(None)) => error(StatusCode::NOT_FOUND, NOT_FOUND),
        Ok(IfLeader::NotLeader) => error(StatusCode::BAD_REQUEST, NOT_PRIMARY),
        Err(status) => error(StatusCode::BAD_REQUEST, &status.message),
    }
}

pub(super) async fn times<M: MemberApi>(http: &Http<M>, asked: HttpRequest) -> Response<Body> {
    let request: leasepb::LeaseInternalRequest = match read_request(http, asked).await {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };
    let Some(request) = request.lease_time_to_live_request else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    if !matches!(timeout(APPLY_TIMEOUT, http.member.linearizable()).await, Ok(Ok(()))) {
        return timed_out();
    }
    match http.member.lease_time_to_live(&Authorized::from_member(request)).await {
        // A granted TTL of 0 means that the lease does not exist.
        Ok(IfLeader::Done(times)) if times.granted_ttl == 0 => {
            error(StatusCode::NOT_FOUND, NOT_FOUND)
        }
        Ok(IfLeader::Done(times)) => {
            let header = Some(pb::ResponseHeader::default());
            let times = pb::LeaseTimeToLiveResponse { header, ..times };
            message(&leasepb::LeaseInternalResponse { lease_time_to_live_response: Some(times) })
        }
        Ok(IfLeader::NotLeader) => error(StatusCode::INTERNAL_SERVER_ERROR, NOT_PRIMARY),
        Err(status) => error(StatusCode::INTERNAL_SERVER_ERROR, &status.message),
    }
}

/// Decodes the request in the body.
async fn read_request<M: MemberApi, T: Message + Default>(
    http: &Http<M>,
    mut asked: HttpRequest,
) -> Result<T, Response<Body>> {
    if let Some(refusal) = only_post(&asked) {
        return Err(refusal);
    }
    let body =
        asked.read(http.member.settings().request_timeout).await.map_err(|bad| match bad {
            BadBody::TooLarge => error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large"),
            BadBody::Broken => error(StatusCode::BAD_REQUEST, "error reading body"),
        })?;
    T::decode(body).map_err(|_| error(StatusCode::BAD_REQUEST, "error unmarshalling request"))
}

fn timed_out() -> Response<Body> {
    let text = "waiting for node to catch up its applied index has timed out";
    error(StatusCode::REQUEST_TIMEOUT, text)
}

fn message(message: &impl Message) -> Response<Body> {
    with_type("application/protobuf", Bytes::from(message.encode_to_vec()))
}
