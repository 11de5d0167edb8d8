//! Measures the round-trip time to a peer and the drift of its clock, with a request every few
//! seconds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::peer::Peer;
use crate::requests::client::{FullResponse, RequestBody};
use crate::shared::Shared;

/// Time between two requests (etcd: the read timeout of connections less a second, so that an idle
/// connection stays open).
const INTERVAL: Duration = Duration::from_secs(4);
/// Timeout of a request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two warnings of one kind about a peer.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// Largest difference of clocks that is not logged (etcd).
const DRIFT_MAX: Duration = Duration::from_secs(1);

/// Probes a peer, for as long as the task lives.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut complained = None;
    let mut drift_logged = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let began = Instant::now();
        let sent = Timestamp::now();
        let problem = match tokio::time::timeout(PROBE_TIMEOUT, probe(&shared, &peer)).await {
            Ok(Ok(answer)) if answer.status == 200 => {
                let round_trip = began.elapsed();
                peer.stats.round_trip.observe(round_trip);
                if let Some(drift) = clock_drift(&answer.body, sent, round_trip)
                    && is_warning_due(&mut drift_logged)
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
                complained = None;
                continue;
            }
            Ok(Ok(answer)) => format!("http status {}", answer.status),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        if is_warning_due(&mut complained) {
            tracing::warn!(
                "round-tripper-name" = "ROUND_TRIPPER_RAFT_MESSAGE",
                "remote-peer-id" = %peer.id,
                error = problem,
                "prober detected unhealthy status"
            );
        }
    }
}

/// Returns whether [`WARN_INTERVAL`] has passed since `last`, and if so starts it again.
fn is_warning_due(last: &mut Option<Instant>) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= WARN_INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Returns by how much the clock in a peer's answer is ahead, if the clocks differ by more than
/// [`DRIFT_MAX`]. The peer read its clock at some time in the round trip, so a delay is no drift.
fn clock_drift(answer: &[u8], sent: Timestamp, round_trip: Duration) -> Option<SignedDuration> {
    let answer: serde_json::Value = serde_json::from_slice(answer).ok()?;
    let theirs: Timestamp = answer["Now"].as_str()?.parse().ok()?;
    let received = sent.checked_add(round_trip).ok()?;
    let drift = theirs.duration_since(theirs.clamp(sent, received));
    (drift.unsigned_abs() > DRIFT_MAX).then_some(drift)
}

async fn probe(shared: &Shared, peer: &Peer) -> io::Result<FullResponse> {
    let Some(origin) = peer.picker.pick() else {
        return Err(io::Error::other("the peer has no URL"));
    };
    let body = RequestBody::empty;
    let request = || Peer::request(shared, &origin, Method::GET, "/raft/probing", body());
    Ok(peer.pool.request(&shared.dialer, &origin, request).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_is_what_the_round_trip_cannot_explain() {
        let sent = "2026-01-01T12:00:00Z".parse().expect("a time");
        for (now, round_trip, drift) in [
            ("2026-01-01T11:59:00Z", 0, Some(-60)),
            ("2026-01-01T14:01:00.000000000+02:00", 4, Some(56)),
            ("2026-01-01T12:00:01Z", 0, None),
            ("2026-01-01T12:00:00Z", 4, None),
            ("2026-01-01T12:00:04Z", 4, None),
            ("noon", 0, None),
        ] {
            let answer = format!(r#"{{"OK":true,"Now":"{now}"}}"#);
            let found = clock_drift(answer.as_bytes(), sent, Duration::from_secs(round_trip));
            assert_eq!(found, drift.map(SignedDuration::from_secs), "{now}");
        }
    }
}
