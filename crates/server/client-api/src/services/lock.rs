//! The Lock service (`v3lockpb`). Each caller has a key below `NAME/`, and the oldest key holds the
//! lock.

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use pb::range_request::SortOrder;
use pb::request_op::Request as Op;

use super::Services;
use super::codec::{decode, encode};
use super::internal_client::{
    InternalClient, by_creation, created_at, first_of, key_of, operation, prefix_of,
};
use super::wait_queue::{CallerState, QueueEntry, wait_in_queue};
use crate::api::Call;
use crate::grpc::Service;
use crate::member::MemberApi;

impl<M: MemberApi> Services<M> {
    pub(super) async fn lock(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: LockRequest = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let lease = request.lease;
        let enter = LockEntry::enter(client, request);
        encode(out, &wait_in_queue(lease, enter, self.until_shutdown()).await?)
    }

    pub(super) async fn unlock(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: UnlockRequest = decode(request)?;
        let reply = InternalClient::new(self.clone(), call).delete(request.key).await?;
        encode(out, &UnlockResponse { header: reply.header })
    }
}

/// A caller's key in the queue for a lock.
struct LockEntry<S> {
    client: InternalClient<S>,
    prefix: Bytes,
    key: Bytes,
    /// Revision at which the key was created.
    revision: i64,
    /// Header of the transaction, if the key was the first one at once.
    first: Option<Option<pb::ResponseHeader>>,
}

impl<S: Service> LockEntry<S> {
    async fn enter(
        client: InternalClient<S>,
        request: LockRequest,
    ) -> Result<LockEntry<S>, Status> {
        let lease = client.lease(request.lease).await?;
        let prefix = prefix_of(&request.name);
        let key = key_of(&prefix, lease);
        let put = pb::PutRequest { key: key.clone(), lease, ..Default::default() };
        let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let owner = || operation(Op::RequestRange(by_creation(&prefix, SortOrder::Ascend)));
        let txn = pb::TxnRequest {
            compare: vec![created_at(key.clone(), 0)],
            success: vec![operation(Op::RequestPut(put)), owner()],
            failure: vec![operation(Op::RequestRange(own)), owner()],
        };
        let mut reply = client.txn(&txn).await?;
        let revision = if reply.succeeded {
            reply.header.as_ref().map_or(0, |header| header.revision)
        } else {
            first_of(&mut reply, 0).map_or(0, |kv| kv.create_revision)
        };
        let owner = first_of(&mut reply, 1);
        let is_first = owner.is_none_or(|owner| owner.create_revision == revision);
        let first = is_first.then_some(reply.header);
        Ok(LockEntry { client, prefix, key, revision, first })
    }
}

impl<S: Service> QueueEntry for LockEntry<S> {
    type Reply = LockResponse;

    async fn wait_until_first(&mut self) -> Result<LockResponse, Status> {
        let header = match self.first.take() {
            Some(header) => header,
            None => {
                self.client.wait_for_deletes(&self.prefix, self.revision - 1).await?;
                let own = pb::RangeRequest { key: self.key.clone(), ..Default::default() };
                let own = self.client.range(&own).await?;
                if own.kvs.is_empty() {
                    return Err(Status::new(Code::Unknown, "mutex: session is expired"));
                }
                own.header
            }
        };
        Ok(LockResponse { header, key: self.key.clone() })
    }

    async fn give_up(&mut self, _: CallerState) {
        if let Err(status) = self.client.urgent().delete(self.key.clone()).await {
            // The key is deleted when its lease expires.
            tracing::warn!(error = %status, "failed to remove a waiter from a lock");
        }
    }
}
