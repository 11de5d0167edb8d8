//! Benchmark of docs/insight.md: the cost of counting, and the time of `du` and of the console.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::http;

use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::{Connection, GrpcError};
use crate::measure::loads::RANGE;
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::servers::{Server, remove};
use crate::measure::stats::Side;
use crate::scenarios::compare::Pair;

const KEYS: u64 = 1_000_000;
const PAGES: [&str; 9] = [
    "",
    "storage",
    "keys?order=size",
    "key?key=k",
    "traffic",
    "latency",
    "watches",
    "leases",
    "events",
];

/// Returns the pair in which both sides are our program, and only ours counts.
pub(crate) fn against_no_counting(mut pair: Pair) -> Pair {
    pair.theirs = pair.ours.clone();
    pair.flags[1].push("--insight=false".to_owned());
    pair
}

/// Prints the figures. Both sides get requests that fill every table for the time `flood`.
pub(crate) async fn insight(pair: &Pair, flood: Duration) -> anyhow::Result<()> {
    let mut servers = Vec::new();
    for side in [Side::Ours, Side::Theirs] {
        let recipe = crate::measure::servers::Recipe {
            ports: mainstay_testing::free_ports(),
            ..pair.recipe(side, None)
        };
        remove(&recipe.data_dir)?;
        servers.push(Server::start(&recipe).await?.0);
    }
    let ours = &servers[0];
    let theirs = &servers[1];
    tokio::try_join!(read_long_names(ours, flood), read_long_names(theirs, flood))?;
    let more = (process::read(ours.pid()).rss_anon as f64
        - process::read(theirs.pid()).rss_anon as f64)
        / MB;
    print_line("\n| figure | |\n| --- | --- |");
    print_line(&format!(
        "| memory of counting after {} s of long, new keys, MB | {more:.1} |",
        flood.as_secs()
    ));
    fill(
        &ours.endpoint,
        Fill { keys: KEYS, among: None, value_bytes: 64, batch: 100, clients: 16, connections: 4 },
    )
    .await?;
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new(pair.ours.with_file_name("etcdctl"));
        command.args(["--endpoints", &ours.endpoint.address]).args(args).stdout(Stdio::piped());
        command
    };
    // Below `k` each key is a row of its own, which is the worst case.
    for args in [&["du"][..], &["du", "k"], &["du", "--keys"]] {
        let begun = Instant::now();
        ensure!(etcdctl(args).output()?.status.success(), "etcdctl {args:?} fails");
        print_line(&format!(
            "| `{}` of {KEYS} keys, s | {:.2} |",
            args.join(" "),
            begun.elapsed().as_secs_f64()
        ));
    }
    let mut console = etcdctl(&["console", "--port=0", "-w=json"]).spawn()?;
    let mut output = BufReader::new(console.stdout.take().context("no output")?);
    let mut line = String::new();
    let timed = output.read_line(&mut line).map_err(Into::into).and_then(|_| time_pages(&line));
    console.kill().and_then(|()| console.wait())?;
    drop(servers);
    [Side::Ours, Side::Theirs]
        .into_iter()
        .try_for_each(|side| remove(&pair.recipe(side, None).data_dir))?;
    timed
}

/// Reads keys of which each is a new group, 5,000 per second.
async fn read_long_names(server: &Server, time: Duration) -> Result<(), GrpcError> {
    let connection = Connection::open(&server.endpoint).await?;
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    for tick in 0..time.as_millis() / 10 {
        ticks.tick().await;
        for n in 0..50 {
            let request = pb::RangeRequest {
                key: format!("/{tick}-{n:0>240}/a/b").into(),
                serializable: true,
                ..Default::default()
            };
            connection.unary::<_, pb::RangeResponse>(RANGE, &request).await?;
        }
    }
    Ok(())
}

fn time_pages(announcement: &str) -> anyhow::Result<()> {
    let link: serde_json::Value = serde_json::from_str(announcement)?;
    let (address, query) = link["link"]
        .as_str()
        .and_then(|it| it.strip_prefix("http://")?.split_once('/'))
        .context("no link")?;
    let get = |path: &str, cookie: &str| {
        http::request(address, "GET", path, &[("host", address), ("cookie", cookie)], b"")
    };
    let welcome = get(&format!("/{query}"), "")?;
    let (base, cookie) =
        welcome.header("location").zip(welcome.header("set-cookie")).context("no cookie")?;
    for page in PAGES {
        let begun = Instant::now();
        ensure!(get(&format!("{base}{page}"), cookie)?.status == 200, "the page /{page} fails");
        print_line(&format!("| page /{page}, s | {:.2} |", begun.elapsed().as_secs_f64()));
    }
    Ok(())
}
