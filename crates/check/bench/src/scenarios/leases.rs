//! Benchmarks a large number of leases, each with one key, that all expire in the same second.
//!
//! It measures the grant rate, memory use, and the latency of other clients while the leases are
//! listed and while they expire.

use std::time::Duration;

use anyhow::Context as _;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::measure::grpc_client::{Connection, GrpcError};
use crate::measure::loads::numbered_key;
use crate::measure::metrics::{MetricsTable, ReadAndPutProbes, RunMetrics, run_timed, sleep_timed};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::servers::{ServerProcess, ServerSpec, binary_version, remove_data_dir};
use crate::measure::stats::run_order;
use crate::scenarios::compare::ComparisonConfig;

/// Number of concurrent clients that grant leases, on one connection.
const GRANT_CLIENTS: u64 = 1_000;
/// Number of keys that one transaction attaches to leases.
const PUTS_PER_TXN: usize = 100;
const CONCURRENT_TXNS: usize = 100;
/// The minimum rate at which leases must be granted and given their key. In a slower run, leases
/// would expire before the setup is complete.
const LEASES_PER_SECOND_MIN: u64 = 4_000;
/// Interval at which the remaining keys are counted.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// How long the latency of the undisturbed server is measured.
const BASELINE_TIME: Duration = Duration::from_secs(5);

/// Benchmarks Mainstay and the reference, and prints the table.
pub(crate) async fn run_benchmark(config: &ComparisonConfig) -> anyhow::Result<()> {
    let mut table = MetricsTable::default();
    for (run_index, side) in run_order(config.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# run {}: {}, load {}",
            run_index + 1,
            side.name(),
            process::load_average()
        ));
        table.add_run(side, benchmark_server(&config.server_spec(side, None), config).await?);
    }

    print_line(&format!(
        "\nours: {}; theirs: {}",
        binary_version(&config.mainstay_binary)?,
        binary_version(&config.reference_binary)?
    ));
    print_line(&format!(
        "{} leases with a key each, granted over one connection, all expiring in one second; \
         watched for {} s from then on; concurrent puts and reads, 1,000 per second each, open \
         loop. Medians of {} runs.\n",
        config.key_count,
        config.duration.as_secs(),
        config.rounds
    ));
    table.print();
    Ok(())
}

async fn benchmark_server(
    spec: &ServerSpec<'_>,
    config: &ComparisonConfig,
) -> anyhow::Result<RunMetrics> {
    remove_data_dir(&spec.data_dir)?;
    let (server, _) = ServerProcess::start(spec).await?;

    let mut metrics = RunMetrics::default();
    let result = collect_metrics(&server, config, &mut metrics).await;
    server.ensure_running()?;
    result.with_context(|| spec.name.to_string())?;

    server.kill();
    remove_data_dir(&spec.data_dir)?;
    Ok(metrics)
}

async fn collect_metrics(
    server: &ServerProcess,
    config: &ComparisonConfig,
    metrics: &mut RunMetrics,
) -> Result<(), GrpcError> {
    let connection = Connection::open(&server.endpoint).await?;
    let read_memory_mb = || process::read_stats(server.pid()).rss_anon as f64 / MB;
    let initial_memory_mb = read_memory_mb();

    let expiry_time =
        Instant::now() + Duration::from_secs(30 + config.key_count / LEASES_PER_SECOND_MIN);
    let (grant_result, grant_span) =
        run_timed(grant_leases(&connection, config.key_count, expiry_time)).await;
    grant_result?;
    metrics.add(10, "leases granted per second", config.key_count as f64 / grant_span.seconds());
    metrics.add(
        11,
        "memory for a lease, bytes",
        (read_memory_mb() - initial_memory_mb) * MB / config.key_count as f64,
    );

    attach_keys(&connection, config.key_count).await?;
    metrics.add(
        12,
        "memory for a lease with its key, bytes",
        (read_memory_mb() - initial_memory_mb) * MB / config.key_count as f64,
    );
    if expiry_time < Instant::now() + 2 * BASELINE_TIME {
        return Err(GrpcError::Malformed("the leases would expire during the setup".into()));
    }

    let probes = ReadAndPutProbes::start(&server.endpoint).await?;
    let baseline_span = sleep_timed(BASELINE_TIME).await;

    let (list_result, list_span) = run_timed(count_leases(&connection)).await;
    metrics.add(20, "listed", list_result? as f64);
    metrics.add(21, "listing, s", list_span.seconds());

    tokio::time::sleep_until(expiry_time).await;
    let (expiry_result, expiry_span) =
        run_timed(wait_for_expiry(&connection, config.duration)).await;
    let remaining_count = expiry_result?;
    let expired_count = config.key_count - remaining_count;
    metrics.add(30, "expired per second", expired_count as f64 / expiry_span.seconds());
    metrics.add(31, "memory at the end, MB", read_memory_mb());

    let samples = probes.stop().await?;
    for (position, phase, span) in [
        (40, "before", baseline_span),
        (50, "while listing", list_span),
        (60, "while expiring", expiry_span),
    ] {
        metrics.add_latencies(position, phase, &samples, span);
    }
    Ok(())
}

/// Grants the leases with IDs `1..=lease_count`, with TTLs that all run out at `expiry_time`.
async fn grant_leases(
    connection: &Connection,
    lease_count: u64,
    expiry_time: Instant,
) -> Result<(), GrpcError> {
    let mut tasks = JoinSet::new();
    for client_index in 0..GRANT_CLIENTS {
        let connection = connection.clone();
        tasks.spawn(async move {
            for id in (1 + client_index..=lease_count).step_by(GRANT_CLIENTS as usize) {
                let ttl = expiry_time.saturating_duration_since(Instant::now()).as_secs() as i64;
                let request = pb::LeaseGrantRequest { ttl: ttl.max(1), id: id as i64 };
                let path = "/etcdserverpb.Lease/LeaseGrant";
                let _: pb::LeaseGrantResponse = connection.unary(path, &request).await?;
            }
            Ok(())
        });
    }

    tasks.join_all().await.into_iter().collect()
}

/// Attaches a key to each lease.
async fn attach_keys(connection: &Connection, lease_count: u64) -> Result<(), GrpcError> {
    let lease_ids: Vec<u64> = (1..=lease_count).collect();
    let put_with_lease = |id: &u64| {
        let put = pb::PutRequest {
            key: numbered_key(*id),
            value: "v".into(),
            lease: *id as i64,
            ..Default::default()
        };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };

    for concurrent_ids in lease_ids.chunks(PUTS_PER_TXN * CONCURRENT_TXNS) {
        let mut tasks = JoinSet::new();
        for txn_ids in concurrent_ids.chunks(PUTS_PER_TXN) {
            let success = txn_ids.iter().map(put_with_lease).collect();
            let connection = connection.clone();
            let txn = pb::TxnRequest { success, ..Default::default() };
            tasks.spawn(async move {
                connection.unary::<_, pb::TxnResponse>("/etcdserverpb.KV/Txn", &txn).await.map(drop)
            });
        }
        tasks.join_all().await.into_iter().collect::<Result<(), GrpcError>>()?;
    }
    Ok(())
}

/// Lists all leases and returns their number.
async fn count_leases(connection: &Connection) -> Result<usize, GrpcError> {
    let request = pb::LeaseLeasesRequest {};
    let path = "/etcdserverpb.Lease/LeaseLeases";
    let response: pb::LeaseLeasesResponse = connection.unary(path, &request).await?;
    Ok(response.leases.len())
}

/// Waits until all leased keys are deleted or `timeout` passes. Returns how many keys remain.
async fn wait_for_expiry(connection: &Connection, timeout: Duration) -> Result<u64, GrpcError> {
    let started_at = Instant::now();
    loop {
        let request = pb::RangeRequest {
            key: numbered_key(1),
            range_end: numbered_key(u64::MAX),
            count_only: true,
            ..Default::default()
        };
        let response: pb::RangeResponse =
            connection.unary("/etcdserverpb.KV/Range", &request).await?;
        if response.count == 0 || started_at.elapsed() >= timeout {
            return Ok(response.count as u64);
        }
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}
