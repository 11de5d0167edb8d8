//! Fault scenarios, which the tests run briefly and the `cluster` binary runs for hours.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use mainstay_types::SplitMix64;

use super::{ClusterSpec, ProcessCluster};
use crate::load::{Load, LoadReport};
use crate::{EtcdKind, UpstreamVersion};

/// A fault that is injected into the current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFault {
    /// Kills the leader with SIGKILL and restarts it.
    Kill,
    /// Stops the leader with SIGTERM and restarts it.
    Stop,
    /// Pauses the leader with SIGSTOP.
    Pause,
    /// Pauses the leader and one follower, which leaves three members without a quorum.
    PauseTwo,
    /// Cuts the leader off from all other members.
    Isolate,
    /// Partitions the Mainstay members from the upstream members.
    PartitionImplementations,
    /// Blocks the leader's traffic to one follower.
    CutOneLink,
    /// Blocks all peer traffic to the leader, which can still send.
    CutIncoming,
}

/// All faults in the order in which they are injected, with their names for `--fault`.
const FAULTS: [(ClusterFault, &str); 8] = [
    (ClusterFault::Kill, "kill"),
    (ClusterFault::Pause, "pause"),
    (ClusterFault::Isolate, "alone"),
    (ClusterFault::Stop, "stop"),
    (ClusterFault::PartitionImplementations, "makes"),
    (ClusterFault::PauseTwo, "pause-two"),
    (ClusterFault::CutOneLink, "one-way"),
    (ClusterFault::CutIncoming, "deaf"),
];

impl std::str::FromStr for ClusterFault {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<ClusterFault> {
        let entry = FAULTS.into_iter().find(|(_, fault_name)| *fault_name == name);
        let list_names = || FAULTS.map(|(_, name)| name).join(", ");
        entry
            .map(|(fault, _)| fault)
            .with_context(|| format!("unknown fault {name:?}, expected one of {}", list_names()))
    }
}

/// Restarts `member` on the same data with the other implementation, as an operator would, and
/// waits until it has acknowledged `write_count` writes.
///
/// If `should_move_leader` is set and the member is the leader, leadership is transferred first.
///
/// # Panics
/// Panics if the member does not start or the cluster version changes.
pub fn swap_implementation(
    cluster: &mut ProcessCluster,
    load: &Load,
    member: usize,
    should_move_leader: bool,
    write_count: usize,
) {
    let is_leader = cluster.wait_for_leader() == member;
    if is_leader && should_move_leader {
        let followers: Vec<usize> =
            cluster.running_members().into_iter().filter(|peer| *peer != member).collect();
        cluster.move_leader(followers[0]);
    }

    load.allow_failures(member);
    let initial_hung_requests = load.hung_request_count(member);
    let shutdown_time = cluster.stop(member);

    let old_kind = cluster.nodes[member].kind;
    let start = Instant::now();
    cluster.nodes[member].kind = old_kind.other();
    cluster.restart(member);
    load.forbid_failures(member);
    eprintln!(
        "member {}: {old_kind:?} (leader: {is_leader}) exited in {shutdown_time:?} \
        with {} hung requests, {:?} healthy in {:?}",
        member + 1,
        load.hung_request_count(member) - initial_hung_requests,
        old_kind.other(),
        start.elapsed()
    );

    // Only timing distinguishes a hung request from a slow one, so this needs an idle machine.
    if old_kind == EtcdKind::Mainstay && mainstay_testing::is_soak() {
        assert_eq!(
            load.hung_request_count(member),
            initial_hung_requests,
            "in-flight requests must complete before the member exits"
        );
    }

    cluster.wait_for_writes_via(load, member, write_count);
    for peer in cluster.running_members() {
        let version = cluster.cluster_version(peer);
        assert_eq!(
            version,
            Some(cluster.spec.upstream_version.reported_cluster_version()),
            "cluster version of member {}",
            peer + 1
        );
    }
}

/// Migrates an upstream cluster to Mainstay and back under load, one member at a time.
///
/// # Panics
/// Panics if a member does not start or stop, or the load fails verification.
pub fn run_rolling_swap(
    version: UpstreamVersion,
    seed: u64,
    member_count: usize,
    writes_per_swap: usize,
) -> LoadReport {
    let spec = ClusterSpec::new("roll", &vec![EtcdKind::Upstream; member_count])
        .with_upstream(version)
        .flag("--snapshot-count=500");
    let mut cluster = spec.start();
    let mut rng = SplitMix64::new(seed);
    cluster.wait_for_cluster_version();
    let load = cluster.start_load(seed, true);
    cluster.wait_for_writes(&load, writes_per_swap);

    for _ in 0..2 {
        let mut remaining_members: Vec<usize> = (0..member_count).collect();
        while !remaining_members.is_empty() {
            let member =
                remaining_members.swap_remove(rng.below(remaining_members.len() as u64) as usize);
            swap_implementation(&mut cluster, &load, member, rng.below(2) == 0, writes_per_swap);
        }
    }

    let result = cluster.verify_load(&load);
    // Panic instead of returning the error, so that the data is kept for inspection.
    result.unwrap_or_else(|error| panic!("seed {seed}: {error}"))
}

/// Settings for a sequence of faults that alternately hit Mainstay and upstream leaders.
#[derive(Clone, Debug)]
pub struct FaultRounds {
    /// Seed that selects the faults, their targets and durations.
    pub seed: u64,
    /// Implementation of each member.
    pub kinds: Vec<EtcdKind>,
    /// Number of faults.
    pub count: usize,
    /// Range for the random duration of each pause or partition, in milliseconds.
    pub duration_ms: std::ops::Range<u64>,
    /// If set, every round injects this fault.
    pub fixed_fault: Option<ClusterFault>,
    /// Whether to use network namespaces, where a cut link drops packets instead of delaying them.
    pub on_hosts: bool,
}

/// Injects one fault per round into a cluster under load.
///
/// # Panics
/// Panics if the cluster does not recover or the load fails verification.
pub fn run_fault_rounds(config: &FaultRounds) -> LoadReport {
    let seed = config.seed;
    let kinds = &config.kinds;
    let spec = ClusterSpec::new("rounds", kinds).flag("--snapshot-count=2000");
    let spec = if config.on_hosts { spec.on_hosts() } else { spec.with_relays() };
    let mut cluster = spec.start();
    let mut rng = SplitMix64::new(seed);
    let load = cluster.start_load(seed, true);
    cluster.wait_for_writes(&load, 100);

    for round in 0..config.count {
        let kind = if (round + seed as usize).is_multiple_of(2) {
            EtcdKind::Mainstay
        } else {
            EtcdKind::Upstream
        };
        let candidates: Vec<usize> =
            (0..kinds.len()).filter(|member| kinds[*member] == kind).collect();
        let index = rng.below(candidates.len().max(1) as u64) as usize;
        let Some(target) = candidates.get(index) else {
            continue;
        };
        cluster.move_leader(*target);

        // Each fault is used for two rounds, so that it hits both implementations.
        let (scheduled_fault, _) = FAULTS[(round / 2 + seed as usize) % FAULTS.len()];
        let fault = config.fixed_fault.unwrap_or(scheduled_fault);
        let spread_ms = (config.duration_ms.end - config.duration_ms.start).max(1);
        let duration = Duration::from_millis(config.duration_ms.start + rng.below(spread_ms));
        let start = Instant::now();
        inject_fault(&mut cluster, &load, *target, fault, duration);
        let fault_time = start.elapsed();

        cluster.wait_all_healthy();
        for member in 0..kinds.len() {
            load.forbid_failures(member);
        }
        cluster.wait_for_writes(&load, 100);
        eprintln!(
            "round {round}: {fault:?} of {kind:?} member {} for {fault_time:?}, \
             recovered after {:?}",
            target + 1,
            start.elapsed()
        );
    }

    let result = cluster.verify_load(&load);
    // Panic instead of returning the error, so that the data is kept for inspection.
    result.unwrap_or_else(|error| panic!("seed {seed}: {error}"))
}

/// Injects a fault and then undoes it. Requests to the affected members are allowed to fail.
fn inject_fault(
    cluster: &mut ProcessCluster,
    load: &Load,
    leader: usize,
    fault: ClusterFault,
    duration: Duration,
) {
    let members: Vec<usize> = (0..cluster.nodes.len()).collect();
    let followers: Vec<usize> =
        members.iter().copied().filter(|member| *member != leader).collect();

    match fault {
        ClusterFault::Kill | ClusterFault::Stop => {
            load.allow_failures(leader);
            if fault == ClusterFault::Kill {
                cluster.nodes[leader].kill();
            } else {
                cluster.stop(leader);
            }
            cluster.wait_for_writes(load, 100);
            cluster.spawn(leader, &[]);
        }
        ClusterFault::Pause => {
            load.allow_failures(leader);
            cluster.nodes[leader].pause();
            std::thread::sleep(duration);
            cluster.nodes[leader].resume();
        }
        ClusterFault::PauseTwo => {
            for &member in &members {
                load.allow_failures(member);
            }

            let paused_members = [leader, followers[0]];
            for member in paused_members {
                cluster.nodes[member].pause();
            }
            std::thread::sleep(duration);
            for member in paused_members {
                cluster.nodes[member].resume();
            }
        }
        ClusterFault::Isolate => {
            partition_temporarily(cluster, load, &[leader], &followers, duration)
        }
        ClusterFault::PartitionImplementations => {
            let kind = cluster.nodes[leader].kind;
            let (leader_group, other_group): (Vec<usize>, Vec<usize>) =
                members.iter().partition(|member| cluster.nodes[**member].kind == kind);
            let (minority, majority) = if leader_group.len() < other_group.len() {
                (leader_group, other_group)
            } else {
                (other_group, leader_group)
            };
            partition_temporarily(cluster, load, &minority, &majority, duration);
        }
        ClusterFault::CutOneLink => {
            load.allow_failures(followers[0]);
            cluster.cut(leader, followers[0]);
            std::thread::sleep(duration);
            cluster.heal();
        }
        ClusterFault::CutIncoming => {
            load.allow_failures(leader);
            for &follower in &followers {
                cluster.cut(follower, leader);
            }
            std::thread::sleep(duration);
            cluster.heal();
        }
    }
}

fn partition_temporarily(
    cluster: &ProcessCluster,
    load: &Load,
    minority: &[usize],
    majority: &[usize],
    duration: Duration,
) {
    for &member in minority {
        load.allow_failures(member);
    }
    cluster.partition(minority, majority);
    std::thread::sleep(duration);
    cluster.heal();
}
