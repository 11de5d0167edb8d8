//! Lease checkpoints (feature gate `LeaseCheckpoint`). The leader writes the remaining TTL of
//! each lease to the log, so that the next leader does not reset it to the full TTL.
//!
//! A leader that does not clear a checkpoint on renewal extends the lease only by the remaining
//! TTL, but reports the full TTL. A client that schedules its keep-alives from that response loses
//! the lease. The leader therefore creates checkpoints only while every peer, including learners,
//! has confirmed that it clears them on renewal. A confirmation is valid only for the current
//! connection. Upstream members never confirm, and disconnected or new members are unconfirmed.
//!
//! Until all peers have confirmed, the leader clears existing checkpoints, including any that an
//! upstream leader created. It also clears them when the feature gate is off.

use std::time::Duration;

use mainstay_lease::TtlCheckpoint;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::LeaseId;
use mainstay_types::limits::{LEASE_CHECKPOINT_ENTRIES_PER_RUN, LEASE_CHECKPOINTS_PER_ENTRY};

use crate::leader::peer_support::{PeerFeatureSupport, PeerFeatureTracker};
use crate::shared::Shared;

/// How long to wait for a peer to confirm support before clearing existing checkpoints. This
/// gives a new leader time to query its peers.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between attempts to clear existing checkpoints.
const CLEAR_INTERVAL: Duration = Duration::from_secs(2);

/// Creates and clears lease checkpoints while this member is the leader.
#[derive(Default)]
pub(crate) struct LeaseCheckpoints {
    peers: PeerFeatureTracker,
    /// The time since which at least one peer's support has been unconfirmed.
    unconfirmed_since: Option<Duration>,
    cleared_at: Option<Duration>,
    last_logged_support: Option<PeerFeatureSupport>,
}

impl LeaseCheckpoints {
    /// Resets the state. Called periodically while this member is not the leader.
    pub(crate) fn reset(&mut self, shared: &Shared) {
        if self.last_logged_support.is_some() || self.cleared_at.is_some() {
            *self = LeaseCheckpoints::default();
        }
        shared.peer_compatibility.set_can_checkpoint_leases(false);
    }

    /// Creates lease checkpoints if all peers support them, and otherwise clears existing ones.
    /// Called periodically on the leader.
    pub(crate) fn run(&mut self, shared: &Shared) {
        let now = shared.clock.now();
        let is_enabled = shared.options.lease_checkpoint_every.is_some();
        if !is_enabled {
            self.clear_existing_checkpoints(shared, now);
            return;
        }

        let peer_support = self.peers.check(shared, |features| features.lease_checkpoints);
        self.log_support_change(peer_support);
        shared
            .peer_compatibility
            .set_can_checkpoint_leases(peer_support == PeerFeatureSupport::All);
        if peer_support == PeerFeatureSupport::All {
            self.unconfirmed_since = None;
            propose_due_lease_checkpoints(shared);
            return;
        }

        let unconfirmed_since = *self.unconfirmed_since.get_or_insert(now);
        if matches!(peer_support, PeerFeatureSupport::Unsupported(_))
            || now >= unconfirmed_since + CONFIRMATION_TIMEOUT
        {
            self.clear_existing_checkpoints(shared, now);
        }
    }

    fn log_support_change(&mut self, support: PeerFeatureSupport) {
        if self.last_logged_support.replace(support) == Some(support) {
            return;
        }

        match support {
            PeerFeatureSupport::All => {
                tracing::info!(
                    "all members support clearing lease checkpoints: enabling checkpoints"
                )
            }
            PeerFeatureSupport::Unknown(id) => tracing::info!(
                "remote-peer-id" = %id,
                "lease checkpoints are disabled until this member is known to support them"
            ),
            PeerFeatureSupport::Unsupported(id) => tracing::warn!(
                "remote-peer-id" = %id,
                "lease checkpoints are disabled: this member would not clear them if it became \
                 the leader"
            ),
        }
    }

    /// Proposes clearing the existing lease checkpoints, at most once per [`CLEAR_INTERVAL`].
    fn clear_existing_checkpoints(&mut self, shared: &Shared, now: Duration) {
        if self.cleared_at.is_some_and(|cleared_at| now < cleared_at + CLEAR_INTERVAL) {
            return;
        }

        let max_leases = LEASE_CHECKPOINTS_PER_ENTRY * LEASE_CHECKPOINT_ENTRIES_PER_RUN;
        let Some((term, lease_ids)) = shared
            .leases
            .with_timer(|timer, _, term| (term, timer.checkpointed_leases(max_leases)))
        else {
            return;
        };
        if lease_ids.is_empty() {
            return;
        }

        self.cleared_at = Some(now);
        tracing::info!(leases = lease_ids.len(), "clearing lease checkpoints");
        for chunk in lease_ids.chunks(LEASE_CHECKPOINTS_PER_ENTRY) {
            shared.propose_as_leader(term, to_raft_request(clear_checkpoints_request(chunk)));
        }
    }
}

fn propose_due_lease_checkpoints(shared: &Shared) {
    for _ in 0..LEASE_CHECKPOINT_ENTRIES_PER_RUN {
        // Propose while holding the timer lock. Otherwise a concurrent renewal could get its
        // request to clear the checkpoint into the log before the checkpoint itself.
        let checkpoint_count = shared.leases.with_timer(|timer, now, term| {
            let checkpoints = timer.poll_due_checkpoints(now, LEASE_CHECKPOINTS_PER_ENTRY);
            let checkpoint_count = checkpoints.len();
            if checkpoint_count > 0 {
                shared.propose_as_leader(
                    term,
                    to_raft_request(lease_checkpoint_request(checkpoints)),
                );
            }
            checkpoint_count
        });
        if checkpoint_count != Some(LEASE_CHECKPOINTS_PER_ENTRY) {
            return;
        }
    }
}

fn lease_checkpoint_request(
    checkpoints: impl IntoIterator<Item = TtlCheckpoint>,
) -> pb::LeaseCheckpointRequest {
    let to_proto = |checkpoint: TtlCheckpoint| pb::LeaseCheckpoint {
        id: checkpoint.id.0,
        remaining_ttl: checkpoint.remaining_ttl,
    };
    pb::LeaseCheckpointRequest { checkpoints: checkpoints.into_iter().map(to_proto).collect() }
}

/// Builds a request that clears the checkpoints of these leases, restoring their full TTL.
pub(crate) fn clear_checkpoints_request(ids: &[LeaseId]) -> pb::LeaseCheckpointRequest {
    lease_checkpoint_request(ids.iter().map(|id| TtlCheckpoint { id: *id, remaining_ttl: 0 }))
}

fn to_raft_request(request: pb::LeaseCheckpointRequest) -> pb::InternalRaftRequest {
    pb::InternalRaftRequest { lease_checkpoint: Some(request), ..Default::default() }
}
