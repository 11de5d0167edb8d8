//! The Lock service (`v3lockpb`). Each caller creates a key under `NAME/`, and the oldest key holds
//! the lock.

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use pb::range_request::SortOrder;
use pb::request_op::Request as Op;

use super::Services;
use super::codec::{decode, encode};
use super::internal_client::{
    InternalClient, compare_create_revision, queue_key, queue_prefix, range_by_create_revision,
    request_op, take_first_kv,
};
use super::wait_queue::{CallerState, QueueEntry, wait_in_queue};
use crate::api::RpcCall;
use crate::grpc::Service;

impl Services {
    pub(super) async fn lock(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: LockRequest = decode(request)?;
        let client = InternalClient::new(self.clone(), call);
        let lease = request.lease;
        let enqueue_future = LockEntry::enqueue(client, request);
        encode(out, &wait_in_queue(lease, enqueue_future, self.wait_for_shutdown()).await?)
    }

    pub(super) async fn unlock(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let UnlockRequest { key } = decode(request)?;
        let response = InternalClient::new(self.clone(), call).delete(key).await?;
        encode(out, &UnlockResponse { header: response.header })
    }
}

/// A caller's key in the queue for a lock.
struct LockEntry<S> {
    client: InternalClient<S>,
    prefix: Bytes,
    key: Bytes,
    /// Revision at which the key was created, which determines its position in the queue.
    create_revision: i64,
    /// The header of the transaction that created the key, if it acquired the lock immediately.
    acquired_header: Option<Option<pb::ResponseHeader>>,
}

impl<S: Service> LockEntry<S> {
    /// Creates the caller's key unless it exists, and checks whether it already holds the lock.
    async fn enqueue(
        client: InternalClient<S>,
        request: LockRequest,
    ) -> Result<LockEntry<S>, Status> {
        let LockRequest { name, lease } = request;
        let lease = client.ensure_lease(lease).await?;
        let prefix = queue_prefix(&name);
        let key = queue_key(&prefix, lease);

        let put = pb::PutRequest { key: key.clone(), lease, ..Default::default() };
        let own_key_request = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let read_owner_op =
            || request_op(Op::RequestRange(range_by_create_revision(&prefix, SortOrder::Ascend)));
        let txn = pb::TxnRequest {
            compare: vec![compare_create_revision(key.clone(), 0)],
            success: vec![request_op(Op::RequestPut(put)), read_owner_op()],
            failure: vec![request_op(Op::RequestRange(own_key_request)), read_owner_op()],
        };
        let mut response = client.txn(&txn).await?;

        let create_revision = if response.succeeded {
            response.header.as_ref().map_or(0, |header| header.revision)
        } else {
            take_first_kv(&mut response, 0).map_or(0, |kv| kv.create_revision)
        };
        let owner = take_first_kv(&mut response, 1);
        let is_owner = owner.is_none_or(|owner| owner.create_revision == create_revision);
        let acquired_header = is_owner.then_some(response.header);
        Ok(LockEntry { client, prefix, key, create_revision, acquired_header })
    }
}

impl<S: Service> QueueEntry for LockEntry<S> {
    type Response = LockResponse;

    async fn wait_until_first(&mut self) -> Result<LockResponse, Status> {
        let header = match self.acquired_header.take() {
            Some(header) => header,
            None => {
                self.client.wait_for_deletes(&self.prefix, self.create_revision - 1).await?;
                // The lease may have expired during the wait, which deletes the key.
                let own_key_request =
                    pb::RangeRequest { key: self.key.clone(), ..Default::default() };
                let response = self.client.range(&own_key_request).await?;
                if response.kvs.is_empty() {
                    return Err(Status::new(Code::Unknown, "mutex: session is expired"));
                }
                response.header
            }
        };
        Ok(LockResponse { header, key: self.key.clone() })
    }

    async fn withdraw(&mut self, _: CallerState) {
        if let Err(status) = self.client.without_audit_wait().delete(self.key.clone()).await {
            // There is no need to retry, because the key is deleted when its lease expires.
            tracing::warn!(error = %status, "failed to remove a waiter from a lock");
        }
    }
}
