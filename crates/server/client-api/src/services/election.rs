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
    InternalClient, by_creation, created_at, first_of, is_delete, key_of, operation, prefix_of,
};
use super::wait_queue::{CallerState, QueueEntry, wait_in_queue};
use crate::api::{Call, RequestMessages, ResponseSink, bytes_with_source};
use crate::grpc::Service;
use crate::member::MemberApi;

type Header = Option<pb::ResponseHeader>;

impl<M: MemberApi> Services<M> {
    pub(super) async fn campaign(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: CampaignRequest = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let lease = request.lease;
        let enter = Candidate::enter(client, request);
        encode(out, &wait_in_queue(lease, enter, self.until_shutdown()).await?)
    }

    pub(super) async fn proclaim(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: ProclaimRequest = decode(request)?;
        let leader = request.leader.ok_or_else(no_leader_key)?;
        let client = InternalClient::new(self.clone(), call);
        let lease = client.lease(leader.lease).await?;
        let header = proclaim(&client, leader.key, leader.rev, lease, request.value).await?;
        encode(out, &ProclaimResponse { header })
    }

    pub(super) async fn resign(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: ResignRequest = decode(request)?;
        let leader = request.leader.ok_or_else(no_leader_key)?;
        let client = InternalClient::new(self.clone(), call);
        let header = resign(&client, leader.key, leader.rev).await?;
        encode(out, &ResignResponse { header })
    }

    pub(super) async fn leader(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: LeaderRequest = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let first = by_creation(&prefix_of(&request.name), SortOrder::Ascend);
        let found = client.range(&first).await?;
        let kv = found.kvs.into_iter().next();
        let kv = kv.ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
        encode(out, &LeaderResponse { header: found.header, kv: Some(kv) })
    }

    /// Sends the current leader and each later one, and every change of their values. If the stream
    /// fails, it ends with the reason. etcd's stream ends with success in that case.
    pub(super) async fn observe(
        &self,
        call: &Call,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let Some(request) = requests.next().await else { return Ok(()) };
        let request = request?;
        let request: LeaderRequest = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let reserve = |bytes| call.client.unread(bytes, None);
        observe(&client, &prefix_of(&request.name), reserve, &mut responses).await
    }
}

fn no_leader_key() -> Status {
    Status::new(Code::Unknown, "\"leader\" field must be provided")
}

/// Sends each value of each leader. `reserve` counts a message whose read has waited for the budget.
async fn observe<S: Service>(
    client: &InternalClient<S>,
    prefix: &Bytes,
    reserve: impl Fn(Bytes) -> Bytes,
    responses: &mut impl ResponseSink,
) -> Result<(), Status> {
    loop {
        let found = client.range(&by_creation(prefix, SortOrder::Ascend)).await?;
        let (header, kv) = match found.kvs.into_iter().next() {
            Some(kv) => (found.header, kv),
            None => first_put(client, prefix, found.header).await?,
        };
        let after = header.as_ref().map_or(0, |header| header.revision) + 1;
        let mut watching = client.watch(kv.key.clone(), Bytes::new(), after);
        let message = LeaderResponse { header, kv: Some(kv) }.encode_to_vec();
        responses.send(reserve(message.into())).await;
        'leads: loop {
            let response = watching.next().await?;
            for event in response.events {
                if is_delete(&event) {
                    break 'leads;
                }
                if let Some(kv) = event.kv {
                    responses.send(leader_message(response.header, kv)).await;
                }
            }
        }
    }
}

/// Encodes a response, which keeps the reservation of the watch response that `kv` is from.
fn leader_message(header: Header, kv: KeyValue) -> Bytes {
    let message = LeaderResponse { header, kv: Some(kv) };
    bytes_with_source(message.encode_to_vec(), message)
}

/// Waits for the first key below a prefix that had no keys at `header`'s revision.
async fn first_put<S: Service>(
    client: &InternalClient<S>,
    prefix: &Bytes,
    header: Header,
) -> Result<(Header, KeyValue), Status> {
    let from = header.map_or(0, |header| header.revision);
    let mut watching = client.watch(prefix.clone(), prefix_end(prefix), from);
    loop {
        let response = watching.next().await?;
        let put = response.events.into_iter().find(|event| !is_delete(event));
        if let Some(kv) = put.and_then(|event| event.kv) {
            // One response may contain several revisions, so the header gets the revision of this
            // key.
            let header = response.header;
            let header = header.map(|it| pb::ResponseHeader { revision: kv.mod_revision, ..it });
            return Ok((header, kv));
        }
    }
}

async fn proclaim<S: Service>(
    client: &InternalClient<S>,
    key: Bytes,
    revision: i64,
    lease: i64,
    value: Bytes,
) -> Result<Header, Status> {
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![created_at(key, revision)],
        success: vec![operation(Op::RequestPut(put))],
        failure: Vec::new(),
    };
    let reply = client.txn(&txn).await?;
    if !reply.succeeded {
        return Err(Status::new(Code::Unknown, "election: not leader"));
    }
    Ok(reply.header)
}

async fn resign<S: Service>(
    client: &InternalClient<S>,
    key: Bytes,
    revision: i64,
) -> Result<Header, Status> {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![created_at(key, revision)],
        success: vec![operation(Op::RequestDeleteRange(delete))],
        failure: Vec::new(),
    };
    Ok(client.txn(&txn).await?.header)
}

/// A candidate's key in the queue for leadership.
struct Candidate<S> {
    client: InternalClient<S>,
    prefix: Bytes,
    leader: LeaderKey,
    header: Header,
}

impl<S: Service> Candidate<S> {
    async fn enter(
        client: InternalClient<S>,
        request: CampaignRequest,
    ) -> Result<Candidate<S>, Status> {
        let CampaignRequest { name, lease, value } = request;
        let lease = client.lease(lease).await?;
        let prefix = prefix_of(&name);
        let key = key_of(&prefix, lease);
        let put =
            pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
        let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![created_at(key.clone(), 0)],
            success: vec![operation(Op::RequestPut(put))],
            failure: vec![operation(Op::RequestRange(own))],
        };
        let mut reply = client.txn(&txn).await?;
        let header = reply.header;
        let is_new = reply.succeeded;
        let mut rev = header.map_or(0, |header| header.revision);
        if !is_new {
            let own = first_of(&mut reply, 0);
            rev = own.as_ref().map_or(0, |kv| kv.create_revision);
            if own.is_none_or(|kv| kv.value != value)
                && let Err(status) = proclaim(&client, key.clone(), rev, lease, value).await
            {
                // A candidate that cannot set its value gives up its key, as in etcd.
                let _ = resign(&client, key, rev).await;
                return Err(status);
            }
        }
        let leader = LeaderKey { name, key, rev, lease };
        Ok(Candidate { client, prefix, leader, header })
    }
}

impl<S: Service> QueueEntry for Candidate<S> {
    type Reply = CampaignResponse;

    async fn wait_until_first(&mut self) -> Result<CampaignResponse, Status> {
        self.client.wait_for_deletes(&self.prefix, self.leader.rev - 1).await?;
        Ok(CampaignResponse { header: self.header, leader: Some(self.leader.clone()) })
    }

    async fn give_up(&mut self, caller: CallerState) {
        // After an error, the key stays. The caller may return with its lease and continue at the
        // same position (etcd).
        if caller == CallerState::Disconnected
            && let Err(status) =
                resign(&self.client.urgent(), self.leader.key.clone(), self.leader.rev).await
        {
            tracing::warn!(error = %status, "failed to withdraw an election candidate");
        }
    }
}
