//! Benchmark of faults: both clusters meet the same fault at the same time, under the same clients.
//!
//! The command fails if Mainstay does worse than the other program, beyond the chance of one
//! election.

mod clients;
mod disk;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use mainstay_testing::Hosts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::sleep;

use crate::measure::report::print_line;
use crate::measure::servers::version;
use crate::measure::stats::Side;
use crate::scenarios::cluster::{Cluster, MEMBERS};
use crate::scenarios::compare::Pair;
use clients::{Clients, Harm, PUT_INTERVAL};
use disk::LoopDisk;

/// Duration of a fault. Shorter than the members' timeout of a request, so a request may outlast it.
const FAULT_TIME: Duration = Duration::from_secs(6);
/// Time after the end of a fault in which its harm still counts. Longer than the TTL of the leases.
const RECOVERY_TIME: Duration = Duration::from_secs(8);
/// Time between the two faults of a pair.
const PAIR_GAP: Duration = Duration::from_secs(2);
/// A slow disk takes no write for so long, and then all that wait.
const SLOW_DISK_PERIOD: Duration = Duration::from_secs(2);
const SLOW_DISK_OPEN: Duration = Duration::from_millis(30);
/// Spread of the duration of an election, and of the moment at which a fault hits.
const ELECTION_SPREAD: Duration = Duration::from_millis(1_500);

/// The members, by their role before the fault.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const OTHER_FOLLOWER: usize = 2;
const ALL: &[usize] = &[LEADER, FOLLOWER, OTHER_FOLLOWER];

#[derive(Clone, Copy)]
enum Fault {
    SlowDisks(&'static [usize]),
    HungDisks(&'static [usize]),
    FullDisks(&'static [usize]),
    Paused(usize),
    /// Packets from the first member to the second are lost.
    OneWay(usize, usize),
    /// No packet passes between a member and some others.
    Cut(usize, &'static [usize]),
}

use Fault::{Cut, FullDisks, HungDisks, OneWay, Paused, SlowDisks};

const FAULTS: &[(&str, &[Fault])] = &[
    ("slow-leader", &[SlowDisks(&[LEADER])]),
    ("slow-follower", &[SlowDisks(&[FOLLOWER])]),
    ("slow-all", &[SlowDisks(ALL)]),
    ("hung-leader", &[HungDisks(&[LEADER])]),
    ("hung-follower", &[HungDisks(&[FOLLOWER])]),
    ("hung-all", &[HungDisks(ALL)]),
    ("full-leader", &[FullDisks(&[LEADER])]),
    ("full-follower", &[FullDisks(&[FOLLOWER])]),
    ("full-all", &[FullDisks(ALL)]),
    ("paused-leader", &[Paused(LEADER)]),
    ("paused-follower", &[Paused(FOLLOWER)]),
    ("isolated-leader", &[Cut(LEADER, &[FOLLOWER, OTHER_FOLLOWER])]),
    ("cut-leader-follower", &[Cut(LEADER, &[FOLLOWER])]),
    ("one-way-to-leader", &[OneWay(FOLLOWER, LEADER), OneWay(OTHER_FOLLOWER, LEADER)]),
    ("one-way-from-leader", &[OneWay(LEADER, FOLLOWER)]),
    ("cut+hung-leader", &[Cut(LEADER, &[FOLLOWER]), HungDisks(&[LEADER])]),
    ("cut+full-follower", &[Cut(FOLLOWER, &[OTHER_FOLLOWER]), FullDisks(&[FOLLOWER])]),
    ("slow-follower+paused-leader", &[SlowDisks(&[FOLLOWER]), Paused(LEADER)]),
];

/// Runs all faults, or those in `only`, and prints the table.
pub(crate) async fn faults(pair: &Pair, only: Option<&str>) -> anyhow::Result<()> {
    let names = || FAULTS.iter().map(|(name, _)| *name);
    let wanted: Vec<&str> =
        only.map_or_else(|| names().collect(), |only| only.split(',').collect());
    if let Some(unknown) = wanted.iter().find(|wanted| !names().any(|name| name == **wanted)) {
        bail!("no fault {unknown}; --only takes {}", names().collect::<Vec<_>>().join(", "));
    }
    print_line(&format!("ours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(&format!("Each fault lasts {FAULT_TIME:?}. Each pair is ours / theirs.\n"));
    print_line(
        "| fault | without writes, s | failed requests | elections | expired leases | ended watches | |",
    );
    print_line("| --- | --- | --- | --- | --- | --- | --- |");
    let mut worse = Vec::new();
    for (name, faults) in FAULTS.iter().filter(|(name, _)| wanted.contains(name)) {
        let (ours, theirs) =
            tokio::join!(run(pair, Side::Ours, faults), run(pair, Side::Theirs, faults));
        let ours = ours.context(*name)?;
        let theirs = theirs.context(*name)?;
        let is_worse = is_worse(&ours, &theirs);
        worse.extend(is_worse.then_some(*name));
        let both = |of: fn(&Harm) -> u64| format!("{} / {}", of(&ours), of(&theirs));
        print_line(&format!(
            "| {name} | {:.1} / {:.1} | {} | {} | {} | {} | {} |",
            ours.without_writes.as_secs_f64(),
            theirs.without_writes.as_secs_f64(),
            both(|harm| harm.failed),
            both(|harm| harm.elections),
            both(|harm| harm.expired),
            both(|harm| harm.ended_watches),
            if is_worse { "**worse**" } else { "" },
        ));
    }
    if !worse.is_empty() {
        bail!("worse than the other program: {}", worse.join(", "));
    }
    Ok(())
}

fn is_worse(ours: &Harm, theirs: &Harm) -> bool {
    let puts = MEMBERS as u64 * ELECTION_SPREAD.div_duration_f64(PUT_INTERVAL) as u64;
    // Where an election is due, a split vote or an early one may need another.
    let (time, failed) = match theirs.elections {
        0 => (ELECTION_SPREAD / 3, puts / 3),
        _ => (ELECTION_SPREAD, puts),
    };
    ours.without_writes > theirs.without_writes + time
        || ours.failed > theirs.failed + failed
        || ours.elections > 2 * theirs.elections
        || ours.expired > theirs.expired
        || ours.ended_watches > theirs.ended_watches
}

/// Starts a new cluster, and returns the harm that `faults` do to its clients.
async fn run(pair: &Pair, side: Side, faults: &[Fault]) -> anyhow::Result<Harm> {
    let hosts = Hosts::new(MEMBERS)?;
    let disk = |n| LoopDisk::mount(&pair.directory.join(format!("{}-disk-{n}", side.name())));
    let disks = (0..MEMBERS).map(disk).collect::<anyhow::Result<Vec<_>>>()?;
    let paths: Vec<_> = disks.iter().map(LoopDisk::path).collect();
    let cluster = Cluster::start_on_disks(pair, side, &hosts, &paths).await?;
    let leader = cluster.leader().await?;
    let machines = Machines { hosts: &hosts, disks: &disks, cluster: &cluster, leader };
    let endpoints = cluster.members.iter().map(|member| member.server.endpoint.clone());
    let clients = Clients::start(endpoints.collect()).await?;
    sleep(Duration::from_secs(1)).await;
    let applied = machines.apply(faults).await;
    // Also after an error, because a process that waits for a frozen disk cannot be killed.
    let healed = machines.heal();
    applied.and(healed)?;
    sleep(RECOVERY_TIME).await;
    clients.stop().await
}

/// The parts of a cluster that can fail.
struct Machines<'a> {
    hosts: &'a Hosts,
    disks: &'a [LoopDisk],
    cluster: &'a Cluster<'a>,
    leader: usize,
}

impl Machines<'_> {
    /// Begins the faults, and keeps them up for [`FAULT_TIME`] after the last one has begun.
    async fn apply(&self, faults: &[Fault]) -> anyhow::Result<()> {
        for (n, fault) in faults.iter().enumerate() {
            self.begin(*fault)?;
            let is_pair = faults.get(n + 1).is_some_and(|next| !matches!(next, OneWay(..)));
            if is_pair {
                sleep(PAIR_GAP).await;
            }
        }
        let end = Instant::now() + FAULT_TIME;
        while Instant::now() + SLOW_DISK_PERIOD / 2 < end {
            sleep(SLOW_DISK_PERIOD).await;
            for fault in faults {
                if let SlowDisks(roles) = fault {
                    self.each_disk(roles, LoopDisk::thaw)?;
                    sleep(SLOW_DISK_OPEN).await;
                }
                // A member may have given up its reserve since.
                if let SlowDisks(_) | FullDisks(_) = fault {
                    self.begin(*fault)?;
                }
            }
        }
        Ok(())
    }

    fn begin(&self, fault: Fault) -> anyhow::Result<()> {
        let cut = |from, to| self.hosts.cut(self.member(from), self.member(to));
        match fault {
            SlowDisks(roles) | HungDisks(roles) => self.each_disk(roles, LoopDisk::freeze)?,
            FullDisks(roles) => self.each_disk(roles, LoopDisk::fill)?,
            Paused(role) => kill(self.pid(self.member(role)), Signal::SIGSTOP)?,
            OneWay(from, to) => cut(from, to)?,
            Cut(one, others) => {
                others.iter().try_for_each(|other| cut(one, *other).and(cut(*other, one)))?;
            }
        }
        Ok(())
    }

    /// Ends all faults. A member that has exited stays down.
    fn heal(&self) -> anyhow::Result<()> {
        self.each_disk(ALL, LoopDisk::thaw)?;
        self.each_disk(ALL, LoopDisk::make_room)?;
        (0..MEMBERS).try_for_each(|n| kill(self.pid(n), Signal::SIGCONT))?;
        Ok(self.hosts.heal()?)
    }

    /// Does the same to several disks at the same moment.
    fn each_disk(
        &self,
        roles: &[usize],
        act: fn(&LoopDisk) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            let disks = roles.iter().map(|role| &self.disks[self.member(*role)]);
            let threads: Vec<_> = disks.map(|disk| scope.spawn(move || act(disk))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
        })
    }

    fn member(&self, role: usize) -> usize {
        (self.leader + role) % MEMBERS
    }

    fn pid(&self, member: usize) -> Pid {
        Pid::from_raw(self.cluster.members[member].server.pid() as i32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_that_the_other_program_does_not_need_is_worse() {
        let calm = Harm::default();
        let one = Harm { elections: 1, ..Harm::default() };
        assert!(is_worse(&one, &calm) && !is_worse(&calm, &one) && !is_worse(&one, &one));
        let slower = Harm { without_writes: Duration::from_secs(1), ..one };
        assert!(!is_worse(&slower, &one) && is_worse(&Harm { elections: 0, ..slower }, &calm));
        assert!(is_worse(&Harm { expired: 1, ..calm }, &calm));
    }
}
