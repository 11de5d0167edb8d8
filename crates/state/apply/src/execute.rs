//! Executes decoded requests against the state machine.

use std::sync::Arc;

use mainstay_backend::Bucket;
use mainstay_lease::{GrantError, Lease};
use mainstay_membership::{ClusterDowngrade, PublishedAttributes};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::membershippb::DowngradeInfoSetRequest;
use mainstay_proto::{Message as _, leasepb};
use mainstay_types::{ETCD_VERSION, KeyRange, LeaseId, MemberId, Version};

use crate::alarm_guard::ExecutionError;
use crate::entry::Request;
use crate::key_space::{KeySpaceTxn, to_range_response};
use crate::reply::{AppliedCompaction, ApplyReply, LeaseChange};
use crate::state_machine::{EntryContext, StateMachine};
use crate::txn::{self, KeySpaceWriter as _, ResponseReads, response_header};
use crate::{ApplyError, EntryFault};

/// The cluster version from which lease checkpoints are always persisted.
const LEASE_CHECKPOINTS_PERSISTED_SINCE: Version = Version::major_minor(3, 6);

impl StateMachine {
    /// Executes a request that has passed the alarm and permission checks.
    pub(crate) fn execute(
        &mut self,
        context: &mut EntryContext,
        request: Request,
    ) -> Result<ApplyReply, ExecutionError> {
        match request {
            Request::Range(range) => self.execute_range(context, &range),
            Request::Put(put) => self.run_write_txn(context, |key_space, reads| {
                txn::execute_put(key_space, put, reads).map(ApplyReply::Put)
            }),
            Request::DeleteRange(delete) => self.run_write_txn(context, |key_space, reads| {
                txn::execute_delete_range(key_space, delete, reads).map(ApplyReply::DeleteRange)
            }),
            Request::Txn(request) => self.run_write_txn(context, |key_space, reads| {
                txn::execute_txn(key_space, request, reads).map(ApplyReply::Txn)
            }),
            Request::Compaction(request) => self.start_compaction(context, request),
            Request::LeaseGrant(request) => self.grant_lease(context, request),
            Request::LeaseRevoke(pb::LeaseRevokeRequest { id }) => {
                self.revoke_lease(context, LeaseId(id))
            }
            Request::LeaseCheckpoint(request) => Ok(self.checkpoint_leases(context, &request)),
            Request::Alarm(request) => Ok(self.execute_alarm(context, request)),
            Request::Auth(request) => self.execute_auth(context, *request),
            Request::ClusterVersionSet(version) => self.set_cluster_version(context, version),
            Request::MemberAttributesSet(id, attributes) => {
                self.set_member_attributes(context, id, attributes)
            }
            Request::DowngradeInfoSet(request) => Ok(self.set_downgrade(context, request)),
            Request::DowngradeVersionTest | Request::V2NoOp => Ok(ApplyReply::Done),
        }
    }

    /// Runs `operation` in a write transaction and records the resulting rows.
    fn run_write_txn(
        &mut self,
        context: &mut EntryContext,
        operation: impl FnOnce(
            &mut KeySpaceTxn<'_>,
            &mut ResponseReads,
        ) -> Result<ApplyReply, ApplyError>,
    ) -> Result<ApplyReply, ExecutionError> {
        let mut key_space = KeySpaceTxn::new(self.store.write(), &mut self.leases);
        let mut reads = ResponseReads::new(context.is_local);
        // An error needs no rollback. An invalid request is rejected before it changes anything. A
        // storage error can occur after a change, but then the member stops.
        let reply = operation(&mut key_space, &mut reads)?;
        context.effects.deferred_reads = reads.deferred;
        context.add_txn(key_space.finish());
        Ok(reply)
    }

    fn execute_range(
        &mut self,
        context: &mut EntryContext,
        request: &pb::RangeRequest,
    ) -> Result<ApplyReply, ExecutionError> {
        if !context.is_local {
            return Ok(ApplyReply::Done);
        }

        context.counts.ranges += 1;
        let reply = self.store.write().range(request).map_err(ApplyError::from)?;
        Ok(ApplyReply::Range(to_range_response(reply).map_err(ApplyError::from)?))
    }

    fn start_compaction(
        &mut self,
        context: &mut EntryContext,
        request: pb::CompactionRequest,
    ) -> Result<ApplyReply, ExecutionError> {
        let pb::CompactionRequest { revision, physical } = request;
        self.store.compact(revision, &mut context.batch).map_err(ApplyError::from)?;
        context.effects.compaction = Some(AppliedCompaction { revision, physical });
        Ok(ApplyReply::Compaction(pb::CompactionResponse {
            header: response_header(self.store.revision()),
        }))
    }

    fn grant_lease(
        &mut self,
        context: &mut EntryContext,
        request: pb::LeaseGrantRequest,
    ) -> Result<ApplyReply, ExecutionError> {
        let pb::LeaseGrantRequest { id, ttl } = request;
        let lease = self.leases.grant(LeaseId(id), ttl).map_err(|error| match error {
            GrantError::ZeroId => ApplyError::LeaseNotFound,
            GrantError::TtlTooLarge => ApplyError::LeaseTtlTooLarge,
            GrantError::Exists => ApplyError::LeaseExists,
        })?;

        write_lease_row(context, lease);
        context.lease_changes.push(LeaseChange::Granted(lease));
        Ok(ApplyReply::LeaseGrant(pb::LeaseGrantResponse {
            header: response_header(self.store.revision()),
            id: lease.id.0,
            ttl: lease.ttl,
            error: String::new(),
        }))
    }

    /// Revokes a lease and deletes its keys in byte order, all in one revision.
    fn revoke_lease(
        &mut self,
        context: &mut EntryContext,
        id: LeaseId,
    ) -> Result<ApplyReply, ExecutionError> {
        let keys = self.leases.revoke(id).ok_or(ApplyError::LeaseNotFound)?;
        let mut key_space = KeySpaceTxn::new(self.store.write(), &mut self.leases);
        for key in keys {
            key_space.delete_range(&KeyRange::single(key), false)?;
        }
        context.add_txn(key_space.finish());

        context.batch.delete(Bucket::Lease, lease_key(id));
        context.lease_changes.push(LeaseChange::Revoked(id));
        Ok(ApplyReply::LeaseRevoke(pb::LeaseRevokeResponse {
            header: response_header(self.store.revision()),
        }))
    }

    fn checkpoint_leases(
        &mut self,
        context: &mut EntryContext,
        request: &pb::LeaseCheckpointRequest,
    ) -> ApplyReply {
        let should_persist = self.options.persist_lease_checkpoints
            || self
                .membership
                .version()
                .is_some_and(|version| version >= LEASE_CHECKPOINTS_PERSISTED_SINCE);

        let pb::LeaseCheckpointRequest { checkpoints } = request;
        for &pb::LeaseCheckpoint { id, remaining_ttl: remaining_ttl_secs } in checkpoints {
            let id = LeaseId(id);
            let Some(lease) = self.leases.checkpoint(id, remaining_ttl_secs) else { continue };
            if should_persist {
                write_lease_row(context, lease);
            }
            context.lease_changes.push(LeaseChange::Checkpointed(id, remaining_ttl_secs));
        }

        ApplyReply::LeaseCheckpoint(pb::LeaseCheckpointResponse {
            header: response_header(self.store.revision()),
        })
    }

    fn execute_alarm(
        &mut self,
        context: &mut EntryContext,
        request: pb::AlarmRequest,
    ) -> ApplyReply {
        use pb::alarm_request::AlarmAction as Action;

        let pb::AlarmRequest { action, member_id, alarm: alarm_type } = request;
        let alarm = pb::AlarmMember { member_id, alarm: alarm_type };
        let is_type_none = alarm.alarm == pb::AlarmType::None as i32;

        let alarms = match Action::try_from(action) {
            Ok(Action::Get) => self.alarms.list(alarm_type),
            Ok(Action::Activate) if is_type_none => Vec::new(),
            Ok(Action::Activate) => {
                let is_new = Arc::make_mut(&mut self.alarms).raise(alarm);
                if is_new {
                    context.batch.put(Bucket::Alarm, alarm.encode_to_vec(), bytes::Bytes::new());
                    context.effects.alarms_changed = true;
                }
                vec![alarm]
            }
            Ok(Action::Deactivate) => {
                let was_active = Arc::make_mut(&mut self.alarms).clear(alarm);
                if was_active {
                    context.batch.delete(Bucket::Alarm, alarm.encode_to_vec());
                    context.effects.alarms_changed = true;
                    vec![alarm]
                } else {
                    Vec::new()
                }
            }
            Err(_) => Vec::new(),
        };

        ApplyReply::Alarm(pb::AlarmResponse {
            header: response_header(self.store.revision()),
            alarms,
        })
    }

    fn set_cluster_version(
        &mut self,
        context: &mut EntryContext,
        version: Version,
    ) -> Result<ApplyReply, ExecutionError> {
        if version.without_patch() > ETCD_VERSION.without_patch() {
            let fault = EntryFault::InvalidDowngrade {
                cluster_version: version,
                supported_version: ETCD_VERSION,
            };
            return Err(fault.into());
        }

        let old_version = self.membership.version();
        Arc::make_mut(&mut self.membership).set_version(version);
        context.batch.put(Bucket::Cluster, &b"clusterVersion"[..], version.to_string());
        self.update_storage_version(context);
        context.effects.membership_changed = true;

        // Upgrades and downgrades require a snapshot. A new cluster starts at version 3.0, and
        // leaving that version does not count as an upgrade.
        context.effects.needs_snapshot = old_version.is_some_and(|old_version| {
            version < old_version
                || (version > old_version && old_version > Version::major_minor(3, 0))
        });
        Ok(ApplyReply::Done)
    }

    fn set_member_attributes(
        &mut self,
        context: &mut EntryContext,
        id: MemberId,
        attributes: PublishedAttributes,
    ) -> Result<ApplyReply, ExecutionError> {
        let membership = Arc::make_mut(&mut self.membership);
        let updated_member =
            membership.update_attributes(id, attributes).map_err(EntryFault::from)?;
        if updated_member.is_some() {
            self.write_member_rows(&mut context.batch, id);
            context.effects.membership_changed = true;
        }
        Ok(ApplyReply::Done)
    }

    fn set_downgrade(
        &mut self,
        context: &mut EntryContext,
        request: DowngradeInfoSetRequest,
    ) -> ApplyReply {
        let DowngradeInfoSetRequest { enabled, ver } = request;
        let target_version = if enabled { ver } else { String::new() };
        let downgrade = ClusterDowngrade { target: target_version, enabled };
        context.batch.put(Bucket::Cluster, &b"downgrade"[..], downgrade.to_json());
        Arc::make_mut(&mut self.membership).set_downgrade(downgrade);
        context.effects.membership_changed = true;
        ApplyReply::Done
    }
}

fn write_lease_row(context: &mut EntryContext, lease: Lease) {
    let row = leasepb::Lease { id: lease.id.0, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl };
    context.batch.put(Bucket::Lease, lease_key(lease.id), row.encode_to_vec());
}

fn lease_key(id: LeaseId) -> Vec<u8> {
    id.0.to_be_bytes().to_vec()
}
