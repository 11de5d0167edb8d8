//! Simulated hosts, API objects and processes, and the invariants that they must satisfy.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use mainstay_operator_plan::{
    AgentReport, ComponentRollout, EncryptionProvider, InstalledComponent, Keyring, KubeComponent,
    ObservedCluster, ObservedHost, ObservedMember, OperatorTimings, ProviderCipher, RestartLock,
    RolloutStatus,
};

use crate::actors::PendingAction;

pub(crate) const HOSTS: [&str; 3] = ["a", "b", "c"];
pub(crate) const TIMINGS: OperatorTimings = OperatorTimings {
    settle_secs: 5,
    restart_timeout_secs: 60,
    rotation_secs: 400,
    member_timeout_secs: 60,
};
/// Age at which an agent's report is treated as missing.
const REPORT_AGE_SECS_MAX: u64 = 40;

/// A falsified observation that has the same effect as a missing safety check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// Other members and their API servers always seem healthy.
    MembersSeemHealthy,
    /// The restart lock always seems free.
    LockSeemsFree,
    /// API servers seem to have loaded each file.
    FilesSeemLoaded,
    /// All stored values seem to use the current write provider.
    ValuesSeemRewritten,
    /// Values encrypted with an older key seem to use the current one.
    KeysSeemUnused,
    /// Members whose Node was deleted always seem to be down.
    MembersWithoutNodeSeemDown,
    /// Missing responses are treated as healthy.
    MissingResponsesSeemHealthy,
    /// A manually removed manifest seems to have been missing since before the last request.
    ManualRemovalIsIgnored,
    /// The data of the host's own member seems to belong to another cluster.
    DataSeemsFromOtherCluster,
    /// An unsupported cluster seems to be supported.
    UnsupportedClusterIsAccepted,
    /// Hosts without an API server seem to have a ready one.
    ServersSeemPresent,
}

impl PlantedBug {
    pub(crate) const ALL: [(PlantedBug, &str); 11] = [
        (PlantedBug::MembersSeemHealthy, "rule 1:"),
        (PlantedBug::LockSeemsFree, "rule 2:"),
        (PlantedBug::FilesSeemLoaded, "rule 3:"),
        (PlantedBug::KeysSeemUnused, "rule 4:"),
        (PlantedBug::DataSeemsFromOtherCluster, "rule 5:"),
        (PlantedBug::MembersWithoutNodeSeemDown, "rule 6:"),
        (PlantedBug::MissingResponsesSeemHealthy, "rule 7:"),
        (PlantedBug::ManualRemovalIsIgnored, "rule 8:"),
        (PlantedBug::ValuesSeemRewritten, "rule 10:"),
        (PlantedBug::UnsupportedClusterIsAccepted, "rule 11:"),
        (PlantedBug::ServersSeemPresent, "rule 12:"),
    ];
}

/// A small deterministic random number generator.
pub(crate) struct SplitMix64(u64);

impl SplitMix64 {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((bits ^ (bits >> 31)) % bound as u64).unwrap()
    }

    pub(crate) fn one_in(&mut self, denominator: usize) -> bool {
        self.below(denominator) == 0
    }
}

/// The directory in which an agent records a revision.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RevisionDirectory {
    pub(crate) was_healthy: bool,
    pub(crate) has_failed: bool,
    pub(crate) requested_at: u64,
}

/// Files of one component on one host.
#[derive(Clone, Debug, Default)]
pub(crate) struct ComponentFiles {
    pub(crate) manifest_revision: Option<u32>,
    pub(crate) installed_at: u64,
    pub(crate) directories: BTreeMap<u32, RevisionDirectory>,
    /// When an administrator removed the manifest.
    pub(crate) removed_at: Option<u64>,
    /// When the agent noticed that the manifest was missing.
    pub(crate) missing_at: Option<u64>,
    /// The request time in the staging directory, which is written before the manifest.
    pub(crate) staged_request_time: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct SimulatedProcess {
    pub(crate) revision: u32,
    /// When the process becomes ready, or `u64::MAX` if it never does.
    pub(crate) ready_at: u64,
    /// Encryption file that an API server has loaded.
    pub(crate) loaded_providers: Vec<EncryptionProvider>,
    /// Whether the operator stopped a running process to start this one.
    pub(crate) is_restart: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SimulatedHost {
    pub(crate) is_up: bool,
    pub(crate) is_cordoned: bool,
    pub(crate) component_files: BTreeMap<KubeComponent, ComponentFiles>,
    pub(crate) processes: BTreeMap<KubeComponent, SimulatedProcess>,
    pub(crate) encryption_file: Vec<EncryptionProvider>,
    /// ID of the cluster to which the host's etcd data belongs.
    pub(crate) data_cluster_id: Option<u64>,
}

/// An API object with its resource version, for optimistic concurrency control.
#[derive(Clone, Debug, Default)]
pub(crate) struct Versioned<T> {
    pub(crate) version: u64,
    pub(crate) value: T,
}

impl<T> Versioned<T> {
    pub(crate) fn new(version: u64, value: T) -> Self {
        Versioned { version, value }
    }
}

/// An agent's report, as stored in its host's Lease.
#[derive(Clone, Default)]
pub(crate) struct StoredReport {
    pub(crate) written_at: u64,
    pub(crate) report: AgentReport,
}

/// The cluster as an agent or controller sees it.
pub(crate) struct SimulatedObservation {
    pub(crate) cluster: ObservedCluster,
    /// Whether a response about another host was lost.
    pub(crate) is_partial: bool,
}

/// Everything that the Kubernetes API stores. A restore replaces it with an old copy.
#[derive(Clone, Default)]
pub(crate) struct ApiObjects {
    pub(crate) redeployment_reasons: BTreeMap<KubeComponent, u32>,
    pub(crate) statuses: BTreeMap<KubeComponent, Versioned<RolloutStatus>>,
    pub(crate) restart_lock: Versioned<RestartLock>,
    pub(crate) keyring: Versioned<Keyring>,
    pub(crate) cipher: Option<ProviderCipher>,
    pub(crate) rotation_reason: u32,
    /// The latest report from each host.
    pub(crate) reports: BTreeMap<String, StoredReport>,
    pub(crate) nodes: BTreeSet<String>,
    /// The provider with which each stored value was written.
    pub(crate) values: Vec<EncryptionProvider>,
}

#[derive(Clone, Debug)]
pub(crate) struct SimulatedMember {
    pub(crate) id: u64,
    pub(crate) host: String,
    pub(crate) is_learner: bool,
    pub(crate) has_started: bool,
}

pub(crate) struct ClusterSimulation {
    pub(crate) random: SplitMix64,
    pub(crate) bug: Option<PlantedBug>,
    pub(crate) now: u64,
    pub(crate) api_objects: ApiObjects,
    pub(crate) backup: ApiObjects,
    pub(crate) machines: BTreeMap<String, SimulatedHost>,
    pub(crate) members: Vec<SimulatedMember>,
    pub(crate) cluster_id: u64,
    /// Number of faults and administrator actions so far. A change shows that something happened
    /// after a decision, which the operator could not have foreseen.
    pub(crate) fault_count: u64,
    pub(crate) pending_actions: BTreeMap<String, PendingAction>,
    pub(crate) broken_revisions: BTreeSet<(KubeComponent, u32)>,
    /// When the controller last recorded a rollout request for each component.
    pub(crate) request_times: BTreeMap<KubeComponent, u64>,
    pub(crate) is_unsupported: bool,
    pub(crate) is_fault_free: bool,
    /// How often all actors have run with a ready API server since fault injection stopped.
    pub(crate) rounds_with_api: usize,
    is_tracing: bool,
}

impl ClusterSimulation {
    pub(crate) fn new(seed: u64, bug: Option<PlantedBug>) -> ClusterSimulation {
        let mut machines = BTreeMap::new();
        for name in HOSTS {
            let mut machine =
                SimulatedHost { is_up: true, data_cluster_id: Some(1), ..SimulatedHost::default() };
            for component in KubeComponent::ALL {
                let files =
                    ComponentFiles { manifest_revision: Some(1), ..ComponentFiles::default() };
                machine.component_files.insert(component, files);
                let process = SimulatedProcess {
                    revision: 1,
                    ready_at: 0,
                    loaded_providers: Vec::new(),
                    is_restart: false,
                };
                machine.processes.insert(component, process);
            }
            machines.insert(name.to_owned(), machine);
        }

        let members = HOSTS.iter().zip(1..).map(|(name, id)| SimulatedMember {
            id,
            host: (*name).to_owned(),
            is_learner: false,
            has_started: true,
        });
        let api_objects = ApiObjects {
            nodes: HOSTS.iter().map(|name| (*name).to_owned()).collect(),
            values: vec![EncryptionProvider::Identity; 4],
            ..ApiObjects::default()
        };

        let mut random = SplitMix64(seed);
        let is_unsupported = random.one_in(40);
        ClusterSimulation {
            random,
            bug,
            now: 1000,
            backup: api_objects.clone(),
            api_objects,
            machines,
            members: members.collect(),
            cluster_id: 1,
            fault_count: 0,
            pending_actions: BTreeMap::new(),
            broken_revisions: BTreeSet::new(),
            request_times: BTreeMap::new(),
            is_unsupported,
            is_fault_free: false,
            rounds_with_api: 0,
            is_tracing: std::env::var_os("TRACE").is_some(),
        }
    }

    /// Prints a line of history if `TRACE` is set.
    pub(crate) fn trace(&self, format_line: impl Fn() -> String) {
        if self.is_tracing {
            println!("{} {}", self.now, format_line());
        }
    }

    /// Returns whether a component runs and is ready. etcd also needs a quorum.
    pub(crate) fn is_ready(&self, host: &str, component: KubeComponent) -> bool {
        let is_running = |component| {
            let machine = self.machines.get(host).filter(|machine| machine.is_up);
            let process = machine.and_then(|machine| machine.processes.get(&component));
            process.is_some_and(|process| process.ready_at <= self.now)
        };
        match component {
            KubeComponent::Etcd => self.is_member_running(host) && self.has_quorum(None),
            KubeComponent::ApiServer => {
                is_running(component) && self.is_ready(host, KubeComponent::Etcd)
            }
            _ => is_running(component),
        }
    }

    fn is_member_running(&self, host: &str) -> bool {
        let machine = self.machines.get(host).filter(|machine| machine.is_up);
        let process = machine.and_then(|machine| machine.processes.get(&KubeComponent::Etcd));
        process.is_some_and(|process| process.ready_at <= self.now)
            && machine.is_some_and(|machine| machine.data_cluster_id == Some(self.cluster_id))
            && self.members.iter().any(|member| member.host == host)
    }

    /// Returns whether the running voters form a quorum, not counting the one on `excluded_host`.
    pub(crate) fn has_quorum(&self, excluded_host: Option<&str>) -> bool {
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let running_voters = voters.clone().filter(|member| {
            Some(&*member.host) != excluded_host && self.is_member_running(&member.host)
        });
        running_voters.count() > voters.count() / 2
    }

    /// Returns whether any API server is ready.
    pub(crate) fn is_api_available(&self) -> bool {
        self.machines.keys().any(|host| self.is_ready(host, KubeComponent::ApiServer))
    }

    /// Returns the state of a host's disk and processes, as its own agent sees it.
    pub(crate) fn component_states(
        &self,
        host: &str,
    ) -> BTreeMap<KubeComponent, InstalledComponent> {
        let machine = &self.machines[host];
        let observe_component = |(component, files): (&KubeComponent, &ComponentFiles)| {
            let revision = files.manifest_revision;
            let directory = revision.and_then(|revision| files.directories.get(&revision));
            let process = machine.processes.get(component);
            let is_running = process.is_some_and(|process| Some(process.revision) == revision);
            let older_revisions = files.directories.range(..revision.unwrap_or(0)).rev();
            let mut failed_revisions =
                files.directories.iter().rev().filter(|(_, directory)| directory.has_failed);

            let installed = InstalledComponent {
                revision,
                newest_revision: files.directories.keys().next_back().copied().unwrap_or(0),
                requested_at: files
                    .directories
                    .values()
                    .next_back()
                    .map_or(0, |directory| directory.requested_at),
                missing_at: if self.bug == Some(PlantedBug::ManualRemovalIsIgnored) {
                    Some(0)
                } else {
                    files.missing_at
                },
                is_recorded: directory.is_some(),
                was_healthy: directory.is_some_and(|directory| directory.was_healthy),
                is_healthy: is_running && self.is_ready(host, *component),
                age_secs: self.now - files.installed_at,
                next_revision_keeps_pod: *component == KubeComponent::Etcd
                    && self.next_revision_keeps_pod(),
                rollback_revision: older_revisions
                    .filter(|(_, directory)| directory.was_healthy)
                    .map(|(revision, _)| *revision)
                    .next(),
                failed_revision: failed_revisions.next().map(|(revision, _)| *revision),
                failure_reason: String::new(),
            };
            (*component, installed)
        };
        machine.component_files.iter().map(observe_component).collect()
    }

    /// Returns whether etcd's latest revision changes only the redeployment reason. The simulation
    /// assumes this for every even revision that is not broken.
    fn next_revision_keeps_pod(&self) -> bool {
        let latest_revision = self
            .api_objects
            .statuses
            .get(&KubeComponent::Etcd)
            .map_or(0, |status| status.value.latest_revision);
        latest_revision.is_multiple_of(2)
            && !self.broken_revisions.contains(&(KubeComponent::Etcd, latest_revision))
    }

    /// Observes the cluster on behalf of `actor`. Returns `None` if no API server responds.
    pub(crate) fn observe_cluster(&mut self, actor: &str) -> Option<SimulatedObservation> {
        if !self.is_api_available() || self.random.one_in(30) {
            return None;
        }

        let mut is_partial = false;
        let mut hosts = BTreeMap::new();
        for name in self.api_objects.nodes.clone() {
            let is_response_lost = !self.is_fault_free && self.random.one_in(12);
            let is_responsive =
                !is_response_lost || self.bug == Some(PlantedBug::MissingResponsesSeemHealthy);
            let StoredReport { written_at, report } =
                self.api_objects.reports.get(&name).cloned().unwrap_or_default();
            let is_fresh = written_at > 0 && self.now < written_at + REPORT_AGE_SECS_MAX;
            // A lost response is only acceptable if a fresh report shows that the host has no API
            // server. A server that has started since then cannot make a restart less safe, and the
            // host's member must respond in any case.
            let reported_state =
                report.components.get(&KubeComponent::ApiServer).filter(|_| is_fresh);
            is_partial |= is_response_lost
                && name != actor
                && reported_state.is_none_or(|state| state.revision.is_some());

            let machine = self.machines.get(&name);
            let host = ObservedHost {
                is_ready: machine.is_some_and(|machine| machine.is_up) && is_responsive,
                is_cordoned: machine.is_some_and(|machine| machine.is_cordoned),
                is_api_ready: is_responsive
                    && (self.is_ready(&name, KubeComponent::ApiServer)
                        || self.bug == Some(PlantedBug::MembersSeemHealthy)),
                report: is_fresh.then_some(report),
            };
            hosts.insert(name, host);
        }

        let mut cluster = ObservedCluster {
            now: self.now,
            hosts,
            rollouts: self.rollouts(),
            restart_lock: self.api_objects.restart_lock.value.clone(),
            members: Some(self.observe_members(actor, &mut is_partial)),
            has_alarm: false,
            unsupported_reason: self.is_unsupported.then(|| "this is OpenShift".to_owned()),
        };

        match self.bug {
            Some(PlantedBug::LockSeemsFree) if self.random.one_in(2) => {
                cluster.restart_lock = RestartLock::default()
            }
            Some(PlantedBug::UnsupportedClusterIsAccepted) => cluster.unsupported_reason = None,
            Some(PlantedBug::ServersSeemPresent) if HOSTS.contains(&actor) => {
                for (_, host) in cluster.hosts.iter_mut().filter(|(name, _)| *name != actor) {
                    host.is_api_ready = true;
                    host.report = None;
                }
            }
            _ => {}
        }
        Some(SimulatedObservation { cluster, is_partial })
    }

    fn rollouts(&self) -> BTreeMap<KubeComponent, ComponentRollout> {
        let build_rollout = |component| {
            let status =
                self.api_objects.statuses.get(&component).cloned().unwrap_or_default().value;
            (
                component,
                ComponentRollout {
                    desired_spec: self.desired_spec(component),
                    is_managed: true,
                    status,
                },
            )
        };
        KubeComponent::ALL.into_iter().map(build_rollout).collect()
    }

    /// Returns the settings of a component whose modification triggers a new revision.
    fn desired_spec(&self, component: KubeComponent) -> String {
        let reason = self.api_objects.redeployment_reasons.get(&component).copied().unwrap_or(0);
        let has_encryption_file = component == KubeComponent::ApiServer
            && !self.api_objects.keyring.value.providers.is_empty();
        match (reason, has_encryption_file) {
            (0, false) => String::new(),
            _ => format!("{reason} {has_encryption_file}"),
        }
    }

    fn observe_members(&mut self, actor: &str, is_partial: &mut bool) -> Vec<ObservedMember> {
        let mut members = Vec::new();
        for member in self.members.clone() {
            let is_response_lost = !self.is_fault_free && self.random.one_in(12);
            *is_partial |= is_response_lost && member.host != actor;
            let host =
                Some(member.host.clone()).filter(|host| self.api_objects.nodes.contains(host));

            let mut is_healthy = self.is_member_running(&member.host) && !is_response_lost;
            is_healthy |=
                is_response_lost && self.bug == Some(PlantedBug::MissingResponsesSeemHealthy);
            is_healthy |= self.bug == Some(PlantedBug::MembersSeemHealthy);
            is_healthy &=
                self.bug != Some(PlantedBug::MembersWithoutNodeSeemDown) || host.is_some();

            let is_leader = self.members.first().is_some_and(|first| first.id == member.id);
            let SimulatedMember { id, is_learner, has_started, .. } = member;
            members.push(ObservedMember {
                id,
                host,
                is_learner,
                has_started,
                is_healthy,
                is_leader,
            });
        }
        members
    }

    /// Checks rules 3, 4 and 10 of `docs/kubernetes/operator.md`: every API server can read what
    /// the others write and what is stored, and encryption is not reported complete while plaintext
    /// remains.
    pub(crate) fn check_invariants(&self) -> anyhow::Result<()> {
        let servers = self.machines.iter().filter(|(name, machine)| {
            machine.is_up
                && machine.processes.contains_key(&KubeComponent::ApiServer)
                && self.api_objects.nodes.contains(*name)
                && self.is_ready(name, KubeComponent::ApiServer)
        });
        let providers_by_host: Vec<(&String, &[EncryptionProvider])> = servers
            .map(|(name, machine)| {
                let loaded_providers =
                    &machine.processes[&KubeComponent::ApiServer].loaded_providers;
                (
                    name,
                    if loaded_providers.is_empty() {
                        &[EncryptionProvider::Identity]
                    } else {
                        &loaded_providers[..]
                    },
                )
            })
            .collect();

        for (name, providers) in &providers_by_host {
            for (other_host, other_providers) in &providers_by_host {
                if !other_providers.contains(&providers[0]) {
                    bail!(
                        "rule 3: {name} writes {:?}, {other_host} reads {other_providers:?}",
                        providers[0]
                    );
                }
            }
            for value in &self.api_objects.values {
                if !providers.contains(value) {
                    bail!("rule 4: {name} cannot read {value:?} with {providers:?}");
                }
            }
        }

        let keyring = &self.api_objects.keyring.value;
        let is_reported_encrypted =
            keyring.encrypted_condition(self.api_objects.cipher, "secrets").is_true;
        if is_reported_encrypted && self.api_objects.values.contains(&EncryptionProvider::Identity)
        {
            bail!("rule 10: not everything is encrypted with {keyring:?}");
        }
        Ok(())
    }

    /// Describes why the cluster has not converged, or returns `None` if it has.
    pub(crate) fn describe_pending_work(&self) -> Option<String> {
        if self.is_unsupported {
            return None;
        }

        for (component, Versioned { value: status, .. }) in &self.api_objects.statuses {
            let is_outdated =
                status.nodes.values().any(|node| node.current_revision < status.latest_revision);
            if is_outdated || status.observed_spec != self.desired_spec(*component) {
                return Some(format!("{component:?} {status:?}"));
            }
        }
        if let Some(holder) = &self.api_objects.restart_lock.value.holder {
            return Some(format!("{holder:?} holds the lock"));
        }

        let keyring = &self.api_objects.keyring.value;
        let is_encryption_finished =
            keyring.is_verified && keyring.is_fully_encrypted == self.api_objects.cipher.is_some();
        if !is_encryption_finished && !keyring.providers.is_empty() {
            return Some(format!("{keyring:?}, wanted {:?}", self.api_objects.cipher));
        }

        let member_to_promote_or_remove = self
            .members
            .iter()
            .find(|member| member.is_learner || !self.api_objects.nodes.contains(&member.host));
        member_to_promote_or_remove.map(|member| format!("{member:?}"))
    }
}
