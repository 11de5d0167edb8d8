//! Objects of the Kubernetes mix, and the counters that its clients share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;

use crate::measure::fill::{put_all, random_value};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError};
use crate::measure::loads::{GRANT, KUBE_PODS, PODS_PER_NODE, revision};
use crate::measure::rng::LoadRng;

/// Puts in one transaction of the fill.
const FILL_BATCH: usize = 64;
/// Transactions of the fill that are in flight.
const FILL_IN_FLIGHT: usize = 8;
/// Time that members get to recover from a fill of the full size.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Time to live of the lease that all events share, in seconds.
const EVENT_SECONDS: i64 = 3_600;
/// Length of the random bytes from which values are cut.
const NOISE_BYTES: usize = 64 << 10;

/// Kinds of objects. Each has its own prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Leases,
    Nodes,
    Pods,
    Events,
}

impl Resource {
    pub(super) const ALL: [Resource; 4] =
        [Resource::Leases, Resource::Nodes, Resource::Pods, Resource::Events];

    fn path(self) -> &'static str {
        match self {
            Resource::Leases => "/registry/leases",
            Resource::Nodes => "/registry/minions",
            Resource::Pods => "/registry/pods",
            Resource::Events => "/registry/events",
        }
    }

    pub(super) fn value_bytes(self) -> usize {
        match self {
            Resource::Leases => 320,
            Resource::Nodes => 8_000,
            Resource::Pods => 3_000,
            Resource::Events => 700,
        }
    }

    pub(super) fn key(self, number: u64) -> Bytes {
        format!("{}/bench/object-{number:012}", self.path()).into()
    }

    pub(super) fn prefix(self) -> Bytes {
        format!("{}/", self.path()).into()
    }

    pub(super) fn prefix_end(self) -> Bytes {
        format!("{}0", self.path()).into()
    }
}

/// Objects in a filled server.
#[derive(Default)]
pub(crate) struct Objects {
    pods: u64,
    noise: Bytes,
    /// Lease of the events.
    pub(super) lease: i64,
    /// Revision after the fill.
    pub(super) revision: i64,
    /// Keys that were made after the fill.
    new_keys: AtomicU64,
    /// Requests that have begun.
    pub(super) requests: AtomicU64,
    /// Transactions whose comparison failed.
    pub(super) conflicts: AtomicU64,
    /// Acknowledged changes of each resource.
    pub(super) changes: [AtomicU64; Resource::ALL.len()],
}

impl Objects {
    /// Fills a server with `pods` pods, their nodes, and the leases of these nodes.
    pub(crate) async fn fill(endpoint: &Endpoint, pods: u64) -> Result<Objects, GrpcError> {
        let mut rng = LoadRng::new(0);
        let noise = random_value(&mut rng, NOISE_BYTES);
        let objects = Objects { pods, noise, ..Default::default() };
        let mut puts = Vec::new();
        for resource in Resource::ALL {
            puts.extend((0..objects.count(resource)).map(|number| pb::PutRequest {
                key: resource.key(number),
                value: objects.value(&mut rng, resource.value_bytes()),
                ..Default::default()
            }));
        }
        let connection = Connection::open(endpoint).await?;
        let mut fillers = JoinSet::new();
        let share = puts.len().div_ceil(FILL_IN_FLIGHT).next_multiple_of(FILL_BATCH);
        for part in puts.chunks(share) {
            let connection = connection.clone();
            let part = part.to_vec();
            fillers.spawn(async move {
                for batch in part.chunks(FILL_BATCH) {
                    put_all(&connection, batch.to_vec()).await?;
                }
                Ok(())
            });
        }
        fillers.join_all().await.into_iter().collect::<Result<(), GrpcError>>()?;
        let grant = pb::LeaseGrantRequest { ttl: EVENT_SECONDS, ..Default::default() };
        let granted: pb::LeaseGrantResponse = connection.unary(GRANT, &grant).await?;
        Ok(Objects { lease: granted.id, revision: revision(endpoint).await?, ..objects })
    }

    /// Returns the minimum time between fill and measurement. A smaller fill needs less.
    pub(crate) fn settle_time(&self) -> Duration {
        SETTLE_TIME.mul_f64(self.pods.min(KUBE_PODS) as f64 / KUBE_PODS as f64)
    }

    /// Returns the transactions that were sent again, in per cent of all requests.
    pub(crate) fn repeated_percent(&self) -> f64 {
        let requests = self.requests.load(Ordering::Relaxed).max(1);
        self.conflicts.load(Ordering::Relaxed) as f64 * 100.0 / requests as f64
    }

    /// Returns the number of objects that the fill makes.
    pub(super) fn count(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Leases | Resource::Nodes => self.pods / PODS_PER_NODE,
            Resource::Pods => self.pods,
            Resource::Events => 0,
        }
    }

    /// Returns a key that neither this run nor an earlier one has used.
    pub(super) fn new_key(&self, resource: Resource) -> Bytes {
        let number = self.new_keys.fetch_add(1, Ordering::Relaxed);
        format!("{}/bench/new-{}-{number:09}", resource.path(), self.revision).into()
    }

    /// Returns random bytes without copying them.
    pub(super) fn value(&self, rng: &mut LoadRng, bytes: usize) -> Bytes {
        let from = rng.below((NOISE_BYTES - bytes) as u64) as usize;
        self.noise.slice(from..from + bytes)
    }
}
