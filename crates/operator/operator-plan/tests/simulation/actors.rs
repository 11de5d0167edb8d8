//! Simulated agents and controllers. They observe and decide in one step, and act in a later one.

use std::collections::BTreeSet;

use anyhow::bail;
use mainstay_operator_plan::{
    AgentStep, EncryptionInputs, EncryptionProvider, EncryptionStep, Keyring, KubeComponent,
    MemberJoinPlan, MembershipStep, RestartLock, RolloutStatus, is_restart_abandoned,
    next_agent_step, next_membership_step, next_rollout_status, plan_member_join,
};

use crate::cluster::{
    ClusterSimulation, PlantedBug, RevisionDirectory, SimulatedMember, SimulatedObservation,
    SimulatedProcess, StoredReport, TIMINGS, Versioned,
};

/// A decision that has been made but not yet executed.
#[derive(Debug)]
pub(crate) enum PendingAction {
    Agent { step: AgentStep, observation: Observation },
    WriteEncryptionFile(Vec<EncryptionProvider>),
    Controller(ControllerActions),
}

/// The state of the simulation at the time when an agent made its decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    time: u64,
    fault_count: u64,
    /// Whether a response about another host was missing.
    is_partial: bool,
    lock_version: u64,
    requested_at: [u64; 4],
}

/// The changes that a controller has decided on. Each object carries the version on which it is
/// based, and is only written if that version is still current.
#[derive(Debug)]
pub(crate) struct ControllerActions {
    statuses: Vec<(KubeComponent, Versioned<RolloutStatus>)>,
    unlock_version: Option<u64>,
    keyring: Option<Versioned<Keyring>>,
    should_rewrite: bool,
    member: Option<MembershipStep>,
    fault_count: u64,
}

impl ClusterSimulation {
    /// Lets an actor observe the cluster and choose its next action.
    pub(crate) fn choose_action(&mut self, actor: &str) {
        let action = match self.machines.get(actor) {
            Some(machine) if !machine.is_up => None,
            Some(_) => self.decide_as_agent(actor),
            None => self.decide_as_controller(actor),
        };
        match action {
            Some(action) => self.pending_actions.insert(actor.to_owned(), action),
            None => self.pending_actions.remove(actor),
        };
    }

    fn decide_as_agent(&mut self, host: &str) -> Option<PendingAction> {
        for files in self.machines.get_mut(host)?.component_files.values_mut() {
            files.missing_at =
                files.manifest_revision.is_none().then(|| files.missing_at.unwrap_or(self.now));
        }

        let installed_components = self.component_states(host);
        if self.is_api_available() && !self.random.one_in(5) {
            let report =
                mainstay_operator_plan::AgentReport { components: installed_components.clone() };
            self.api_objects
                .reports
                .insert(host.to_owned(), StoredReport { written_at: self.now, report });
        }

        let observed_state = self.observe_cluster(host);
        let providers = self.api_objects.keyring.value.providers.clone();
        let is_partial = observed_state.as_ref().is_some_and(|state| state.is_partial);
        let cluster = observed_state.map(|state| state.cluster);
        let may_write_files =
            cluster.as_ref().is_some_and(|cluster| cluster.unsupported_reason.is_none());
        if may_write_files
            && !providers.is_empty()
            && self.machines[host].encryption_file != providers
        {
            return Some(PendingAction::WriteEncryptionFile(providers));
        }

        let step = next_agent_step(cluster.as_ref(), host, &installed_components, &TIMINGS);
        let time = self.now;
        let fault_count = self.fault_count;
        let lock_version = self.api_objects.restart_lock.version;
        let requested_at = KubeComponent::ALL.map(|component| {
            self.api_objects.statuses.get(&component).map_or(0, |status| status.value.requested_at)
        });
        Some(PendingAction::Agent {
            step,
            observation: Observation { time, fault_count, is_partial, lock_version, requested_at },
        })
    }

    fn decide_as_controller(&mut self, actor: &str) -> Option<PendingAction> {
        let cluster = self.observe_cluster(actor)?.cluster;
        let plan_status_update = |component| {
            let old_status = self.api_objects.statuses.get(&component).cloned().unwrap_or_default();
            let new_status = next_rollout_status(&cluster, component)?;
            (new_status != old_status.value)
                .then_some((component, Versioned::new(old_status.version, new_status)))
        };
        let statuses = KubeComponent::ALL.into_iter().filter_map(plan_status_update).collect();

        let mut actions = ControllerActions {
            statuses,
            unlock_version: is_restart_abandoned(&cluster)
                .then_some(self.api_objects.restart_lock.version),
            keyring: None,
            should_rewrite: false,
            member: next_membership_step(&cluster, &TIMINGS),
            fault_count: self.fault_count,
        };

        if cluster.unsupported_reason.is_none() {
            match self.next_encryption_step() {
                EncryptionStep::StoreKeyring(keyring) => {
                    actions.keyring =
                        Some(Versioned::new(self.api_objects.keyring.version, keyring));
                }
                EncryptionStep::Rewrite => actions.should_rewrite = true,
                _ => {}
            }
        }
        Some(PendingAction::Controller(actions))
    }

    fn next_encryption_step(&mut self) -> EncryptionStep {
        let keyring = self.api_objects.keyring.value.clone();
        let nodes = self.api_objects.nodes.clone();
        let has_loaded_file = |host: &String| {
            self.is_ready(host, KubeComponent::ApiServer)
                && self.machines[host].processes[&KubeComponent::ApiServer].loaded_providers
                    == keyring.providers
        };
        // The controller discovers API servers without a Node through the `kubernetes` Service.
        let is_server_without_node =
            |host: &String| !nodes.contains(host) && self.is_ready(host, KubeComponent::ApiServer);

        let mut inputs = EncryptionInputs {
            now: self.now,
            desired_cipher: self.api_objects.cipher,
            reason: self.api_objects.rotation_reason.to_string(),
            is_file_loaded: nodes.iter().all(has_loaded_file)
                && !self.machines.keys().any(is_server_without_node)
                || self.bug == Some(PlantedBug::FilesSeemLoaded),
            stored_providers: None,
        };
        let step = keyring.next_step(&inputs, TIMINGS.rotation_secs);
        if step != EncryptionStep::ScanValues {
            return step;
        }

        let mut stored_providers: BTreeSet<EncryptionProvider> =
            self.api_objects.values.iter().copied().collect();
        let are_all_values_encrypted = !stored_providers.contains(&EncryptionProvider::Identity);
        if self.bug == Some(PlantedBug::ValuesSeemRewritten)
            || (self.bug == Some(PlantedBug::KeysSeemUnused) && are_all_values_encrypted)
        {
            stored_providers = keyring.providers.first().copied().into_iter().collect();
        }
        inputs.stored_providers = Some(stored_providers);
        keyring.next_step(&inputs, TIMINGS.rotation_secs)
    }

    /// Executes an actor's pending action. A simulated crash may interrupt it partway.
    pub(crate) fn execute_action(&mut self, actor: &str) -> anyhow::Result<()> {
        let Some(action) = self.pending_actions.remove(actor) else { return Ok(()) };
        let should_crash = !self.is_fault_free && self.random.one_in(15);
        self.trace(|| format!("{actor} {action:?} crashes {should_crash}"));

        match action {
            PendingAction::WriteEncryptionFile(providers) => {
                if let Some(machine) = self.machines.get_mut(actor) {
                    machine.encryption_file = providers;
                }
                Ok(())
            }
            PendingAction::Agent { step, observation } => {
                self.act_as_agent(actor, step, observation, should_crash)
            }
            PendingAction::Controller(actions) => self.act_as_controller(actions, should_crash),
        }
    }

    #[expect(clippy::too_many_lines, reason = "one match arm per agent step")]
    fn act_as_agent(
        &mut self,
        host: &str,
        step: AgentStep,
        observation: Observation,
        should_crash: bool,
    ) -> anyhow::Result<()> {
        if !self.machines.get(host).is_some_and(|machine| machine.is_up) {
            return Ok(());
        }
        if self.is_unsupported && step != AgentStep::Wait {
            bail!("rule 11: {step:?}");
        }
        let changes_restart_lock = matches!(step, AgentStep::Lock(_) | AgentStep::Unlock { .. });
        if changes_restart_lock
            && (!self.is_api_available()
                || self.api_objects.restart_lock.version != observation.lock_version)
        {
            return Ok(());
        }

        match step {
            AgentStep::Wait => {}
            AgentStep::Record(component, revision) => {
                let files = self.component_files_mut(host, component);
                let is_first_revision = files.directories.is_empty();
                files.directories.insert(
                    revision,
                    RevisionDirectory {
                        was_healthy: is_first_revision,
                        has_failed: false,
                        requested_at: files.staged_request_time,
                    },
                );
            }
            AgentStep::MarkHealthy(component, revision) => {
                let directory = self
                    .component_files_mut(host, component)
                    .directories
                    .entry(revision)
                    .or_default();
                directory.was_healthy = true;
                directory.has_failed = false;
            }
            AgentStep::Revert(component, revision, previous_revision) => {
                self.component_files_mut(host, component)
                    .directories
                    .entry(revision)
                    .or_default()
                    .has_failed = true;
                let is_still_installed =
                    self.component_files_mut(host, component).manifest_revision == Some(revision);
                if let Some(previous_revision) =
                    previous_revision.filter(|_| !should_crash && is_still_installed)
                {
                    // Reverting a revision that never ran does not count as an additional restart.
                    let process = self.machines[host].processes.get(&component);
                    let is_restart = process.is_some_and(|process| process.is_restart);
                    self.install_manifest(host, component, previous_revision, is_restart);
                }
            }
            AgentStep::Lock(holder) => {
                let last_finished_at = self.api_objects.restart_lock.value.last_finished_at;
                let lock = RestartLock { holder: Some(holder), last_finished_at };
                self.api_objects.restart_lock = Versioned::new(observation.lock_version + 1, lock);
            }
            AgentStep::Unlock { restarted: is_restart } => {
                let last_finished_at = if is_restart {
                    self.now
                } else {
                    self.api_objects.restart_lock.value.last_finished_at
                };
                let lock = RestartLock { holder: None, last_finished_at };
                self.api_objects.restart_lock = Versioned::new(observation.lock_version + 1, lock);
            }
            AgentStep::Replace(component, revision) => {
                // Like the production agent, do not stop a process based on a stale observation.
                if self.now > observation.time + 4
                    || self.component_files_mut(host, component).manifest_revision.is_none()
                {
                    return Ok(());
                }
                self.check_stop_is_safe(host, component, observation)?;
                self.install_manifest(host, component, revision, true);
                self.record_revision(host, component, observation, should_crash);
            }
            AgentStep::Renumber(component, revision) => {
                self.renumber_revision(host, component, revision, observation)
            }
            AgentStep::Start(component, revision) => {
                if self.start_component(host, component, revision, should_crash)? {
                    self.record_revision(host, component, observation, should_crash);
                }
            }
        }
        Ok(())
    }

    /// Assigns a new revision number to the current manifest and its running process.
    fn renumber_revision(
        &mut self,
        host: &str,
        component: KubeComponent,
        revision: u32,
        observation: Observation,
    ) {
        let machine = self.machines.get_mut(host).unwrap();
        let Some(process) = machine.processes.get_mut(&component) else { return };
        process.revision = revision;

        let files = self.component_files_mut(host, component);
        let requested_at = observation.requested_at[component as usize];
        files.manifest_revision = Some(revision);
        files.directories.insert(
            revision,
            RevisionDirectory { was_healthy: true, has_failed: false, requested_at },
        );
    }

    /// Publishes the revision directory of a new manifest, unless the agent crashes first.
    fn record_revision(
        &mut self,
        host: &str,
        component: KubeComponent,
        observation: Observation,
        should_crash: bool,
    ) {
        let files = self.component_files_mut(host, component);
        files.staged_request_time = observation.requested_at[component as usize];
        if let Some(revision) = files.manifest_revision.filter(|_| !should_crash) {
            files.directories.insert(
                revision,
                RevisionDirectory {
                    requested_at: files.staged_request_time,
                    ..RevisionDirectory::default()
                },
            );
        }
    }

    pub(crate) fn component_files_mut(
        &mut self,
        host: &str,
        component: KubeComponent,
    ) -> &mut crate::cluster::ComponentFiles {
        self.machines.get_mut(host).unwrap().component_files.entry(component).or_default()
    }

    /// Installs a manifest and replaces the process, as the kubelet would.
    fn install_manifest(
        &mut self,
        host: &str,
        component: KubeComponent,
        revision: u32,
        is_restart: bool,
    ) {
        let now = self.now;
        let startup_secs = 3 + self.random.below(15) as u64;
        let is_broken = self.broken_revisions.contains(&(component, revision));

        let files = self.component_files_mut(host, component);
        files.manifest_revision = Some(revision);
        files.installed_at = now;
        files.removed_at = None;
        files.missing_at = None;

        let machine = self.machines.get_mut(host).unwrap();
        let ready_at = if is_broken { u64::MAX } else { now + startup_secs };
        let loaded_providers = machine.encryption_file.clone();
        machine.processes.insert(
            component,
            SimulatedProcess { revision, ready_at, loaded_providers, is_restart },
        );
    }

    fn check_stop_is_safe(
        &mut self,
        host: &str,
        component: KubeComponent,
        observation: Observation,
    ) -> anyhow::Result<()> {
        let voter_count = self.members.iter().filter(|member| !member.is_learner).count();
        // A fault that happened after the agent's observation excuses a rule violation.
        let has_new_fault = self.fault_count != observation.fault_count;
        let files = self.component_files_mut(host, component);
        let directory =
            files.manifest_revision.and_then(|revision| files.directories.get(&revision));
        // A pod that has never been healthy serves no clients, so stopping it is always safe.
        if component != KubeComponent::Etcd
            && directory.is_some_and(|directory| directory.has_failed)
        {
            return Ok(());
        }

        let is_in_cluster = |name: &String| {
            self.api_objects.nodes.contains(name)
                || self.members.iter().any(|member| member.host == *name)
        };
        if observation.is_partial {
            bail!("rule 7: {host} stops {component:?} without all answers");
        }

        for (other_host, machine) in
            self.machines.iter().filter(|(name, _)| *name != host && is_in_cluster(name))
        {
            let is_restarting =
                |process: &SimulatedProcess| process.is_restart && process.ready_at > self.now;
            let restarting_process =
                machine.processes.iter().find(|(_, process)| is_restarting(process));
            if let Some((other_component, _)) =
                restarting_process.filter(|_| !has_new_fault && machine.is_up)
            {
                bail!(
                    "rule 2: {host} stops {component:?} beside {other_component:?} of {other_host}"
                );
            }
        }

        if component == KubeComponent::Etcd
            && voter_count > 2
            && !has_new_fault
            && !self.has_quorum(Some(host))
        {
            bail!("rule 1: {host} stops its member without a quorum of the others");
        }

        let serves_api = |name: &String| self.is_ready(name, KubeComponent::ApiServer);
        let is_only_api_server =
            self.api_objects.nodes.iter().all(|name| serves_api(name) == (name == host));
        if component <= KubeComponent::ApiServer && is_only_api_server && !has_new_fault {
            bail!("rule 12: {host} stops {component:?} under the only API server");
        }
        Ok(())
    }

    fn start_component(
        &mut self,
        host: &str,
        component: KubeComponent,
        revision: u32,
        should_crash: bool,
    ) -> anyhow::Result<bool> {
        let requested_at = self.request_times.get(&component).copied().unwrap_or(0);
        let files = self.component_files_mut(host, component);
        if files.manifest_revision.is_some() {
            return Ok(false);
        }
        if files.removed_at.is_some_and(|removed_at| requested_at < removed_at) {
            bail!("rule 8: {host} puts {component:?} {revision} back");
        }

        if component == KubeComponent::Etcd && !self.join_cluster(host, should_crash)? {
            return Ok(false);
        }
        if component == KubeComponent::ApiServer
            && self.api_objects.keyring.value.providers.is_empty()
        {
            // The agent removes the encryption flags from the manifest.
            self.machines.get_mut(host).unwrap().encryption_file.clear();
        }
        self.install_manifest(host, component, revision, false);
        Ok(true)
    }

    /// Prepares the member of a host. Returns whether etcd can start.
    fn join_cluster(&mut self, host: &str, should_crash: bool) -> anyhow::Result<bool> {
        let Some(SimulatedObservation { mut cluster, .. }) = self.observe_cluster(host) else {
            return Ok(false);
        };
        if self.bug == Some(PlantedBug::DataSeemsFromOtherCluster) {
            let other_members = cluster
                .members
                .iter()
                .flatten()
                .filter(|member| member.host.as_deref() != Some(host));
            cluster.members = Some(other_members.cloned().collect());
        }

        let data_cluster_id = self.machines[host].data_cluster_id;
        let (needs_member_add, has_old_data) =
            match plan_member_join(&cluster, host, data_cluster_id.is_some()) {
                Err(_) => return Ok(false),
                Ok(MemberJoinPlan::Resume) => return Ok(true),
                Ok(MemberJoinPlan::Join { needs_member_add, has_old_data }) => {
                    (needs_member_add, has_old_data)
                }
            };
        let is_member = self.members.iter().any(|member| member.host == host && member.has_started);
        if has_old_data && is_member && data_cluster_id == Some(self.cluster_id) {
            bail!("rule 5: {host} loses the data of its member");
        }

        if needs_member_add {
            // etcd allows only one learner at a time.
            if self.members.iter().any(|member| member.is_learner) {
                return Ok(false);
            }
            let id = self.members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
            let host = host.to_owned();
            self.members.push(SimulatedMember { id, host, is_learner: true, has_started: false });
        }

        if should_crash {
            return Ok(false);
        }
        self.machines.get_mut(host).unwrap().data_cluster_id = Some(self.cluster_id);
        for member in self.members.iter_mut().filter(|member| member.host == host) {
            member.has_started = true;
        }
        Ok(true)
    }

    fn act_as_controller(
        &mut self,
        actions: ControllerActions,
        should_crash: bool,
    ) -> anyhow::Result<()> {
        if !self.is_api_available() {
            return Ok(());
        }
        if self.is_unsupported && (actions.member.is_some() || !actions.statuses.is_empty()) {
            bail!("rule 11: the controller changes objects");
        }

        for (component, Versioned { version, value: status }) in actions.statuses {
            let stored_status = self.api_objects.statuses.entry(component).or_default();
            if stored_status.version == version {
                if stored_status.value.observed_spec != status.observed_spec {
                    self.request_times.insert(component, self.now);
                }
                *stored_status = Versioned::new(version + 1, status);
            }
            if should_crash {
                return Ok(());
            }
        }

        if actions.unlock_version == Some(self.api_objects.restart_lock.version) {
            self.api_objects.restart_lock = Versioned::new(
                self.api_objects.restart_lock.version + 1,
                RestartLock { holder: None, last_finished_at: self.now },
            );
        }
        if let Some(Versioned { version, value: keyring }) = actions.keyring
            && version == self.api_objects.keyring.version
        {
            self.api_objects.keyring = Versioned::new(version + 1, keyring);
        }

        if actions.should_rewrite {
            for index in 0..self.api_objects.values.len() {
                if !self.random.one_in(4) || self.is_fault_free {
                    self.write_value(index);
                }
            }
        }

        match actions.member {
            Some(MembershipStep::Promote(id)) => {
                let position = self.members.iter().position(|member| member.id == id);
                if let Some(index) = position
                    && self.is_ready(&self.members[index].host.clone(), KubeComponent::Etcd)
                {
                    self.members[index].is_learner = false;
                }
            }
            Some(MembershipStep::Remove(id)) => {
                let removed_member = self.members.iter().find(|member| member.id == id);
                // A member that has only just recovered may have missed the last health check.
                let is_healthy = removed_member.is_some_and(|member| {
                    let process = self.machines[&member.host].processes.get(&KubeComponent::Etcd);
                    self.is_ready(&member.host, KubeComponent::Etcd)
                        && process.is_some_and(|process| process.ready_at + 60 < self.now)
                });
                if is_healthy && self.fault_count == actions.fault_count {
                    bail!("rule 6: healthy member {removed_member:?} is removed");
                }
                self.members.retain(|member| member.id != id);
            }
            None => {}
        }
        Ok(())
    }

    /// Writes a value through a randomly chosen API server.
    pub(crate) fn write_value(&mut self, index: usize) {
        // Use only hosts that have a Node. The operator cannot know about a host that was down and
        // has no Node, so that host's keys may be outdated.
        let ready_hosts: Vec<&String> = self
            .api_objects
            .nodes
            .iter()
            .filter(|host| self.is_ready(host, KubeComponent::ApiServer))
            .collect();
        if ready_hosts.is_empty() {
            return;
        }

        let host = ready_hosts[self.random.below(ready_hosts.len())];
        let providers = &self.machines[host].processes[&KubeComponent::ApiServer].loaded_providers;
        self.api_objects.values[index] =
            providers.first().copied().unwrap_or(EncryptionProvider::Identity);
    }
}
