//! Determines whether all peers, including learners, support a feature that upstream etcd lacks.
//!
//! A response is valid only for the connection on which it arrived, because a peer that reconnects
//! may be running a different binary.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_types::MemberId;
use tokio::sync::oneshot::error::TryRecvError;

use crate::peers::transport::{
    PeerCall, PeerCallError, PeerCallResponse, PeerFeatures, PendingPeerResponse,
};
use crate::shared::Shared;

/// Whether all peers support a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerFeatureSupport {
    All,
    /// This peer has not responded on the current connection.
    Unknown(MemberId),
    /// This peer lacks the feature or runs upstream etcd.
    Unsupported(MemberId),
}

/// A query for a peer's features that has not completed yet.
struct PendingFeatureQuery {
    queried_at: Duration,
    response: PendingPeerResponse,
}

struct FeatureResponse {
    queried_at: Duration,
    /// `None` if the peer rejected the query, as upstream members do.
    features: Option<PeerFeatures>,
}

/// Queries the features of peers and caches their responses.
#[derive(Default)]
pub(crate) struct PeerFeatureTracker {
    responses: BTreeMap<MemberId, FeatureResponse>,
    pending_queries: BTreeMap<MemberId, PendingFeatureQuery>,
}

impl PeerFeatureTracker {
    /// Checks `has_feature` against the known features of all peers. Does not block: connected
    /// peers without a valid response are queried, and a later call picks up the results.
    pub(crate) fn check(
        &mut self,
        shared: &Shared,
        has_feature: fn(PeerFeatures) -> bool,
    ) -> PeerFeatureSupport {
        self.collect_responses();

        let membership = shared.published.owned_membership();
        let now = shared.clock.now();
        let local_id = shared.identity.member;
        let peer_ids = || membership.members().map(|member| member.id).filter(|id| *id != local_id);
        self.responses.retain(|id, _| peer_ids().any(|peer_id| peer_id == *id));

        let mut support = PeerFeatureSupport::All;
        for id in peer_ids() {
            let connection_age = shared.transport.connected_for(id);
            let response = self
                .responses
                .get(&id)
                .filter(|response| is_response_current(response.queried_at, connection_age, now));
            match response {
                Some(response) if response.features.is_some_and(has_feature) => {}
                Some(_) => support = PeerFeatureSupport::Unsupported(id),
                None => {
                    if connection_age.is_some() {
                        let send_query = || PendingFeatureQuery {
                            queried_at: now,
                            response: shared.transport.call(id, PeerCall::Features),
                        };
                        self.pending_queries.entry(id).or_insert_with(send_query);
                    }
                    if support == PeerFeatureSupport::All {
                        support = PeerFeatureSupport::Unknown(id);
                    }
                }
            }
        }
        support
    }

    /// Removes completed queries from `pending_queries` and records their responses.
    fn collect_responses(&mut self) {
        self.pending_queries.retain(|id, query| {
            let features = match query.response.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Ok(Ok(PeerCallResponse::Features(features))) => Some(features),
                Ok(Err(PeerCallError::Refused { .. })) => None,
                Ok(_) | Err(TryRecvError::Closed) => return false,
            };
            self.responses.insert(*id, FeatureResponse { queried_at: query.queried_at, features });
            false
        });
    }
}

/// Returns whether a response is still valid. If the connection is older than the query, the
/// peer is still the same process that responded.
fn is_response_current(
    queried_at: Duration,
    connection_age: Option<Duration>,
    now: Duration,
) -> bool {
    connection_age.is_some_and(|connection_age| connection_age >= now.saturating_sub(queried_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_response_is_valid_until_peer_disconnects() {
        let queried_at = Duration::from_secs(100);
        let now = Duration::from_secs(160);
        assert!(is_response_current(queried_at, Some(Duration::from_secs(60)), now));
        assert!(is_response_current(queried_at, Some(Duration::from_secs(500)), now));
        assert!(
            !is_response_current(queried_at, Some(Duration::from_secs(59)), now),
            "the peer reconnected"
        );
        assert!(!is_response_current(queried_at, None, now));
    }
}
