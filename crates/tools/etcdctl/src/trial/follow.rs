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

use super::compare::read_header;
use super::feed::{ChangeReceiver, KeyspaceWatch, event_revision};
use super::outcome::{TrialError, TrialOutcome};

/// Time without events after which the copy's revision is checked.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Unused leases are not cleaned up until the copy has more leases than this.
const LEASE_CLEANUP_THRESHOLD_MIN: usize = 1_000;

/// Applies every change after `applied_revision` to the copy, until `is_done` is set.
pub(super) async fn replicate_changes(
    copy: &Client,
    mut changes: ChangeReceiver,
    applied_revision: &Cell<i64>,
    is_done: &Cell<bool>,
    outcome: &RefCell<TrialOutcome>,
) -> Result<(), TrialError> {
    let response = copy.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
    let leases: BTreeSet<i64> = response.leases.iter().map(|lease| lease.id).collect();
    let mut replicator = Replicator {
        copy,
        applied_revision,
        outcome,
        lease_cleanup_threshold: LEASE_CLEANUP_THRESHOLD_MIN,
        leases,
    };

    while !is_done.get() {
        let Ok(events) = tokio::time::timeout(IDLE_TIMEOUT, changes.next()).await else {
            let copy_revision = read_header(copy).await?.revision;
            replicator.check_copy_revision(copy_revision, applied_revision.get()).await?;
            continue;
        };
        for events in events.chunk_by(|a, b| event_revision(a) == event_revision(b)) {
            replicator.apply_revision(events).await?;
        }
    }

    let copy_revision = read_header(copy).await?.revision;
    replicator.check_copy_revision(copy_revision, applied_revision.get()).await
}

struct Replicator<'a> {
    copy: &'a Client,
    applied_revision: &'a Cell<i64>,
    outcome: &'a RefCell<TrialOutcome>,
    /// The IDs of the copy's leases. They never expire there, because the watch already reports the
    /// key deletions when a lease expires in the source cluster.
    leases: BTreeSet<i64>,
    /// When the copy has more leases than this, the leases without keys are revoked.
    lease_cleanup_threshold: usize,
}

impl Replicator<'_> {
    /// Applies the events of one revision, unless the copy already has that revision.
    async fn apply_revision(&mut self, events: &[Event]) -> Result<(), TrialError> {
        let copy = self.copy;
        let expected_revision = event_revision(&events[0]);
        if expected_revision <= self.applied_revision.get() {
            return Ok(());
        }
        if expected_revision > self.applied_revision.get() + 1 {
            return Err(TrialError::Restart(format!(
                "etcd's watch skipped revision {}",
                expected_revision - 1
            )));
        }

        // An open-ended range deletion lets a transaction change a key twice, which cannot be
        // replayed with single-key operations.
        let keys = events.iter().map(|event| event.kv.as_ref().map(|kv| &kv.key));
        if keys.collect::<BTreeSet<_>>().len() < events.len() {
            return Err(TrialError::Restart(format!(
                "revision {expected_revision} changes a key twice"
            )));
        }

        let mut operations = Vec::with_capacity(events.len());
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
            operations.push(pb::RequestOp { request: Some(request) });
        }

        let response = copy
            .kv()
            .txn(pb::TxnRequest { success: operations, ..Default::default() })
            .await?
            .into_inner();
        let actual_revision = response.header.unwrap_or_default().revision;
        if actual_revision < expected_revision {
            // The transaction changed nothing, so it only deleted keys that the copy lacks.
            let key = events[0].kv.clone().unwrap_or_default().key;
            return Err(TrialError::KeyMismatch {
                key,
                revision: actual_revision,
                description: "is missing in Mainstay",
            });
        }
        self.check_copy_revision(actual_revision, expected_revision).await?;

        self.applied_revision.set(expected_revision);
        self.outcome.borrow_mut().revisions += 1;
        if self.leases.len() > self.lease_cleanup_threshold {
            self.revoke_unused_leases(copy).await?;
        }
        Ok(())
    }

    /// Fails if the copy has a revision that was not replicated to it, and reports the changed key.
    async fn check_copy_revision(
        &self,
        actual_revision: i64,
        expected_revision: i64,
    ) -> Result<(), TrialError> {
        if actual_revision == expected_revision {
            return Ok(());
        }

        let revision = self.applied_revision.get() + 1;
        let mut watch = KeyspaceWatch::open(self.copy, revision, usize::MAX).await?;
        while let Some(response) =
            watch.responses.message().await?.filter(|response| !response.canceled)
        {
            if let Some(kv) = response.events.into_iter().find_map(|event| event.kv) {
                return Err(TrialError::KeyMismatch {
                    key: kv.key,
                    revision,
                    description: "has changed only in Mainstay",
                });
            }
        }
        Err(TrialError::Failed(format!(
            "the copy is at revision {actual_revision} instead of {expected_revision}"
        )))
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

        self.lease_cleanup_threshold = LEASE_CLEANUP_THRESHOLD_MIN.max(2 * self.leases.len());
        Ok(())
    }
}
