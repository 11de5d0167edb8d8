//! Benchmarks fault tolerance by injecting the same fault into both clusters concurrently, under
//! identical client load.
//!
//! The command fails if Mainstay does worse than the reference by more than the randomness of one
//! election can explain.

mod clients;
mod disk;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use mainstay_testing::SimulatedHosts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::sleep;

use crate::measure::report::print_line;
use crate::measure::servers::binary_version;
use crate::measure::stats::Side;
use crate::scenarios::cluster::{BenchCluster, MEMBER_COUNT};
use crate::scenarios::compare::ComparisonConfig;
use clients::{FaultClients, FaultImpact, PUT_INTERVAL};
use disk::LoopDisk;

/// How long a fault lasts. This is shorter than the members' request timeout, so a request that
/// the fault blocks can still succeed afterwards.
const FAULT_TIME: Duration = Duration::from_secs(6);
/// How long the impact is still measured after a fault is healed. Exceeds the lease TTL.
const RECOVERY_TIME: Duration = Duration::from_secs(8);
/// Delay between the two faults of a combined case.
const SECOND_FAULT_DELAY: Duration = Duration::from_secs(2);
/// A slow disk blocks all writes for this long, and is then thawed briefly.
const SLOW_DISK_FREEZE_TIME: Duration = Duration::from_secs(2);
/// How long a slow disk accepts writes before it is frozen again.
const SLOW_DISK_THAW_TIME: Duration = Duration::from_millis(30);
/// Tolerance for random variation in the duration of an election and the timing of a fault.
const ELECTION_JITTER: Duration = Duration::from_millis(1_500);

// Faults identify members by their role before the fault, as an offset from the leader's index.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const OTHER_FOLLOWER: usize = 2;
const ALL_ROLES: &[usize] = &[LEADER, FOLLOWER, OTHER_FOLLOWER];

#[derive(Clone, Copy)]
enum ClusterFault {
    SlowDisks(&'static [usize]),
    HungDisks(&'static [usize]),
    FullDisks(&'static [usize]),
    Paused(usize),
    /// Packets from the first member to the second are lost.
    OneWayLoss(usize, usize),
    /// All packets between a member and the listed members are lost, in both directions.
    Partition(usize, &'static [usize]),
}

use ClusterFault::{FullDisks, HungDisks, OneWayLoss, Partition, Paused, SlowDisks};

const FAULT_CASES: &[(&str, &[ClusterFault])] = &[
    ("slow-leader", &[SlowDisks(&[LEADER])]),
    ("slow-follower", &[SlowDisks(&[FOLLOWER])]),
    ("slow-all", &[SlowDisks(ALL_ROLES)]),
    ("hung-leader", &[HungDisks(&[LEADER])]),
    ("hung-follower", &[HungDisks(&[FOLLOWER])]),
    ("hung-all", &[HungDisks(ALL_ROLES)]),
    ("full-leader", &[FullDisks(&[LEADER])]),
    ("full-follower", &[FullDisks(&[FOLLOWER])]),
    ("full-all", &[FullDisks(ALL_ROLES)]),
    ("paused-leader", &[Paused(LEADER)]),
    ("paused-follower", &[Paused(FOLLOWER)]),
    ("isolated-leader", &[Partition(LEADER, &[FOLLOWER, OTHER_FOLLOWER])]),
    ("cut-leader-follower", &[Partition(LEADER, &[FOLLOWER])]),
    ("one-way-to-leader", &[OneWayLoss(FOLLOWER, LEADER), OneWayLoss(OTHER_FOLLOWER, LEADER)]),
    ("one-way-from-leader", &[OneWayLoss(LEADER, FOLLOWER)]),
    ("cut+hung-leader", &[Partition(LEADER, &[FOLLOWER]), HungDisks(&[LEADER])]),
    ("cut+full-follower", &[Partition(FOLLOWER, &[OTHER_FOLLOWER]), FullDisks(&[FOLLOWER])]),
    ("slow-follower+paused-leader", &[SlowDisks(&[FOLLOWER]), Paused(LEADER)]),
];

/// Runs all fault cases, or the comma-separated `selection`, and prints the table.
pub(crate) async fn run_benchmark(
    config: &ComparisonConfig,
    selection: Option<&str>,
) -> anyhow::Result<()> {
    let all_names: Vec<&str> = FAULT_CASES.iter().map(|(name, _)| *name).collect();
    let selected_names: Vec<&str> = match selection {
        Some(selection) => selection.split(',').collect(),
        None => all_names.clone(),
    };
    if let Some(unknown_name) = selected_names.iter().find(|name| !all_names.contains(name)) {
        bail!("unknown fault {unknown_name}; --only accepts {}", all_names.join(", "));
    }

    print_line(&format!(
        "ours: {}; theirs: {}",
        binary_version(&config.mainstay_binary)?,
        binary_version(&config.reference_binary)?
    ));
    print_line(&format!("Each fault lasts {FAULT_TIME:?}. Each pair is ours / theirs.\n"));
    print_line(
        "| fault | without writes, s | failed requests | elections | expired leases | ended \
         watches | |",
    );
    print_line("| --- | --- | --- | --- | --- | --- | --- |");

    let mut regressions = Vec::new();
    for (name, faults) in FAULT_CASES.iter().filter(|(name, _)| selected_names.contains(name)) {
        let (mainstay_result, reference_result) = tokio::join!(
            measure_impact(config, Side::Mainstay, faults),
            measure_impact(config, Side::Reference, faults)
        );
        let mainstay = mainstay_result.context(*name)?;
        let reference = reference_result.context(*name)?;
        let is_regression = is_regression(&mainstay, &reference);
        if is_regression {
            regressions.push(*name);
        }

        let format_both_sides = |metric: fn(&FaultImpact) -> u64| {
            format!("{} / {}", metric(&mainstay), metric(&reference))
        };
        print_line(&format!(
            "| {name} | {:.1} / {:.1} | {} | {} | {} | {} | {} |",
            mainstay.longest_write_outage.as_secs_f64(),
            reference.longest_write_outage.as_secs_f64(),
            format_both_sides(|impact| impact.failed_puts),
            format_both_sides(|impact| impact.elections),
            format_both_sides(|impact| impact.expired_leases),
            format_both_sides(|impact| impact.closed_watches),
            if is_regression { "**worse**" } else { "" },
        ));
    }

    if !regressions.is_empty() {
        bail!("worse than the reference: {}", regressions.join(", "));
    }
    Ok(())
}

/// Returns whether a fault affected Mainstay more than the reference, beyond random variation.
fn is_regression(mainstay: &FaultImpact, reference: &FaultImpact) -> bool {
    let puts_during_jitter =
        MEMBER_COUNT as u64 * ELECTION_JITTER.div_duration_f64(PUT_INTERVAL) as u64;
    // If the fault forces an election, allow more variation: a split or premature vote can make a
    // second election necessary.
    let (outage_tolerance, failure_tolerance) = match reference.elections {
        0 => (ELECTION_JITTER / 3, puts_during_jitter / 3),
        _ => (ELECTION_JITTER, puts_during_jitter),
    };

    mainstay.longest_write_outage > reference.longest_write_outage + outage_tolerance
        || mainstay.failed_puts > reference.failed_puts + failure_tolerance
        || mainstay.elections > 2 * reference.elections
        || mainstay.expired_leases > reference.expired_leases
        || mainstay.closed_watches > reference.closed_watches
}

/// Starts a new cluster, injects `faults`, and returns their impact on clients.
async fn measure_impact(
    config: &ComparisonConfig,
    side: Side,
    faults: &[ClusterFault],
) -> anyhow::Result<FaultImpact> {
    let hosts = SimulatedHosts::new(MEMBER_COUNT)?;
    let mount_disk =
        |index| LoopDisk::mount(&config.directory.join(format!("{}-disk-{index}", side.name())));
    let disks = (0..MEMBER_COUNT).map(mount_disk).collect::<anyhow::Result<Vec<_>>>()?;
    let disk_paths: Vec<_> = disks.iter().map(LoopDisk::path).collect();

    let cluster = BenchCluster::start_on_disks(config, side, &hosts, &disk_paths).await?;
    let leader_index = cluster.wait_for_leader().await?;
    let injector = FaultInjector { hosts: &hosts, disks: &disks, cluster: &cluster, leader_index };

    let endpoints = cluster.members.iter().map(|member| member.server.endpoint.clone());
    let clients = FaultClients::start(endpoints.collect()).await?;
    sleep(Duration::from_secs(1)).await;

    let inject_result = injector.inject_and_sustain(faults).await;
    // Heal even after an error, because a process blocked on a frozen disk cannot be killed.
    let heal_result = injector.heal();
    inject_result.and(heal_result)?;

    sleep(RECOVERY_TIME).await;
    clients.stop().await
}

/// Injects faults into the network, disks and processes of a cluster.
struct FaultInjector<'a> {
    hosts: &'a SimulatedHosts,
    disks: &'a [LoopDisk],
    cluster: &'a BenchCluster<'a>,
    leader_index: usize,
}

impl FaultInjector<'_> {
    /// Injects the faults in order, then sustains them for [`FAULT_TIME`].
    async fn inject_and_sustain(&self, faults: &[ClusterFault]) -> anyhow::Result<()> {
        for (index, fault) in faults.iter().enumerate() {
            self.inject_fault(*fault)?;
            // Consecutive one-way losses form a single fault, so they start together.
            let needs_delay =
                faults.get(index + 1).is_some_and(|next| !matches!(next, OneWayLoss(..)));
            if needs_delay {
                sleep(SECOND_FAULT_DELAY).await;
            }
        }

        let end = Instant::now() + FAULT_TIME;
        while Instant::now() + SLOW_DISK_FREEZE_TIME / 2 < end {
            sleep(SLOW_DISK_FREEZE_TIME).await;
            for fault in faults {
                if let SlowDisks(roles) = fault {
                    self.apply_to_disks(roles, LoopDisk::thaw)?;
                    sleep(SLOW_DISK_THAW_TIME).await;
                }
                // Freeze slow disks again. Also refill full disks, because a member may have freed
                // the disk space that it reserves for emergencies.
                if let SlowDisks(_) | FullDisks(_) = fault {
                    self.inject_fault(*fault)?;
                }
            }
        }
        Ok(())
    }

    fn inject_fault(&self, fault: ClusterFault) -> anyhow::Result<()> {
        let cut_link = |from, to| self.hosts.cut(self.member_index(from), self.member_index(to));
        match fault {
            SlowDisks(roles) | HungDisks(roles) => self.apply_to_disks(roles, LoopDisk::freeze)?,
            FullDisks(roles) => self.apply_to_disks(roles, LoopDisk::fill)?,
            Paused(role) => kill(self.pid(self.member_index(role)), Signal::SIGSTOP)?,
            OneWayLoss(from, to) => cut_link(from, to)?,
            Partition(role, peer_roles) => {
                for peer_role in peer_roles {
                    let outbound_result = cut_link(role, *peer_role);
                    let inbound_result = cut_link(*peer_role, role);
                    outbound_result.and(inbound_result)?;
                }
            }
        }
        Ok(())
    }

    /// Removes all faults. A member that has exited is not restarted.
    fn heal(&self) -> anyhow::Result<()> {
        self.apply_to_disks(ALL_ROLES, LoopDisk::thaw)?;
        self.apply_to_disks(ALL_ROLES, LoopDisk::release_space)?;
        for index in 0..MEMBER_COUNT {
            kill(self.pid(index), Signal::SIGCONT)?;
        }
        Ok(self.hosts.heal()?)
    }

    /// Applies `action` concurrently to the disks of the members with these roles.
    fn apply_to_disks(
        &self,
        roles: &[usize],
        action: fn(&LoopDisk) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            let disks = roles.iter().map(|role| &self.disks[self.member_index(*role)]);
            let threads: Vec<_> = disks.map(|disk| scope.spawn(move || action(disk))).collect();
            for thread in threads {
                thread.join().expect("a disk action panicked")?;
            }
            Ok(())
        })
    }

    fn member_index(&self, role: usize) -> usize {
        (self.leader_index + role) % MEMBER_COUNT
    }

    fn pid(&self, member_index: usize) -> Pid {
        Pid::from_raw(self.cluster.members[member_index].server.pid() as i32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_election_longer_outage_or_expired_lease_counts_as_regression() {
        let no_impact = FaultImpact::default();
        let one_election = FaultImpact { elections: 1, ..FaultImpact::default() };
        assert!(is_regression(&one_election, &no_impact));
        assert!(!is_regression(&no_impact, &one_election));
        assert!(!is_regression(&one_election, &one_election));

        let slow_election =
            FaultImpact { longest_write_outage: Duration::from_secs(1), ..one_election };
        assert!(!is_regression(&slow_election, &one_election));
        assert!(is_regression(&FaultImpact { elections: 0, ..slow_election }, &no_impact));

        assert!(is_regression(&FaultImpact { expired_leases: 1, ..no_impact }, &no_impact));
    }
}
