//! Clients that write, keep leases alive and watch during a fault, and count what goes wrong.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, frame};

/// Time between two puts through each member. A put does not wait for the one before.
pub(super) const PUT_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than the members' own timeout.
const PUT_TIMEOUT: Duration = Duration::from_secs(8);
/// Large enough for the db to need new blocks every second.
const VALUE_BYTES: usize = 8 << 10;
const LEASES: i64 = 30;
const LEASE_TTL: Duration = Duration::from_secs(5);
/// Time after which a client asks the next member for a renewal or a status.
const PATIENCE: Duration = Duration::from_secs(1);

/// The harm of a fault.
#[derive(Clone, Copy, Default)]
pub(super) struct Harm {
    /// Longest time in which no member has acknowledged a put.
    pub(super) without_writes: Duration,
    /// Puts with an error or without a response.
    pub(super) failed: u64,
    /// Growth of raft's term.
    pub(super) elections: u64,
    /// Leases that are gone, although their clients kept them alive. All, if no member answers.
    pub(super) expired: u64,
    /// Watches that have ended, of one on each member.
    pub(super) ended_watches: u64,
}

/// The running clients of one cluster.
pub(super) struct Clients {
    endpoints: Vec<Endpoint>,
    began: Instant,
    first_term: u64,
    stop: watch::Sender<bool>,
    /// Each returns the time of the acknowledgement of each of its puts, if there was one.
    writers: JoinSet<Vec<Option<Instant>>>,
    watches: JoinSet<()>,
    renewals: JoinSet<()>,
}

impl Clients {
    pub(super) async fn start(endpoints: Vec<Endpoint>) -> anyhow::Result<Clients> {
        let mut writers = JoinSet::new();
        let mut watches = JoinSet::new();
        let mut renewals = JoinSet::new();
        let stop = watch::Sender::new(false);
        for id in 1..=LEASES {
            let grant = pb::LeaseGrantRequest { id, ttl: LEASE_TTL.as_secs() as i64 };
            let _: pb::LeaseGrantResponse = call(&endpoints[0], "Lease/LeaseGrant", &grant).await?;
            renewals.spawn(keep_alive(endpoints.clone(), id));
        }
        for endpoint in &endpoints {
            let connection = Connection::open(endpoint).await?.requiring_leader();
            let mut stream = connection.stream("/etcdserverpb.Watch/Watch").await?;
            let create = pb::WatchCreateRequest { key: "quiet".into(), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            stream.send(frame(&pb::WatchRequest { request_union }), false)?;
            stream.next().await?.context("the watch is created")?;
            watches.spawn(async move { while let Ok(Some(_)) = stream.next().await {} });
            writers.spawn(write(endpoint.clone(), stop.subscribe()));
        }
        let first_term = highest_term(&endpoints).await;
        Ok(Clients {
            endpoints,
            began: Instant::now(),
            first_term,
            stop,
            writers,
            watches,
            renewals,
        })
    }

    pub(super) async fn stop(mut self) -> anyhow::Result<Harm> {
        self.stop.send_replace(true);
        let ended = Instant::now();
        let puts: Vec<_> = self.writers.join_all().await.into_iter().flatten().collect();
        let mut times: Vec<_> = puts.iter().flatten().copied().chain([self.began, ended]).collect();
        times.sort_unstable();
        let mut alive = 0;
        for endpoint in &self.endpoints {
            let list = call(endpoint, "Lease/LeaseLeases", &pb::LeaseLeasesRequest {});
            if let Ok(Ok(pb::LeaseLeasesResponse { leases, .. })) = timeout(PATIENCE, list).await {
                alive = leases.len() as u64;
                break;
            }
        }
        self.renewals.abort_all();
        Ok(Harm {
            without_writes: times.windows(2).map(|two| two[1] - two[0]).max().unwrap_or_default(),
            failed: puts.iter().filter(|put| put.is_none()).count() as u64,
            elections: highest_term(&self.endpoints).await.saturating_sub(self.first_term),
            expired: LEASES as u64 - alive,
            ended_watches: std::iter::from_fn(|| self.watches.try_join_next()).count() as u64,
        })
    }
}

/// Makes a call on a new connection, because the member may have closed an earlier one.
async fn call<A: Message + Default>(
    to: &Endpoint,
    method: &str,
    request: &impl Message,
) -> Result<A, GrpcError> {
    Connection::open(to).await?.unary(&format!("/etcdserverpb.{method}"), request).await
}

async fn write(endpoint: Endpoint, stop: watch::Receiver<bool>) -> Vec<Option<Instant>> {
    let mut puts = JoinSet::new();
    let mut every = interval(PUT_INTERVAL);
    while !*stop.borrow() {
        every.tick().await;
        let endpoint = endpoint.clone();
        puts.spawn(async move {
            let value = vec![0; VALUE_BYTES].into();
            let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
            let answer = timeout(PUT_TIMEOUT, call(&endpoint, "KV/Put", &put)).await;
            matches!(answer, Ok(Ok(pb::PutResponse { .. }))).then(Instant::now)
        });
    }
    puts.join_all().await
}

/// Renews a lease after each third of its TTL, and changes to the next member after a failure.
async fn keep_alive(endpoints: Vec<Endpoint>, id: i64) {
    let request = pb::LeaseKeepAliveRequest { id };
    for endpoint in endpoints.iter().cycle().skip(id as usize) {
        let renew =
            || call::<pb::LeaseKeepAliveResponse>(endpoint, "Lease/LeaseKeepAlive", &request);
        while let Ok(Ok(_)) = timeout(PATIENCE, renew()).await {
            sleep(LEASE_TTL / 3).await;
        }
        sleep(PUT_INTERVAL).await;
    }
}

async fn highest_term(endpoints: &[Endpoint]) -> u64 {
    let mut highest = 0;
    for endpoint in endpoints {
        let status = call(endpoint, "Maintenance/Status", &pb::StatusRequest {});
        if let Ok(Ok(pb::StatusResponse { raft_term, .. })) = timeout(PATIENCE, status).await {
            highest = highest.max(raft_term);
        }
    }
    highest
}
