//! Compares two servers in turns on one disk, row by row.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;

use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::Endpoint;
use crate::measure::loads::{Space, revision};
use crate::measure::process;
use crate::measure::report::{self, Line, print_line};
use crate::measure::rows::Row;
use crate::measure::runner::{Plan, RowResult, run};
use crate::measure::servers::{Certificates, Recipe, Server, ServerHost, remove};
use crate::measure::stats::{Side, turns};

/// Binaries of both sides, and the settings of a comparison.
#[derive(Clone, Debug)]
pub(crate) struct Pair {
    pub(crate) ours: PathBuf,
    pub(crate) theirs: PathBuf,
    /// Additional flags for our members, and for theirs.
    pub(crate) flags: [Vec<String>; 2],
    /// Whether only our side runs.
    pub(crate) alone: bool,
    pub(crate) directory: PathBuf,
    /// Ports for clients and for peers.
    pub(crate) ports: (u16, u16),
    pub(crate) rounds: usize,
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    /// Duration of the load before each measurement.
    pub(crate) warm_up: Duration,
    /// Duration of the measurement of a row.
    pub(crate) time: Duration,
}

impl Pair {
    /// Returns the recipe for the server of `side`, with its own directory.
    pub(crate) fn recipe<'a>(
        &'a self,
        side: Side,
        certificates: Option<&'a Certificates>,
    ) -> Recipe<'a> {
        let binary = if side == Side::Ours { &self.ours } else { &self.theirs };
        Recipe {
            name: side.name(),
            binary,
            data_dir: self.directory.join(format!("{}.etcd", side.name())),
            ports: self.ports,
            certificates,
            host: ServerHost::default(),
            others: Vec::new(),
            flags: self.flags[side as usize].clone(),
        }
    }

    /// Returns the side of each turn.
    pub(crate) fn turns(&self) -> Vec<Side> {
        if self.alone { vec![Side::Ours; self.rounds] } else { turns(self.rounds) }
    }

    /// Fills a server with the keys, if one of `rows` needs them.
    pub(crate) async fn fill_for(&self, rows: &[Row], at: &Endpoint) -> anyhow::Result<Space> {
        let Pair { keys, value_bytes, .. } = *self;
        if rows.iter().any(|row| row.needs_keys()) {
            let plan =
                Fill { keys, among: None, value_bytes, batch: 100, clients: 8, connections: 4 };
            fill(at, plan).await.context("filling")?;
        }
        Ok(Space { keys, value_bytes, pinned: revision(at).await? })
    }

    /// Returns certificates if `tls` is set.
    pub(crate) fn certificates(&self, tls: bool) -> anyhow::Result<Option<Certificates>> {
        tls.then(|| Certificates::make(&self.directory.join("certificates"))).transpose()
    }
}

/// Runs all rows on both sides, in turns.
pub(crate) async fn compare(pair: &Pair, rows: &[Row], tls: bool) -> anyhow::Result<Vec<Line>> {
    in_turns(pair, rows, tls, Access::Direct).await
}

/// Compares the `etcd grpc-proxy` of both sides. The server behind the proxy is ours in all turns,
/// so the figures show only the proxy's CPU time and latency.
pub(crate) async fn proxies(pair: &Pair, rows: &[Row]) -> anyhow::Result<Vec<Line>> {
    in_turns(pair, rows, false, Access::Proxy).await
}

/// Proxy in front of the server.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    Direct,
    Proxy,
}

async fn in_turns(
    pair: &Pair,
    rows: &[Row],
    tls: bool,
    before: Access,
) -> anyhow::Result<Vec<Line>> {
    let certificates = pair.certificates(tls)?;
    let mut lines: Vec<Line> = rows.iter().map(|row| Line::new(*row)).collect();
    for (turn, side) in pair.turns().into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        let mut recipe = pair.recipe(side, certificates.as_ref());
        let proxy = (before == Access::Proxy).then_some(recipe.binary);
        if proxy.is_some() {
            recipe.binary = &pair.ours;
        }
        let shown = one_turn(pair, &recipe, proxy, rows).await?;
        for (line, shown) in lines.iter_mut().zip(shown) {
            line.of(side).push(shown);
        }
    }
    Ok(lines)
}

async fn one_turn(
    pair: &Pair,
    recipe: &Recipe<'_>,
    proxy: Option<&Path>,
    rows: &[Row],
) -> anyhow::Result<Vec<RowResult>> {
    let name = recipe.name;
    remove(&recipe.data_dir)?;
    let (mut server, _) = Server::start(recipe).await?;
    let space = pair.fill_for(rows, &server.endpoint).await.with_context(|| name.to_string())?;
    let log = recipe.data_dir.with_extension("proxy.log");
    let mut loaded = match proxy {
        Some(binary) => Some(server.start_proxy(binary, &log).await?),
        None => None,
    };
    let mut all = Vec::new();
    let target = loaded.as_ref().unwrap_or(&server).target();
    for row in rows {
        let plan = Plan { row: *row, space, warm_up: pair.warm_up, time: pair.time };
        let shown = run(&target, &plan).await;
        for running in std::iter::once(&mut server).chain(&mut loaded) {
            running.check().with_context(|| format!("{name}: {row}"))?;
        }
        let shown = shown.with_context(|| format!("{name}: {row}"))?;
        report::print_result(name, row, &shown);
        all.push(shown);
    }
    server.kill();
    remove(&recipe.data_dir)?;
    Ok(all)
}
