//! Finds out whether all other members, learners included, have a feature that etcd lacks.
//!
//! A response counts only for the current connection, because another program may have taken the
//! member's place since.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_types::MemberId;
use tokio::sync::oneshot::error::TryRecvError;

use crate::peers::transport::{CallError, PeerAnswer, PeerCall, PeerFeatures, PendingAnswer};
use crate::shared::Shared;

/// Whether the other members, taken together, have a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterSupport {
    All,
    /// The given member has not answered over the current connection.
    Unknown(MemberId),
    /// The given member lacks the feature, or is a member of etcd.
    Unsupported(MemberId),
}

/// The responses of the other members, and the open questions. Each has the time of the question.
#[derive(Default)]
pub(crate) struct PeerSupport {
    /// `None` is the response of a member that does not know the question.
    responses: BTreeMap<MemberId, (Duration, Option<PeerFeatures>)>,
    queries: BTreeMap<MemberId, (Duration, PendingAnswer)>,
}

impl PeerSupport {
    /// Returns whether `has` is true for all other members. Asks every connected member whose
    /// response is missing. The responses count from a later call on.
    pub(crate) fn check(
        &mut self,
        shared: &Shared,
        has: fn(PeerFeatures) -> bool,
    ) -> ClusterSupport {
        self.collect_responses();
        let membership = shared.membership.load_full();
        let now = shared.clock.now();
        let me = shared.identity.member;
        let others = || membership.members().map(|member| member.id).filter(|id| *id != me);
        self.responses.retain(|id, _| others().any(|other| other == *id));
        let mut support = ClusterSupport::All;
        for id in others() {
            let connected = shared.transport.connected_for(id);
            match self.responses.get(&id).filter(|(asked, _)| is_current(*asked, connected, now)) {
                Some((_, features)) if features.is_some_and(has) => {}
                Some(_) => support = ClusterSupport::Unsupported(id),
                None => {
                    if connected.is_some() {
                        let ask = || (now, shared.transport.call(id, PeerCall::Features));
                        self.queries.entry(id).or_insert_with(ask);
                    }
                    if support == ClusterSupport::All {
                        support = ClusterSupport::Unknown(id);
                    }
                }
            }
        }
        support
    }

    fn collect_responses(&mut self) {
        self.queries.retain(|id, (asked, answer)| {
            let features = match answer.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Ok(Ok(PeerAnswer::Features(features))) => Some(features),
                Ok(Err(CallError::Refused { .. })) => None,
                Ok(_) | Err(TryRecvError::Closed) => return false,
            };
            self.responses.insert(*id, (*asked, features));
            false
        });
    }
}

/// Returns whether a response still counts. The connection must be older than the question: then
/// the process is still the one that answered.
fn is_current(asked: Duration, connected: Option<Duration>, now: Duration) -> bool {
    connected.is_some_and(|connected| connected >= now.saturating_sub(asked))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_counts_as_long_as_the_connection_stands() {
        let asked = Duration::from_secs(100);
        let now = Duration::from_secs(160);
        assert!(is_current(asked, Some(Duration::from_secs(60)), now));
        assert!(is_current(asked, Some(Duration::from_secs(500)), now));
        assert!(!is_current(asked, Some(Duration::from_secs(59)), now), "it came back meanwhile");
        assert!(!is_current(asked, None, now));
    }
}
