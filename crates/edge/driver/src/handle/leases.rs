//! Leases: renewals, remaining times and checkpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_types::LeaseId;
use mainstay_types::limits::LEASE_CHECKPOINTS_PER_ENTRY;

use super::Handle;
use crate::consensus::command::{Command, ReadReplySender};
use crate::hooks::Step;
use crate::leader::lease_checkpoints::clear_request;
use crate::leader::leases::RenewOutcome;
use crate::request::{LeaseTimes, RequestError, RequestField};

impl Handle {
    /// Returns a lease id that is unique in the cluster: a request id without its sign (semantics
    /// 7.1).
    pub fn next_lease_id(&self) -> LeaseId {
        LeaseId((self.shared.next_request_id() & (i64::MAX as u64)) as i64)
    }

    /// Extends a lease; returns its TTL in seconds.
    ///
    /// # Errors
    /// `LeaseNotFound` when there is no such lease or it has expired.
    pub async fn lease_renew(&self, lease: LeaseId) -> Result<i64, RequestError> {
        loop {
            if !self.shared.leads() {
                return Err(RequestError::NoLeader);
            }
            if self.may_be_deposed() {
                // Boxed, because the future of every renewal would have this size.
                Box::pin(self.confirm_leader()).await?;
            }
            match self.shared.leases.renew(lease) {
                RenewOutcome::Renewed(ttl) => return Ok(ttl),
                // After clearing, no new checkpoint is made for a while, so the loop ends.
                RenewOutcome::ClearCheckpoint => self.clear_checkpoint(lease).await?,
                RenewOutcome::Missing => return Err(RequestError::LeaseNotFound),
                RenewOutcome::NotLeading => return Err(RequestError::NoLeader),
                RenewOutcome::Expired => {
                    // etcd answers once the revocation has been applied.
                    self.wait_until_revoked(lease).await;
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
        match self.on_read_pool(move || shared.leases.by_expiry()).await? {
            Some(ids) => Ok(ids),
            None => {
                self.query_state(|machine| {
                    machine.leases().leases().map(|lease| lease.id).collect()
                })
                .await
            }
        }
    }

    /// Returns whether a successor might end a lease before a renewal that is made now.
    ///
    /// A new leader adds an election timeout to every lease. So a renewal is safe for that long
    /// after a quorum has confirmed this leader. Half of the time is a margin for inexact clocks.
    fn may_be_deposed(&self) -> bool {
        let shared = &self.shared;
        !shared.status.only_member.load(Ordering::Acquire)
            && !shared.leases.is_confirmed_within(shared.options.election_timeout / 2)
            && !shared.hooks.skips(Step::ConfirmLeader)
    }

    /// Waits until a quorum has confirmed the leader. If that is another member, this one has ended
    /// its countdown by then.
    async fn confirm_leader(&self) -> Result<(), RequestError> {
        let (started, wall) = (self.shared.clock.now(), self.shared.clock.wall());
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

    /// Clears the checkpoint of a lease, and waits until the change is applied.
    pub(crate) async fn clear_checkpoint(&self, lease: LeaseId) -> Result<(), RequestError> {
        self.propose(RequestField::LeaseCheckpoint, &clear_request(&[lease])).await.map(drop)
    }

    /// Clears all checkpoints. Called before a member may lead that does not support them.
    pub(crate) async fn clear_checkpoints(&self) -> Result<(), RequestError> {
        let marked =
            self.query_state(|machine| machine.leases().checkpointed().collect::<Vec<_>>()).await?;
        for ids in marked.chunks(LEASE_CHECKPOINTS_PER_ENTRY) {
            self.propose(RequestField::LeaseCheckpoint, &clear_request(ids)).await?;
        }
        Ok(())
    }
}
