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

use super::compare::{Sides, revision, watch};
use super::outcome::{End, Outcome};
use crate::watch::{cancel_reason, stale_token};

/// Time without events after which the copy's revision is checked.
const IDLE: Duration = Duration::from_millis(500);
/// Number of leases below which those without keys are not looked for.
const LEASES_MIN: usize = 1_000;

/// Follows from the revision behind `applied` until `is_done`.
pub(super) async fn follow(
    sides: Sides<'_>,
    applied: &Cell<i64>,
    is_done: &Cell<bool>,
    outcome: &RefCell<Outcome>,
) -> Result<(), End> {
    let leases = sides.copy.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
    let leases: BTreeSet<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    let mut follower =
        Follower { sides, applied, is_done, outcome, leases_max: LEASES_MIN, leases };
    while let Some(status) = follower.follow_one_watch().await? {
        if !sides.session.can_resume(sides.source, &status).await {
            return Err(status.into());
        }
    }
    follower.check_revision(revision(sides.copy).await?.revision, applied.get()).await
}

struct Follower<'a> {
    sides: Sides<'a>,
    applied: &'a Cell<i64>,
    is_done: &'a Cell<bool>,
    outcome: &'a RefCell<Outcome>,
    /// The leases of the copy. They never expire: the watch reports the deletion of their keys.
    leases: BTreeSet<i64>,
    /// Number of leases at which those without keys are revoked.
    leases_max: usize,
}

impl Follower<'_> {
    /// Returns why the watch has ended, or `None` when the trial is done.
    async fn follow_one_watch(&mut self) -> Result<Option<Status>, End> {
        let Sides { source, copy, .. } = self.sides;
        // etcd may have lost the deletions at its compaction revision (etcd#18089). A watch from
        // the revision before the wanted one is refused in that case.
        let mut responses = match watch(source, self.applied.get()).await {
            Ok(responses) => responses,
            Err(status) => return Ok(Some(status)),
        };
        while !self.is_done.get() {
            let response = match tokio::time::timeout(IDLE, responses.message()).await {
                Ok(Ok(Some(response))) => response,
                Ok(Ok(None)) => {
                    return Ok(Some(Status::unavailable("the member closed the stream")));
                }
                Ok(Err(status)) => return Ok(Some(status)),
                Err(_) => {
                    self.check_revision(revision(copy).await?.revision, self.applied.get()).await?;
                    continue;
                }
            };
            if let Some(status) = stale_token(source, &response).await {
                return Ok(Some(status));
            }
            if response.compact_revision > 0 {
                return Err(End::Restart("the copy has fallen behind a compaction".to_owned()));
            }
            if response.canceled {
                return Err(End::Failed(cancel_reason(&response)));
            }
            for changes in response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                self.apply(changes).await?;
            }
        }
        Ok(None)
    }

    /// Applies the events of one revision, unless the copy has it.
    async fn apply(&mut self, events: &[Event]) -> Result<(), End> {
        let (copy, wanted) = (self.sides.copy, revision_of(&events[0]));
        if wanted <= self.applied.get() {
            return Ok(());
        }
        if wanted > self.applied.get() + 1 {
            return Err(End::Restart(format!("etcd's watch skipped revision {}", wanted - 1)));
        }
        let mut success = Vec::new();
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
        let response = match copy.kv().txn(pb::TxnRequest { success, ..Default::default() }).await {
            // A deletion without an end lets one transaction change a key twice.
            Err(status) if status.message().contains("duplicate key") => {
                return Err(End::Restart(format!("revision {wanted} changes a key twice")));
            }
            response => response?.into_inner(),
        };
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
        let mut responses = watch(self.sides.copy, revision).await?;
        while let Some(response) = responses.message().await?.filter(|it| !it.canceled) {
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

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
