//! Clients that write, keep leases alive and watch during a fault, and count what goes wrong.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, encode_message};

/// Interval between puts to each member. A put does not wait for the previous one to complete.
pub(super) const PUT_INTERVAL: Duration = Duration::from_millis(50);
/// The client-side put timeout, which exceeds the members' own request timeout.
const PUT_TIMEOUT: Duration = Duration::from_secs(8);
/// Values are large enough that the database needs new disk blocks every second.
const VALUE_BYTES: usize = 8 << 10;
const LEASE_COUNT: i64 = 30;
const LEASE_TTL: Duration = Duration::from_secs(5);
/// How long a lease or status call may take before the client tries the next member.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The impact of a fault, as observed by clients.
#[derive(Clone, Copy, Default)]
pub(super) struct FaultImpact {
    /// The longest period during which no member acknowledged a put.
    pub(super) longest_write_outage: Duration,
    /// Number of puts that failed or timed out.
    pub(super) failed_puts: u64,
    /// Number of elections, measured as the increase in the Raft term.
    pub(super) elections: u64,
    /// Number of leases that expired despite keepalives. If no member responds, all leases count.
    pub(super) expired_leases: u64,
    /// Number of watch streams that were closed, out of one stream per member.
    pub(super) closed_watches: u64,
}

/// The running clients of one cluster.
pub(super) struct FaultClients {
    endpoints: Vec<Endpoint>,
    started_at: Instant,
    initial_term: u64,
    stop_sender: watch::Sender<bool>,
    /// One task per member, which returns each put's acknowledgement time, or `None` if it failed.
    writers: JoinSet<Vec<Option<Instant>>>,
    watches: JoinSet<()>,
    renewals: JoinSet<()>,
}

impl FaultClients {
    pub(super) async fn start(endpoints: Vec<Endpoint>) -> anyhow::Result<FaultClients> {
        let mut writers = JoinSet::new();
        let mut watches = JoinSet::new();
        let mut renewals = JoinSet::new();
        let stop_sender = watch::Sender::new(false);

        for id in 1..=LEASE_COUNT {
            let grant = pb::LeaseGrantRequest { id, ttl: LEASE_TTL.as_secs() as i64 };
            let _: pb::LeaseGrantResponse =
                call_on_new_connection(&endpoints[0], "Lease/LeaseGrant", &grant).await?;
            renewals.spawn(keep_lease_alive(endpoints.clone(), id));
        }

        for endpoint in &endpoints {
            let connection = Connection::open(endpoint).await?.requiring_leader();
            let mut stream = connection.open_stream("/etcdserverpb.Watch/Watch").await?;
            let create_request =
                pb::WatchCreateRequest { key: "quiet".into(), ..Default::default() };
            let request_union =
                Some(pb::watch_request::RequestUnion::CreateRequest(create_request));
            stream.send(encode_message(&pb::WatchRequest { request_union }), false)?;
            stream.next().await?.context("the watch was not created")?;
            watches.spawn(async move { while let Ok(Some(_)) = stream.next().await {} });
            writers.spawn(run_writer(endpoint.clone(), stop_sender.subscribe()));
        }

        let initial_term = fetch_highest_raft_term(&endpoints).await;
        Ok(FaultClients {
            endpoints,
            started_at: Instant::now(),
            initial_term,
            stop_sender,
            writers,
            watches,
            renewals,
        })
    }

    /// Stops the clients and returns the impact that they observed.
    pub(super) async fn stop(mut self) -> anyhow::Result<FaultImpact> {
        self.stop_sender.send_replace(true);
        let stopped_at = Instant::now();
        let put_outcomes: Vec<_> = self.writers.join_all().await.into_iter().flatten().collect();
        // Include the start and the end of the run, so that an outage at either edge counts.
        let mut ack_times: Vec<_> =
            put_outcomes.iter().flatten().copied().chain([self.started_at, stopped_at]).collect();
        ack_times.sort_unstable();
        let longest_write_outage =
            ack_times.windows(2).map(|acks| acks[1] - acks[0]).max().unwrap_or_default();

        let mut live_lease_count = 0;
        for endpoint in &self.endpoints {
            let list_call =
                call_on_new_connection(endpoint, "Lease/LeaseLeases", &pb::LeaseLeasesRequest {});
            if let Ok(Ok(pb::LeaseLeasesResponse { leases, .. })) =
                timeout(CALL_TIMEOUT, list_call).await
            {
                live_lease_count = leases.len() as u64;
                break;
            }
        }
        self.renewals.abort_all();

        Ok(FaultImpact {
            longest_write_outage,
            failed_puts: put_outcomes.iter().filter(|put| put.is_none()).count() as u64,
            elections: fetch_highest_raft_term(&self.endpoints)
                .await
                .saturating_sub(self.initial_term),
            expired_leases: LEASE_COUNT as u64 - live_lease_count,
            closed_watches: std::iter::from_fn(|| self.watches.try_join_next()).count() as u64,
        })
    }
}

/// Makes a call on a new connection, because the member may have closed an earlier one.
async fn call_on_new_connection<Resp: Message + Default>(
    endpoint: &Endpoint,
    method: &str,
    request: &impl Message,
) -> Result<Resp, GrpcError> {
    Connection::open(endpoint).await?.unary(&format!("/etcdserverpb.{method}"), request).await
}

async fn run_writer(
    endpoint: Endpoint,
    stop_receiver: watch::Receiver<bool>,
) -> Vec<Option<Instant>> {
    let mut puts = JoinSet::new();
    let mut ticker = interval(PUT_INTERVAL);
    while !*stop_receiver.borrow() {
        ticker.tick().await;
        let endpoint = endpoint.clone();
        puts.spawn(async move {
            let value = vec![0; VALUE_BYTES].into();
            let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
            let result =
                timeout(PUT_TIMEOUT, call_on_new_connection(&endpoint, "KV/Put", &put)).await;
            matches!(result, Ok(Ok(pb::PutResponse { .. }))).then(Instant::now)
        });
    }
    puts.join_all().await
}

/// Renews a lease every third of its TTL, switching to the next member after a failure.
async fn keep_lease_alive(endpoints: Vec<Endpoint>, id: i64) {
    let request = pb::LeaseKeepAliveRequest { id };
    for endpoint in endpoints.iter().cycle().skip(id as usize) {
        let renew_lease = || {
            call_on_new_connection::<pb::LeaseKeepAliveResponse>(
                endpoint,
                "Lease/LeaseKeepAlive",
                &request,
            )
        };
        while let Ok(Ok(_)) = timeout(CALL_TIMEOUT, renew_lease()).await {
            sleep(LEASE_TTL / 3).await;
        }
        sleep(PUT_INTERVAL).await;
    }
}

async fn fetch_highest_raft_term(endpoints: &[Endpoint]) -> u64 {
    let mut max_term = 0;
    for endpoint in endpoints {
        let status_call =
            call_on_new_connection(endpoint, "Maintenance/Status", &pb::StatusRequest {});
        if let Ok(Ok(pb::StatusResponse { raft_term, .. })) =
            timeout(CALL_TIMEOUT, status_call).await
        {
            max_term = max_term.max(raft_term);
        }
    }
    max_term
}
