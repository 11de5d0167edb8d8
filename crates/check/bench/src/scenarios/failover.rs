//! Benchmarks failover: how long a three-member cluster takes to acknowledge writes again after its
//! leader fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::SimulatedHosts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::mpsc::Sender;

use crate::measure::figures::{Figures, Measure};
use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::report::print_line;
use crate::measure::servers::binary_version;
use crate::measure::stats::{Side, run_order};
use crate::scenarios::cluster::{BenchCluster, MEMBER_COUNT};
use crate::scenarios::compare::ComparisonConfig;

/// How long to wait for a put. A timeout is needed because neither upstream etcd nor Mainstay
/// replies to a put that was forwarded to a failed leader.
const PUT_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval at which a put is sent through each member, without waiting for earlier replies. The
/// measurement is no more precise than this interval.
const PUT_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the first acknowledged put after the fault.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The way in which the leader fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderFault {
    Killed,
    Paused,
    Terminated,
    Partitioned,
}

struct FailoverCase {
    fault: LeaderFault,
    /// The value of `--fault` that selects this case.
    name: &'static str,
    /// The label of this case in the result table.
    label: &'static str,
}

const FAILOVER_CASES: [FailoverCase; 4] = [
    FailoverCase { fault: LeaderFault::Killed, name: "kill", label: "leader killed (SIGKILL)" },
    FailoverCase { fault: LeaderFault::Paused, name: "pause", label: "leader paused (SIGSTOP)" },
    FailoverCase { fault: LeaderFault::Terminated, name: "end", label: "leader ended (SIGTERM)" },
    FailoverCase {
        fault: LeaderFault::Partitioned,
        name: "partition",
        label: "leader cut off (its host's link down)",
    },
];

/// Injects each fault, or only the `selection`, `repetitions` times per run and prints the table.
pub(crate) async fn run_benchmark(
    config: &ComparisonConfig,
    repetitions: usize,
    selection: &[String],
) -> anyhow::Result<Figures> {
    let all_names = FAILOVER_CASES.map(|case| case.name);
    if let Some(name) = selection.iter().find(|name| !all_names.contains(&name.as_str())) {
        bail!("unknown fault {name}; --fault accepts {}", all_names.join(", "));
    }
    let cases = FAILOVER_CASES
        .into_iter()
        .filter(|case| selection.is_empty() || selection.iter().any(|name| name == case.name));

    print_line(&format!(
        "ours: {}; theirs: {}",
        binary_version(&config.mainstay_binary)?,
        binary_version(&config.reference_binary)?
    ));
    print_line(
        "Time from the fault until a put through another member is acknowledged, default \
         timings. Each pair is ours / theirs.\n",
    );

    let mut figures = Figures::default();
    for FailoverCase { fault, label, .. } in cases {
        let hosts = match fault {
            LeaderFault::Partitioned => match SimulatedHosts::new(MEMBER_COUNT) {
                Ok(hosts) => Some(hosts),
                Err(error) if !selection.is_empty() => bail!("{error}"),
                Err(error) => {
                    print_line(&format!("{label}: not run: {error}"));
                    continue;
                }
            },
            LeaderFault::Killed | LeaderFault::Paused | LeaderFault::Terminated => None,
        };

        for side in run_order(config.rounds) {
            let outages_ms =
                measure_failovers(config, side, fault, repetitions, hosts.as_ref()).await?;
            for outage_ms in outages_ms {
                let values = [(Measure::Outage, outage_ms), (Measure::Longest, outage_ms)];
                figures.add_run(label, side, &values);
            }
        }
    }

    print_line(&figures.to_markdown());
    Ok(figures)
}

/// Starts a cluster and fails its leader repeatedly. Returns each outage in milliseconds.
async fn measure_failovers(
    config: &ComparisonConfig,
    side: Side,
    fault: LeaderFault,
    failover_count: usize,
    hosts: Option<&SimulatedHosts>,
) -> anyhow::Result<Vec<f64>> {
    let mut cluster = BenchCluster::start(config, side, None, hosts).await?;
    let mut outages_ms = Vec::new();
    for _ in 0..failover_count {
        let leader_index = cluster.wait_for_leader().await?;
        let follower_endpoints: Vec<Endpoint> = cluster
            .members
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != leader_index)
            .map(|(_, member)| member.server.endpoint.clone())
            .collect();

        let pid = Pid::from_raw(cluster.members[leader_index].server.pid() as i32);
        let inject_fault = || match (fault, hosts) {
            (LeaderFault::Killed, _) => send_signal(pid, Signal::SIGKILL),
            (LeaderFault::Paused, _) => send_signal(pid, Signal::SIGSTOP),
            (LeaderFault::Terminated, _) => send_signal(pid, Signal::SIGTERM),
            (LeaderFault::Partitioned, Some(hosts)) => {
                hosts.disconnect(leader_index).map_err(anyhow::Error::from)
            }
            (LeaderFault::Partitioned, None) => Err(anyhow!("there are no hosts")),
        };

        let outage = measure_outage(inject_fault, follower_endpoints).await?;
        outages_ms.push(outage.as_secs_f64() * 1e3);

        if let Some(hosts) = hosts {
            hosts.reconnect(leader_index)?;
        }
        restore_failed_member(&mut cluster, leader_index, fault, pid).await?;
    }
    Ok(outages_ms)
}

fn send_signal(pid: Pid, signal: Signal) -> anyhow::Result<()> {
    kill(pid, signal).with_context(|| signal.to_string())
}

/// Returns the time from the failure to the first acknowledgement of a put that was sent after it.
async fn measure_outage(
    inject_fault: impl FnOnce() -> anyhow::Result<()>,
    follower_endpoints: Vec<Endpoint>,
) -> anyhow::Result<Duration> {
    let mut connections = Vec::new();
    for endpoint in &follower_endpoints {
        let connection = Connection::open(endpoint).await?;
        // A put before the failure warms the connection up.
        try_put(&connection).await;
        connections.push(connection);
    }

    inject_fault()?;
    let started_at = Instant::now();
    let (ack_sender, mut ack_receiver) = tokio::sync::mpsc::channel(1);
    let put_tasks: Vec<_> = connections
        .into_iter()
        .map(|connection| tokio::spawn(send_puts(Arc::new(connection), ack_sender.clone())))
        .collect();

    let first_ack = tokio::time::timeout(FAILOVER_TIMEOUT, ack_receiver.recv()).await;
    for task in &put_tasks {
        task.abort();
    }

    match first_ack {
        Ok(Some(acknowledged_at)) => Ok(acknowledged_at - started_at),
        Ok(None) | Err(_) => {
            Err(anyhow!("no put was acknowledged for {} s", FAILOVER_TIMEOUT.as_secs()))
        }
    }
}

/// Sends puts, and reports the time of the first acknowledgement.
async fn send_puts(connection: Arc<Connection>, ack_sender: Sender<Instant>) {
    let mut ticker = tokio::time::interval(PUT_INTERVAL);
    loop {
        ticker.tick().await;
        let connection = Arc::clone(&connection);
        let ack_sender = ack_sender.clone();
        tokio::spawn(async move {
            if try_put(&connection).await {
                // The channel is full if another put was acknowledged first.
                let _ = ack_sender.try_send(Instant::now());
            }
        });
    }
}

/// Sends a put and returns whether it was acknowledged within [`PUT_TIMEOUT`].
async fn try_put(connection: &Connection) -> bool {
    let request =
        pb::PutRequest { key: "failover".into(), value: "v".into(), ..Default::default() };
    let call = connection.unary("/etcdserverpb.KV/Put", &request);
    let result = tokio::time::timeout(PUT_TIMEOUT, call).await;
    matches!(result, Ok(Ok(pb::PutResponse { .. })))
}

/// Resumes or restarts the former leader, and waits until all members are ready.
async fn restore_failed_member(
    cluster: &mut BenchCluster<'_>,
    leader_index: usize,
    fault: LeaderFault,
    pid: Pid,
) -> anyhow::Result<()> {
    match fault {
        LeaderFault::Paused => send_signal(pid, Signal::SIGCONT)?,
        LeaderFault::Partitioned => {}
        LeaderFault::Killed | LeaderFault::Terminated => {
            cluster.members[leader_index].server.restart_after_exit()?;
        }
    }
    cluster.wait_ready().await
}
