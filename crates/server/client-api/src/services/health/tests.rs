//! Tests for the gRPC health status during defragmentation.

use bytes::{Bytes, BytesMut};
use mainstay_proto::Message as _;
use mainstay_proto::health::{HealthCheckRequest, HealthCheckResponse};

use super::{ServingState, check};

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Runs a health check and returns the wire value of its status.
fn check_serving_status(health: &ServingState) -> i32 {
    let mut out = BytesMut::new();
    let request = Bytes::from(HealthCheckRequest::default().encode_to_vec());
    check(health, request, &mut out).expect("the default service exists");
    HealthCheckResponse::decode(out.freeze()).expect("the response is valid").status
}

#[test]
fn health_status_stays_serving_during_defrag_by_default() {
    let health = ServingState::new(false);
    let _defrag_guard = health.begin_defrag();
    assert_eq!(check_serving_status(&health), SERVING);
}

#[test]
fn health_status_is_not_serving_during_defrag_if_feature_gate_is_enabled() {
    let health = ServingState::new(true);
    let mut changes = health.subscribe();

    let first_defrag = health.begin_defrag();
    let second_defrag = health.begin_defrag();
    assert_eq!(check_serving_status(&health), NOT_SERVING);
    assert!(changes.has_changed().expect("the channel is open"), "subscribers must be notified");
    changes.mark_unchanged();

    drop(first_defrag);
    assert_eq!(check_serving_status(&health), NOT_SERVING, "one defragmentation is still running");

    drop(second_defrag);
    assert_eq!(check_serving_status(&health), SERVING);
    assert!(changes.has_changed().expect("the channel is open"));
}
