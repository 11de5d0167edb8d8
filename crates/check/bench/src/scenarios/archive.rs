//! Benchmark of the archive: what it costs, what a loss of all members loses, and its replay.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use mainstay_proto::etcdserverpb as pb;

use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::Connection;
use crate::measure::loads::{key, revision};
use crate::measure::process::MB;
use crate::measure::report::{Line, print_line};
use crate::measure::rows::Row;
use crate::measure::servers::{Server, remove};
use crate::measure::stats::{Side, median};
use crate::scenarios::cluster::Cluster;
use crate::scenarios::compare::{Pair, compare};

/// Keys of the replay, and the bytes of each value. They stay below the size that asks for a base.
const REPLAYED: (u64, usize) = (200_000, 1024);
/// Time between two puts before a kill.
const PUT_INTERVAL: Duration = Duration::from_millis(1);
/// Time in which the archive has to get a revision.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the pair with an archive in a directory on our side.
pub(crate) fn with_archive(mut pair: Pair) -> anyhow::Result<Pair> {
    pair.directory = std::path::absolute(&pair.directory)?;
    pair.flags[0].push(format!("--archive-url=file://{}/archive", pair.directory.display()));
    Ok(pair)
}

/// Prints the figures of loss and replay, and returns the rows with and without the archive.
pub(crate) async fn archive(pair: &Pair, rows: &[Row], kills: u32) -> anyhow::Result<Vec<Line>> {
    let store = pair.directory.join("archive");
    remove(&store)?;
    let lines = compare(pair, rows, false).await?;
    let mut ages = Vec::new();
    for kill in 0..kills {
        remove(&store)?;
        // The kills fall on all parts of the interval between two objects.
        let time = Duration::from_secs(3) + Duration::from_secs(1) * kill / kills;
        ages.push(oldest_lost(pair, &store, time).await?.as_secs_f64());
    }
    remove(&store)?;
    let speed = replay(pair, &store).await?;
    remove(&store)?;
    print_line("\n| figure | |\n| --- | --- |");
    let lost = format!("oldest missing write after {kills} kills of three members, s");
    print_line(&format!("| {lost}: median | {:.2} |", median(ages.iter().copied())));
    print_line(&format!("| {lost}: highest | {:.2} |", ages.iter().copied().fold(0.0, f64::max)));
    print_line(&format!(
        "| export of {} puts of {} B, MB per second | {speed:.0} |",
        REPLAYED.0, REPLAYED.1
    ));
    Ok(lines)
}

fn etcdutl(pair: &Pair, command: &str, store: &Path, more: &[&str]) -> anyhow::Result<Vec<u8>> {
    let mut etcdutl = Command::new(pair.ours.with_file_name("etcdutl"));
    let told =
        etcdutl.args(["archive", command]).arg(store).args(more).output().context("etcdutl")?;
    ensure!(told.status.success(), "{}", String::from_utf8_lossy(&told.stderr));
    Ok(told.stdout)
}

/// Returns the last revision that the archive can restore.
fn archived(pair: &Pair, store: &Path) -> anyhow::Result<i64> {
    let all: serde_json::Value =
        serde_json::from_slice(&etcdutl(pair, "status", store, &["-w=json"])?)?;
    ensure!(
        all[0]["bases"].as_u64() > Some(0) && all[1].is_null(),
        "no base, or two timelines: {all}"
    );
    all[0]["lastRevision"].as_i64().context("no revision")
}

async fn until_archived(pair: &Pair, store: &Path, revision: i64) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !archived(pair, store).is_ok_and(|last| last >= revision) {
        ensure!(begun.elapsed() < ARCHIVE_TIMEOUT, "revision {revision} is not archived");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Writes for some time, and kills all members. Returns the age of the oldest acknowledged write
/// that the archive lacks.
async fn oldest_lost(pair: &Pair, store: &Path, time: Duration) -> anyhow::Result<Duration> {
    let cluster = Cluster::start(pair, Side::Ours, None, None).await?;
    until_archived(pair, store, 1).await?;
    let connection = Connection::open(&cluster.members[0].server.endpoint).await?;
    let begun = Instant::now();
    let mut acknowledged = Vec::new();
    let mut ticks = tokio::time::interval(PUT_INTERVAL);
    while begun.elapsed() < time {
        ticks.tick().await;
        let put = pb::PutRequest { key: key(0), value: "v".into(), ..Default::default() };
        let response: pb::PutResponse = connection.unary("/etcdserverpb.KV/Put", &put).await?;
        acknowledged.push((response.header.context("no header")?.revision, Instant::now()));
    }
    let killed = Instant::now();
    drop(cluster);
    let last = archived(pair, store)?;
    let oldest = acknowledged.into_iter().find(|(revision, _)| *revision > last);
    Ok(oldest.map_or(Duration::ZERO, |(_, at)| killed - at))
}

/// Returns the megabytes of keys and values that an export replays in a second.
async fn replay(pair: &Pair, store: &Path) -> anyhow::Result<f64> {
    let recipe = pair.recipe(Side::Ours, None);
    let (keys, value_bytes) = REPLAYED;
    remove(&recipe.data_dir)?;
    let (server, _) = Server::start(&recipe).await?;
    until_archived(pair, store, 1).await?;
    let plan =
        Fill { keys, among: Some(keys / 10), value_bytes, batch: 1, clients: 256, connections: 16 };
    fill(&server.endpoint, plan).await?;
    until_archived(pair, store, revision(&server.endpoint).await?).await?;
    server.kill();
    let file = recipe.data_dir.join("export.db");
    let begun = Instant::now();
    etcdutl(pair, "export", store, &["--latest", &file.display().to_string()])?;
    let bytes = keys as f64 * (key(0).len() + value_bytes) as f64;
    let speed = bytes / MB / begun.elapsed().as_secs_f64();
    remove(&recipe.data_dir).map(|()| speed)
}
