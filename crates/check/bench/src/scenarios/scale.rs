//! Benchmarks the costs that grow with a member's data or age: bytes written to disk, memory for
//! large lists, and startup time and memory.

use std::time::Duration;

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;

use crate::measure::fill::{FillPlan, fill_keys};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, encode_message};
use crate::measure::loads::{KeySpace, LoadKind, numbered_key};
use crate::measure::metrics::{MetricsTable, TurnMetrics, run_timed};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::rows::{BenchRow, Pacing};
use crate::measure::runner::{RunPlan, run_row};
use crate::measure::servers::{ServerProcess, ServerSpec, binary_version, remove_data_dir};
use crate::measure::stats::median;
use crate::scenarios::compare::ComparisonConfig;

/// The list and put measurements use fewer keys than the startup measurement, by this factor.
const SMALL_DATABASE_DIVISOR: u64 = 50;
/// Value size for the list and put measurements.
const SMALL_VALUE_BYTES: usize = 1024;
const PUTS_PER_SECOND: f64 = 100.0;
const LISTING_CLIENTS: usize = 8;
/// Interval at which the server's memory is sampled.
const MEMORY_INTERVAL: Duration = Duration::from_millis(5);
/// Time that a server is given to release the memory that it needed only for startup.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// Number of restarts per turn. The medians are reported.
const RESTARTS: usize = 3;

/// Runs the benchmark on both sides and prints the table.
pub(crate) async fn run_benchmark(config: &ComparisonConfig) -> anyhow::Result<()> {
    let mut table = MetricsTable::default();
    let small_key_count = (config.key_count / SMALL_DATABASE_DIVISOR).max(1);
    for (turn, side) in config.turn_order().into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));

        let spec = config.server_spec(side, None);
        let mut metrics = TurnMetrics::default();
        let server = fill_and_restart(&spec, small_key_count, SMALL_VALUE_BYTES).await?;
        measure_concurrent_lists(&server, small_key_count, &mut metrics)
            .await
            .context(spec.name.to_owned())?;
        measure_write_amplification(&server, &spec, config, small_key_count, &mut metrics).await?;
        server.kill();

        measure_restarts(&spec, config, &mut metrics).await?;
        remove_data_dir(&spec.data_dir)?;
        table.add_turn(side, metrics);
    }

    print_line(&format!(
        "\nours: {}; theirs: {}",
        binary_version(&config.mainstay_binary)?,
        binary_version(&config.reference_binary)?
    ));
    print_line(&format!(
        "Lists and puts: {small_key_count} keys of {SMALL_VALUE_BYTES} B. {LISTING_CLIENTS} \
         clients list all of them at once; {PUTS_PER_SECOND} puts per second of random keys. \
         Start: {} keys of {} B, median of {RESTARTS} kills. Medians of {} turns.\n",
        config.key_count, config.value_bytes, config.rounds
    ));
    table.print();
    Ok(())
}

/// Starts a new server, fills it, and kills it immediately afterwards.
async fn fill_and_kill(
    spec: &ServerSpec<'_>,
    key_count: u64,
    value_bytes: usize,
) -> anyhow::Result<()> {
    remove_data_dir(&spec.data_dir)?;
    let (server, _) = ServerProcess::start(spec).await?;

    let plan = FillPlan {
        key_count,
        random_key_bound: None,
        value_bytes,
        batch_size: 100,
        clients: 8,
        connections: 4,
    };
    fill_keys(&server.endpoint, plan).await.with_context(|| format!("{}: filling", spec.name))?;
    server.kill();
    Ok(())
}

/// Fills a server and restarts it, so that no memory is left over from the filling.
async fn fill_and_restart(
    spec: &ServerSpec<'_>,
    key_count: u64,
    value_bytes: usize,
) -> anyhow::Result<ServerProcess> {
    fill_and_kill(spec, key_count, value_bytes).await?;
    let (server, _) = ServerProcess::start(spec).await?;
    Ok(server)
}

async fn measure_concurrent_lists(
    server: &ServerProcess,
    key_count: u64,
    metrics: &mut TurnMetrics,
) -> Result<(), GrpcError> {
    let stats_before = process::read_stats(server.pid());
    let mut clients = JoinSet::new();
    for _ in 0..LISTING_CLIENTS {
        clients.spawn(list_all_keys(server.endpoint.clone(), key_count));
    }

    let mut peak_rss_anon = stats_before.rss_anon;
    let memory_sampler = async {
        loop {
            peak_rss_anon = peak_rss_anon.max(process::read_stats(server.pid()).rss_anon);
            tokio::time::sleep(MEMORY_INTERVAL).await;
        }
    };
    let (list_results, span) = tokio::select! {
        output = run_timed(clients.join_all()) => output,
        () = memory_sampler => unreachable!("the sampler loops forever"),
    };
    list_results.into_iter().collect::<Result<(), GrpcError>>()?;

    metrics.add(
        20,
        "lists: memory grows by, MB",
        (peak_rss_anon - stats_before.rss_anon) as f64 / MB,
    );
    metrics.add(21, "lists: time, s", span.seconds());
    metrics.add(
        22,
        "lists: CPU, s",
        (process::read_stats(server.pid()).cpu_ns - stats_before.cpu_ns) as f64 / 1e9,
    );
    Ok(())
}

async fn list_all_keys(endpoint: Endpoint, key_count: u64) -> Result<(), GrpcError> {
    let request = pb::RangeRequest {
        key: numbered_key(0),
        range_end: numbered_key(key_count),
        ..Default::default()
    };
    let connection = Connection::open(&endpoint).await?;
    let response =
        connection.unary_bytes("/etcdserverpb.KV/Range", encode_message(&request)).await?;
    if response.len() < key_count as usize * SMALL_VALUE_BYTES {
        return Err(GrpcError::Malformed(format!("a list of {} bytes", response.len())));
    }
    Ok(())
}

async fn measure_write_amplification(
    server: &ServerProcess,
    spec: &ServerSpec<'_>,
    config: &ComparisonConfig,
    key_count: u64,
    metrics: &mut TurnMetrics,
) -> anyhow::Result<()> {
    let row = BenchRow { kind: LoadKind::Put, pacing: Pacing::OpenLoop(PUTS_PER_SECOND) };
    let key_space = KeySpace { key_count, value_bytes: SMALL_VALUE_BYTES, pinned_revision: 0 };
    let plan_for = |duration| RunPlan { row, key_space, warm_up: Duration::ZERO, duration };

    // Warm up first, because the server commits sooner than usual after an idle period.
    run_row(&server.target(), &plan_for(config.duration / 2)).await?;

    let read_write_counters = || {
        [
            process::read_stats(server.pid()).written_bytes,
            process::disk_bytes_written(&spec.data_dir),
        ]
    };
    let bytes_before = read_write_counters();
    let result = run_row(&server.target(), &plan_for(config.duration)).await?;
    anyhow::ensure!(result.errors == 0, "{}: {row}: {}", spec.name, result.last_error);
    let bytes_after = read_write_counters();

    let put_count = PUTS_PER_SECOND * config.duration.as_secs_f64();
    for (index, source) in ["the process", "the whole disk"].into_iter().enumerate() {
        metrics.add(
            10,
            format!("written for a put by {source}, KB"),
            (bytes_after[index] - bytes_before[index]) as f64 / 1e3 / put_count,
        );
    }
    Ok(())
}

async fn measure_restarts(
    spec: &ServerSpec<'_>,
    config: &ComparisonConfig,
    metrics: &mut TurnMetrics,
) -> anyhow::Result<()> {
    fill_and_kill(spec, config.key_count, config.value_bytes).await?;

    let mut startup_seconds = Vec::new();
    let mut rss_anon_mb = Vec::new();
    let mut rss_mb = Vec::new();
    for _ in 0..RESTARTS {
        let (server, startup_time) = ServerProcess::start(spec).await?;
        tokio::time::sleep(SETTLING_TIME).await;

        let stats = process::read_stats(server.pid());
        startup_seconds.push(startup_time.as_secs_f64());
        rss_anon_mb.push(stats.rss_anon as f64 / MB);
        rss_mb.push(stats.rss as f64 / MB);
        server.kill();
    }

    metrics.add(30, "ready after a kill, s", median(startup_seconds.into_iter()));
    metrics.add(31, "RssAnon 3 s after the start, MB", median(rss_anon_mb.into_iter()));
    metrics.add(32, "RSS 3 s after the start, MB", median(rss_mb.into_iter()));
    Ok(())
}
