//! The Election service (`v3electionpb`): like a lock, but the holder's key has a value.

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::prefix_end;
use pb::range_request::SortOrder;
use pb::request_op::Request as Op;

use super::Services;
use super::codec::{decode, encode};
use super::internal_client::{
    InternalClient, compare_create_revision, is_delete, queue_key, queue_prefix,
    range_by_create_revision, request_op, take_first_kv,
};
use super::wait_queue::{CallerState, QueueEntry, wait_in_queue};
use crate::api::{RequestMessages, ResponseSink, RpcCall, bytes_with_owner};
use crate::grpc::Service;

type OptionalHeader = Option<pb::ResponseHeader>;

impl Services {
    pub(super) async fn campaign(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: CampaignRequest = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let lease = request.lease;
        let enqueue_future = Candidate::enqueue(client, request);
        encode(out, &wait_in_queue(lease, enqueue_future, self.wait_for_shutdown()).await?)
    }

    pub(super) async fn proclaim(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let ProclaimRequest { leader, value } = decode(request)?;
        let leader_key = leader.ok_or_else(missing_leader_key_error)?;
        let client = InternalClient::new(self.clone(), call);
        let lease = client.ensure_lease(leader_key.lease).await?;
        let header = proclaim(&client, leader_key.key, leader_key.rev, lease, value).await?;
        encode(out, &ProclaimResponse { header })
    }

    pub(super) async fn resign(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let ResignRequest { leader } = decode(request)?;
        let leader_key = leader.ok_or_else(missing_leader_key_error)?;
        let client = InternalClient::new(self.clone(), call);
        let header = resign(&client, leader_key.key, leader_key.rev).await?;
        encode(out, &ResignResponse { header })
    }

    pub(super) async fn leader(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let LeaderRequest { name } = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let oldest_key_request = range_by_create_revision(&queue_prefix(&name), SortOrder::Ascend);
        let range_response = client.range(&oldest_key_request).await?;
        let kv = range_response
            .kvs
            .into_iter()
            .next()
            .ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
        encode(out, &LeaderResponse { header: range_response.header, kv: Some(kv) })
    }

    /// Streams the current leader, each later leader and every change to their values. On failure
    /// the stream returns the error, whereas upstream closes it with success.
    pub(super) async fn observe(
        &self,
        call: &RpcCall,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let Some(request) = requests.next().await else { return Ok(()) };
        let LeaderRequest { name } = decode(request?)?;
        let client = InternalClient::new(self.clone(), call);
        let charge_response = |bytes| call.client.charge_response(bytes, None);
        observe(&client, &queue_prefix(&name), charge_response, &mut responses).await
    }
}

fn missing_leader_key_error() -> Status {
    Status::new(Code::Unknown, "\"leader\" field must be provided")
}

/// Sends every value of every leader. `charge_response` charges the first message about each leader
/// to the memory budget. Later messages reuse the memory reservation of their watch response.
async fn observe<S: Service>(
    client: &InternalClient<S>,
    prefix: &Bytes,
    charge_response: impl Fn(Bytes) -> Bytes,
    responses: &mut impl ResponseSink,
) -> Result<(), Status> {
    loop {
        let range_response =
            client.range(&range_by_create_revision(prefix, SortOrder::Ascend)).await?;
        let (header, kv) = match range_response.kvs.into_iter().next() {
            Some(kv) => (range_response.header, kv),
            None => wait_for_first_put(client, prefix, range_response.header).await?,
        };

        let start_revision = header.as_ref().map_or(0, |header| header.revision) + 1;
        let mut watcher = client.watch(kv.key.clone(), Bytes::new(), start_revision);
        let message = LeaderResponse { header, kv: Some(kv) }.encode_to_vec();
        responses.send(charge_response(message.into())).await;

        'same_leader: loop {
            let response = watcher.next().await?;
            for event in response.events {
                if is_delete(&event) {
                    break 'same_leader;
                }
                if let Some(kv) = event.kv {
                    responses.send(encode_leader_response(response.header, kv)).await;
                }
            }
        }
    }
}

/// Encodes a `LeaderResponse`. The result keeps `kv` alive, and with it the memory reservation of
/// the watch response that contained `kv`.
fn encode_leader_response(header: OptionalHeader, kv: KeyValue) -> Bytes {
    let message = LeaderResponse { header, kv: Some(kv) };
    bytes_with_owner(message.encode_to_vec(), message)
}

/// Waits for the first key under a prefix that had no keys at `header`'s revision.
async fn wait_for_first_put<S: Service>(
    client: &InternalClient<S>,
    prefix: &Bytes,
    header: OptionalHeader,
) -> Result<(OptionalHeader, KeyValue), Status> {
    let start_revision = header.map_or(0, |header| header.revision);
    let mut watcher = client.watch(prefix.clone(), prefix_end(prefix), start_revision);
    loop {
        let response = watcher.next().await?;
        let put_event = response.events.into_iter().find(|event| !is_delete(event));
        if let Some(kv) = put_event.and_then(|event| event.kv) {
            // A watch response may span several revisions, so use the revision of this key.
            let header = response
                .header
                .map(|header| pb::ResponseHeader { revision: kv.mod_revision, ..header });
            return Ok((header, kv));
        }
    }
}

/// Updates the value of `key`, provided that it was created at `create_revision`.
async fn proclaim<S: Service>(
    client: &InternalClient<S>,
    key: Bytes,
    create_revision: i64,
    lease: i64,
    value: Bytes,
) -> Result<OptionalHeader, Status> {
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![compare_create_revision(key, create_revision)],
        success: vec![request_op(Op::RequestPut(put))],
        failure: Vec::new(),
    };

    let response = client.txn(&txn).await?;
    if !response.succeeded {
        return Err(Status::new(Code::Unknown, "election: not leader"));
    }
    Ok(response.header)
}

/// Deletes `key`, provided that it was created at `create_revision`.
async fn resign<S: Service>(
    client: &InternalClient<S>,
    key: Bytes,
    create_revision: i64,
) -> Result<OptionalHeader, Status> {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![compare_create_revision(key, create_revision)],
        success: vec![request_op(Op::RequestDeleteRange(delete))],
        failure: Vec::new(),
    };
    Ok(client.txn(&txn).await?.header)
}

/// A candidate's key in the queue for leadership.
struct Candidate<S> {
    client: InternalClient<S>,
    prefix: Bytes,
    leader: LeaderKey,
    header: OptionalHeader,
}

impl<S: Service> Candidate<S> {
    /// Creates the candidate's key. If the key already exists, updates its value.
    async fn enqueue(
        client: InternalClient<S>,
        request: CampaignRequest,
    ) -> Result<Candidate<S>, Status> {
        let CampaignRequest { name, lease, value } = request;
        let lease = client.ensure_lease(lease).await?;
        let prefix = queue_prefix(&name);
        let key = queue_key(&prefix, lease);

        let put =
            pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
        let own_key_request = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![compare_create_revision(key.clone(), 0)],
            success: vec![request_op(Op::RequestPut(put))],
            failure: vec![request_op(Op::RequestRange(own_key_request))],
        };

        let mut response = client.txn(&txn).await?;
        let header = response.header;
        let is_new_key = response.succeeded;
        let mut create_revision = header.map_or(0, |header| header.revision);
        if !is_new_key {
            let existing_kv = take_first_kv(&mut response, 0);
            create_revision = existing_kv.as_ref().map_or(0, |kv| kv.create_revision);
            if existing_kv.is_none_or(|kv| kv.value != value)
                && let Err(status) =
                    proclaim(&client, key.clone(), create_revision, lease, value).await
            {
                // A candidate that cannot set its value gives up its key, as in etcd.
                let _ = resign(&client, key, create_revision).await;
                return Err(status);
            }
        }

        let leader = LeaderKey { name, key, rev: create_revision, lease };
        Ok(Candidate { client, prefix, leader, header })
    }
}

impl<S: Service> QueueEntry for Candidate<S> {
    type Response = CampaignResponse;

    async fn wait_until_first(&mut self) -> Result<CampaignResponse, Status> {
        self.client.wait_for_deletes(&self.prefix, self.leader.rev - 1).await?;
        Ok(CampaignResponse { header: self.header, leader: Some(self.leader.clone()) })
    }

    async fn withdraw(&mut self, caller_state: CallerState) {
        // As in etcd, the key is kept after an error, so that the caller can retry with the same
        // lease and keep its position in the queue.
        if caller_state == CallerState::Disconnected
            && let Err(status) =
                resign(&self.client.without_audit_wait(), self.leader.key.clone(), self.leader.rev)
                    .await
        {
            tracing::warn!(error = %status, "failed to withdraw an election candidate");
        }
    }
}
