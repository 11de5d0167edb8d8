//! Requests of the Kubernetes mix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request::{RequestDeleteRange, RequestPut};

use super::objects::{Objects, Resource};
use crate::measure::grpc_client::{Connection, GrpcError, frame};
use crate::measure::loads::{RANGE, Requester, TXN, if_unchanged, mod_revision_after};
use crate::measure::rng::LoadRng;

/// Pods in a page.
const PAGE_PODS: i64 = 500;
/// Length of the value of a new pod.
const NEW_POD_BYTES: usize = 2_500;
/// Step through the hundred places of the mix. Each is visited, because 37 and 100 are coprime.
const STRIDE: u64 = 37;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Update(Resource),
    Get,
    Page,
    NewEvent,
    CreateOrDelete,
}

/// Returns the action of request `number`. Any hundred requests in a row have the exact shares,
/// because a random number of pages would be most of the noise.
fn action(number: u64) -> Action {
    match number * STRIDE % 100 {
        0..45 => Action::Update(Resource::Leases),
        45..65 => Action::Update(Resource::Pods),
        65..70 => Action::Update(Resource::Nodes),
        70..83 => Action::Get,
        83 => Action::Page,
        84..94 => Action::NewEvent,
        _ => Action::CreateOrDelete,
    }
}

/// Client of the Kubernetes mix.
pub(crate) struct KubeClient {
    connection: Connection,
    objects: Arc<Objects>,
    rng: LoadRng,
    number: u64,
    of: u64,
    /// Mod revisions of the objects that this client has updated.
    known: BTreeMap<(Resource, u64), i64>,
    /// Key and mod revision of the pod that this client deletes next.
    created: Option<(Bytes, i64)>,
}

impl Requester for KubeClient {
    async fn send_request(&mut self) -> Result<(), GrpcError> {
        match action(self.objects.requests.fetch_add(1, Ordering::Relaxed)) {
            Action::Update(resource) => self.update(resource).await,
            Action::Get => self.read_pods(Bytes::new(), 0).await,
            Action::Page => self.read_pods(Resource::Pods.prefix_end(), PAGE_PODS).await,
            Action::NewEvent => {
                let events = Resource::Events;
                self.create(events, events.value_bytes(), self.objects.lease).await.map(drop)
            }
            Action::CreateOrDelete => self.create_or_delete().await,
        }
    }
}

impl KubeClient {
    /// Returns client `number` of `of`.
    pub(crate) fn new(connection: Connection, objects: Arc<Objects>, number: u64, of: u64) -> Self {
        let rng = LoadRng::new(number + 1);
        KubeClient { connection, objects, rng, number, of, known: BTreeMap::new(), created: None }
    }

    /// Updates an object. Without its revision the first transaction only reads the object.
    async fn update(&mut self, resource: Resource) -> Result<(), GrpcError> {
        // Clients share objects only if there are too few, or a slow server would get more conflicts.
        let count = self.objects.count(resource);
        let first = self.number % count;
        let number = first + self.of * self.rng.below((count - first).div_ceil(self.of));
        let key = resource.key(number);
        let value = self.objects.value(&mut self.rng, resource.value_bytes());
        let put = RequestPut(pb::PutRequest { key: key.clone(), value, ..Default::default() });
        loop {
            let known = self.known.get(&(resource, number)).copied().unwrap_or(0);
            let answer = self.send(resource, if_unchanged(key.clone(), known, put.clone())).await?;
            let revision = mod_revision_after(&answer);
            if revision <= known {
                return Err(GrpcError::Malformed(format!("{key:?} has no revision above {known}")));
            }
            self.known.insert((resource, number), revision);
            if answer.succeeded {
                return Ok(());
            }
        }
    }

    async fn read_pods(&mut self, range_end: Bytes, limit: i64) -> Result<(), GrpcError> {
        let key = Resource::Pods.key(self.rng.below(self.objects.count(Resource::Pods)));
        let request = pb::RangeRequest { key, range_end, limit, ..Default::default() };
        let answer = self.connection.unary_bytes(RANGE, frame(&request)).await?;
        if answer.len() < Resource::Pods.value_bytes() {
            return Err(GrpcError::Malformed(format!("{:?} is missing", request.key)));
        }
        Ok(())
    }

    async fn create_or_delete(&mut self) -> Result<(), GrpcError> {
        let Some((key, known)) = self.created.take() else {
            self.created = Some(self.create(Resource::Pods, NEW_POD_BYTES, 0).await?);
            return Ok(());
        };
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let request = if_unchanged(key, known, RequestDeleteRange(delete));
        revision_of_success(&self.send(Resource::Pods, request).await?).map(drop)
    }

    /// Creates an object, and returns its key and mod revision.
    async fn create(
        &mut self,
        resource: Resource,
        bytes: usize,
        lease: i64,
    ) -> Result<(Bytes, i64), GrpcError> {
        let key = self.objects.new_key(resource);
        let value = self.objects.value(&mut self.rng, bytes);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let mut request = if_unchanged(key.clone(), 0, RequestPut(put));
        request.failure.clear();
        Ok((key, revision_of_success(&self.send(resource, request).await?)?))
    }

    /// Sends a transaction, and counts it as a change or a conflict.
    async fn send(
        &self,
        resource: Resource,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, GrpcError> {
        let answer: pb::TxnResponse = self.connection.unary(TXN, &request).await?;
        let counter = match answer.succeeded {
            true => &self.objects.changes[resource as usize],
            false => &self.objects.conflicts,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(answer)
    }
}

fn revision_of_success(answer: &pb::TxnResponse) -> Result<i64, GrpcError> {
    match answer.succeeded {
        true => Ok(mod_revision_after(answer)),
        false => Err(GrpcError::Malformed("a conflict on a key of a single client".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_hundred_requests_have_the_exact_shares() {
        for from in [0, 1, 4_711] {
            let share = |wanted| (from..from + 100).filter(|n| action(*n) == wanted).count();
            let updates = [Resource::Leases, Resource::Pods, Resource::Nodes].map(Action::Update);
            assert_eq!(updates.map(share), [45, 20, 5]);
            let others = [Action::Get, Action::Page, Action::NewEvent, Action::CreateOrDelete];
            assert_eq!(others.map(share), [13, 1, 10, 6]);
        }
    }
}
