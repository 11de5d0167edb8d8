//! Simulated hosts, objects and processes, with the rules that are checked.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use mainstay_operator_plan::{
    Cipher, Component, Host, Installed, Keyring, Member, Periods, Provider, Report, Restart,
    Rollout, Status, View,
};

use crate::actors::Plan;

pub(crate) const HOSTS: [&str; 3] = ["a", "b", "c"];
pub(crate) const PERIODS: Periods =
    Periods { settle: 5, restart_timeout: 60, rotation: 400, silence: 60 };
/// Age in seconds from which a report counts as missing.
const REPORT_AGE_MAX: u64 = 40;

/// Lie in the view that has the effect of a missing check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Other members and their API servers always seem healthy.
    MembersSeemHealthy,
    /// The restart lock always seems free.
    LockSeemsFree,
    /// API servers seem to have loaded each file.
    FilesSeemLoaded,
    /// Values always seem to have the form of the writer.
    ValuesSeemWritten,
    /// Values with an older key seem to have the writer's.
    KeysSeemUnused,
    /// Members of lost hosts seem down.
    StrangersSeemDown,
    /// Missing answers seem good.
    SilenceSeemsGood,
    /// A manifest that a human took away seems to be missing for long.
    HandsAreForgotten,
    /// Data of the host's own member seems foreign.
    DataSeemsForeign,
    /// A cluster that has to be refused seems like any other.
    RefusalIsForgotten,
    /// Hosts without an API server seem to have a ready one.
    ServersSeemPresent,
}

impl Bug {
    pub(crate) const ALL: [(Bug, &str); 11] = [
        (Bug::MembersSeemHealthy, "rule 1:"),
        (Bug::LockSeemsFree, "rule 2:"),
        (Bug::FilesSeemLoaded, "rule 3:"),
        (Bug::KeysSeemUnused, "rule 4:"),
        (Bug::DataSeemsForeign, "rule 5:"),
        (Bug::StrangersSeemDown, "rule 6:"),
        (Bug::SilenceSeemsGood, "rule 7:"),
        (Bug::HandsAreForgotten, "rule 8:"),
        (Bug::ValuesSeemWritten, "rule 10:"),
        (Bug::RefusalIsForgotten, "rule 11:"),
        (Bug::ServersSeemPresent, "rule 12:"),
    ];
}

/// Small generator of random numbers (SplitMix64).
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) % bound as u64).unwrap()
    }

    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// Directory of a revision.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Directory {
    pub(crate) proved: bool,
    pub(crate) failed: bool,
    pub(crate) requested_at: u64,
}

/// Files of one component on one host.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) manifest: Option<u32>,
    pub(crate) placed: u64,
    pub(crate) directories: BTreeMap<u32, Directory>,
    /// Time at which a human took the manifest away.
    pub(crate) taken: Option<u64>,
    /// Time at which the agent noticed that.
    pub(crate) missing_at: Option<u64>,
    /// Time of the request, in the directory that is written before the manifest.
    pub(crate) prepared: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) revision: u32,
    /// Time from which the process is ready. `u64::MAX`: never.
    pub(crate) ready: u64,
    /// Encryption file that an API server has loaded.
    pub(crate) loaded: Vec<Provider>,
    /// Whether the operator has stopped its predecessor.
    pub(crate) restarted: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Machine {
    pub(crate) up: bool,
    pub(crate) cordoned: bool,
    pub(crate) disks: BTreeMap<Component, Disk>,
    pub(crate) processes: BTreeMap<Component, Process>,
    pub(crate) file: Vec<Provider>,
    /// Cluster that the etcd data belongs to.
    pub(crate) data: Option<u64>,
}

/// Everything that the API stores. A restore brings back an old copy.
#[derive(Clone, Default)]
pub(crate) struct Store {
    pub(crate) wanted: BTreeMap<Component, u32>,
    pub(crate) statuses: BTreeMap<Component, (u64, Status)>,
    pub(crate) restart: (u64, Restart),
    pub(crate) keyring: (u64, Keyring),
    pub(crate) cipher: Option<Cipher>,
    pub(crate) reason: u32,
    pub(crate) reports: BTreeMap<String, (u64, Report)>,
    pub(crate) nodes: BTreeSet<String>,
    pub(crate) values: Vec<Provider>,
}

#[derive(Clone, Debug)]
pub(crate) struct Voter {
    pub(crate) id: u64,
    pub(crate) host: String,
    pub(crate) learner: bool,
    pub(crate) started: bool,
}

pub(crate) struct World {
    pub(crate) random: Random,
    pub(crate) bug: Option<Bug>,
    pub(crate) now: u64,
    pub(crate) store: Store,
    pub(crate) backup: Store,
    pub(crate) machines: BTreeMap<String, Machine>,
    pub(crate) members: Vec<Voter>,
    pub(crate) cluster: u64,
    /// Number of faults and human actions so far. A check cannot foresee the next one.
    pub(crate) faults: u64,
    pub(crate) plans: BTreeMap<String, Plan>,
    pub(crate) broken: BTreeSet<(Component, u32)>,
    /// Time at which the controller last stored a new request for each component.
    pub(crate) requests: BTreeMap<Component, u64>,
    pub(crate) refused: bool,
    pub(crate) is_calm: bool,
    /// Rounds without faults in which an API server was ready.
    pub(crate) rounds_with_api: usize,
    traces: bool,
}

impl World {
    pub(crate) fn new(seed: u64, bug: Option<Bug>) -> World {
        let mut machines = BTreeMap::new();
        for name in HOSTS {
            let mut machine = Machine { up: true, data: Some(1), ..Machine::default() };
            for component in Component::ALL {
                let disk = Disk { manifest: Some(1), ..Disk::default() };
                machine.disks.insert(component, disk);
                let process =
                    Process { revision: 1, ready: 0, loaded: Vec::new(), restarted: false };
                machine.processes.insert(component, process);
            }
            machines.insert(name.to_owned(), machine);
        }
        let members = HOSTS.iter().zip(1..).map(|(name, id)| Voter {
            id,
            host: (*name).to_owned(),
            learner: false,
            started: true,
        });
        let store = Store {
            nodes: HOSTS.iter().map(|name| (*name).to_owned()).collect(),
            values: vec![Provider::Identity; 4],
            ..Store::default()
        };
        let mut random = Random(seed);
        let refused = random.one_in(40);
        World {
            random,
            bug,
            now: 1000,
            backup: store.clone(),
            store,
            machines,
            members: members.collect(),
            cluster: 1,
            faults: 0,
            plans: BTreeMap::new(),
            broken: BTreeSet::new(),
            requests: BTreeMap::new(),
            refused,
            is_calm: false,
            rounds_with_api: 0,
            traces: std::env::var_os("TRACE").is_some(),
        }
    }

    /// Prints a line of history if `TRACE` is set.
    pub(crate) fn trace(&self, line: impl Fn() -> String) {
        if self.traces {
            println!("{} {}", self.now, line());
        }
    }

    /// Returns whether a component runs and is ready. etcd also needs a quorum.
    pub(crate) fn is_ready(&self, host: &str, component: Component) -> bool {
        let runs = |component| {
            let machine = self.machines.get(host).filter(|machine| machine.up);
            let process = machine.and_then(|machine| machine.processes.get(&component));
            process.is_some_and(|process| process.ready <= self.now)
        };
        match component {
            Component::Etcd => self.member_runs(host) && self.has_quorum(None),
            Component::ApiServer => runs(component) && self.is_ready(host, Component::Etcd),
            _ => runs(component),
        }
    }

    fn member_runs(&self, host: &str) -> bool {
        let machine = self.machines.get(host).filter(|machine| machine.up);
        let process = machine.and_then(|machine| machine.processes.get(&Component::Etcd));
        process.is_some_and(|process| process.ready <= self.now)
            && machine.is_some_and(|machine| machine.data == Some(self.cluster))
            && self.members.iter().any(|member| member.host == host)
    }

    /// Returns whether the voters have a quorum, also without `host`.
    pub(crate) fn has_quorum(&self, without: Option<&str>) -> bool {
        let voters = self.members.iter().filter(|member| !member.learner);
        let alive =
            voters.clone().filter(|m| Some(&*m.host) != without && self.member_runs(&m.host));
        alive.count() > voters.count() / 2
    }

    /// Returns whether a client reaches an API server.
    pub(crate) fn has_api(&self) -> bool {
        self.machines.keys().any(|host| self.is_ready(host, Component::ApiServer))
    }

    /// Returns the state of a host's disk and processes, as its own agent sees it.
    pub(crate) fn installed(&self, host: &str) -> BTreeMap<Component, Installed> {
        let machine = &self.machines[host];
        let state = |(component, disk): (&Component, &Disk)| {
            let revision = disk.manifest;
            let directory = revision.and_then(|revision| disk.directories.get(&revision));
            let process = machine.processes.get(component);
            let runs = process.is_some_and(|process| Some(process.revision) == revision);
            let older = disk.directories.range(..revision.unwrap_or(0)).rev();
            let mut failed =
                disk.directories.iter().rev().filter(|(_, directory)| directory.failed);
            let installed = Installed {
                revision,
                newest: disk.directories.keys().next_back().copied().unwrap_or(0),
                requested_at: disk
                    .directories
                    .values()
                    .next_back()
                    .map_or(0, |directory| directory.requested_at),
                missing_at: if self.bug == Some(Bug::HandsAreForgotten) {
                    Some(0)
                } else {
                    disk.missing_at
                },
                recorded: directory.is_some(),
                proved: directory.is_some_and(|directory| directory.proved),
                healthy: runs && self.is_ready(host, *component),
                age: self.now - disk.placed,
                keeps_pod: *component == Component::Etcd && self.keeps_pod(),
                former: older.filter(|(_, directory)| directory.proved).map(|(r, _)| *r).next(),
                failed: failed.next().map(|(revision, _)| *revision),
                failure: String::new(),
            };
            (*component, installed)
        };
        machine.disks.iter().map(state).collect()
    }

    /// Returns whether the latest revision of etcd has only a new reason. Every second one has.
    fn keeps_pod(&self) -> bool {
        let latest = self.store.statuses.get(&Component::Etcd).map_or(0, |(_, s)| s.latest);
        latest.is_multiple_of(2) && !self.broken.contains(&(Component::Etcd, latest))
    }

    /// Looks at the cluster as `actor` does. Returns the view, and whether a response about another
    /// host is missing. `None`: no API server answers.
    pub(crate) fn view(&mut self, actor: &str) -> Option<(View, bool)> {
        if !self.has_api() || self.random.one_in(30) {
            return None;
        }
        let mut is_partial = false;
        let mut hosts = BTreeMap::new();
        for name in self.store.nodes.clone() {
            let misses = !self.is_calm && self.random.one_in(12);
            let answers = !misses || self.bug == Some(Bug::SilenceSeemsGood);
            let (time, report) = self.store.reports.get(&name).cloned().unwrap_or_default();
            let is_fresh = time > 0 && self.now < time + REPORT_AGE_MAX;
            // Only a fresh report of a missing API server excuses the silence. A server that has
            // started since makes no restart less safe. The host's member has to answer anyway.
            let reported = report.components.get(&Component::ApiServer).filter(|_| is_fresh);
            is_partial |=
                misses && name != actor && reported.is_none_or(|state| state.revision.is_some());
            let machine = self.machines.get(&name);
            let host = Host {
                ready: machine.is_some_and(|machine| machine.up) && answers,
                cordoned: machine.is_some_and(|machine| machine.cordoned),
                api_ready: answers
                    && (self.is_ready(&name, Component::ApiServer)
                        || self.bug == Some(Bug::MembersSeemHealthy)),
                report: is_fresh.then_some(report),
            };
            hosts.insert(name, host);
        }
        let mut view = View {
            now: self.now,
            hosts,
            rollouts: self.rollouts(),
            restart: self.store.restart.1.clone(),
            members: Some(self.seen_members(actor, &mut is_partial)),
            alarm: false,
            refusal: self.refused.then(|| "this is OpenShift".to_owned()),
        };
        match self.bug {
            Some(Bug::LockSeemsFree) if self.random.one_in(2) => view.restart = Restart::default(),
            Some(Bug::RefusalIsForgotten) => view.refusal = None,
            Some(Bug::ServersSeemPresent) if HOSTS.contains(&actor) => {
                for (_, host) in view.hosts.iter_mut().filter(|(name, _)| *name != actor) {
                    (host.api_ready, host.report) = (true, None);
                }
            }
            _ => {}
        }
        Some((view, is_partial))
    }

    fn rollouts(&self) -> BTreeMap<Component, Rollout> {
        let rollout = |component| {
            let status = self.store.statuses.get(&component).cloned().unwrap_or_default().1;
            (component, Rollout { wanted: self.wanted(component), managed: true, status })
        };
        Component::ALL.into_iter().map(rollout).collect()
    }

    /// Returns what makes a new revision of a component when it changes.
    fn wanted(&self, component: Component) -> String {
        let asked = self.store.wanted.get(&component).copied().unwrap_or(0);
        let has_file = component == Component::ApiServer && !self.store.keyring.1.file.is_empty();
        match (asked, has_file) {
            (0, false) => String::new(),
            _ => format!("{asked} {has_file}"),
        }
    }

    fn seen_members(&mut self, actor: &str, is_partial: &mut bool) -> Vec<Member> {
        let mut seen = Vec::new();
        for member in self.members.clone() {
            let misses = !self.is_calm && self.random.one_in(12);
            *is_partial |= misses && member.host != actor;
            let host = Some(member.host.clone()).filter(|host| self.store.nodes.contains(host));
            let mut healthy = self.member_runs(&member.host) && !misses;
            healthy |= misses && self.bug == Some(Bug::SilenceSeemsGood);
            healthy |= self.bug == Some(Bug::MembersSeemHealthy);
            healthy &= self.bug != Some(Bug::StrangersSeemDown) || host.is_some();
            let leader = self.members.first().is_some_and(|first| first.id == member.id);
            let Voter { id, learner, started, .. } = member;
            seen.push(Member { id, host, learner, started, healthy, leader });
        }
        seen
    }

    /// Checks what must be true after every step.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let servers = self.machines.iter().filter(|(name, machine)| {
            machine.up
                && machine.processes.contains_key(&Component::ApiServer)
                && self.store.nodes.contains(*name)
                && self.is_ready(name, Component::ApiServer)
        });
        let files: Vec<(&String, &[Provider])> = servers
            .map(|(name, machine)| {
                let loaded = &machine.processes[&Component::ApiServer].loaded;
                (name, if loaded.is_empty() { &[Provider::Identity] } else { &loaded[..] })
            })
            .collect();
        for (name, file) in &files {
            for (other, theirs) in &files {
                if !theirs.contains(&file[0]) {
                    bail!("rule 3: {name} writes {:?}, {other} reads {theirs:?}", file[0]);
                }
            }
            for value in &self.store.values {
                if !file.contains(value) {
                    bail!("rule 4: {name} cannot read {value:?} with {file:?}");
                }
            }
        }
        let keyring = &self.store.keyring.1;
        let (says_encrypted, ..) = keyring.condition(self.store.cipher, "secrets");
        if says_encrypted && self.store.values.contains(&Provider::Identity) {
            bail!("rule 10: not everything is encrypted with {keyring:?}");
        }
        Ok(())
    }

    /// Returns what keeps the cluster from being at rest.
    pub(crate) fn unrest(&self) -> Option<String> {
        if self.refused {
            return None;
        }
        for (component, (_, status)) in &self.store.statuses {
            let is_late = status.nodes.values().any(|node| node.current < status.latest);
            if is_late || status.observed != self.wanted(*component) {
                return Some(format!("{component:?} {status:?}"));
            }
        }
        if let Some(holder) = &self.store.restart.1.holder {
            return Some(format!("{holder:?} holds the lock"));
        }
        let keyring = &self.store.keyring.1;
        let is_done = keyring.proved && keyring.encrypted == self.store.cipher.is_some();
        if !is_done && !keyring.file.is_empty() {
            return Some(format!("{keyring:?}, wanted {:?}", self.store.cipher));
        }
        let strangers =
            self.members.iter().find(|m| m.learner || !self.store.nodes.contains(&m.host));
        strangers.map(|member| format!("{member:?}"))
    }
}
