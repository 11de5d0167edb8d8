//! Benchmark of what grows with the data or the age of a member: bytes on the disk, memory for
//! large lists, and the time and the memory of a start.

use std::time::Duration;

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;

use crate::measure::figures::{Figures, Turns, during, seconds};
use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, frame};
use crate::measure::loads::{Kind, Space, key};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::rows::{Loop, Row};
use crate::measure::runner::{Plan, run};
use crate::measure::servers::{Recipe, Server, remove, version};
use crate::measure::stats::median;
use crate::scenarios::compare::Pair;

/// The rows for written bytes and for lists use so many times fewer keys than the start.
const SMALL_DIVISOR: u64 = 50;
/// Size of their values.
const SMALL_VALUE_BYTES: usize = 1024;
const PUTS_PER_SECOND: f64 = 100.0;
const LISTING_CLIENTS: usize = 8;
/// Time between two readings of the server's memory.
const MEMORY_INTERVAL: Duration = Duration::from_millis(5);
/// Time in which a server returns the memory that only its start has needed.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// Number of kills and starts, whose median is reported.
const STARTS: usize = 3;

/// Runs both servers in turns and prints the table.
pub(crate) async fn scale(pair: &Pair) -> anyhow::Result<()> {
    let mut all = Turns::default();
    let small_keys = (pair.keys / SMALL_DIVISOR).max(1);
    for (turn, side) in pair.turns().into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        let recipe = pair.recipe(side, None);
        let mut figures = Figures::default();
        let server = filled_and_killed(&recipe, small_keys, SMALL_VALUE_BYTES).await?;
        lists(&server, small_keys, &mut figures).await.context(recipe.name.to_owned())?;
        quiet_puts(&server, &recipe, pair, small_keys, &mut figures).await?;
        server.kill();
        starts(&recipe, pair, &mut figures).await?;
        remove(&recipe.data_dir)?;
        all.add_turn(side, figures);
    }
    print_line(&format!("\nours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(&format!(
        "Lists and puts: {small_keys} keys of {SMALL_VALUE_BYTES} B. {LISTING_CLIENTS} clients list all \
         of them at once; {PUTS_PER_SECOND} puts per second of random keys. Start: {} keys of {} B, \
         median of {STARTS} kills. Medians of {} turns.\n",
        pair.keys, pair.value_bytes, pair.rounds
    ));
    all.print();
    Ok(())
}

/// Fills a new server, and kills it at once.
async fn fill_and_kill(recipe: &Recipe<'_>, keys: u64, value_bytes: usize) -> anyhow::Result<()> {
    remove(&recipe.data_dir)?;
    let (server, _) = Server::start(recipe).await?;
    let plan = Fill { keys, among: None, value_bytes, batch: 100, clients: 8, connections: 4 };
    fill(&server.endpoint, plan).await.with_context(|| format!("{}: filling", recipe.name))?;
    server.kill();
    Ok(())
}

/// Returns a filled server without the unused memory that filling leaves.
async fn filled_and_killed(
    recipe: &Recipe<'_>,
    keys: u64,
    value_bytes: usize,
) -> anyhow::Result<Server> {
    fill_and_kill(recipe, keys, value_bytes).await?;
    Ok(Server::start(recipe).await?.0)
}

async fn lists(server: &Server, keys: u64, figures: &mut Figures) -> Result<(), GrpcError> {
    let before = process::read(server.pid());
    let mut clients = JoinSet::new();
    for _ in 0..LISTING_CLIENTS {
        clients.spawn(list(server.endpoint.clone(), keys));
    }
    let mut highest = before.rss_anon;
    let sampling = async {
        loop {
            highest = highest.max(process::read(server.pid()).rss_anon);
            tokio::time::sleep(MEMORY_INTERVAL).await;
        }
    };
    let (listed, span) = tokio::select! {
        done = during(clients.join_all()) => done,
        () = sampling => unreachable!("it has no end"),
    };
    listed.into_iter().collect::<Result<(), GrpcError>>()?;
    figures.add(20, "lists: memory grows by, MB", (highest - before.rss_anon) as f64 / MB);
    figures.add(21, "lists: time, s", seconds(span));
    figures.add(
        22,
        "lists: CPU, s",
        (process::read(server.pid()).cpu_ns - before.cpu_ns) as f64 / 1e9,
    );
    Ok(())
}

async fn list(endpoint: Endpoint, keys: u64) -> Result<(), GrpcError> {
    let request = pb::RangeRequest { key: key(0), range_end: key(keys), ..Default::default() };
    let connection = Connection::open(&endpoint).await?;
    let response = connection.unary_bytes("/etcdserverpb.KV/Range", frame(&request)).await?;
    if response.len() < keys as usize * SMALL_VALUE_BYTES {
        return Err(GrpcError::Malformed(format!("a list of {} bytes", response.len())));
    }
    Ok(())
}

async fn quiet_puts(
    server: &Server,
    recipe: &Recipe<'_>,
    pair: &Pair,
    keys: u64,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let row = Row { kind: Kind::Put, loop_: Loop::Open(PUTS_PER_SECOND) };
    let space = Space { keys, value_bytes: SMALL_VALUE_BYTES, pinned: 0 };
    let plan = |time| Plan { row, space, warm_up: Duration::ZERO, time };
    // The first commits after a quiet time come sooner.
    run(&server.target(), &plan(pair.time / 2)).await?;
    let written =
        || [process::read(server.pid()).written, process::disk_bytes_written(&recipe.data_dir)];
    let before = written();
    let result = run(&server.target(), &plan(pair.time)).await?;
    anyhow::ensure!(result.errors == 0, "{}: {row}: {}", recipe.name, result.last_error);
    let after = written();
    let puts = PUTS_PER_SECOND * pair.time.as_secs_f64();
    for (n, by) in ["the process", "the whole disk"].into_iter().enumerate() {
        figures.add(
            10,
            format!("written for a put by {by}, KB"),
            (after[n] - before[n]) as f64 / 1e3 / puts,
        );
    }
    Ok(())
}

async fn starts(recipe: &Recipe<'_>, pair: &Pair, figures: &mut Figures) -> anyhow::Result<()> {
    fill_and_kill(recipe, pair.keys, pair.value_bytes).await?;
    let mut starts = Vec::new();
    for _ in 0..STARTS {
        let (server, ready) = Server::start(recipe).await?;
        tokio::time::sleep(SETTLING_TIME).await;
        starts.push((ready.as_secs_f64(), process::read(server.pid())));
        server.kill();
    }
    figures.add(30, "ready after a kill, s", median(starts.iter().map(|it| it.0)));
    figures.add(
        31,
        "RssAnon 3 s after the start, MB",
        median(starts.iter().map(|it| it.1.rss_anon as f64 / MB)),
    );
    figures.add(
        32,
        "RSS 3 s after the start, MB",
        median(starts.iter().map(|it| it.1.rss as f64 / MB)),
    );
    Ok(())
}
