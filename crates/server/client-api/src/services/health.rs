//! The health service `grpc.health.v1`. Reports `SERVING` from the first connection on. With the
//! feature gate `StopGRPCServiceOnDefrag`, reports `NOT_SERVING` while a client defragments the db.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_proto::Message as _;
use mainstay_proto::health::health_check_response::ServingStatus;
use mainstay_proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListResponse};

use super::codec::{decode, encode};
use crate::api::{RequestMessages, ResponseSink};
use crate::metrics::health::{ALL_SERVICES, Health, status};

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

pub(super) fn check(health: &Health, request: Bytes, out: &mut BytesMut) -> Result<(), Status> {
    let request: HealthCheckRequest = decode(request)?;
    if request.service != ALL_SERVICES {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    encode(out, &response(health.status()))
}

pub(super) fn list(health: &Health, out: &mut BytesMut) -> Result<(), Status> {
    let statuses = BTreeMap::from([(ALL_SERVICES.to_owned(), response(health.status()))]);
    encode(out, &HealthListResponse { statuses })
}

/// Sends the status now and whenever it changes.
pub(super) async fn watch(
    health: &Health,
    mut requests: impl RequestMessages,
    mut responses: impl ResponseSink,
) -> Result<(), Status> {
    let Some(request) = requests.next().await else { return Ok(()) };
    // The name may be long, and must not stay in memory for as long as the stream.
    let is_known = decode::<HealthCheckRequest>(request?)?.service == ALL_SERVICES;
    if !is_known {
        let unknown = response(ServingStatus::ServiceUnknown);
        responses.send(Bytes::from(unknown.encode_to_vec())).await;
        return std::future::pending().await;
    }
    let mut reasons = health.subscribe();
    let mut last_sent = None;
    loop {
        let now = status(*reasons.borrow_and_update());
        if last_sent != Some(now) {
            responses.send(Bytes::from(response(now).encode_to_vec())).await;
            last_sent = Some(now);
        }
        if reasons.changed().await.is_err() {
            // The sender is dropped only with the server.
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests;
