//! Measures the round-trip time to a peer, with a request every few seconds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use tokio::time::Instant;

use crate::peer::Peer;
use crate::requests::client::{FullResponse, RequestBody};
use crate::shared::Shared;

/// Time between two requests (etcd: the read timeout of connections less a second, so that an idle
/// connection stays open).
const INTERVAL: Duration = Duration::from_secs(4);
/// Timeout of a request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two warnings about a peer that does not answer.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Probes a peer, for as long as the task lives.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut complained: Option<Instant> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let began = Instant::now();
        let problem = match tokio::time::timeout(PROBE_TIMEOUT, probe(&shared, &peer)).await {
            Ok(Ok(answer)) if answer.status == 200 => {
                peer.stats.round_trip.observe(began.elapsed());
                complained = None;
                continue;
            }
            Ok(Ok(answer)) => format!("http status {}", answer.status),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        if complained.is_none_or(|last| last.elapsed() >= WARN_INTERVAL) {
            complained = Some(Instant::now());
            tracing::warn!(
                "round-tripper-name" = "ROUND_TRIPPER_RAFT_MESSAGE",
                "remote-peer-id" = %peer.id,
                error = problem,
                "prober detected unhealthy status"
            );
        }
    }
}

async fn probe(shared: &Shared, peer: &Peer) -> io::Result<FullResponse> {
    let Some(origin) = peer.picker.pick() else {
        return Err(io::Error::other("the peer has no URL"));
    };
    let body = RequestBody::empty;
    let request = || Peer::request(shared, &origin, Method::GET, "/raft/probing", body());
    Ok(peer.pool.request(&shared.dialer, &origin, request).await?)
}
