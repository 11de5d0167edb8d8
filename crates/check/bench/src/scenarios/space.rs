//! Benchmark of disk space: the bytes that a compaction writes, the time until deleted space is
//! free on the disk, and the latency of clients during a defragmentation.
//!
//! Puts and reads are probed in an open loop, 1,000 per second each.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use tokio::time::Instant;

use crate::measure::figures::{Figures, ReadAndPutProbes, Turns, during, seconds};
use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError};
use crate::measure::loads::{key, revision};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::servers::{Recipe, Server, remove, version};
use crate::measure::stats::turns;
use crate::scenarios::compare::Pair;

/// One key in this many is kept.
const KEPT_ONE_IN: u64 = 10;
/// Ranges deleted in one transaction.
const DELETES: usize = 100;
/// Duration of the observation after the deletion.
const OBSERVATION_TIME: Duration = Duration::from_secs(60);
/// Duration of the probes before the first measurement.
const BASELINE_TIME: Duration = Duration::from_secs(20);
/// Interval at which the file's size is read.
const FILE_SIZE_INTERVAL: Duration = Duration::from_millis(250);
/// Ratio of file size to space in use below which the file counts as small.
const COMPACT_RATIO_MAX: f64 = 1.25;

/// Runs both servers in turns and prints the table.
pub(crate) async fn space(pair: &Pair) -> anyhow::Result<()> {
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
        "{} keys of {} B, nine of ten deleted and compacted; puts and reads beside it, 1,000 a \
         second each, open loop. Medians of {} turns.\n",
        pair.keys, pair.value_bytes, pair.rounds
    ));
    all.print();
    Ok(())
}

async fn one_turn(recipe: &Recipe<'_>, pair: &Pair) -> anyhow::Result<Figures> {
    remove(&recipe.data_dir)?;
    let (mut server, _) = Server::start(recipe).await?;
    let mut figures = Figures::default();
    let shown = measure(&server, recipe, pair, &mut figures).await;
    server.check()?;
    shown.with_context(|| recipe.name.to_string())?;
    server.kill();
    remove(&recipe.data_dir)?;
    Ok(figures)
}

async fn measure(
    server: &Server,
    recipe: &Recipe<'_>,
    pair: &Pair,
    figures: &mut Figures,
) -> Result<(), GrpcError> {
    let file = recipe.data_dir.join("member/snap/db");
    let connection = Connection::open(&server.endpoint).await?;
    delete_most(&server.endpoint, &connection, pair).await?;
    let probes = ReadAndPutProbes::start(&server.endpoint).await?;
    let quiet = during(tokio::time::sleep(BASELINE_TIME)).await.1;
    figures.add(10, "file before, MB", bytes_of(&file) / MB);
    let before = process::read(server.pid()).written;
    let (compacted, compaction) = during(compact(&server.endpoint, &connection)).await;
    compacted?;
    let after = process::read(server.pid()).written;
    figures.add(20, "compaction, s", seconds(compaction));
    figures.add(21, "written while compacting, MB", (after - before) as f64 / MB);
    let (small, shrinking) = during(observe_file(&connection, &file, compaction.1)).await;
    figures.add(30, "file is at most 1.25 of what is in use after, s", small?);
    let status = status(&connection).await?;
    let written = process::read(server.pid()).written - after;
    figures.add(31, "file after 60 s, MB", bytes_of(&file) / MB);
    figures.add(32, "in use after 60 s, MB", status.db_size_in_use as f64 / MB);
    figures.add(33, "written in these 60 s, MB", written as f64 / MB);
    let seen = probes.stop().await?;
    for (position, name, span) in
        [(40, "before", quiet), (50, "compacting", compaction), (60, "60 s after", shrinking)]
    {
        figures.add_latencies(position, name, &seen, span);
    }
    delete_most(&server.endpoint, &connection, pair).await?;
    compact(&server.endpoint, &connection).await?;
    let probes = ReadAndPutProbes::start(&server.endpoint).await?;
    let quiet = during(tokio::time::sleep(Duration::from_millis(500))).await.1;
    figures.add(70, "file before defragmenting, MB", bytes_of(&file) / MB);
    let (answer, span) = during(defragment(&connection)).await;
    answer?;
    figures.add(71, "defragmenting, s", seconds(span));
    figures.add(72, "file after defragmenting, MB", bytes_of(&file) / MB);
    figures.add_latencies(80, "defragmenting", &probes.stop().await?, (quiet.1, span.1));
    Ok(())
}

/// Puts every key and deletes nine of ten.
async fn delete_most(endpoint: &Endpoint, to: &Connection, pair: &Pair) -> Result<(), GrpcError> {
    let keys = pair.keys;
    let value_bytes = pair.value_bytes;
    fill(endpoint, Fill { keys, among: None, value_bytes, batch: 20, clients: 8, connections: 4 })
        .await?;
    let starts: Vec<u64> = (0..keys).step_by(KEPT_ONE_IN as usize).collect();
    for starts in starts.chunks(DELETES) {
        let range = |first: &u64| pb::DeleteRangeRequest {
            key: key(first + 1),
            range_end: key(first + KEPT_ONE_IN),
            ..Default::default()
        };
        let delete = |first| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestDeleteRange(range(first))),
        };
        let success = starts.iter().map(delete).collect();
        let request = pb::TxnRequest { success, ..Default::default() };
        let _: pb::TxnResponse = to.unary("/etcdserverpb.KV/Txn", &request).await?;
    }
    Ok(())
}

/// Compacts at the newest revision, and waits until the rows are removed.
pub(crate) async fn compact(endpoint: &Endpoint, to: &Connection) -> Result<(), GrpcError> {
    let revision = revision(endpoint).await?;
    let request = pb::CompactionRequest { revision, physical: true };
    to.unary::<_, pb::CompactionResponse>("/etcdserverpb.KV/Compact", &request).await.map(drop)
}

/// Defragments the server's file.
pub(crate) async fn defragment(to: &Connection) -> Result<(), GrpcError> {
    let path = "/etcdserverpb.Maintenance/Defragment";
    to.unary::<_, pb::DefragmentResponse>(path, &pb::DefragmentRequest {}).await.map(drop)
}

async fn status(to: &Connection) -> Result<pb::StatusResponse, GrpcError> {
    to.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await
}

/// Observes the file for a fixed time. Returns the seconds from `begun` until it was small, or
/// infinity.
async fn observe_file(to: &Connection, file: &Path, begun: Instant) -> Result<f64, GrpcError> {
    let mut small = f64::INFINITY;
    while begun.elapsed() < OBSERVATION_TIME {
        tokio::time::sleep(FILE_SIZE_INTERVAL).await;
        if small.is_infinite()
            && bytes_of(file) <= COMPACT_RATIO_MAX * status(to).await?.db_size_in_use as f64
        {
            small = begun.elapsed().as_secs_f64();
        }
    }
    Ok(small)
}

pub(crate) fn bytes_of(file: &Path) -> f64 {
    std::fs::metadata(file).map_or(0.0, |found| found.len() as f64)
}
