//! Applies the cluster's changes to the copy, one transaction for each revision.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::{Event, event::EventType};
use mainstay_types::limits::LEASE_TTL_SECONDS_MAX;
use pb::request_op::Request;
use tonic::Status;

use super::compare::revision;
use super::feed::{Changes, Watch, revision_of};
use super::outcome::{End, Outcome};

/// Time without events after which the copy's revision is checked.
const IDLE: Duration = Duration::from_millis(500);
/// Number of leases below which those without keys are not looked for.
const LEASES_MIN: usize = 1_000;

/// Follows from the revision behind `applied` until `is_done`.
pub(super) async fn follow(
    copy: &Client,
    mut changes: Changes,
    applied: &Cell<i64>,
    is_done: &Cell<bool>,
    outcome: &RefCell<Outcome>,
) -> Result<(), End> {
    let leases = copy.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
    let leases: BTreeSet<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    let mut follower = Follower { copy, applied, outcome, leases_max: LEASES_MIN, leases };
    while !is_done.get() {
        let Ok(events) = tokio::time::timeout(IDLE, changes.next()).await else {
            follower.check_revision(revision(copy).await?.revision, applied.get()).await?;
            continue;
        };
        for events in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            follower.apply(events).await?;
        }
    }
    follower.check_revision(revision(copy).await?.revision, applied.get()).await
}

struct Follower<'a> {
    copy: &'a Client,
    applied: &'a Cell<i64>,
    outcome: &'a RefCell<Outcome>,
    /// The leases of the copy. They never expire: the watch reports the deletion of their keys.
    leases: BTreeSet<i64>,
    /// Number of leases at which those without keys are revoked.
    leases_max: usize,
}

impl Follower<'_> {
    /// Applies the events of one revision, unless the copy has it.
    async fn apply(&mut self, events: &[Event]) -> Result<(), End> {
        let copy = self.copy;
        let wanted = revision_of(&events[0]);
        if wanted <= self.applied.get() {
            return Ok(());
        }
        if wanted > self.applied.get() + 1 {
            return Err(End::Restart(format!("etcd's watch skipped revision {}", wanted - 1)));
        }
        // A deletion without an end lets one transaction change a key twice.
        let keys = events.iter().map(|event| event.kv.as_ref().map(|kv| &kv.key));
        if keys.collect::<BTreeSet<_>>().len() < events.len() {
            return Err(End::Restart(format!("revision {wanted} changes a key twice")));
        }

        let mut success = Vec::with_capacity(events.len());
        for event in events {
            let kv = event.kv.clone().unwrap_or_default();
            if kv.lease != 0 && self.leases.insert(kv.lease) {
                copy.lease()
                    .lease_grant(pb::LeaseGrantRequest { id: kv.lease, ttl: LEASE_TTL_SECONDS_MAX })
                    .await?;
            }
            let request = match event.r#type() {
                EventType::Put => Request::RequestPut(pb::PutRequest {
                    key: kv.key,
                    value: kv.value,
                    lease: kv.lease,
                    ..Default::default()
                }),
                EventType::Delete => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key: kv.key,
                    ..Default::default()
                }),
            };
            success.push(pb::RequestOp { request: Some(request) });
        }
        let response =
            copy.kv().txn(pb::TxnRequest { success, ..Default::default() }).await?.into_inner();
        let reached = response.header.unwrap_or_default().revision;
        if reached < wanted {
            let key = events[0].kv.clone().unwrap_or_default().key;
            return Err(End::Differs { key, revision: reached, how: "is missing in Mainstay" });
        }
        self.check_revision(reached, wanted).await?;
        self.applied.set(wanted);
        self.outcome.borrow_mut().revisions += 1;
        if self.leases.len() > self.leases_max {
            self.revoke_unused_leases(copy).await?;
        }
        Ok(())
    }

    /// Fails with the key that has changed if the copy has made a revision of its own.
    async fn check_revision(&self, reached: i64, wanted: i64) -> Result<(), End> {
        if reached == wanted {
            return Ok(());
        }
        let revision = self.applied.get() + 1;
        let mut watch = Watch::open(self.copy, revision, usize::MAX).await?;
        while let Some(response) = watch.responses.message().await?.filter(|it| !it.canceled) {
            if let Some(kv) = response.events.into_iter().find_map(|event| event.kv) {
                return Err(End::Differs {
                    key: kv.key,
                    revision,
                    how: "has changed only in Mainstay",
                });
            }
        }
        Err(End::Failed(format!("the copy is at revision {reached} instead of {wanted}")))
    }

    async fn revoke_unused_leases(&mut self, copy: &Client) -> Result<(), Status> {
        for id in self.leases.clone() {
            let lease = copy
                .lease()
                .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true })
                .await?;
            if lease.into_inner().keys.is_empty() {
                copy.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await?;
                self.leases.remove(&id);
            }
        }
        self.leases_max = LEASES_MIN.max(2 * self.leases.len());
        Ok(())
    }
}
