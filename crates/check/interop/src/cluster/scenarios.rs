//! Fault scenarios, which tests run once and the program `cluster` runs for hours.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use mainstay_types::SplitMix64;

use super::{Cluster, Implementation, Load, Plan, RealVersion, Report};

/// Fault of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, and a restart.
    Kill,
    /// SIGTERM, and a restart.
    Stop,
    /// SIGSTOP for a while.
    Pause,
    /// SIGSTOP of the leader and one more member, so that there is no quorum.
    PauseTwo,
    /// Isolation from all other members.
    Isolate,
    /// Partition between the members of both implementations.
    PartitionImplementations,
    /// Loss of all data to one other member.
    CutOneLink,
    /// Loss of all data from other members.
    CutIncoming,
}

const FAULTS: [(Fault, &str); 8] = [
    (Fault::Kill, "kill"),
    (Fault::Pause, "pause"),
    (Fault::Isolate, "alone"),
    (Fault::Stop, "stop"),
    (Fault::PartitionImplementations, "makes"),
    (Fault::PauseTwo, "pause-two"),
    (Fault::CutOneLink, "one-way"),
    (Fault::CutIncoming, "deaf"),
];

impl std::str::FromStr for Fault {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Fault> {
        let found = FAULTS.into_iter().find(|(_, known)| *known == name);
        let known = || FAULTS.map(|(_, name)| name).join(", ");
        found.map(|(fault, _)| fault).with_context(|| format!("{name:?} is none of {}", known()))
    }
}

/// Replaces member `n` by one of the other implementation on the same data, as an operator would,
/// and waits until it has accepted `writes` writes.
///
/// # Panics
/// The member does not start.
pub fn swap(cluster: &mut Cluster, load: &Load, n: usize, hand_over: bool, writes: usize) {
    let leads = cluster.leader() == n;
    if leads && hand_over {
        let others: Vec<usize> = cluster.running().into_iter().filter(|m| *m != n).collect();
        cluster.move_leader(others[0]);
    }
    load.allow_failures(n);
    let before = (load.cut_short(n), load.stuck(n));
    let took = cluster.stop(n);
    let old = cluster.nodes[n].implementation;
    let begun = Instant::now();
    cluster.nodes[n].implementation = old.other();
    cluster.restart(n);
    load.forbid_failures(n);
    eprintln!(
        "member {}: {old:?} (leader: {leads}) ended in {took:?} with {} answers lost, {} of \
         them after they hung, {:?} healthy in {:?}",
        n + 1,
        load.cut_short(n) - before.0,
        load.stuck(n) - before.1,
        old.other(),
        begun.elapsed()
    );
    // Only the clock tells a hung request from a late one, so the check needs an idle machine.
    if old == Implementation::Ours && mainstay_testing::is_soak() {
        assert_eq!(load.stuck(n), before.1, "what is under way ends before its member does");
    }
    load.wait_for_member(cluster, n, writes);
    for m in cluster.running() {
        let version = cluster.cluster_version(m);
        assert_eq!(
            version,
            Some(RealVersion::of_this_run().reported_cluster_version()),
            "cluster version of member {}",
            m + 1
        );
    }
}

/// Replaces the members of an etcd cluster under load by Mainstay, one at a time, and back. `None`
/// when the real etcd is missing.
///
/// # Panics
/// A member does not start or stop, or a check has failed.
pub fn roll(seed: u64, size: usize, writes: usize) -> Option<Report> {
    let plan = Plan::new("roll", &vec![Implementation::Go; size]).flag("--snapshot-count=500");
    let mut cluster = plan.start()?;
    let mut numbers = SplitMix64::new(seed);
    cluster.wait_for_cluster_version();
    let load = Load::start(seed, &mut cluster, true);
    load.wait_for(&mut cluster, writes);
    for _ in 0..2 {
        let mut left: Vec<usize> = (0..size).collect();
        while !left.is_empty() {
            let n = left.swap_remove(numbers.below(left.len() as u64) as usize);
            swap(&mut cluster, &load, n, numbers.below(2) == 0, writes);
        }
    }
    let judged = load.finish(&mut cluster);
    // Unwinding keeps the data.
    Some(judged.unwrap_or_else(|why| panic!("seed {seed}: {why}")))
}

/// Sequence of faults, which hit leaders of both implementations in turn.
#[derive(Clone, Debug)]
pub struct Rounds {
    /// Seed that selects the faults, their targets and durations.
    pub seed: u64,
    /// Implementation of each member.
    pub implementations: Vec<Implementation>,
    /// Number of faults.
    pub count: usize,
    /// Duration of a pause or a partition, in milliseconds.
    pub duration: std::ops::Range<u64>,
    /// Injects only this fault.
    pub only: Option<Fault>,
    /// Whether members have hosts of their own, so that packets are lost instead of delayed.
    pub on_hosts: bool,
}

/// Runs the faults. `None` when the real etcd is missing, or the machine allows no hosts.
///
/// # Panics
/// The cluster does not recover, or a check has failed.
pub fn rounds(rounds: &Rounds) -> Option<Report> {
    let Rounds { seed, implementations: makes, count, duration: lasts, only, on_hosts } = rounds;
    let seed = *seed;
    let count = *count;
    let plan = Plan::new("rounds", makes).flag("--snapshot-count=2000");
    let plan = if *on_hosts { plan.on_hosts() } else { plan.with_relays() };
    let mut cluster = plan.start()?;
    let mut numbers = SplitMix64::new(seed);
    let load = Load::start(seed, &mut cluster, true);
    load.wait_for(&mut cluster, 100);
    for round in 0..count {
        let make = if (round + seed as usize).is_multiple_of(2) {
            Implementation::Ours
        } else {
            Implementation::Go
        };
        let of_make = |n: &usize| makes[*n] == make;
        let some: Vec<usize> = (0..makes.len()).filter(of_make).collect();
        let Some(target) = some.get(numbers.below(some.len().max(1) as u64) as usize) else {
            continue;
        };
        cluster.move_leader(*target);
        let fault = only.unwrap_or(FAULTS[(round / 2 + seed as usize) % FAULTS.len()].0);
        let lasts = lasts.start + numbers.below((lasts.end - lasts.start).max(1));
        let begun = Instant::now();
        inject_fault(&mut cluster, &load, *target, fault, Duration::from_millis(lasts));
        let struck = begun.elapsed();
        cluster.wait_all_healthy();
        (0..makes.len()).for_each(|n| load.forbid_failures(n));
        load.wait_for(&mut cluster, 100);
        eprintln!(
            "round {round}: {fault:?} of {make:?} member {} for {struck:?}, whole after {:?}",
            target + 1,
            begun.elapsed()
        );
    }
    let judged = load.finish(&mut cluster);
    // Unwinding keeps the data.
    Some(judged.unwrap_or_else(|why| panic!("seed {seed}: {why}")))
}

/// Injects a fault and repairs it. Members that cannot serve meanwhile may refuse requests.
fn inject_fault(cluster: &mut Cluster, load: &Load, leader: usize, fault: Fault, lasts: Duration) {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let others: Vec<usize> = all.iter().copied().filter(|n| *n != leader).collect();
    match fault {
        Fault::Kill | Fault::Stop => {
            load.allow_failures(leader);
            if fault == Fault::Kill {
                cluster.nodes[leader].kill();
            } else {
                cluster.stop(leader);
            }
            load.wait_for(cluster, 100);
            cluster.spawn(leader, &[]);
        }
        Fault::Pause => {
            load.allow_failures(leader);
            cluster.nodes[leader].pause();
            std::thread::sleep(lasts);
            cluster.nodes[leader].resume();
        }
        Fault::PauseTwo => {
            all.iter().for_each(|n| load.allow_failures(*n));
            let two = [leader, others[0]];
            two.iter().for_each(|n| cluster.nodes[*n].pause());
            std::thread::sleep(lasts);
            two.iter().for_each(|n| cluster.nodes[*n].resume());
        }
        Fault::Isolate => partition_for(cluster, load, &[leader], &others, lasts),
        Fault::PartitionImplementations => {
            let make = cluster.nodes[leader].implementation;
            let (some, rest): (Vec<usize>, Vec<usize>) =
                all.iter().partition(|n| cluster.nodes[**n].implementation == make);
            let (few, many) = if some.len() < rest.len() { (some, rest) } else { (rest, some) };
            partition_for(cluster, load, &few, &many, lasts);
        }
        Fault::CutOneLink => {
            load.allow_failures(others[0]);
            cluster.cut(leader, others[0]);
            std::thread::sleep(lasts);
            cluster.heal();
        }
        Fault::CutIncoming => {
            load.allow_failures(leader);
            others.iter().for_each(|n| cluster.cut(*n, leader));
            std::thread::sleep(lasts);
            cluster.heal();
        }
    }
}

fn partition_for(cluster: &Cluster, load: &Load, few: &[usize], many: &[usize], lasts: Duration) {
    few.iter().for_each(|n| load.allow_failures(*n));
    cluster.partition(few, many);
    std::thread::sleep(lasts);
    cluster.heal();
}
