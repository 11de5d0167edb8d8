//! Compares two clusters of three members in turns, row by row.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{Hosts, free_ports};

use crate::measure::grpc_client::Connection;
use crate::measure::process;
use crate::measure::report::{self, Line, print_line};
use crate::measure::rows::Row;
use crate::measure::runner::{Plan, RowResult, Target, run};
use crate::measure::servers::{Certificates, Recipe, Server, ServerHost, remove};
use crate::measure::stats::Side;
use crate::scenarios::compare::Pair;

/// Number of members.
pub(crate) const MEMBERS: usize = 3;
/// Timeout for a cluster to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs all rows on both sides, in turns.
pub(crate) async fn compare(pair: &Pair, rows: &[Row], tls: bool) -> anyhow::Result<Vec<Line>> {
    let certificates = pair.certificates(tls)?;
    let mut lines: Vec<Line> = rows.iter().map(|row| Line::new(*row)).collect();
    for (turn, side) in pair.turns().into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        let shown = one_turn(pair, side, certificates.as_ref(), rows).await?;
        for (line, shown) in lines.iter_mut().zip(shown) {
            line.of(side).push(shown);
        }
    }
    Ok(lines)
}

async fn one_turn(
    pair: &Pair,
    side: Side,
    certificates: Option<&Certificates>,
    rows: &[Row],
) -> anyhow::Result<Vec<RowResult>> {
    let mut cluster = Cluster::start(pair, side, certificates, None).await?;
    let name = side.name();
    let leader = cluster.leader().await?;
    let endpoint = &cluster.members[leader].server.endpoint;
    let space = pair.fill_for(rows, endpoint).await.with_context(|| name.to_string())?;
    let mut all = Vec::new();
    for row in rows {
        let plan = Plan { row: *row, space, warm_up: pair.warm_up, time: pair.time };
        let target = cluster.target(cluster.leader().await?);
        let shown = run(&target, &plan).await;
        cluster.check().with_context(|| format!("{name}: {row}"))?;
        let shown = shown.with_context(|| format!("{name}: {row}"))?;
        report::print_result(name, row, &shown);
        all.push(shown);
    }
    Ok(all)
}

/// Running member, and the recipe to restart it.
pub(crate) struct RunningMember<'a> {
    pub(crate) server: Server,
    pub(crate) recipe: Recipe<'a>,
}

/// Cluster of one side. Dropping it removes its directories.
pub(crate) struct Cluster<'a> {
    pub(crate) members: Vec<RunningMember<'a>>,
}

const NAMES: [&str; MEMBERS] = ["one", "two", "three"];

impl<'a> Cluster<'a> {
    /// Starts all members, each on its own host if `pair` has hosts, and waits until all reply.
    pub(crate) async fn start(
        pair: &'a Pair,
        side: Side,
        certificates: Option<&'a Certificates>,
        hosts: Option<&'a Hosts>,
    ) -> anyhow::Result<Cluster<'a>> {
        Cluster::start_members(pair.recipe(side, certificates), hosts, &[]).await
    }

    /// Starts all members on loopback with these flags.
    pub(crate) async fn start_with(
        pair: &'a Pair,
        side: Side,
        flags: &[String],
    ) -> anyhow::Result<Cluster<'a>> {
        let recipe = Recipe { flags: flags.to_vec(), ..pair.recipe(side, None) };
        Cluster::start_members(recipe, None, &[]).await
    }

    /// Starts all members, each on its own host and with its data on its own disk.
    pub(crate) async fn start_on_disks(
        pair: &'a Pair,
        side: Side,
        hosts: &'a Hosts,
        disks: &[&Path],
    ) -> anyhow::Result<Cluster<'a>> {
        Cluster::start_members(pair.recipe(side, None), Some(hosts), disks).await
    }

    /// Starts the members. `like` is the recipe that they share, with their common directory. That
    /// has only the output of a member with one of `disks`.
    async fn start_members(
        like: Recipe<'a>,
        hosts: Option<&'a Hosts>,
        disks: &[&Path],
    ) -> anyhow::Result<Cluster<'a>> {
        let mut ports = Vec::new();
        while ports.len() < MEMBERS {
            ports.push(free_ports());
        }
        let host_of = |n: usize| ServerHost(hosts.map(|hosts| (hosts, n)));
        let mut members = Vec::new();
        for (n, name) in NAMES.into_iter().enumerate() {
            let listens = |of: usize| format!("{}:{}", host_of(of).address(), ports[of].1);
            let others = (0..MEMBERS).filter(|other| *other != n);
            let on_disk = disks.get(n).map(|disk| format!("--data-dir={}/data", disk.display()));
            let recipe = Recipe {
                name,
                data_dir: like.data_dir.with_file_name(format!("{}-{name}.etcd", like.name)),
                ports: ports[n],
                host: host_of(n),
                others: others.map(|of| (NAMES[of].to_owned(), listens(of))).collect(),
                flags: like.flags.iter().cloned().chain(on_disk).collect(),
                ..like.clone()
            };
            remove(&recipe.data_dir)?;
            members.push(RunningMember { server: Server::spawn(&recipe)?, recipe });
        }
        let mut cluster = Cluster { members };
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Waits until every member replies to a linearizable read.
    pub(crate) async fn wait_ready(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        for member in &mut self.members {
            member.server.wait_ready(begun, &member.recipe.log()).await?;
        }
        Ok(())
    }

    /// Returns all members as the target of a load: a follower, the leader, the other follower.
    /// Otherwise the election would decide whether a single client talks to the leader.
    fn target(&self, leader: usize) -> Target {
        let first = leader + MEMBERS - 1;
        let servers = || (first..first + MEMBERS).map(|n| &self.members[n % MEMBERS].server);
        Target {
            endpoints: servers().map(|server| server.endpoint.clone()).collect(),
            pids: servers().map(Server::pid).collect(),
            leader: Some(self.members[leader].server.pid()),
        }
    }

    fn check(&mut self) -> anyhow::Result<()> {
        self.members.iter_mut().try_for_each(|member| member.server.check())
    }

    /// Returns the index of the leader, once a member reports itself as leader.
    pub(crate) async fn leader(&self) -> anyhow::Result<usize> {
        let begun = Instant::now();
        while begun.elapsed() < START_TIMEOUT {
            for (n, member) in self.members.iter().enumerate() {
                if is_leader(&member.server).await {
                    return Ok(n);
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Err(anyhow!("no leader within {} s", START_TIMEOUT.as_secs()))
    }
}

async fn is_leader(server: &Server) -> bool {
    let Ok(connection) = Connection::open(&server.endpoint).await else { return false };
    let request = pb::StatusRequest::default();
    let answer = connection.unary("/etcdserverpb.Maintenance/Status", &request);
    let answer: Result<pb::StatusResponse, _> =
        match tokio::time::timeout(Duration::from_secs(1), answer).await {
            Ok(answer) => answer,
            Err(_) => return false,
        };
    answer.is_ok_and(|status| {
        let me = status.header.map_or(0, |header| header.member_id);
        me != 0 && status.leader == me
    })
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        for member in std::mem::take(&mut self.members) {
            let RunningMember { server, recipe } = member;
            server.kill();
            // The next run removes a leftover directory.
            let _ = remove(&recipe.data_dir);
        }
    }
}
