//! Revokes expired leases through the log.
//!
//! A linearizable read comes first. Without a quorum, a revocation would stay in the log, and take
//! effect if this member is elected again. With an applier that lags, the id may belong to a lease
//! that was granted again since.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::LEASE_REVOKES_PER_RUN;
use mainstay_types::{LeaseId, Term};
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::consensus::command::{Command, ReadReplySender};
use crate::request::RequestError;
use crate::shared::Shared;

/// Shortest time between two checks whether the read is answered.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// The user who may do everything.
const ROOT: &str = "root";

/// Expired leases whose revocation waits for the read.
pub(crate) struct ExpiredLeases {
    term: Term,
    ids: Vec<LeaseId>,
    found_at: Duration,
    read: oneshot::Receiver<Result<(), RequestError>>,
}

impl ExpiredLeases {
    /// Begins the read, if leases have expired. The timer reports them again after a while if
    /// anything fails.
    pub(crate) fn find(shared: &Shared) -> Option<ExpiredLeases> {
        let (ids, found_at, term) = shared
            .leases
            .with_timer(|timer, now, term| (timer.expired(now, LEASE_REVOKES_PER_RUN), now, term))
            .filter(|(ids, _, _)| !ids.is_empty())?;
        let (slot, read) = ReadReplySender::new();
        shared.consensus.try_send(Command::Read { slot }).ok()?;
        Some(ExpiredLeases { term, ids, found_at, read })
    }

    /// Returns the time of the next [`ExpiredLeases::revoke_when_read`]. The pauses grow.
    pub(crate) fn next_check(&self, now: Duration) -> Duration {
        now + CHECK_INTERVAL_MIN.max(now.saturating_sub(self.found_at))
    }

    /// Proposes the revocations if the read is answered. Returns the leases if they still wait.
    pub(crate) fn revoke_when_read(mut self, shared: &Shared) -> Option<ExpiredLeases> {
        match self.read.try_recv() {
            Ok(Ok(())) => {}
            Err(TryRecvError::Empty) if shared.leads() => return Some(self),
            _ => return None,
        }
        shared
            .leases
            .with_timer(|timer, now, _| self.ids.retain(|id| timer.is_expired(now, *id)))?;
        let header = root_header(shared);
        for id in self.ids {
            shared.stats.leases_expired.inc();
            let request = pb::InternalRaftRequest {
                header: header.clone(),
                lease_revoke: Some(pb::LeaseRevokeRequest { id: id.0 }),
                ..Default::default()
            };
            shared.propose_as_leader(self.term, request);
        }
        None
    }
}

/// Returns the user in whose name a leader proposes while authentication is on (etcd, `WithRoot`).
fn root_header(shared: &Shared) -> Option<pb::RequestHeader> {
    let auth = shared.auth.load();
    let header =
        || pb::RequestHeader { id: 0, username: ROOT.to_owned(), auth_revision: auth.revision() };
    auth.is_enabled().then(header)
}
