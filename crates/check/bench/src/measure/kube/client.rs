//! Generates the requests of the Kubernetes workload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request::{RequestDeleteRange, RequestPut};

use super::objects::{KubeObjects, KubeResource};
use crate::measure::grpc_client::{Connection, GrpcError, encode_message};
use crate::measure::loads::{
    LoadKind, RANGE_PATH, RequestGenerator, TXN_PATH, mod_revision_after_txn, txn_if_unchanged,
};
use crate::measure::rng::LoadRng;

/// Number of pods in one page of a list request.
const PODS_PER_PAGE: i64 = 500;
/// Size of a newly created pod.
const NEW_POD_BYTES: usize = 2_500;
/// Step through the 100 slots of the request mix. Being coprime to 100, it reaches every slot.
const REQUEST_MIX_STRIDE: u64 = 37;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KubeAction {
    Update(KubeResource),
    GetPod,
    ListPods,
    CreateEvent,
    CreateOrDeletePod,
}

impl KubeAction {
    fn resource(self) -> KubeResource {
        match self {
            KubeAction::Update(resource) => resource,
            KubeAction::CreateEvent => KubeResource::Events,
            KubeAction::GetPod | KubeAction::ListPods | KubeAction::CreateOrDeletePod => {
                KubeResource::Pods
            }
        }
    }
}

/// Returns the action for a request. Any 100 consecutive requests contain each action in its exact
/// proportion, because a random number of expensive list requests would dominate the noise.
fn action_for_request(request_number: u64) -> KubeAction {
    match request_number * REQUEST_MIX_STRIDE % 100 {
        0..45 => KubeAction::Update(KubeResource::Leases),
        45..65 => KubeAction::Update(KubeResource::Pods),
        65..70 => KubeAction::Update(KubeResource::Nodes),
        70..83 => KubeAction::GetPod,
        83 => KubeAction::ListPods,
        84..94 => KubeAction::CreateEvent,
        _ => KubeAction::CreateOrDeletePod,
    }
}

/// A client that sends the same kinds of requests as kube-apiserver.
pub(crate) struct KubeClient {
    connection: Connection,
    /// The sequence of actions that all clients together repeat.
    actions: Vec<KubeAction>,
    objects: Arc<KubeObjects>,
    rng: LoadRng,
    client_index: u64,
    client_count: u64,
    /// Mod revisions of the objects that this client has updated.
    mod_revisions: BTreeMap<(KubeResource, u64), i64>,
    /// Key and mod revision of the pod that this client deletes next.
    pod_to_delete: Option<(Bytes, i64)>,
}

impl RequestGenerator for KubeClient {
    async fn send_request(&mut self) -> Result<(), GrpcError> {
        let request_number = self.objects.requests.fetch_add(1, Ordering::Relaxed);
        match self.actions[request_number as usize % self.actions.len()] {
            KubeAction::Update(resource) => self.update_object(resource).await,
            KubeAction::GetPod => self.read_pods(Bytes::new(), 0).await,
            KubeAction::ListPods => {
                self.read_pods(KubeResource::Pods.prefix_end(), PODS_PER_PAGE).await
            }
            KubeAction::CreateEvent => {
                let value_bytes = KubeResource::Events.value_bytes();
                self.create_object(KubeResource::Events, value_bytes, self.objects.event_lease_id)
                    .await?;
                Ok(())
            }
            KubeAction::CreateOrDeletePod => self.create_or_delete_pod().await,
        }
    }
}

impl KubeClient {
    /// Creates one of `client_count` clients. `client_index` seeds its random numbers.
    pub(crate) fn new(
        connection: Connection,
        kind: LoadKind,
        objects: Arc<KubeObjects>,
        client_index: u64,
        client_count: u64,
    ) -> Self {
        let mut actions: Vec<_> = (0..100).map(action_for_request).collect();
        if kind == LoadKind::Pods {
            actions.retain(|action| action.resource() == KubeResource::Pods);
        }

        let rng = LoadRng::new(client_index + 1);
        KubeClient {
            connection,
            actions,
            objects,
            rng,
            client_index,
            client_count,
            mod_revisions: BTreeMap::new(),
            pod_to_delete: None,
        }
    }

    /// Updates a random object, retrying on conflict. If its mod revision is not known yet, the
    /// first transaction fails its comparison and only reads the object.
    async fn update_object(&mut self, resource: KubeResource) -> Result<(), GrpcError> {
        // Each client updates its own objects, unless there are more clients than objects. With
        // shared objects, a slower server would be penalized with more conflicts.
        let object_count = self.objects.initial_count(resource);
        let first_index = self.client_index % object_count;
        let owned_count = (object_count - first_index).div_ceil(self.client_count);
        let object_index = first_index + self.client_count * self.rng.below(owned_count);

        let key = resource.key(object_index);
        let value = self.objects.random_value(&mut self.rng, resource.value_bytes());
        let put = RequestPut(pb::PutRequest { key: key.clone(), value, ..Default::default() });

        loop {
            let expected_revision =
                self.mod_revisions.get(&(resource, object_index)).copied().unwrap_or(0);
            let request = txn_if_unchanged(key.clone(), expected_revision, put.clone());
            let response = self.send_txn(resource, request).await?;
            let revision = mod_revision_after_txn(&response);
            if revision <= expected_revision {
                return Err(GrpcError::Malformed(format!(
                    "{key:?} has no revision above {expected_revision}"
                )));
            }

            self.mod_revisions.insert((resource, object_index), revision);
            if response.succeeded {
                return Ok(());
            }
        }
    }

    async fn read_pods(&mut self, range_end: Bytes, limit: i64) -> Result<(), GrpcError> {
        let key =
            KubeResource::Pods.key(self.rng.below(self.objects.initial_count(KubeResource::Pods)));
        let request = pb::RangeRequest { key, range_end, limit, ..Default::default() };
        let response = self.connection.unary_bytes(RANGE_PATH, encode_message(&request)).await?;
        if response.len() < KubeResource::Pods.value_bytes() {
            return Err(GrpcError::Malformed(format!("{:?} is missing", request.key)));
        }
        Ok(())
    }

    async fn create_or_delete_pod(&mut self) -> Result<(), GrpcError> {
        let Some((key, mod_revision)) = self.pod_to_delete.take() else {
            self.pod_to_delete =
                Some(self.create_object(KubeResource::Pods, NEW_POD_BYTES, 0).await?);
            return Ok(());
        };

        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let request = txn_if_unchanged(key, mod_revision, RequestDeleteRange(delete));
        let response = self.send_txn(KubeResource::Pods, request).await?;
        require_success(&response)?;
        Ok(())
    }

    /// Creates an object, and returns its key and mod revision.
    async fn create_object(
        &mut self,
        resource: KubeResource,
        value_bytes: usize,
        lease: i64,
    ) -> Result<(Bytes, i64), GrpcError> {
        let key = self.objects.new_key(resource);
        let value = self.objects.random_value(&mut self.rng, value_bytes);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let mut request = txn_if_unchanged(key.clone(), 0, RequestPut(put));
        request.failure.clear();

        let response = self.send_txn(resource, request).await?;
        Ok((key, require_success(&response)?))
    }

    /// Sends a transaction, and counts it as a change or a conflict.
    async fn send_txn(
        &self,
        resource: KubeResource,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, GrpcError> {
        let response: pb::TxnResponse = self.connection.unary(TXN_PATH, &request).await?;
        let counter = if response.succeeded {
            &self.objects.changes[resource as usize]
        } else {
            &self.objects.conflicts
        };
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(response)
    }
}

/// Returns the revision that a transaction wrote, or an error if its comparison failed.
fn require_success(response: &pb::TxnResponse) -> Result<i64, GrpcError> {
    if !response.succeeded {
        return Err(GrpcError::Malformed("conflict on a key that only one client writes".into()));
    }
    Ok(mod_revision_after_txn(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_mix_has_exact_proportions_in_any_100_consecutive_requests() {
        for start in [0, 1, 4_711] {
            let count_action = |expected| {
                (start..start + 100)
                    .filter(|number| action_for_request(*number) == expected)
                    .count()
            };
            let updates = [KubeResource::Leases, KubeResource::Pods, KubeResource::Nodes]
                .map(KubeAction::Update);
            assert_eq!(updates.map(count_action), [45, 20, 5]);
            let other_actions = [
                KubeAction::GetPod,
                KubeAction::ListPods,
                KubeAction::CreateEvent,
                KubeAction::CreateOrDeletePod,
            ];
            assert_eq!(other_actions.map(count_action), [13, 1, 10, 6]);
        }
    }
}
