//! `bench` generates load for an etcd server and compares two server binaries on one machine.
//!
//! It treats servers as black boxes: it uses only their command lines, their network APIs and the
//! kernel's statistics. It must not depend on Mainstay's server crates, so that both binaries are
//! measured in the same way.
//!
//! # Terms
//!
//! - A comparison has two *sides*: Mainstay (`--ours`) and the *reference* (`--theirs`), which is
//!   upstream etcd or another build of Mainstay.
//! - A *turn* is one run of a scenario on one side. A *round* is one turn of each side.
//! - A *row* is a workload such as `put@64`. It becomes one row of the result table.
//!
//! # Where to start reading
//!
//! [`dispatch`] maps each subcommand to one of the [`scenarios`], of which [`compare`] is the
//! simplest. [`runner`] measures a single row.

mod measure;
mod options;
mod scenarios;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser as _;
use measure::loads::KeySpace;
use measure::report::{RowComparison, print_line};
use measure::rows::BenchRow;
use measure::stats::Side;
use measure::{charts, fill, grpc_client, loads, process, report, rows, runner, servers};
use options::{BenchCommand, CompareArgs, RowArgs, RunArgs, ServerArgs, TransportArgs};
use scenarios::compare::ComparisonConfig;
use scenarios::{
    archive, big, cluster, compare, failover, faults, hostile, insight, large, learner, leases,
    login, maintenance, scale, space,
};

/// How long each row is measured unless `--seconds` is given.
const DEFAULT_ROW_DURATION: Duration = Duration::from_secs(4);

/// A scenario's default values for `--rounds`, `--keys` and `--value`.
#[derive(Clone, Copy)]
struct ScenarioDefaults {
    rounds: u16,
    key_count: u64,
    value_bytes: usize,
}

/// Defaults for scenarios that ignore the number and size of keys.
const MINIMAL_DEFAULTS: ScenarioDefaults =
    ScenarioDefaults { rounds: 1, key_count: 1, value_bytes: 1 };

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let command = BenchCommand::parse();

    let result = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Into::into)
        .and_then(|runtime| runtime.block_on(dispatch(&command)));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the scenario that `command` selects.
async fn dispatch(command: &BenchCommand) -> anyhow::Result<()> {
    match command {
        BenchCommand::Run(args) => run_against_existing_server(args).await,
        BenchCommand::Compare(args) => run_member_comparison(args).await,
        BenchCommand::Proxy { servers, rows } => run_proxy_comparison(servers, rows).await,
        BenchCommand::Cluster(args) => run_cluster_comparison(args).await,
        BenchCommand::Big { servers, transports } => run_big_scenario(servers, transports).await,
        BenchCommand::Failover { servers, times, fault } => {
            let config = prepare_comparison(servers, MINIMAL_DEFAULTS)?;
            failover::run_benchmark(&config, *times, fault.as_deref()).await
        }
        BenchCommand::Faults { servers, only } => {
            let config = prepare_comparison(servers, MINIMAL_DEFAULTS)?;
            faults::run_benchmark(&config, only.as_deref()).await
        }
        BenchCommand::Learner(servers) => {
            let defaults = ScenarioDefaults { rounds: 1, key_count: 262_144, value_bytes: 4_096 };
            learner::run_benchmark(&prepare_comparison(servers, defaults)?).await
        }
        BenchCommand::Scale(servers) => {
            let defaults = ScenarioDefaults { rounds: 1, key_count: 5_000_000, value_bytes: 256 };
            let mut config = prepare_comparison(servers, defaults)?;
            config.duration = servers.size.seconds.unwrap_or(Duration::from_secs(20));
            scale::run_benchmark(&config).await
        }
        BenchCommand::Large { servers, memory_mb } => {
            let defaults =
                ScenarioDefaults { rounds: 1, key_count: 1_400_000, value_bytes: 10_240 };
            let config = prepare_comparison(servers, defaults)?;
            large::run_benchmark(&config, memory_mb * 1_000_000).await
        }
        BenchCommand::Space(servers) => {
            let defaults = ScenarioDefaults { rounds: 1, key_count: 1_000_000, value_bytes: 1_024 };
            space::run_benchmark(&prepare_comparison(servers, defaults)?).await
        }
        BenchCommand::Chores { servers, only } => {
            let selection = maintenance::TaskSelection::parse(only.as_deref())?;
            let defaults = ScenarioDefaults { rounds: 1, key_count: 1_000_000, value_bytes: 1_024 };
            maintenance::run_benchmark(&prepare_comparison(servers, defaults)?, &selection).await
        }
        BenchCommand::Insight { servers, rows, flood_seconds } => {
            run_insight_scenario(servers, rows, Duration::from_secs(*flood_seconds)).await
        }
        BenchCommand::Archive { servers, rows, kills } => {
            run_archive_scenario(servers, rows, *kills).await
        }
        BenchCommand::Hostile { servers, attacks } => {
            let mut config = prepare_comparison(servers, MINIMAL_DEFAULTS)?;
            config.duration = servers.size.seconds.unwrap_or(hostile::DEFAULT_DURATION);
            hostile::run_benchmark(&config, attacks.as_deref()).await
        }
        BenchCommand::Leases(servers) => {
            let defaults = ScenarioDefaults { rounds: 1, key_count: 1_000_000, value_bytes: 1 };
            let mut config = prepare_comparison(servers, defaults)?;
            config.duration = servers.size.seconds.unwrap_or(Duration::from_secs(60));
            leases::run_benchmark(&config).await
        }
        BenchCommand::Login { servers, jwt } => {
            let defaults = ScenarioDefaults { rounds: 2, ..MINIMAL_DEFAULTS };
            login::run_benchmark(&prepare_comparison(servers, defaults)?, *jwt).await
        }
    }
}

/// Combines the command line with a scenario's defaults, and creates the working directory.
fn prepare_comparison(
    args: &ServerArgs,
    defaults: ScenarioDefaults,
) -> anyhow::Result<ComparisonConfig> {
    let split_flags = |flags: &Option<String>| {
        flags.iter().flat_map(|flags| flags.split_whitespace()).map(str::to_owned).collect()
    };
    let config = ComparisonConfig {
        mainstay_binary: args.ours.clone(),
        reference_binary: args.theirs.as_ref().unwrap_or(&args.ours).clone(),
        flags: [split_flags(&args.ours_flags), split_flags(&args.theirs_flags)],
        skips_reference: args.alone,
        directory: args.dir.clone(),
        ports: servers::ServerPorts::allocate(),
        rounds: args.rounds.unwrap_or(defaults.rounds).into(),
        key_count: args.size.keys.unwrap_or(defaults.key_count),
        value_bytes: args.size.value.unwrap_or(defaults.value_bytes),
        warm_up: args.size.warm_up,
        duration: args.size.seconds.unwrap_or(DEFAULT_ROW_DURATION),
    };

    std::fs::create_dir_all(&config.directory)
        .with_context(|| config.directory.display().to_string())?;
    Ok(config)
}

/// Parses `--rows`, or `default_rows` if the flag is absent.
fn parse_rows(args: &RowArgs, default_rows: &str) -> anyhow::Result<Vec<BenchRow>> {
    BenchRow::parse_list(args.rows.as_deref().unwrap_or(default_rows))
}

async fn run_member_comparison(args: &CompareArgs) -> anyhow::Result<()> {
    let defaults = ScenarioDefaults { rounds: 2, key_count: 100_000, value_bytes: 256 };
    let config = prepare_comparison(&args.servers, defaults)?;
    let rows = parse_rows(&args.rows, rows::DEFAULT_COMPARE_ROWS)?;

    let mut runs = Vec::new();
    for use_tls in args.transports.tls_modes() {
        print_line(&format!("# {}", transport_name(use_tls)));
        let comparisons = compare::compare_members(&config, &rows, use_tls).await?;
        runs.push((use_tls, comparisons));
    }

    let methodology = "Closed loops have 1 connection for 1 client, 4 for 4, 9 for 64 and 30 for \
        1000; open loops 9; watch streams share at most 10 and the puts have 1 of their own.";
    print_comparisons(&args.rows, &config, methodology, &runs)?;
    draw_charts(args, "one member", &runs)
}

async fn run_proxy_comparison(server_args: &ServerArgs, row_args: &RowArgs) -> anyhow::Result<()> {
    let defaults = ScenarioDefaults { rounds: 2, key_count: 10_000, value_bytes: 256 };
    let config = prepare_comparison(server_args, defaults)?;
    let rows = parse_rows(row_args, rows::DEFAULT_PROXY_ROWS)?;

    let comparisons = compare::compare_proxies(&config, &rows).await?;
    let methodology =
        "Each proxy before a fresh server of ours; CPU, memory and bytes are the proxy's alone.";
    print_comparisons(row_args, &config, methodology, &[(false, comparisons)])
}

async fn run_cluster_comparison(args: &CompareArgs) -> anyhow::Result<()> {
    let defaults = ScenarioDefaults { rounds: 2, key_count: 10_000, value_bytes: 256 };
    let config = prepare_comparison(&args.servers, defaults)?;
    let rows = parse_rows(&args.rows, rows::DEFAULT_CLUSTER_ROWS)?;

    let mut runs = Vec::new();
    for use_tls in args.transports.tls_modes() {
        print_line(&format!("# {}", transport_name(use_tls)));
        let comparisons = cluster::compare_clusters(&config, &rows, use_tls).await?;
        runs.push((use_tls, comparisons));
    }

    let methodology = "Three members of each on one disk; connections are spread over the members, \
        CPU, memory and bytes are summed over them.";
    print_comparisons(&args.rows, &config, methodology, &runs)?;
    draw_charts(args, "three members", &runs)
}

async fn run_insight_scenario(
    server_args: &ServerArgs,
    row_args: &RowArgs,
    flood_duration: Duration,
) -> anyhow::Result<()> {
    let defaults = ScenarioDefaults { rounds: 6, key_count: 10_000, value_bytes: 256 };
    let config = insight::disable_insight_on_reference(prepare_comparison(server_args, defaults)?);
    let rows = parse_rows(row_args, "put@64,range@64,kube@1000/s")?;

    let comparisons = compare::compare_members(&config, &rows, false).await?;
    print_comparisons(
        row_args,
        &config,
        "Only our side counts requests.",
        &[(false, comparisons)],
    )?;
    insight::run_benchmark(&config, flood_duration).await
}

async fn run_archive_scenario(
    server_args: &ServerArgs,
    row_args: &RowArgs,
    kill_count: u32,
) -> anyhow::Result<()> {
    let defaults = ScenarioDefaults { rounds: 2, key_count: 10_000, value_bytes: 256 };
    let config = archive::enable_archive(prepare_comparison(server_args, defaults)?)?;
    let rows = parse_rows(row_args, "put@1000/s,put@64,kube@1000/s")?;

    let comparisons = archive::run_benchmark(&config, &rows, kill_count).await?;
    print_comparisons(row_args, &config, "Only our side has an archive.", &[(false, comparisons)])
}

async fn run_big_scenario(
    server_args: &ServerArgs,
    transports: &TransportArgs,
) -> anyhow::Result<()> {
    let defaults = ScenarioDefaults { rounds: 1, key_count: 1_000_000, value_bytes: 1024 };
    let config = prepare_comparison(server_args, defaults)?;

    let mut tables = Vec::new();
    for use_tls in transports.tls_modes() {
        print_line(&format!("# {}", transport_name(use_tls)));
        tables.push((use_tls, big::run_benchmark(&config, use_tls).await?));
    }

    let methodology = "Loading: 256 clients on 16 connections. c64: 64 clients on 9 connections. \
        Pages and counts: 4 clients on 4 connections. Ready: from starting the process to the \
        first linearizable answer, median of 3 kills. HashKV: 1000 reads and 1000 puts per second \
        beside it, open loop.";
    print_tables(&config, methodology, &tables)
}

/// Draws charts of the last run if `--charts` is given.
fn draw_charts(
    args: &CompareArgs,
    cluster_size: &str,
    runs: &[(bool, Vec<RowComparison>)],
) -> anyhow::Result<()> {
    let (Some(directory), Some((use_tls, comparisons))) = (&args.charts, runs.last()) else {
        return Ok(());
    };
    charts::write_charts(
        directory,
        &format!("{cluster_size}, {}", transport_name(*use_tls)),
        comparisons,
    )
}

fn transport_name(use_tls: bool) -> &'static str {
    if use_tls { "mutual TLS" } else { "plain" }
}

/// Prints the tables of all runs, then fails if any row had errors. Each run is tagged with whether
/// it used TLS.
fn print_comparisons(
    row_args: &RowArgs,
    config: &ComparisonConfig,
    methodology: &str,
    runs: &[(bool, Vec<RowComparison>)],
) -> anyhow::Result<()> {
    let mut tables = Vec::new();
    for (use_tls, comparisons) in runs {
        let mut table = report::format_tables(comparisons);
        if row_args.threads {
            table.extend(report::format_thread_table(comparisons));
        }
        tables.push((*use_tls, table));
    }

    let methodology = format!("{methodology} Ratios are medians of the ratios within each round.");
    print_tables(config, &methodology, &tables)?;

    for (_, comparisons) in runs {
        report::ensure_no_errors(comparisons)?;
    }
    Ok(())
}

/// Prints a description of the setup, followed by one table per transport.
fn print_tables(
    config: &ComparisonConfig,
    methodology: &str,
    tables: &[(bool, Vec<String>)],
) -> anyhow::Result<()> {
    let cpu_count = std::thread::available_parallelism().map_or(1, |count| count.get());
    let describe_side = |side| -> anyhow::Result<String> {
        let spec = config.server_spec(side, None);
        Ok([vec![servers::binary_version(spec.binary)?], spec.flags].concat().join(" "))
    };
    let reference_description =
        if config.skips_reference { "not run".into() } else { describe_side(Side::Reference)? };
    let mainstay_description = describe_side(Side::Mainstay)?;

    print_line(&format!("\nours: {mainstay_description}; theirs: {reference_description}"));
    print_line(&format!(
        "Medians of {} turns of each ({}), {} s a row after {} s of warm-up, {} keys with values \
         of {} B. Server and one single-threaded client share {cpu_count} CPUs; load average at \
         the end {}. {methodology} Spread: highest less lowest turn, in per cent of the median.",
        config.rounds,
        config.turn_order().iter().map(|side| side.name()).collect::<Vec<_>>().join(" "),
        config.duration.as_secs_f64(),
        config.warm_up.as_secs_f64(),
        config.key_count,
        config.value_bytes,
        process::load_average(),
    ));

    for (use_tls, table) in tables {
        print_line(&format!("\n## {}\n", transport_name(*use_tls)));
        for line in table {
            print_line(line);
        }
    }
    Ok(())
}

async fn run_against_existing_server(args: &RunArgs) -> anyhow::Result<()> {
    let tls = match (&args.ca, &args.cert, &args.key) {
        (Some(ca), Some(cert), Some(key)) => Some(servers::load_client_config(ca, cert, key)?),
        _ => None,
    };
    let endpoint = grpc_client::Endpoint { address: args.target.clone(), tls };
    let rows = parse_rows(&args.rows, "put@64")?;
    let key_count = args.size.keys.unwrap_or(100_000);
    let value_bytes = args.size.value.unwrap_or(256);

    if args.fill {
        let plan = fill::FillPlan {
            key_count,
            random_key_bound: None,
            value_bytes,
            batch_size: 100,
            clients: 8,
            connections: 4,
        };
        fill::fill_keys(&endpoint, plan).await?;
    }
    let pinned_revision = loads::fetch_revision(&endpoint).await?;

    let target =
        runner::LoadTarget { endpoints: vec![endpoint], pids: vec![args.pid], leader_pid: None };
    let mut comparisons = Vec::new();
    for row in rows {
        let plan = runner::RunPlan {
            row,
            key_space: KeySpace { key_count, value_bytes, pinned_revision },
            warm_up: args.size.warm_up,
            duration: args.size.seconds.unwrap_or(DEFAULT_ROW_DURATION),
        };
        let result = runner::run_row(&target, &plan).await.with_context(|| row.to_string())?;
        report::print_result("", &row, &result);

        let mut comparison = RowComparison::new(row);
        comparison.results_mut(Side::Mainstay).push(result);
        comparisons.push(comparison);
    }

    if args.rows.threads {
        for line in report::format_thread_table(&comparisons) {
            print_line(&line);
        }
    }
    report::ensure_no_errors(&comparisons)
}
