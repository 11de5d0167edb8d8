//! Benchmarks a million 1 KB keys: loading, memory, restart time, HashKV, pages and counts.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail};

use crate::measure::fill::{FillPlan, fill_keys};
use crate::measure::loads::{KeySpace, LoadKind, fetch_revision};
use crate::measure::probe::probe_hash_kv;
use crate::measure::process::{self, MB};
use crate::measure::report::{format_ratio, format_verdict, print_line, print_result};
use crate::measure::rows::{BenchRow, Pacing};
use crate::measure::runner::{RunPlan, run_row};
use crate::measure::servers::{ServerProcess, ServerSpec, remove_data_dir};
use crate::measure::stats::{median, turn_order};
use crate::scenarios::compare::ComparisonConfig;

/// A metric's sort position in the table, and its name.
type MetricKey = (u8, &'static str);
/// The metrics that were measured in one turn.
type TurnMetrics = BTreeMap<MetricKey, f64>;

/// Number of restarts per turn. The median startup time is reported.
const RESTARTS: usize = 3;

/// Upper limits for Mainstay's metrics, either as a ratio to the reference or as absolute values.
const TARGETS: &[(&str, MetricTarget)] = &[
    ("RssAnon after loading, MB", MetricTarget::Ratio(0.5)),
    ("RSS after loading, MB", MetricTarget::Ratio(0.5)),
    ("ready after a kill, s", MetricTarget::Ratio(0.5)),
    ("RssAnon after restart and HashKV, MB", MetricTarget::Ratio(0.5)),
    ("RSS after restart and HashKV, MB", MetricTarget::Ratio(0.5)),
    ("longest wait of a read during HashKV, ms", MetricTarget::Absolute(50.0)),
    ("longest wait of a put during HashKV, ms", MetricTarget::Absolute(50.0)),
    ("page of 500, CPU us", MetricTarget::Ratio(0.1)),
    ("pinned page of 500 under writes, CPU us", MetricTarget::Ratio(0.1)),
    ("count, CPU us", MetricTarget::Ratio(0.05)),
    ("range of one key c64, CPU us", MetricTarget::Ratio(0.5)),
    ("put c64, CPU us", MetricTarget::Ratio(0.5)),
];

#[derive(Clone, Copy)]
enum MetricTarget {
    Ratio(f64),
    Absolute(f64),
}

/// Runs the benchmark on both sides and returns the lines of the result table.
pub(crate) async fn run_benchmark(
    config: &ComparisonConfig,
    use_tls: bool,
) -> anyhow::Result<Vec<String>> {
    let certificates = config.generate_certificates(use_tls)?;
    let mut values_by_metric: BTreeMap<MetricKey, [Vec<f64>; 2]> = BTreeMap::new();

    for (turn, side) in turn_order(config.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        let metrics = run_turn(config, &config.server_spec(side, certificates.as_ref())).await?;
        for (metric_key, value) in metrics {
            values_by_metric.entry(metric_key).or_default()[side as usize].push(value);
        }
    }

    let mut table = vec!["| figure | ours | theirs | ratio |".to_owned()];
    table.push("| --- | --- | --- | --- |".to_owned());
    for ((_, name), values_by_side) in &values_by_metric {
        let [mainstay, reference] =
            values_by_side.each_ref().map(|values| median(values.iter().copied()));
        let ratio = format_ratio_with_verdict(name, [mainstay, reference]);
        table.push(format!("| {name} | {mainstay:.2} | {reference:.2} | {ratio} |"));
    }
    Ok(table)
}

fn format_ratio_with_verdict(name: &str, [mainstay, reference]: [f64; 2]) -> String {
    let target =
        TARGETS.iter().find(|(metric_name, _)| *metric_name == name).map(|(_, target)| *target);
    let ratio = format_ratio([mainstay, reference]);
    match target {
        Some(MetricTarget::Ratio(limit)) => format_verdict(Some(limit), [mainstay, reference]),
        Some(MetricTarget::Absolute(limit)) if mainstay <= limit => {
            format!("{ratio} (at most {limit}: met)")
        }
        Some(MetricTarget::Absolute(limit)) => format!("{ratio} (at most {limit}: MISSED)"),
        None => ratio,
    }
}

async fn run_turn(config: &ComparisonConfig, spec: &ServerSpec<'_>) -> anyhow::Result<TurnMetrics> {
    let mut metrics = TurnMetrics::new();
    remove_data_dir(&spec.data_dir)?;
    let key_space = measure_loading(config, spec, &mut metrics).await?;
    let mut server = measure_restarts(spec, &mut metrics).await?;

    let hash_latency = probe_hash_kv(&server.endpoint)
        .await
        .map_err(|error| anyhow!("{}: HashKV: {error}", spec.name))?;
    let stats_after_hash = process::read_stats(server.pid());
    metrics.insert(
        (30, "RssAnon after restart and HashKV, MB"),
        stats_after_hash.rss_anon as f64 / MB,
    );
    metrics.insert((31, "RSS after restart and HashKV, MB"), stats_after_hash.rss as f64 / MB);
    metrics.insert((32, "HashKV, s"), hash_latency.call_duration.as_secs_f64());
    for (metric_key, latency) in [
        ((33, "longest wait of a read before HashKV, ms"), hash_latency.max_read_before),
        ((34, "longest wait of a read during HashKV, ms"), hash_latency.max_read_during),
        ((35, "longest wait of a put before HashKV, ms"), hash_latency.max_put_before),
        ((36, "longest wait of a put during HashKV, ms"), hash_latency.max_put_during),
    ] {
        metrics.insert(metric_key, latency.as_secs_f64() * 1e3);
    }

    measure_workloads(config, spec, &mut server, key_space, &mut metrics).await?;
    let final_stats = process::read_stats(server.pid());
    metrics.insert((70, "highest RSS after the restart, MB"), final_stats.rss_peak as f64 / MB);

    server.kill();
    remove_data_dir(&spec.data_dir)?;

    for ((_, metric_name), value) in &metrics {
        print_line(&format!("{:6} {metric_name:46} {value:>12.3}", spec.name));
    }
    Ok(metrics)
}

/// Starts a server, loads the keys with single puts, and kills the server.
async fn measure_loading(
    config: &ComparisonConfig,
    spec: &ServerSpec<'_>,
    metrics: &mut TurnMetrics,
) -> anyhow::Result<KeySpace> {
    let (mut server, _) = ServerProcess::start(spec).await?;

    let stats_before = process::read_stats(server.pid());
    let started_at = std::time::Instant::now();
    let fill_plan = FillPlan {
        key_count: config.key_count,
        random_key_bound: None,
        value_bytes: config.value_bytes,
        batch_size: 1,
        clients: 256,
        connections: 16,
    };
    let loading_error = |error| anyhow!("{}: loading: {error}", spec.name);
    fill_keys(&server.endpoint, fill_plan).await.map_err(loading_error)?;
    let stats_after = process::read_stats(server.pid());

    server.ensure_running()?;
    let pinned_revision = fetch_revision(&server.endpoint).await.map_err(loading_error)?;

    let cpu_us_per_put =
        (stats_after.cpu_ns - stats_before.cpu_ns) as f64 / 1e3 / config.key_count as f64;
    metrics.insert((10, "loading by single puts c256, s"), started_at.elapsed().as_secs_f64());
    metrics.insert((11, "loading, CPU us a put"), cpu_us_per_put);
    metrics.insert((12, "RssAnon after loading, MB"), stats_after.rss_anon as f64 / MB);
    metrics.insert((13, "RSS after loading, MB"), stats_after.rss as f64 / MB);
    metrics.insert((14, "highest RSS while loading, MB"), stats_after.rss_peak as f64 / MB);
    let written_bytes = stats_after.written_bytes.saturating_sub(stats_before.written_bytes);
    metrics.insert((15, "written while loading, MB"), written_bytes as f64 / MB);

    server.kill();
    Ok(KeySpace { key_count: config.key_count, value_bytes: config.value_bytes, pinned_revision })
}

/// Repeatedly starts and kills the server. The last process is left running and returned.
async fn measure_restarts(
    spec: &ServerSpec<'_>,
    metrics: &mut TurnMetrics,
) -> anyhow::Result<ServerProcess> {
    let mut startup_seconds = Vec::new();
    loop {
        let (server, startup_time) = ServerProcess::start(spec).await?;
        startup_seconds.push(startup_time.as_secs_f64());
        if startup_seconds.len() == RESTARTS {
            metrics.insert((20, "ready after a kill, s"), median(startup_seconds.into_iter()));
            return Ok(server);
        }
        server.kill();
    }
}

/// A closed-loop workload, and the metrics under which its results are reported.
struct Workload {
    kind: LoadKind,
    clients: usize,
    cpu_metric: MetricKey,
    p99_metric: MetricKey,
}

const WORKLOADS: [Workload; 5] = [
    Workload {
        kind: LoadKind::Page(500),
        clients: 4,
        cpu_metric: (40, "page of 500, CPU us"),
        p99_metric: (41, "page of 500, p99 ms"),
    },
    Workload {
        kind: LoadKind::Count,
        clients: 4,
        cpu_metric: (44, "count, CPU us"),
        p99_metric: (45, "count, p99 ms"),
    },
    Workload {
        kind: LoadKind::Range,
        clients: 64,
        cpu_metric: (46, "range of one key c64, CPU us"),
        p99_metric: (47, "range of one key c64, p99 ms"),
    },
    Workload {
        kind: LoadKind::Put,
        clients: 64,
        cpu_metric: (48, "put c64, CPU us"),
        p99_metric: (49, "put c64, p99 ms"),
    },
    Workload {
        kind: LoadKind::PagePinned(500),
        clients: 4,
        cpu_metric: (42, "pinned page of 500 under writes, CPU us"),
        p99_metric: (43, "pinned page of 500 under writes, p99 ms"),
    },
];

async fn measure_workloads(
    config: &ComparisonConfig,
    spec: &ServerSpec<'_>,
    server: &mut ServerProcess,
    key_space: KeySpace,
    metrics: &mut TurnMetrics,
) -> anyhow::Result<()> {
    for Workload { kind, clients, cpu_metric, p99_metric } in WORKLOADS {
        let row = BenchRow { kind, pacing: Pacing::ClosedLoop(clients) };
        let plan = RunPlan { row, key_space, warm_up: config.warm_up, duration: config.duration };
        let result = run_row(&server.target(), &plan).await;
        // Report a server crash in preference to the request error that it causes.
        server.ensure_running().with_context(|| format!("{}: {row}", spec.name))?;
        let result = result.with_context(|| format!("{}: {row}", spec.name))?;

        print_result(spec.name, &row, &result);
        if result.errors > 0 {
            bail!("{}: {row}: {}", spec.name, result.last_error);
        }

        metrics.insert(cpu_metric, result.cpu_us);
        metrics.insert(p99_metric, result.p99_ms);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_ratio_with_verdict_checks_relative_and_absolute_targets() {
        assert_eq!(
            format_ratio_with_verdict("count, CPU us", [5.0, 100.0]),
            "0.05 (target 0.05: met)"
        );
        assert_eq!(
            format_ratio_with_verdict("count, CPU us", [6.0, 100.0]),
            "0.06 (target 0.05: MISSED)"
        );

        let metric_name = "longest wait of a put during HashKV, ms";
        assert_eq!(format_ratio_with_verdict(metric_name, [49.0, 98.0]), "0.50 (at most 50: met)");
        assert_eq!(
            format_ratio_with_verdict(metric_name, [51.0, 102.0]),
            "0.50 (at most 50: MISSED)"
        );
        assert_eq!(format_ratio_with_verdict("HashKV, s", [5.0, 1.0]), "5.00");
    }

    /// A target with a misspelled name would silently never be checked. This test searches the
    /// source of this file, so metric keys must be written as tuple literals on one line.
    #[test]
    fn every_target_refers_to_recorded_metric() {
        let source = include_str!("big.rs");
        for (name, _) in TARGETS {
            let metric_key_suffix = format!(", \"{name}\")");
            assert!(source.contains(&metric_key_suffix), "{name}");
        }
    }
}
