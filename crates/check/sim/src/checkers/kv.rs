//! A reference model of the key space, implemented independently of `mvcc` and `apply`. It executes
//! each committed entry once and computes the correct reply to every request.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_apply::{ApplyError, ApplyReply};
use mainstay_mvcc::RangeReply;
use mainstay_proto::mvccpb::event::EventType;
use mainstay_proto::mvccpb::{Event, KeyValue};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind};
use mainstay_types::{KeyRange, MemberId};
use mainstay_watch_protocol::StoreHistory;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;
use pb::response_op::Response;

use crate::ops::{OpId, PendingOperation, ReadError};

/// The effects of an applied entry that the other checkers need to know.
pub(crate) struct EntryEffects {
    /// ID of the request, or 0 if no client is waiting for it.
    pub(crate) id: OpId,
    /// The lease that the entry revoked, if any.
    pub(crate) revoked_lease: Option<i64>,
    /// The lease checkpoints that the entry contains.
    pub(crate) checkpoints: Vec<pb::LeaseCheckpoint>,
}

type ApplyResult = Result<ApplyReply, ApplyError>;

/// The expected state of the key space, including its full history.
pub(crate) struct KvModel {
    /// The revision, the compaction, and the events of each revision.
    history: StoreHistory,
    /// All values of each key, by revision; `None` for a deletion.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// The keys attached to each lease.
    leases: BTreeMap<i64, BTreeSet<Bytes>>,
    /// Minimum TTL in seconds. Shorter grants are raised to it.
    pub(crate) lease_ttl_min: i64,
    /// Members with a NOSPACE alarm.
    alarms: BTreeSet<u64>,
    /// The expected result of each applied request, until its reply has been checked.
    outcomes: BTreeMap<OpId, ApplyResult>,
}

impl Default for KvModel {
    fn default() -> KvModel {
        let mut history = StoreHistory::starting_at(1);
        history.compact_revision = -1;
        KvModel {
            history,
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            lease_ttl_min: 0,
            alarms: BTreeSet::new(),
            outcomes: BTreeMap::new(),
        }
    }
}

impl KvModel {
    pub(crate) fn leases(&self) -> impl Iterator<Item = i64> {
        self.leases.keys().copied()
    }

    /// Returns the members with a NOSPACE alarm.
    pub(crate) fn alarmed_members(&self) -> impl Iterator<Item = u64> {
        self.alarms.iter().copied()
    }

    pub(crate) fn history(&self) -> &StoreHistory {
        &self.history
    }

    /// Executes the next committed entry. Returns `None` for an empty entry.
    pub(crate) fn apply(&mut self, entry: &Entry) -> Option<EntryEffects> {
        if entry.kind != EntryKind::Normal {
            let change = mainstay_raft::ConfChange::decode(&entry.data)
                .expect("committed entries are well-formed");
            return Some(EntryEffects {
                id: change.id,
                revoked_lease: None,
                checkpoints: Vec::new(),
            });
        }
        if entry.data.is_empty() {
            return None;
        }

        let request = pb::InternalRaftRequest::decode(entry.data.clone())
            .expect("committed entries are well-formed");
        let id = request.id;
        let mut txn = PendingRevision { changes: Vec::new(), revision: self.history.revision + 1 };
        let mut revoked_lease = None;
        let outcome = if !self.alarms.is_empty() && is_blocked_by_nospace_alarm(&request) {
            // Simulated databases never reach their quota, so the alarm means a full disk.
            Err(ApplyError::DiskFull)
        } else if let Some(alarm) = request.alarm {
            match alarm.action() {
                pb::alarm_request::AlarmAction::Activate => self.alarms.insert(alarm.member_id),
                _ => self.alarms.remove(&alarm.member_id),
            };
            Ok(ApplyReply::Done)
        } else if let Some(put) = request.put {
            self.put(&mut txn, &put).map(ApplyReply::Put)
        } else if let Some(delete) = request.delete_range {
            Ok(ApplyReply::DeleteRange(self.delete(&mut txn, &delete)))
        } else if let Some(request) = request.txn {
            self.execute_txn(&mut txn, &request).map(ApplyReply::Txn)
        } else if let Some(request) = request.compaction {
            self.compact(request.revision).map(ApplyReply::Compaction)
        } else if let Some(grant) = request.lease_grant {
            self.grant_lease(grant).map(ApplyReply::LeaseGrant)
        } else if let Some(revoke) = request.lease_revoke {
            let result = self.revoke_lease(&mut txn, revoke.id);
            revoked_lease = result.is_ok().then_some(revoke.id);
            result.map(ApplyReply::LeaseRevoke)
        } else {
            Ok(ApplyReply::Done)
        };

        if !txn.changes.is_empty() {
            self.history.record_revision(txn.revision, txn.changes);
        }

        let outcome = outcome.map(|reply| with_revision_header(reply, self.history.revision));
        self.outcomes.insert(id, outcome);
        let checkpoints = request.lease_checkpoint.unwrap_or_default().checkpoints;
        Some(EntryEffects { id, revoked_lease, checkpoints })
    }

    fn put(
        &mut self,
        txn: &mut PendingRevision,
        put: &pb::PutRequest,
    ) -> Result<pb::PutResponse, ApplyError> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(ApplyError::LeaseNotFound);
        }

        let prev = self.current_kv(&put.key);
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: prev.as_ref().map_or(txn.revision, |prev| prev.create_revision),
            mod_revision: txn.revision,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            value: put.value.clone(),
            lease: put.lease,
        };

        self.detach_from_lease(prev.as_ref());
        if let Some(keys) = self.leases.get_mut(&put.lease) {
            keys.insert(put.key.clone());
        }

        self.record_key_change(txn, put.key.clone(), Some(kv), prev.clone());
        Ok(pb::PutResponse { header: None, prev_kv: prev.filter(|_| put.prev_kv) })
    }

    fn delete(
        &mut self,
        txn: &mut PendingRevision,
        delete: &pb::DeleteRangeRequest,
    ) -> pb::DeleteRangeResponse {
        let range = KeyRange::from_wire(delete.key.clone(), delete.range_end.clone());
        let deleted_kvs = self.range_at(&range, txn.revision);
        for kv in &deleted_kvs {
            self.detach_from_lease(Some(kv));
            self.record_key_change(txn, kv.key.clone(), None, Some(kv.clone()));
        }

        let deleted_count = deleted_kvs.len() as i64;
        let prev_kvs = if delete.prev_kv { deleted_kvs } else { Vec::new() };
        pb::DeleteRangeResponse { header: None, deleted: deleted_count, prev_kvs }
    }

    fn execute_txn(
        &mut self,
        txn: &mut PendingRevision,
        request: &pb::TxnRequest,
    ) -> Result<pb::TxnResponse, ApplyError> {
        let succeeded = request.compare.iter().all(|compare| self.evaluate_compare(compare));
        let txn_ops = if succeeded { &request.success } else { &request.failure };

        // Validate all puts first, so that a failed transaction changes nothing.
        for txn_op in txn_ops {
            if let Some(TxnOp::RequestPut(put)) = &txn_op.request
                && put.lease != 0
                && !self.leases.contains_key(&put.lease)
            {
                return Err(ApplyError::LeaseNotFound);
            }
        }

        let mut responses = Vec::new();
        for txn_op in txn_ops {
            let response = match txn_op.request.as_ref().expect("every txn operation has a request")
            {
                TxnOp::RequestPut(put) => Response::ResponsePut(self.put(txn, put)?),
                TxnOp::RequestDeleteRange(delete) => {
                    Response::ResponseDeleteRange(self.delete(txn, delete))
                }
                TxnOp::RequestRange(range) => {
                    Response::ResponseRange(self.range_response(range, txn.revision))
                }
                TxnOp::RequestTxn(_) => unreachable!("clients send no nested transactions"),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: None, succeeded, responses })
    }

    fn evaluate_compare(&self, compare: &pb::Compare) -> bool {
        let kv = self.current_kv(&compare.key).unwrap_or_default();
        let ordering = match (compare.target(), compare.target_union.as_ref()) {
            (CompareTarget::Version, Some(TargetUnion::Version(operand))) => {
                kv.version.cmp(operand)
            }
            (CompareTarget::Create, Some(TargetUnion::CreateRevision(operand))) => {
                kv.create_revision.cmp(operand)
            }
            (CompareTarget::Mod, Some(TargetUnion::ModRevision(operand))) => {
                kv.mod_revision.cmp(operand)
            }
            (CompareTarget::Value, Some(TargetUnion::Value(value))) => {
                // A value comparison on a missing key is always false.
                if kv.version == 0 {
                    return false;
                }
                kv.value.cmp(value)
            }
            other => unreachable!("clients do not compare {other:?}"),
        };

        match compare.result() {
            CompareResult::Equal => ordering.is_eq(),
            CompareResult::NotEqual => ordering.is_ne(),
            CompareResult::Less => ordering.is_lt(),
            CompareResult::Greater => ordering.is_gt(),
        }
    }

    fn compact(&mut self, revision: i64) -> Result<pb::CompactionResponse, ApplyError> {
        if revision <= self.history.compact_revision {
            return Err(ApplyError::Compacted);
        }
        if revision > self.history.revision {
            return Err(ApplyError::FutureRevision);
        }

        self.history.compact_revision = revision;
        Ok(pb::CompactionResponse { header: None })
    }

    fn grant_lease(
        &mut self,
        grant: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, ApplyError> {
        if self.leases.contains_key(&grant.id) {
            return Err(ApplyError::LeaseExists);
        }

        self.leases.insert(grant.id, BTreeSet::new());
        let ttl = grant.ttl.max(self.lease_ttl_min);
        Ok(pb::LeaseGrantResponse { id: grant.id, ttl, ..Default::default() })
    }

    fn revoke_lease(
        &mut self,
        txn: &mut PendingRevision,
        lease: i64,
    ) -> Result<pb::LeaseRevokeResponse, ApplyError> {
        let keys = self.leases.remove(&lease).ok_or(ApplyError::LeaseNotFound)?;
        for key in keys {
            let prev = self.current_kv(&key);
            self.record_key_change(txn, key, None, prev);
        }
        Ok(pb::LeaseRevokeResponse { header: None })
    }

    fn detach_from_lease(&mut self, kv: Option<&KeyValue>) {
        if let Some(kv) = kv
            && let Some(keys) = self.leases.get_mut(&kv.lease)
        {
            keys.remove(&kv.key);
        }
    }

    fn record_key_change(
        &mut self,
        txn: &mut PendingRevision,
        key: Bytes,
        kv: Option<KeyValue>,
        prev: Option<KeyValue>,
    ) {
        self.keys.entry(key.clone()).or_default().push((txn.revision, kv.clone()));

        let event_type = if kv.is_some() { EventType::Put } else { EventType::Delete };
        let mod_revision = txn.revision;
        let kv = kv.unwrap_or_else(|| KeyValue { key, mod_revision, ..KeyValue::default() });
        txn.changes.push(Event { r#type: event_type as i32, kv: Some(kv), prev_kv: prev });
    }

    fn current_kv(&self, key: &Bytes) -> Option<KeyValue> {
        let (_, kv) = self.keys.get(key)?.last()?;
        kv.clone()
    }

    /// Returns the key-values of a range at a revision.
    fn range_at(&self, range: &KeyRange, revision: i64) -> Vec<KeyValue> {
        self.keys
            .range(range.start.clone()..)
            .filter(|(key, _)| range.contains(key))
            .filter_map(|(_, versions)| {
                let (_, kv) =
                    versions.iter().rfind(|(mod_revision, _)| *mod_revision <= revision)?;
                kv.clone()
            })
            .collect()
    }

    fn range_response(&self, request: &pb::RangeRequest, revision: i64) -> pb::RangeResponse {
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let mut kvs = self.range_at(&range, revision);
        let count = kvs.len() as i64;

        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let has_more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        pb::RangeResponse { header: None, kvs, more: has_more, count }
    }

    /// Checks the reply to an applied request, and returns its revision.
    pub(crate) fn check_write_reply(
        &mut self,
        id: OpId,
        op: &PendingOperation,
        actual: &ApplyResult,
    ) -> Option<i64> {
        let expected = self.outcomes.remove(&id).expect("an acknowledged request was applied");
        let actual = actual.clone().map(without_inner_headers);
        assert_eq!(actual, expected, "{} sent a wrong reply to request {id}", op.node);

        let revision = actual.as_ref().ok().and_then(reply_revision)?;
        assert!(
            revision >= op.revision_min,
            "request {id} returned revision {revision}, but a client had already seen {}",
            op.revision_min
        );
        Some(revision)
    }

    /// Checks the reply to a read, and returns its revision.
    pub(crate) fn check_range(
        &self,
        member: MemberId,
        op: &PendingOperation,
        request: &pb::RangeRequest,
        serializable: bool,
        result: &Result<RangeReply, ReadError>,
    ) -> Option<i64> {
        let reply = match result {
            Ok(reply) => reply,
            Err(ReadError::Compacted) => {
                assert!(
                    request.revision < self.history.compact_revision,
                    "{member} wrongly reports a revision as compacted"
                );
                return None;
            }
            Err(ReadError::FutureRevision) => {
                let is_known_revision = request.revision <= op.revision_min;
                assert!(
                    serializable || !is_known_revision,
                    "{member} reports an existing revision as a future revision"
                );
                return None;
            }
        };

        assert!(
            reply.revision <= self.history.revision,
            "{member} returned a revision that does not exist yet"
        );
        assert!(
            serializable || reply.revision >= op.revision_min,
            "{member} served a linearizable read at revision {}, but a client had already seen {}",
            reply.revision,
            op.revision_min
        );
        self.check_range_content(member, request, reply);
        Some(reply.revision)
    }

    /// Checks that a range reply has exactly the key-values of the revision it was read at.
    pub(crate) fn check_range_content(
        &self,
        member: MemberId,
        request: &pb::RangeRequest,
        reply: &RangeReply,
    ) {
        let revision = if request.revision > 0 { request.revision } else { reply.revision };
        let expected = self.range_response(request, revision);
        let kvs: Vec<KeyValue> = reply
            .kvs
            .iter()
            .map(|bytes| {
                KeyValue::decode(bytes.clone()).expect("stored key-values are well-formed")
            })
            .collect();

        assert_eq!(kvs, expected.kvs, "{member} returned wrong key-values at revision {revision}");
        assert_eq!(
            (reply.count, reply.more),
            (expected.count, expected.more),
            "{member} returned a wrong count at revision {revision}"
        );
    }
}

/// The revision that the current request will create if it changes any key.
struct PendingRevision {
    revision: i64,
    changes: Vec<Event>,
}

/// Returns whether the model can predict the reply to this kind of request.
pub(crate) fn can_predict_reply(request: &pb::InternalRaftRequest) -> bool {
    let pb::InternalRaftRequest { put, delete_range, txn, compaction, .. } = request;
    let is_kv_request =
        put.is_some() || delete_range.is_some() || txn.is_some() || compaction.is_some();
    is_kv_request || request.lease_grant.is_some() || request.lease_revoke.is_some()
}

/// Returns whether the request is rejected while a NOSPACE alarm is active (semantics 9.5).
fn is_blocked_by_nospace_alarm(request: &pb::InternalRaftRequest) -> bool {
    let mut txn_ops = request.txn.iter().flat_map(|txn| txn.success.iter().chain(&txn.failure));
    request.put.is_some()
        || request.lease_grant.is_some()
        || txn_ops.any(|txn_op| matches!(txn_op.request, Some(TxnOp::RequestPut(_))))
}

fn with_revision_header(reply: ApplyReply, revision: i64) -> ApplyReply {
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    match reply {
        ApplyReply::Put(response) => ApplyReply::Put(pb::PutResponse { header, ..response }),
        ApplyReply::DeleteRange(response) => {
            ApplyReply::DeleteRange(pb::DeleteRangeResponse { header, ..response })
        }
        ApplyReply::Txn(response) => ApplyReply::Txn(pb::TxnResponse { header, ..response }),
        ApplyReply::Compaction(_) => ApplyReply::Compaction(pb::CompactionResponse { header }),
        ApplyReply::LeaseGrant(response) => {
            ApplyReply::LeaseGrant(pb::LeaseGrantResponse { header, ..response })
        }
        ApplyReply::LeaseRevoke(_) => ApplyReply::LeaseRevoke(pb::LeaseRevokeResponse { header }),
        other => other,
    }
}

fn reply_revision(reply: &ApplyReply) -> Option<i64> {
    let header = match reply {
        ApplyReply::Put(response) => &response.header,
        ApplyReply::DeleteRange(response) => &response.header,
        ApplyReply::Txn(response) => &response.header,
        ApplyReply::Compaction(response) => &response.header,
        ApplyReply::LeaseGrant(response) => &response.header,
        ApplyReply::LeaseRevoke(response) => &response.header,
        _ => return None,
    };
    header.as_ref().map(|header| header.revision)
}

/// Removes the headers within a transaction's reply, which repeat the outer one.
fn without_inner_headers(mut reply: ApplyReply) -> ApplyReply {
    if let ApplyReply::Txn(txn) = &mut reply {
        for response in &mut txn.responses {
            match &mut response.response {
                Some(Response::ResponsePut(response)) => response.header = None,
                Some(Response::ResponseDeleteRange(response)) => response.header = None,
                Some(Response::ResponseRange(response)) => response.header = None,
                Some(Response::ResponseTxn(response)) => response.header = None,
                None => {}
            }
        }
    }
    reply
}
