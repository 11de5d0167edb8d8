//! Lease checkpoints (feature gate `LeaseCheckpoint`): a leader writes the remaining times of
//! leases to the log, so that the next leader does not restart them in full.
//!
//! A leader that does not clear a checkpoint renews its lease only for the remaining time, but
//! answers with the full TTL. A client that times its keep-alives by the response then loses the
//! lease. So a leader makes checkpoints only while every other member, learners included, has
//! confirmed that it clears them before a renewal. The confirmation counts only for the current
//! connection. An upstream member never confirms, nor does a member that is away or new.
//!
//! Until all have confirmed, existing checkpoints are cleared, also with the gate off, and also
//! those of a Go leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_lease::Checkpoint;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::LeaseId;
use mainstay_types::limits::{LEASE_CHECKPOINT_ENTRIES_PER_RUN, LEASE_CHECKPOINTS_PER_ENTRY};

use crate::leader::peer_support::{ClusterSupport, PeerSupport};
use crate::shared::Shared;

/// How long a member may leave the question unanswered before existing checkpoints are cleared. A
/// new leader has to ask every member first.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Least time between two attempts to clear the existing checkpoints.
const CLEAR_INTERVAL: Duration = Duration::from_secs(2);

/// A leader's state for lease checkpoints.
#[derive(Default)]
pub(crate) struct LeaseCheckpoints {
    peers: PeerSupport,
    unknown_since: Option<Duration>,
    cleared_at: Option<Duration>,
    last_logged: Option<ClusterSupport>,
}

impl LeaseCheckpoints {
    /// Resets the state. Called while this member does not lead.
    pub(crate) fn reset(&mut self, shared: &Shared) {
        if self.last_logged.is_some() || self.cleared_at.is_some() {
            *self = LeaseCheckpoints::default();
        }
        shared.status.checkpoints.store(false, Ordering::Release);
    }

    /// Makes new checkpoints, or clears the existing ones. Called once per turn of a leader.
    pub(crate) fn run(&mut self, shared: &Shared) {
        let now = shared.clock.now();
        let gate = shared.options.lease_checkpoint_every.is_some();
        if !gate {
            return self.clear(shared, now);
        }
        let agreed = self.peers.check(shared, |features| features.lease_checkpoints);
        self.log_change(agreed);
        shared.status.checkpoints.store(agreed == ClusterSupport::All, Ordering::Release);
        if agreed == ClusterSupport::All {
            self.unknown_since = None;
            return propose_due(shared);
        }
        let since = *self.unknown_since.get_or_insert(now);
        if matches!(agreed, ClusterSupport::Unsupported(_)) || now >= since + REPLY_TIMEOUT {
            self.clear(shared, now);
        }
    }

    fn log_change(&mut self, agreed: ClusterSupport) {
        if self.last_logged.replace(agreed) == Some(agreed) {
            return;
        }
        match agreed {
            ClusterSupport::All => {
                tracing::info!(
                    "all members support clearing lease checkpoints: enabling checkpoints"
                )
            }
            ClusterSupport::Unknown(id) => tracing::info!(
                "remote-peer-id" = %id,
                "lease checkpoints are disabled until this member is known to support them"
            ),
            ClusterSupport::Unsupported(id) => tracing::warn!(
                "remote-peer-id" = %id,
                "lease checkpoints are disabled: this member would not clear them if it became \
                 the leader"
            ),
        }
    }

    /// Proposes to clear the existing checkpoints.
    fn clear(&mut self, shared: &Shared, now: Duration) {
        if self.cleared_at.is_some_and(|cleared| now < cleared + CLEAR_INTERVAL) {
            return;
        }
        let most = LEASE_CHECKPOINTS_PER_ENTRY * LEASE_CHECKPOINT_ENTRIES_PER_RUN;
        let marked =
            shared.leases.with_timer(|timer, _, term| (term, timer.checkpointed_leases(most)));
        let Some((term, marked)) = marked.filter(|(_, marked)| !marked.is_empty()) else { return };
        self.cleared_at = Some(now);
        tracing::info!(leases = marked.len(), "clearing lease checkpoints");
        for ids in marked.chunks(LEASE_CHECKPOINTS_PER_ENTRY) {
            shared.propose_as_leader(term, entry(clear_request(ids)));
        }
    }
}

fn propose_due(shared: &Shared) {
    for _ in 0..LEASE_CHECKPOINT_ENTRIES_PER_RUN {
        // Proposed under the timer's lock, so that no renewal's clearing overtakes the entry.
        let count = shared.leases.with_timer(|timer, now, term| {
            let due = timer.due_checkpoints(now, LEASE_CHECKPOINTS_PER_ENTRY);
            let count = due.len();
            if count > 0 {
                shared.propose_as_leader(term, entry(request(due)));
            }
            count
        });
        if count != Some(LEASE_CHECKPOINTS_PER_ENTRY) {
            return;
        }
    }
}

fn request(checkpoints: impl IntoIterator<Item = Checkpoint>) -> pb::LeaseCheckpointRequest {
    let checkpoint =
        |of: Checkpoint| pb::LeaseCheckpoint { id: of.id.0, remaining_ttl: of.remaining };
    pb::LeaseCheckpointRequest { checkpoints: checkpoints.into_iter().map(checkpoint).collect() }
}

/// Returns the request that clears the checkpoints of these leases, so that their full TTL counts
/// again.
pub(crate) fn clear_request(ids: &[LeaseId]) -> pb::LeaseCheckpointRequest {
    request(ids.iter().map(|id| Checkpoint { id: *id, remaining: 0 }))
}

fn entry(request: pb::LeaseCheckpointRequest) -> pb::InternalRaftRequest {
    pb::InternalRaftRequest { lease_checkpoint: Some(request), ..Default::default() }
}
