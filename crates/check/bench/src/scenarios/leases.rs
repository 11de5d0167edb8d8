//! Benchmark of very many leases, each with a key, that all expire in one second. Measures
//! granting, memory, and the latency of other clients while the leases are listed and expire.

use std::time::Duration;

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::measure::figures::{Figures, ReadAndPutProbes, Turns, during, seconds};
use crate::measure::grpc_client::{Connection, GrpcError};
use crate::measure::loads::key;
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::servers::{Recipe, Server, remove, version};
use crate::measure::stats::turns;
use crate::scenarios::compare::Pair;

/// Number of concurrent clients that grant leases, on one connection.
const CLIENTS: u64 = 1_000;
/// Keys per transaction, and concurrent transactions.
const PUTS: usize = 100;
const TXNS: usize = 100;
/// Minimum number of leases per second that are granted and get their key. A slower run would see
/// leases expire before all exist.
const LEASES_PER_SECOND_MIN: u64 = 4_000;
/// Interval at which the remaining keys are counted.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// Duration of the probes before the first measurement.
const BASELINE_TIME: Duration = Duration::from_secs(5);

/// Runs both servers in turns and prints the table.
pub(crate) async fn leases(pair: &Pair) -> anyhow::Result<()> {
    let mut all = Turns::default();
    for (turn, side) in turns(pair.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        all.add_turn(side, one_turn(&pair.recipe(side, None), pair).await?);
    }
    print_line(&format!("\nours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(&format!(
        "{} leases with a key each, granted over one connection, all to run out in one second; \
         watched for {} s from then on; puts and reads beside it, 1,000 per second each, open loop. \
         Medians of {} turns.\n",
        pair.keys,
        pair.time.as_secs(),
        pair.rounds
    ));
    all.print();
    Ok(())
}

async fn one_turn(recipe: &Recipe<'_>, pair: &Pair) -> anyhow::Result<Figures> {
    remove(&recipe.data_dir)?;
    let (mut server, _) = Server::start(recipe).await?;
    let mut figures = Figures::default();
    let shown = measure(&server, pair, &mut figures).await;
    server.check()?;
    shown.with_context(|| recipe.name.to_string())?;
    server.kill();
    remove(&recipe.data_dir)?;
    Ok(figures)
}

async fn measure(server: &Server, pair: &Pair, figures: &mut Figures) -> Result<(), GrpcError> {
    let connection = Connection::open(&server.endpoint).await?;
    let memory = || process::read(server.pid()).rss_anon as f64 / MB;
    let empty = memory();
    let end = Instant::now() + Duration::from_secs(30 + pair.keys / LEASES_PER_SECOND_MIN);
    let (granted, granting) = during(grant(&connection, pair.keys, end)).await;
    granted?;
    figures.add(10, "leases granted per second", pair.keys as f64 / seconds(granting));
    figures.add(11, "memory for a lease, bytes", (memory() - empty) * MB / pair.keys as f64);
    attach(&connection, pair.keys).await?;
    figures.add(
        12,
        "memory for a lease with its key, bytes",
        (memory() - empty) * MB / pair.keys as f64,
    );
    if end < Instant::now() + 2 * BASELINE_TIME {
        return Err(GrpcError::Malformed("too slow: they run out before all are there".into()));
    }
    let probes = ReadAndPutProbes::start(&server.endpoint).await?;
    let quiet = during(tokio::time::sleep(BASELINE_TIME)).await.1;
    let (listed, listing) = during(list(&connection)).await;
    figures.add(20, "listed", listed? as f64);
    figures.add(21, "listing, s", seconds(listing));
    tokio::time::sleep_until(end).await;
    let (left, going) = during(watch(&connection, pair.time)).await;
    let gone = pair.keys - left?;
    figures.add(30, "gone per second", gone as f64 / seconds(going));
    figures.add(31, "memory at the end, MB", memory());
    let seen = probes.stop().await?;
    for (position, name, span) in
        [(40, "before", quiet), (50, "while listing", listing), (60, "while they go", going)]
    {
        figures.add_latencies(position, name, &seen, span);
    }
    Ok(())
}

/// Grants leases 1 to `leases`, each with the time that is left until `end`.
async fn grant(to: &Connection, leases: u64, end: Instant) -> Result<(), GrpcError> {
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let to = to.clone();
        clients.spawn(async move {
            for id in (1 + client..=leases).step_by(CLIENTS as usize) {
                let ttl = end.saturating_duration_since(Instant::now()).as_secs() as i64;
                let request = pb::LeaseGrantRequest { ttl: ttl.max(1), id: id as i64 };
                let path = "/etcdserverpb.Lease/LeaseGrant";
                let _: pb::LeaseGrantResponse = to.unary(path, &request).await?;
            }
            Ok(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

/// Attaches a key to each lease.
async fn attach(to: &Connection, leases: u64) -> Result<(), GrpcError> {
    let ids: Vec<u64> = (1..=leases).collect();
    for ids in ids.chunks(PUTS * TXNS) {
        let mut clients = JoinSet::new();
        for ids in ids.chunks(PUTS) {
            let put = |id: &u64| pb::PutRequest {
                key: key(*id),
                value: "v".into(),
                lease: *id as i64,
                ..Default::default()
            };
            let put = |id| pb::request_op::Request::RequestPut(put(id));
            let success = ids.iter().map(|id| pb::RequestOp { request: Some(put(id)) }).collect();
            let to = to.clone();
            let txn = pb::TxnRequest { success, ..Default::default() };
            clients.spawn(async move {
                to.unary::<_, pb::TxnResponse>("/etcdserverpb.KV/Txn", &txn).await.map(drop)
            });
        }
        clients.join_all().await.into_iter().collect::<Result<(), GrpcError>>()?;
    }
    Ok(())
}

/// Returns the number of listed leases.
async fn list(to: &Connection) -> Result<usize, GrpcError> {
    let request = pb::LeaseLeasesRequest {};
    let path = "/etcdserverpb.Lease/LeaseLeases";
    let listed: pb::LeaseLeasesResponse = to.unary(path, &request).await?;
    Ok(listed.leases.len())
}

/// Waits until all keys are gone or `time` has passed, and returns the number of remaining keys.
async fn watch(to: &Connection, time: Duration) -> Result<u64, GrpcError> {
    let begun = Instant::now();
    loop {
        let request = pb::RangeRequest {
            key: key(1),
            range_end: key(u64::MAX),
            count_only: true,
            ..Default::default()
        };
        let left: pb::RangeResponse = to.unary("/etcdserverpb.KV/Range", &request).await?;
        if left.count == 0 || begun.elapsed() >= time {
            return Ok(left.count as u64);
        }
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}
