//! Revokes expired leases through the log.
//!
//! A linearizable read comes first. Without a quorum, a revocation would stay in the log, and take
//! effect if this member is elected again. With an applier that lags, the id may belong to a lease
//! that was granted again since.
//!
//! One batch is on its way at a time, so the rate follows what the cluster bears, and a client's
//! write waits for one batch at most. etcd commits its db after each revocation, and refuses its
//! clients while it lags. So a cluster with a member that may be etcd's gets etcd's rate.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::LEASE_REVOKES_PER_RUN;
use mainstay_types::{LeaseId, Term};
use tokio::sync::oneshot::error::TryRecvError;

use crate::consensus::command::PendingRead;
use crate::hooks::Setting;
use crate::leader::peer_support::{ClusterSupport, PeerSupport};
use crate::shared::Shared;

/// Time between two searches for expired leases, unless more are waiting (etcd, lessor's loop).
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest time between two checks of a batch.
const CHECK_INTERVAL_MIN: Duration = Duration::from_micros(500);
/// The user who may do everything.
const ROOT: &str = "root";

/// A member's state for revoking expired leases.
#[derive(Default)]
pub(crate) struct LeaseExpiry {
    batch: Option<Batch>,
    next_search: Duration,
    peers: PeerSupport,
}

/// Expired leases that are revoked together. The timer reports them again if anything fails.
struct Batch {
    term: Term,
    ids: Vec<LeaseId>,
    found_at: Duration,
    /// Whether the next batch follows at once.
    has_successor: bool,
    /// `None` once the revocations are proposed.
    read: Option<PendingRead>,
}

impl LeaseExpiry {
    /// Does the work that is due, and returns the time of the next call.
    pub(crate) fn run(&mut self, shared: &Shared, now: Duration) -> Duration {
        let ended = self.batch.take_if(|batch| !batch.advance(shared));
        if ended.is_some_and(|batch| batch.has_successor) {
            self.next_search = now;
        }
        if self.batch.is_none() && now >= self.next_search {
            self.next_search = now + SEARCH_INTERVAL;
            self.batch = self.search(shared, now);
        }
        match &self.batch {
            // The pauses grow, because a read without a quorum takes long.
            Some(batch) => now + CHECK_INTERVAL_MIN.max(now.saturating_sub(batch.found_at) / 2),
            None => self.next_search,
        }
    }

    /// Begins the read for a batch, if this member leads and leases have expired.
    fn search(&mut self, shared: &Shared, found_at: Duration) -> Option<Batch> {
        shared.leases.with_timer(|timer, _, _| timer.next_expiry())??;
        let is_fast = self.peers.check(shared, |_| true) == ClusterSupport::All;
        let limit = shared.hooks.tune(Setting::Revocations, LEASE_REVOKES_PER_RUN as u64) as usize;
        let (ids, term) = shared
            .leases
            .with_timer(|timer, now, term| (timer.expired(now, limit), term))
            .filter(|(ids, _)| !ids.is_empty() && !shared.leases.has_stopped_expiry())?;
        let has_successor = is_fast && ids.len() == limit;
        let read = shared.begin_read().ok()?;
        Some(Batch { term, ids, found_at, has_successor, read: Some(read) })
    }
}

impl Batch {
    /// Proposes the revocations once the read is answered. Returns whether the batch still waits,
    /// for the read or for its last revocation.
    fn advance(&mut self, shared: &Shared) -> bool {
        match self.read.as_mut().map(PendingRead::try_recv) {
            Some(Ok(Ok(()))) => self.propose(shared),
            Some(Err(TryRecvError::Empty)) if shared.leads() => return true,
            Some(_) => self.has_successor = false,
            None => {}
        }
        // A proposal may be dropped. Behind an applier that lags, the next read waits.
        let waits = shared.leases.with_timer(|timer, now, _| {
            self.has_successor
                && shared.clock.now() < self.found_at + SEARCH_INTERVAL
                && self.ids.last().is_some_and(|id| timer.is_expired(now, *id))
        });
        waits == Some(true)
    }

    fn propose(&mut self, shared: &Shared) {
        self.read = None;
        let ids = &mut self.ids;
        if shared
            .leases
            .with_timer(|timer, now, _| ids.retain(|id| timer.is_expired(now, *id)))
            .is_none()
        {
            return;
        }
        let header = root_header(shared);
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

/// Returns the user in whose name a leader proposes while authentication is on (etcd, `WithRoot`).
fn root_header(shared: &Shared) -> Option<pb::RequestHeader> {
    let auth = shared.auth.load();
    let header =
        || pb::RequestHeader { id: 0, username: ROOT.to_owned(), auth_revision: auth.revision() };
    auth.is_enabled().then(header)
}
