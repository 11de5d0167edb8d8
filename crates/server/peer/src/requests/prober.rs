//! Probes a peer every few seconds to measure the round-trip time and clock drift.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::peer::Peer;
use crate::requests::client::{FullResponse, RequestBody};
use crate::shared::TransportState;

/// Interval between probes. As in etcd, it is one second less than the read timeout, so that the
/// probes keep an idle connection open.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// How long to wait for the response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between warnings of the same kind about one peer.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// The largest clock drift that is tolerated without a warning. etcd uses the same limit.
const DRIFT_MAX: Duration = Duration::from_secs(1);

/// Probes a peer until the task is canceled.
pub(crate) async fn run_prober(shared: Arc<TransportState>, peer: Arc<Peer>) {
    let mut last_health_warning = None;
    let mut last_drift_warning = None;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;

        let start_time = Instant::now();
        let send_time = Timestamp::now();
        let error = match tokio::time::timeout(PROBE_TIMEOUT, send_probe(&shared, &peer)).await {
            Ok(Ok(response)) if response.status == 200 => {
                let round_trip = start_time.elapsed();
                peer.stats.round_trip.observe(round_trip);
                if let Some(drift) = clock_drift(&response.body, send_time, round_trip)
                    && is_warning_due(&mut last_drift_warning)
                {
                    tracing::warn!(
                        "round-tripper-name" = "ROUND_TRIPPER_RAFT_MESSAGE",
                        "remote-peer-id" = %peer.id,
                        "clock-drift" = ?drift.unsigned_abs(),
                        "remote-clock" = if drift.is_negative() { "behind" } else { "ahead" },
                        rtt = ?round_trip,
                        "prober found high clock drift"
                    );
                }
                last_health_warning = None;
                continue;
            }
            Ok(Ok(response)) => format!("http status {}", response.status),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };

        if is_warning_due(&mut last_health_warning) {
            tracing::warn!(
                "round-tripper-name" = "ROUND_TRIPPER_RAFT_MESSAGE",
                "remote-peer-id" = %peer.id,
                error = error,
                "prober detected unhealthy status"
            );
        }
    }
}

/// Returns whether [`WARN_INTERVAL`] has passed since `last_warning`, and if so resets it to now.
fn is_warning_due(last_warning: &mut Option<Instant>) -> bool {
    let has_interval_passed = last_warning.is_none_or(|time| time.elapsed() >= WARN_INTERVAL);
    if has_interval_passed {
        *last_warning = Some(Instant::now());
    }
    has_interval_passed
}

/// Returns how far the peer's clock is ahead, if the drift in either direction exceeds
/// [`DRIFT_MAX`]. The peer may have read its clock at any point during the round trip, so only the
/// distance from that interval counts as drift.
fn clock_drift(body: &[u8], send_time: Timestamp, round_trip: Duration) -> Option<SignedDuration> {
    let json: serde_json::Value = serde_json::from_slice(body).ok()?;
    let peer_time: Timestamp = json["Now"].as_str()?.parse().ok()?;
    let receive_time = send_time.checked_add(round_trip).ok()?;
    let drift = peer_time.duration_since(peer_time.clamp(send_time, receive_time));
    (drift.unsigned_abs() > DRIFT_MAX).then_some(drift)
}

async fn send_probe(shared: &TransportState, peer: &Peer) -> io::Result<FullResponse> {
    let Some(origin) = peer.url_picker.pick() else {
        return Err(io::Error::other("the peer has no URL"));
    };
    let build_request =
        || Peer::build_request(shared, &origin, Method::GET, "/raft/probing", RequestBody::empty());
    Ok(peer.pool.send_request(&shared.dialer, &origin, build_request).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_drift_excludes_round_trip_time() {
        let send_time = "2026-01-01T12:00:00Z".parse().expect("a valid timestamp");
        for (peer_time, round_trip_secs, expected_drift_secs) in [
            ("2026-01-01T11:59:00Z", 0, Some(-60)),
            ("2026-01-01T14:01:00.000000000+02:00", 4, Some(56)),
            ("2026-01-01T12:00:01Z", 0, None),
            ("2026-01-01T12:00:00Z", 4, None),
            ("2026-01-01T12:00:04Z", 4, None),
            ("noon", 0, None),
        ] {
            let response = format!(r#"{{"OK":true,"Now":"{peer_time}"}}"#);
            let drift =
                clock_drift(response.as_bytes(), send_time, Duration::from_secs(round_trip_secs));
            assert_eq!(drift, expected_drift_secs.map(SignedDuration::from_secs), "{peer_time}");
        }
    }
}
