//! Leases: renewals, remaining times and checkpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_apply::AuthInfo;
use mainstay_lease::{LeaseTable, Renewal};
use mainstay_types::limits::LEASE_CHECKPOINTS_PER_ENTRY;
use mainstay_types::{LeaseId, Term};

use super::{Handle, encode_request};
use crate::consensus::command::{Command, ReadReplySender};
use crate::hooks::Step;
use crate::leader::lease_checkpoints::clear_request;
use crate::request::{LeaseTimes, RequestError, RequestField};
use crate::shared::Shared;

impl Handle {
    /// Returns a lease id that is unique in the cluster: a request id without its sign (semantics
    /// 7.1).
    pub fn next_lease_id(&self) -> LeaseId {
        LeaseId((self.shared.next_request_id() & (i64::MAX as u64)) as i64)
    }

    /// Returns the leases with their keys, as of the published view.
    pub fn lease_table(&self) -> Arc<LeaseTable> {
        self.shared.lease_table.load_full()
    }

    /// Returns whether a user may write all keys that this member knows to be attached to a lease,
    /// or `None` if it does not know the lease. Waits for nothing, as in etcd, because the leader's
    /// countdown does not wait either.
    pub fn may_renew(&self, user: &AuthInfo, lease: LeaseId) -> Option<bool> {
        let leases = self.lease_table();
        let may_write = || self.auth().check_write_all(user, |from| leases.key_from(lease, from));
        let at_once = !self.shared.hooks.skips(Step::CheckRenewalAtOnce);
        leases.contains(lease).then(|| may_write().is_ok() && at_once)
    }

    /// Extends a lease; returns its TTL in seconds. Waits for the applier only if the lease is
    /// unknown.
    ///
    /// # Errors
    /// `LeaseNotFound` when there is no such lease or it has expired. `NoLeader` when this member
    /// counts no leases down.
    pub async fn lease_renew(&self, lease: LeaseId) -> Result<i64, RequestError> {
        let Shared { leases: timers, hooks, .. } = &*self.shared;
        let mut has_caught_up = hooks.skips(Step::CatchUpForUnknownLease);
        if hooks.skips(Step::RenewBeforeApplied) {
            Box::pin(self.linearizable()).await?;
        }
        // The rare futures are boxed, because the future of every renewal would have their size.
        loop {
            if !self.shared.leads() {
                return Err(RequestError::NoLeader);
            }
            if self.may_be_deposed() {
                // Only the response needs a quorum. The lease must not expire during the wait.
                if !hooks.skips(Step::RenewOnArrival) {
                    timers.renew(lease);
                }
                Box::pin(self.confirm_leader()).await?;
            }
            let (renewal, term) = timers.renew(lease).ok_or(RequestError::NoLeader)?;
            match renewal {
                Renewal::Renewed(ttl) => return Ok(ttl),
                Renewal::ClearCheckpoint(proposed) => {
                    return Box::pin(self.clear_checkpoint(lease, term, proposed)).await;
                }
                Renewal::Missing if has_caught_up => return Err(RequestError::LeaseNotFound),
                // Another member may have answered the grant already (semantics 7.7).
                Renewal::Missing => {
                    Box::pin(self.linearizable()).await?;
                    has_caught_up = true;
                }
                Renewal::Expired => {
                    // etcd answers once the revocation has been applied.
                    Box::pin(self.wait_until_revoked(lease)).await;
                    return Err(RequestError::LeaseNotFound);
                }
            }
        }
    }

    /// Returns the remaining time of a lease, or `None` when it is unknown. The time may be
    /// negative while an expired lease waits for its revocation.
    pub fn lease_times(&self, lease: LeaseId) -> Option<LeaseTimes> {
        self.shared.leases.times(lease)
    }

    /// Returns the leases known here, which is not linearizable. A leader returns them in the order
    /// in which they expire. On other members leases do not expire.
    ///
    /// # Errors
    /// `Stopped` when the member stops.
    pub async fn leases(&self) -> Result<Vec<LeaseId>, RequestError> {
        let shared = Arc::clone(&self.shared);
        self.on_read_pool(move || {
            let by_id = || shared.lease_table.load_full().leases().map(|lease| lease.id).collect();
            shared.leases.by_expiry().unwrap_or_else(by_id)
        })
        .await
    }

    /// Returns whether a successor might end a lease before a renewal that is made now.
    ///
    /// A new leader adds an election timeout to every lease. So a renewal is safe for that long
    /// after a quorum has confirmed this leader. Half of the time is a margin for inexact clocks.
    fn may_be_deposed(&self) -> bool {
        let shared = &self.shared;
        !shared.status.lone_leader.load(Ordering::Acquire)
            && !shared.leases.is_confirmed_within(shared.options.election_timeout / 2)
            && !shared.hooks.skips(Step::ConfirmLeader)
    }

    /// Waits until a quorum has confirmed the leader. If that is another member, this one has ended
    /// its countdown by then.
    async fn confirm_leader(&self) -> Result<(), RequestError> {
        let started = self.shared.clock.now();
        let wall = self.shared.clock.wall();
        let (mut slot, answer) = ReadReplySender::new();
        // Leases must stay alive while the applier lags.
        slot.needs_view = false;
        self.send_batched(Command::Read { slot })?;
        self.within_timeout(started, answer).await??;
        self.shared.leases.confirmed(started, wall);
        Ok(())
    }

    async fn wait_until_revoked(&self, lease: LeaseId) {
        let deadline = tokio::time::Instant::now() + self.request_timeout();
        while self.lease_times(lease).is_some() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Clears the checkpoint of a lease that was just extended in `term`, and returns its TTL once
    /// the entry is committed. Later checkpoints contain the extension. `proposed` is the number of
    /// [`Renewal::ClearCheckpoint`].
    async fn clear_checkpoint(
        &self,
        lease: LeaseId,
        term: Term,
        proposed: u32,
    ) -> Result<i64, RequestError> {
        let Shared { leases: timers, hooks, clock, .. } = &*self.shared;
        let is_applied = || self.lease_table().lease(lease).is_none_or(|lease| lease.remaining > 0);
        if !hooks.skips(Step::ClearProposedCheckpoint) || is_applied() {
            let id = self.shared.next_request_id();
            let field = RequestField::LeaseCheckpoint;
            let data = encode_request(id, &AuthInfo::default(), field, &clear_request(&[lease]));
            let (slot, committed) = ReadReplySender::new();
            self.send_batched(Command::ProposeAsLeader { id, term, data, on_commit: Some(slot) })?;
            self.within_timeout(clock.now(), committed).await??;
        }
        let granted = timers.with_timer(|timer, now, leads_in| {
            // The timer of a later term has neither the extension nor these checkpoints.
            let (granted, _) = timer.time_to_live(now, lease).filter(|_| leads_in == term)?;
            timer.cleared(lease, proposed);
            Some(granted)
        });
        granted.flatten().ok_or(RequestError::NoLeader)
    }

    /// Clears all checkpoints. Called before a member may lead that does not support them.
    pub(crate) async fn clear_checkpoints(&self) -> Result<(), RequestError> {
        let marked: Vec<LeaseId> = self.lease_table().checkpointed().collect();
        for ids in marked.chunks(LEASE_CHECKPOINTS_PER_ENTRY) {
            self.propose(RequestField::LeaseCheckpoint, &clear_request(ids)).await?;
        }
        Ok(())
    }
}
