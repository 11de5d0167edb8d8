//! Compares two single-member servers row by row, running them alternately on the same disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;

use crate::measure::fill::{FillPlan, fill_keys};
use crate::measure::grpc_client::Endpoint;
use crate::measure::loads::{KeySpace, fetch_revision};
use crate::measure::process;
use crate::measure::report::{self, RowComparison, print_line};
use crate::measure::rows::BenchRow;
use crate::measure::runner::{RowResult, RunPlan, run_row};
use crate::measure::servers::{
    Certificates, ServerHost, ServerPorts, ServerProcess, ServerSpec, remove_data_dir,
};
use crate::measure::stats::{Side, turn_order};

/// The two binaries to compare, and the settings that all scenarios share.
#[derive(Clone, Debug)]
pub(crate) struct ComparisonConfig {
    pub(crate) mainstay_binary: PathBuf,
    pub(crate) reference_binary: PathBuf,
    /// Extra server flags, indexed by [`Side`].
    pub(crate) flags: [Vec<String>; 2],
    /// Whether only Mainstay runs (`--alone`).
    pub(crate) skips_reference: bool,
    /// The parent directory of all data directories, logs and certificates.
    pub(crate) directory: PathBuf,
    pub(crate) ports: ServerPorts,
    pub(crate) rounds: usize,
    pub(crate) key_count: u64,
    pub(crate) value_bytes: usize,
    /// How long a workload runs before its measurement starts.
    pub(crate) warm_up: Duration,
    /// How long each row is measured.
    pub(crate) duration: Duration,
}

impl ComparisonConfig {
    /// Returns the settings for a single server of `side`. Each side has its own data directory.
    pub(crate) fn server_spec<'a>(
        &'a self,
        side: Side,
        certificates: Option<&'a Certificates>,
    ) -> ServerSpec<'a> {
        let binary =
            if side == Side::Mainstay { &self.mainstay_binary } else { &self.reference_binary };
        ServerSpec {
            name: side.name(),
            binary,
            data_dir: self.directory.join(format!("{}.etcd", side.name())),
            ports: self.ports,
            certificates,
            host: ServerHost::default(),
            peers: Vec::new(),
            flags: self.flags[side as usize].clone(),
        }
    }

    /// Returns the order in which the sides run.
    pub(crate) fn turn_order(&self) -> Vec<Side> {
        if self.skips_reference {
            vec![Side::Mainstay; self.rounds]
        } else {
            turn_order(self.rounds)
        }
    }

    /// Fills the server with keys if any of `rows` needs them, and returns the key space.
    pub(crate) async fn fill_if_needed(
        &self,
        rows: &[BenchRow],
        endpoint: &Endpoint,
    ) -> anyhow::Result<KeySpace> {
        let ComparisonConfig { key_count, value_bytes, .. } = *self;
        if rows.iter().any(|row| row.needs_keys()) {
            let plan = FillPlan {
                key_count,
                random_key_bound: None,
                value_bytes,
                batch_size: 100,
                clients: 8,
                connections: 4,
            };
            fill_keys(endpoint, plan).await.context("filling")?;
        }
        Ok(KeySpace { key_count, value_bytes, pinned_revision: fetch_revision(endpoint).await? })
    }

    /// Generates certificates, or returns `None` if TLS is not used.
    pub(crate) fn generate_certificates(
        &self,
        use_tls: bool,
    ) -> anyhow::Result<Option<Certificates>> {
        if !use_tls {
            return Ok(None);
        }
        Certificates::generate(&self.directory.join("certificates")).map(Some)
    }
}

/// Runs all rows on both sides, with a fresh server for each turn.
pub(crate) async fn compare_members(
    config: &ComparisonConfig,
    rows: &[BenchRow],
    use_tls: bool,
) -> anyhow::Result<Vec<RowComparison>> {
    run_turns(config, rows, use_tls, AccessPath::Direct).await
}

/// Compares `etcd grpc-proxy` on both sides. The backend server is always Mainstay, so any
/// difference in the results is due to the proxy.
pub(crate) async fn compare_proxies(
    config: &ComparisonConfig,
    rows: &[BenchRow],
) -> anyhow::Result<Vec<RowComparison>> {
    run_turns(config, rows, false, AccessPath::Proxy).await
}

/// How clients reach the server.
#[derive(Clone, Copy, PartialEq)]
enum AccessPath {
    Direct,
    Proxy,
}

async fn run_turns(
    config: &ComparisonConfig,
    rows: &[BenchRow],
    use_tls: bool,
    access_path: AccessPath,
) -> anyhow::Result<Vec<RowComparison>> {
    let certificates = config.generate_certificates(use_tls)?;
    let mut comparisons: Vec<RowComparison> =
        rows.iter().map(|row| RowComparison::new(*row)).collect();

    for (turn, side) in config.turn_order().into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));

        let mut spec = config.server_spec(side, certificates.as_ref());
        let proxy_binary = (access_path == AccessPath::Proxy).then_some(spec.binary);
        if proxy_binary.is_some() {
            spec.binary = &config.mainstay_binary;
        }

        let results = run_turn(config, &spec, proxy_binary, rows).await?;
        for (comparison, result) in comparisons.iter_mut().zip(results) {
            comparison.results_mut(side).push(result);
        }
    }
    Ok(comparisons)
}

async fn run_turn(
    config: &ComparisonConfig,
    spec: &ServerSpec<'_>,
    proxy_binary: Option<&Path>,
    rows: &[BenchRow],
) -> anyhow::Result<Vec<RowResult>> {
    let name = spec.name;
    remove_data_dir(&spec.data_dir)?;
    let (mut server, _) = ServerProcess::start(spec).await?;
    let key_space =
        config.fill_if_needed(rows, &server.endpoint).await.with_context(|| name.to_string())?;

    let proxy_log_path = spec.data_dir.with_extension("proxy.log");
    let mut proxy_process = match proxy_binary {
        Some(binary) => Some(server.start_proxy(binary, &proxy_log_path).await?),
        None => None,
    };

    let mut results = Vec::new();
    let target = proxy_process.as_ref().unwrap_or(&server).target();
    for row in rows {
        let plan =
            RunPlan { row: *row, key_space, warm_up: config.warm_up, duration: config.duration };
        let result = run_row(&target, &plan).await;
        // Report a crash in preference to the request error that it causes.
        for server_process in std::iter::once(&mut server).chain(&mut proxy_process) {
            server_process.ensure_running().with_context(|| format!("{name}: {row}"))?;
        }
        let result = result.with_context(|| format!("{name}: {row}"))?;

        report::print_result(name, row, &result);
        results.push(result);
    }

    server.kill();
    remove_data_dir(&spec.data_dir)?;
    Ok(results)
}
