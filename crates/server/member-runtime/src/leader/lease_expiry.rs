//! Revokes expired leases through the log.
//!
//! Each batch of revocations is preceded by a linearizable read, for two reasons. Without a
//! quorum, a revocation would stay in the log and take effect if this member were re-elected.
//! And if the applier lags, the ID may belong to a lease that has since been granted again.
//!
//! Only one batch is in flight at a time, so the rate adapts to the cluster's throughput and a
//! client write waits for at most one batch. Upstream etcd commits its database after each
//! revocation and rejects clients while it lags, so a cluster that may contain an upstream member
//! is limited to etcd's revocation rate.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::LEASE_REVOKES_PER_RUN;
use mainstay_types::{LeaseId, Term};
use tokio::sync::oneshot::error::TryRecvError;

use crate::consensus::command::PendingRead;
use crate::hooks::Tunable;
use crate::leader::peer_support::{PeerFeatureSupport, PeerFeatureTracker};
use crate::shared::Shared;

/// Interval between scans for expired leases when there is no backlog (as in etcd's lessor).
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between polls of an in-flight batch.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(500);
/// The name of etcd's superuser.
const ROOT_USER: &str = "root";

/// Finds expired leases and revokes them in batches.
#[derive(Default)]
pub(crate) struct LeaseExpiry {
    batch: Option<RevocationBatch>,
    next_scan_at: Duration,
    peers: PeerFeatureTracker,
}

/// Expired leases that are revoked together. The timer reports them again if anything fails.
struct RevocationBatch {
    term: Term,
    ids: Vec<LeaseId>,
    started_at: Duration,
    /// Whether the next batch should start as soon as this one completes.
    has_next_batch: bool,
    /// The linearizable read that precedes the revocations. `None` once they are proposed.
    pending_read: Option<PendingRead>,
}

impl LeaseExpiry {
    /// Advances the current batch or starts a new one. Returns when to call this again.
    pub(crate) fn run(&mut self, shared: &Shared, now: Duration) -> Duration {
        if let Some(batch) = &mut self.batch {
            let is_pending = batch.advance(shared);
            if !is_pending {
                if batch.has_next_batch {
                    self.next_scan_at = now;
                }
                self.batch = None;
            }
        }

        if self.batch.is_none() && now >= self.next_scan_at {
            self.next_scan_at = now + SCAN_INTERVAL;
            self.batch = self.start_batch(shared, now);
        }

        match &self.batch {
            // Back off as the batch ages, because a read can take a long time without a quorum.
            Some(batch) => now + POLL_INTERVAL_MIN.max(now.saturating_sub(batch.started_at) / 2),
            None => self.next_scan_at,
        }
    }

    /// Collects expired leases and starts the linearizable read for them. Returns `None` if
    /// there is nothing to revoke or the read cannot be started.
    fn start_batch(&mut self, shared: &Shared, started_at: Duration) -> Option<RevocationBatch> {
        // Avoid querying the peers unless this member is the leader and has leases.
        shared.leases.with_timer(|timer, _, _| timer.next_expiry())??;

        let is_mainstay_only = self.peers.check(shared, |_| true) == PeerFeatureSupport::All;
        let max_batch_len =
            shared.hooks.tune(Tunable::Revocations, LEASE_REVOKES_PER_RUN as u64) as usize;
        let (ids, term) = shared
            .leases
            .with_timer(|timer, now, term| (timer.poll_expired(now, max_batch_len), term))
            .filter(|(ids, _)| !ids.is_empty() && !shared.leases.has_stopped_expiry())?;

        let has_next_batch = is_mainstay_only && ids.len() == max_batch_len;
        let pending_read = shared.begin_linearizable_read().ok()?;
        Some(RevocationBatch {
            term,
            ids,
            started_at,
            has_next_batch,
            pending_read: Some(pending_read),
        })
    }
}

impl RevocationBatch {
    /// Proposes the revocations once the read succeeds. Returns whether the batch is still
    /// waiting, either for the read or for its last revocation to be applied.
    fn advance(&mut self, shared: &Shared) -> bool {
        match self.pending_read.as_mut().map(PendingRead::try_recv) {
            Some(Ok(Ok(()))) => self.propose_revocations(shared),
            Some(Err(TryRecvError::Empty)) if shared.is_leader() => return true,
            Some(_) => self.has_next_batch = false,
            None => {}
        }

        // The wait is bounded because a proposal can be dropped. If the applier is merely
        // lagging, the next batch's read waits for it.
        let is_pending = shared.leases.with_timer(|timer, now, _| {
            self.has_next_batch
                && shared.clock.now() < self.started_at + SCAN_INTERVAL
                && self.ids.last().is_some_and(|id| timer.is_expired(now, *id))
        });
        is_pending == Some(true)
    }

    fn propose_revocations(&mut self, shared: &Shared) {
        self.pending_read = None;

        // The applier has caught up, so skip leases that were revoked or granted again.
        let ids = &mut self.ids;
        let is_leader = shared
            .leases
            .with_timer(|timer, now, _| ids.retain(|id| timer.is_expired(now, *id)))
            .is_some();
        if !is_leader {
            return;
        }

        let header = root_user_header(shared);
        for id in ids {
            shared.stats.leases_expired.inc();
            let request = pb::InternalRaftRequest {
                header: header.clone(),
                lease_revoke: Some(pb::LeaseRevokeRequest { id: id.0 }),
                ..Default::default()
            };
            shared.propose_as_leader(self.term, request);
        }
    }
}

/// Returns a header that authorizes a proposal as root, or `None` if authentication is
/// disabled (etcd, `WithRoot`).
fn root_user_header(shared: &Shared) -> Option<pb::RequestHeader> {
    let auth = shared.published.auth_without_waiting();
    let build_header = || pb::RequestHeader {
        id: 0,
        username: ROOT_USER.to_owned(),
        auth_revision: auth.revision(),
    };
    auth.is_enabled().then(build_header)
}
