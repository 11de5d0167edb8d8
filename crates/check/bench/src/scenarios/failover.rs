//! Benchmark of failover: the time until a cluster of three acknowledges writes after its leader
//! fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::Hosts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::mpsc::Sender;

use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::report::{format_ratio, print_line};
use crate::measure::servers::{Server, version};
use crate::measure::stats::{Side, turns};
use crate::scenarios::cluster::{Cluster, MEMBERS};
use crate::scenarios::compare::Pair;

/// Timeout of a put. A member never replies to a put that it has forwarded to a failed leader,
/// neither in etcd nor in Mainstay.
const PUT_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval at which a put is sent through each member, without waiting for earlier replies. The
/// measurement is no more precise than this interval.
const PUT_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for a new leader.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Rounds of one kind that a side runs before the other side's turn.
const ROUNDS_PER_TURN: usize = 5;

/// Failure of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderFault {
    Killed,
    Paused,
    Ended,
    CutOff,
}

/// Name of each failure in `--fault` and in the table.
const LEADER_FAULTS: [(LeaderFault, &str, &str); 4] = [
    (LeaderFault::Killed, "kill", "leader killed (SIGKILL)"),
    (LeaderFault::Paused, "pause", "leader paused (SIGSTOP)"),
    (LeaderFault::Ended, "end", "leader ended (SIGTERM)"),
    (LeaderFault::CutOff, "partition", "leader cut off (its host's link down)"),
];

/// Runs `times` rounds of each failure, or of the selected one, on both sides in turns. Prints the
/// table.
pub(crate) async fn failover(pair: &Pair, times: usize, fault: Option<&str>) -> anyhow::Result<()> {
    let wanted = |of: &str| fault.is_none_or(|fault| fault == of);
    let faults: Vec<_> = LEADER_FAULTS.into_iter().filter(|(_, key, _)| wanted(key)).collect();
    if faults.is_empty() {
        bail!("--fault is one of kill, pause, end, partition");
    }
    print_line(&format!("ours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(
        "Time from the fault until a put through another member is acknowledged, default timings.\n",
    );
    print_line("| what | p50 ms ours / theirs | ratio | p99 ms | ratio | worst ms | rounds |");
    print_line("| --- | --- | --- | --- | --- | --- | --- |");
    for (leader_fault, _, name) in faults {
        let hosts = match leader_fault {
            LeaderFault::CutOff => match Hosts::new(MEMBERS) {
                Ok(hosts) => Some(hosts),
                Err(why) if fault.is_some() => bail!("{why}"),
                Err(why) => {
                    print_line(&format!("| {name} | not run: {why} | | | | | |"));
                    continue;
                }
            },
            LeaderFault::Killed | LeaderFault::Paused | LeaderFault::Ended => None,
        };
        let mut gaps: [Vec<f64>; 2] = Default::default();
        for side in turns(times.div_ceil(ROUNDS_PER_TURN)) {
            let gaps = &mut gaps[side as usize];
            let rounds = ROUNDS_PER_TURN.min(times - gaps.len());
            gaps.extend(rounds_of(pair, side, leader_fault, rounds, hosts.as_ref()).await?);
        }
        gaps.iter_mut().for_each(|gaps| gaps.sort_by(f64::total_cmp));
        let at = |quantile: f64| {
            let of = |gaps: &Vec<f64>| gaps[((gaps.len() - 1) as f64 * quantile).round() as usize];
            [of(&gaps[0]), of(&gaps[1])]
        };
        let p50 = at(0.5);
        let p99 = at(0.99);
        let worst = at(1.0);
        print_line(&format!(
            "| {name} | {:.1} / {:.1} | {} | {:.1} / {:.1} | {} | {:.1} / {:.1} | {times} |",
            p50[0],
            p50[1],
            format_ratio(p50),
            p99[0],
            p99[1],
            format_ratio(p99),
            worst[0],
            worst[1],
        ));
    }
    Ok(())
}

/// Returns the durations of some failovers on one cluster, in milliseconds.
async fn rounds_of(
    pair: &Pair,
    side: Side,
    fault: LeaderFault,
    rounds: usize,
    hosts: Option<&Hosts>,
) -> anyhow::Result<Vec<f64>> {
    let mut cluster = Cluster::start(pair, side, None, hosts).await?;
    let mut gaps = Vec::new();
    for _ in 0..rounds {
        let leader = cluster.leader().await?;
        let others: Vec<Endpoint> = cluster
            .members
            .iter()
            .enumerate()
            .filter(|(n, _)| *n != leader)
            .map(|(_, member)| member.server.endpoint.clone())
            .collect();
        let pid = Pid::from_raw(cluster.members[leader].server.pid() as i32);
        let strike = || match (fault, hosts) {
            (LeaderFault::Killed, _) => send(pid, Signal::SIGKILL),
            (LeaderFault::Paused, _) => send(pid, Signal::SIGSTOP),
            (LeaderFault::Ended, _) => send(pid, Signal::SIGTERM),
            (LeaderFault::CutOff, Some(hosts)) => {
                hosts.disconnect(leader).map_err(anyhow::Error::from)
            }
            (LeaderFault::CutOff, None) => Err(anyhow!("there are no hosts")),
        };
        let gap = measure_outage(strike, others).await?;
        gaps.push(gap.as_secs_f64() * 1e3);
        if let Some(hosts) = hosts {
            hosts.reconnect(leader)?;
        }
        recover(&mut cluster, leader, fault, pid).await?;
    }
    Ok(gaps)
}

fn send(to: Pid, signal: Signal) -> anyhow::Result<()> {
    kill(to, signal).with_context(|| signal.to_string())
}

/// Returns the time from the failure to the first acknowledgement of a put that was sent after it.
async fn measure_outage(
    strike: impl FnOnce() -> anyhow::Result<()>,
    others: Vec<Endpoint>,
) -> anyhow::Result<Duration> {
    let mut connections = Vec::new();
    for endpoint in &others {
        let connection = Connection::open(endpoint).await?;
        // A put before the failure warms the connection up.
        put(&connection).await;
        connections.push(connection);
    }
    strike()?;
    let begun = Instant::now();
    let (acknowledged, mut first) = tokio::sync::mpsc::channel(1);
    let probes: Vec<_> = connections
        .into_iter()
        .map(|connection| tokio::spawn(probe(Arc::new(connection), acknowledged.clone())))
        .collect();
    let came = tokio::time::timeout(FAILOVER_TIMEOUT, first.recv()).await;
    probes.iter().for_each(tokio::task::JoinHandle::abort);
    match came {
        Ok(Some(at)) => Ok(at - begun),
        Ok(None) | Err(_) => {
            Err(anyhow!("no put was acknowledged for {} s", FAILOVER_TIMEOUT.as_secs()))
        }
    }
}

/// Sends puts, and reports the time of the first acknowledgement.
async fn probe(connection: Arc<Connection>, acknowledged: Sender<Instant>) {
    let mut every = tokio::time::interval(PUT_INTERVAL);
    loop {
        every.tick().await;
        let connection = Arc::clone(&connection);
        let acknowledged = acknowledged.clone();
        tokio::spawn(async move {
            if put(&connection).await {
                // The channel is full if another put was acknowledged first.
                let _ = acknowledged.try_send(Instant::now());
            }
        });
    }
}

async fn put(connection: &Connection) -> bool {
    let request =
        pb::PutRequest { key: "failover".into(), value: "v".into(), ..Default::default() };
    let answer = connection.unary("/etcdserverpb.KV/Put", &request);
    let answer = tokio::time::timeout(PUT_TIMEOUT, answer).await;
    matches!(answer, Ok(Ok(pb::PutResponse { .. })))
}

/// Restores the old leader, and waits until all members reply.
async fn recover(
    cluster: &mut Cluster<'_>,
    leader: usize,
    fault: LeaderFault,
    pid: Pid,
) -> anyhow::Result<()> {
    match fault {
        LeaderFault::Paused => send(pid, Signal::SIGCONT)?,
        LeaderFault::CutOff => {}
        LeaderFault::Killed | LeaderFault::Ended => {
            let member = &mut cluster.members[leader];
            member.server.wait_end();
            member.server = Server::spawn(&member.recipe)?;
        }
    }
    cluster.wait_ready().await
}
