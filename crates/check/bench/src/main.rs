//! `bench`: load generator for one server, and comparison of two servers.

mod measure;
mod options;
mod scenarios;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser as _;
use measure::loads::Space;
use measure::report::{Line, print_line};
use measure::rows::Row;
use measure::stats::Side;
use measure::{charts, fill, grpc_client, loads, process, report, rows, runner, servers};
use options::{Command, Comparison, Rows, Run, Servers, Transports};
use scenarios::compare::Pair;
use scenarios::{
    archive, big, cluster, compare, failover, faults, hostile, insight, large, learner, leases,
    login, maintenance, scale, space,
};

/// Default duration of the measurement of a row.
const ROW_TIME: Duration = Duration::from_secs(4);

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let command = Command::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(dispatch(&command))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn dispatch(command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Run(options) => run(options).await,
        Command::Compare(options) => compare(options).await,
        Command::Proxy { servers, rows } => proxies(servers, rows).await,
        Command::Cluster(options) => cluster(options).await,
        Command::Big { servers, transports } => big(servers, transports).await,
        Command::Failover { servers, times, fault } => {
            failover::failover(&pair(servers, 1, 1, 1)?, *times, fault.as_deref()).await
        }
        Command::Faults { servers, only } => {
            faults::faults(&pair(servers, 1, 1, 1)?, only.as_deref()).await
        }
        Command::Learner(servers) => learner::learner(&pair(servers, 1, 262_144, 4_096)?).await,
        Command::Scale(servers) => {
            let time = servers.size.seconds.unwrap_or(Duration::from_secs(20));
            scale::scale(&Pair { time, ..pair(servers, 1, 5_000_000, 256)? }).await
        }
        Command::Large { servers, memory_mb } => {
            large::large(&pair(servers, 1, 1_400_000, 10_240)?, memory_mb * 1_000_000).await
        }
        Command::Space(servers) => space::space(&pair(servers, 1, 1_000_000, 1_024)?).await,
        Command::Chores { servers, only } => {
            let chosen = maintenance::Selection::read(only.as_deref())?;
            let pair = pair(servers, 1, 1_000_000, 1_024)?;
            maintenance::maintenance(&pair, &chosen, pair.alone).await
        }
        Command::Insight { servers, rows, flood_seconds } => {
            let pair = insight::against_no_counting(pair(servers, 6, 10_000, 256)?);
            let chosen =
                Row::parse_list(rows.rows.as_deref().unwrap_or("put@64,range@64,kube@1000/s"))?;
            let lines = compare::compare(&pair, &chosen, false).await?;
            print_rows(rows, &pair, "Only our side counts requests.", &[(false, lines)])?;
            insight::insight(&pair, Duration::from_secs(*flood_seconds)).await
        }
        Command::Archive { servers, rows, kills } => {
            let pair = archive::with_archive(pair(servers, 2, 10_000, 256)?)?;
            let chosen =
                Row::parse_list(rows.rows.as_deref().unwrap_or("put@1000/s,put@64,kube@1000/s"))?;
            let lines = archive::archive(&pair, &chosen, *kills).await?;
            print_rows(rows, &pair, "Only our side has an archive.", &[(false, lines)])
        }
        Command::Hostile { servers, attacks } => {
            let time = servers.size.seconds.unwrap_or(hostile::ROUND_TIME);
            hostile::hostile(&Pair { time, ..pair(servers, 1, 1, 1)? }, attacks.as_deref()).await
        }
        Command::Leases(servers) => {
            let time = servers.size.seconds.unwrap_or(Duration::from_secs(60));
            leases::leases(&Pair { time, ..pair(servers, 1, 1_000_000, 1)? }).await
        }
        Command::Login { servers, jwt } => login::login(&pair(servers, 2, 1, 1)?, *jwt).await,
    }
}

/// Completes the options that all comparisons share with the defaults of one.
fn pair(servers: &Servers, rounds: u16, keys: u64, value_bytes: usize) -> anyhow::Result<Pair> {
    let words = |flags: &Option<String>| {
        flags.iter().flat_map(|flags| flags.split_whitespace()).map(str::to_owned).collect()
    };
    let pair = Pair {
        ours: servers.ours.clone(),
        theirs: servers.theirs.as_ref().unwrap_or(&servers.ours).clone(),
        flags: [words(&servers.ours_flags), words(&servers.theirs_flags)],
        alone: servers.alone,
        directory: servers.dir.clone(),
        ports: mainstay_testing::free_ports(),
        rounds: servers.rounds.unwrap_or(rounds).into(),
        keys: servers.size.keys.unwrap_or(keys),
        value_bytes: servers.size.value.unwrap_or(value_bytes),
        warm_up: servers.size.warm_up,
        time: servers.size.seconds.unwrap_or(ROW_TIME),
    };
    std::fs::create_dir_all(&pair.directory)
        .with_context(|| pair.directory.display().to_string())?;
    Ok(pair)
}

async fn compare(options: &Comparison) -> anyhow::Result<()> {
    let pair = pair(&options.servers, 2, 100_000, 256)?;
    let rows = Row::parse_list(options.rows.rows.as_deref().unwrap_or(rows::DEFAULT))?;
    let mut tables = Vec::new();
    for tls in options.transports.each() {
        print_line(&format!("# {}", transport(tls)));
        let lines = compare::compare(&pair, &rows, tls).await?;
        tables.push((tls, lines));
    }
    let how = "Closed loops have 1 connection for 1 client, 4 for 4, 9 for 64 and 30 for 1000; open loops 9; \
               watch streams share at most 10 and the puts have 1 of their own.";
    print_rows(&options.rows, &pair, how, &tables)?;
    draw_charts(options, "one member", &tables)
}

async fn proxies(servers: &Servers, chosen: &Rows) -> anyhow::Result<()> {
    let pair = pair(servers, 2, 10_000, 256)?;
    let rows = Row::parse_list(chosen.rows.as_deref().unwrap_or(rows::PROXY))?;
    let lines = compare::proxies(&pair, &rows).await?;
    let how =
        "Each proxy before a fresh server of ours; CPU, memory and bytes are the proxy's alone.";
    print_rows(chosen, &pair, how, &[(false, lines)])
}

async fn cluster(options: &Comparison) -> anyhow::Result<()> {
    let pair = pair(&options.servers, 2, 10_000, 256)?;
    let rows = Row::parse_list(options.rows.rows.as_deref().unwrap_or(rows::CLUSTER))?;
    let mut tables = Vec::new();
    for tls in options.transports.each() {
        print_line(&format!("# {}", transport(tls)));
        let lines = cluster::compare(&pair, &rows, tls).await?;
        tables.push((tls, lines));
    }
    let how = "Three members of each on one disk; connections are spread over the members, CPU, memory \
               and bytes are summed over them.";
    print_rows(&options.rows, &pair, how, &tables)?;
    draw_charts(options, "three members", &tables)
}

fn draw_charts(
    options: &Comparison,
    members: &str,
    tables: &[(bool, Vec<Line>)],
) -> anyhow::Result<()> {
    let (Some(directory), Some((tls, lines))) = (&options.charts, tables.last()) else {
        return Ok(());
    };
    charts::draw(directory, &format!("{members}, {}", transport(*tls)), lines)
}

async fn big(servers: &Servers, transports: &Transports) -> anyhow::Result<()> {
    let pair = pair(servers, 1, 1_000_000, 1024)?;
    let mut tables = Vec::new();
    for tls in transports.each() {
        print_line(&format!("# {}", transport(tls)));
        tables.push((tls, big::big(&pair, tls).await?));
    }
    let how = "Loading: 256 clients on 16 connections. c64: 64 clients on 9 connections. Pages and counts: 4 \
               clients on 4 connections. Ready: from starting the process to the first linearizable answer, \
               median of 3 kills. HashKV: 1000 reads and 1000 puts per second beside it, open loop.";
    print_tables(&pair, how, &tables)
}

fn transport(tls: bool) -> &'static str {
    if tls { "mutual TLS" } else { "plain" }
}

/// Prints the tables of each transport. Then returns an error if a row has failed.
fn print_rows(
    rows: &Rows,
    pair: &Pair,
    how: &str,
    runs: &[(bool, Vec<Line>)],
) -> anyhow::Result<()> {
    let mut tables = Vec::new();
    for (tls, lines) in runs {
        let mut table = report::table(lines);
        if rows.threads {
            table.extend(report::thread_table(lines));
        }
        tables.push((*tls, table));
    }
    print_tables(
        pair,
        &format!("{how} Ratios are medians of the ratios within each round."),
        &tables,
    )?;
    runs.iter().try_for_each(|(_, lines)| report::check(lines))
}

fn print_tables(pair: &Pair, how: &str, tables: &[(bool, Vec<String>)]) -> anyhow::Result<()> {
    let cpus = std::thread::available_parallelism().map_or(1, |n| n.get());
    let describe = |side| -> anyhow::Result<String> {
        let recipe = pair.recipe(side, None);
        Ok([vec![servers::version(recipe.binary)?], recipe.flags].concat().join(" "))
    };
    let theirs = if pair.alone { "not run".into() } else { describe(Side::Theirs)? };
    print_line(&format!("\nours: {}; theirs: {theirs}", describe(Side::Ours)?));
    print_line(&format!(
        "Medians of {} turns of each ({}), {} s a row after {} s of warm-up, {} keys with values of {} B. \
         Server and one single-threaded client share {cpus} CPUs; load average at the end {}. {how} \
         Spread: highest less lowest turn, in per cent of the median.",
        pair.rounds,
        pair.turns().iter().map(|side| side.name()).collect::<Vec<_>>().join(" "),
        pair.time.as_secs_f64(),
        pair.warm_up.as_secs_f64(),
        pair.keys,
        pair.value_bytes,
        process::load_average(),
    ));
    for (tls, table) in tables {
        print_line(&format!("\n## {}\n", transport(*tls)));
        table.iter().for_each(|line| print_line(line));
    }
    Ok(())
}

async fn run(options: &Run) -> anyhow::Result<()> {
    let tls = match (&options.ca, &options.cert, &options.key) {
        (Some(ca), Some(cert), Some(key)) => Some(servers::client_config(ca, cert, key)?),
        _ => None,
    };
    let endpoint = grpc_client::Endpoint { address: options.target.clone(), tls };
    let rows = Row::parse_list(options.rows.rows.as_deref().unwrap_or("put@64"))?;
    let keys = options.size.keys.unwrap_or(100_000);
    let value_bytes = options.size.value.unwrap_or(256);
    if options.fill {
        let plan =
            fill::Fill { keys, among: None, value_bytes, batch: 100, clients: 8, connections: 4 };
        fill::fill(&endpoint, plan).await?;
    }
    let pinned = loads::revision(&endpoint).await?;
    let goal = runner::Target { endpoints: vec![endpoint], pids: vec![options.pid], leader: None };
    let mut lines = Vec::new();
    for row in rows {
        let plan = runner::Plan {
            row,
            space: Space { keys, value_bytes, pinned },
            warm_up: options.size.warm_up,
            time: options.size.seconds.unwrap_or(ROW_TIME),
        };
        let shown = runner::run(&goal, &plan).await.with_context(|| row.to_string())?;
        report::print_result("", &row, &shown);
        let mut line = Line::new(row);
        line.of(Side::Ours).push(shown);
        lines.push(line);
    }
    if options.rows.threads {
        report::thread_table(&lines).iter().for_each(|line| print_line(line));
    }
    report::check(&lines)
}
