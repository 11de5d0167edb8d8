//! The `grpc.health.v1` service. It reports `SERVING`, except during a client-requested
//! defragmentation if the `StopGRPCServiceOnDefrag` feature gate is enabled.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_proto::Message as _;
use mainstay_proto::health::health_check_response::ServingStatus;
use mainstay_proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListResponse};

use super::codec::{decode, encode};
use crate::api::{RequestMessages, ResponseSink};
use crate::metrics::health::{ALL_SERVICES, ServingState, status_from_blocker_count};

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

pub(super) fn check(
    health: &ServingState,
    request: Bytes,
    out: &mut BytesMut,
) -> Result<(), Status> {
    let request: HealthCheckRequest = decode(request)?;
    if request.service != ALL_SERVICES {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    encode(out, &health_response(health.status()))
}

pub(super) fn list(health: &ServingState, out: &mut BytesMut) -> Result<(), Status> {
    let statuses = BTreeMap::from([(ALL_SERVICES.to_owned(), health_response(health.status()))]);
    encode(out, &HealthListResponse { statuses })
}

/// Sends the current serving status, and then every change to it.
pub(super) async fn watch(
    health: &ServingState,
    mut requests: impl RequestMessages,
    mut responses: impl ResponseSink,
) -> Result<(), Status> {
    let Some(request) = requests.next().await else { return Ok(()) };
    // Drop the service name immediately: it may be large, and the stream is long-lived.
    let is_known_service = decode::<HealthCheckRequest>(request?)?.service == ALL_SERVICES;
    if !is_known_service {
        let response = health_response(ServingStatus::ServiceUnknown);
        responses.send(Bytes::from(response.encode_to_vec())).await;
        return std::future::pending().await;
    }

    let mut health_changes = health.subscribe();
    let mut last_sent_status = None;
    loop {
        let current_status = status_from_blocker_count(*health_changes.borrow_and_update());
        if last_sent_status != Some(current_status) {
            responses.send(Bytes::from(health_response(current_status).encode_to_vec())).await;
            last_sent_status = Some(current_status);
        }
        if health_changes.changed().await.is_err() {
            // The sender is dropped only with the server.
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests;
