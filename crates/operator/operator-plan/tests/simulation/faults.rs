//! Injected faults and administrator actions that the operator must tolerate.
//!
//! In a *chaos step*, one random actor or fault advances. In a *round*, every agent and controller
//! observes the cluster and acts once.

use std::collections::BTreeMap;

use mainstay_operator_plan::{KubeComponent, ProviderCipher};

use crate::cluster::{
    ClusterSimulation, ComponentFiles, HOSTS, SimulatedHost, SimulatedMember, SimulatedProcess,
};

const ACTORS: [&str; 5] = ["a", "b", "c", "controller 1", "controller 2"];

impl ClusterSimulation {
    /// Runs one random step, which may inject a fault, and checks the invariants.
    pub(crate) fn run_chaos_step(&mut self) -> anyhow::Result<()> {
        self.now += self.random.below(3) as u64;
        let actor = ACTORS[self.random.below(ACTORS.len())];
        match self.random.below(10) {
            0..=3 => self.choose_action(actor),
            4..=7 => self.execute_action(actor)?,
            8 => {
                let host = HOSTS[self.random.below(3)];
                self.reload_encryption_file(host);
                let index = self.random.below(self.api_objects.values.len());
                self.write_value(index);
            }
            _ if self.random.one_in(2) => self.inject_fault_or_admin_action(),
            _ => {}
        }

        self.check_invariants()
    }

    /// Runs every actor up to 60 times in a fixed order, so that later faults also hit clusters
    /// that have encryption keys and several manifest revisions.
    pub(crate) fn warm_up(&mut self) -> anyhow::Result<()> {
        self.api_objects.cipher = (!self.random.one_in(4)).then_some(ProviderCipher::AesCbc);
        let should_restore = self.random.one_in(4);

        for round in 0..self.random.below(60) {
            // The restore runbook patches etcd long before the API servers.
            match round {
                3 if should_restore => self.restore_backup(HOSTS[0]),
                10 if should_restore => self.request_redeployment(KubeComponent::Etcd),
                _ => {}
            }
            match self.random.below(20) {
                0 => self.backup = self.api_objects.clone(),
                1 => self.request_redeployment(KubeComponent::Etcd),
                2..=5 => self.api_objects.rotation_reason += 1,
                _ => {}
            }
            self.run_all_actors_once(round)?;
        }
        Ok(())
    }

    /// Lets every actor act once, after fault injection has stopped.
    pub(crate) fn run_recovery_round(&mut self, round: usize) -> anyhow::Result<()> {
        // Delay the redeployment, because it only reinstalls manifests that the agents have already
        // noticed to be missing.
        self.rounds_with_api += usize::from(self.is_api_available());
        if self.rounds_with_api == 40 && self.is_api_available() {
            for component in KubeComponent::ALL {
                self.request_redeployment(component);
            }
        }
        self.run_all_actors_once(round)
    }

    fn run_all_actors_once(&mut self, round: usize) -> anyhow::Result<()> {
        self.now += 5;
        for actor in ACTORS.iter().cycle().skip(round % 5).take(5) {
            self.choose_action(actor);
            self.execute_action(actor)?;
            self.check_invariants()?;
        }

        for host in HOSTS {
            self.reload_encryption_file(host);
            self.check_invariants()?;
        }
        Ok(())
    }

    /// Makes a host's API server reload its encryption file, if it was started with one.
    fn reload_encryption_file(&mut self, host: &str) {
        let Some(machine) = self.machines.get_mut(host).filter(|machine| machine.is_up) else {
            return;
        };

        let providers = machine.encryption_file.clone();
        if let Some(server) = machine.processes.get_mut(&KubeComponent::ApiServer)
            && !server.loaded_providers.is_empty()
        {
            server.loaded_providers = providers;
        }
    }

    fn inject_fault_or_admin_action(&mut self) {
        let host = HOSTS[self.random.below(3)].to_owned();
        let component = KubeComponent::ALL[self.random.below(4)];
        let kind = self.random.below(16);
        self.trace(|| format!("disturbance {kind} {host} {component:?}"));

        match kind {
            0..=3 => self.request_redeployment(component),
            4 if self.is_api_available() => {
                let latest_revision = self
                    .api_objects
                    .statuses
                    .get(&component)
                    .map_or(0, |status| status.value.latest_revision);
                // Never break revision 1, which is the one that kubeadm started.
                if latest_revision > 0 {
                    self.broken_revisions.insert((component, latest_revision + 1));
                }
                self.request_redeployment(component);
            }
            5 | 6 if self.is_api_available() => {
                let ciphers = [
                    None,
                    Some(ProviderCipher::AesCbc),
                    Some(ProviderCipher::AesCbc),
                    Some(ProviderCipher::AesGcm),
                ];
                self.api_objects.cipher = ciphers[self.random.below(4)];
                self.fault_count += 1;
            }
            7 if self.is_api_available() => self.api_objects.rotation_reason += 1,
            8 | 9 => self.crash_process(&host, component),
            10 => {
                let now = self.now;
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.is_up = !machine.is_up;
                    for process in machine.processes.values_mut() {
                        process.ready_at = process.ready_at.max(now + 5);
                    }
                    self.fault_count += 1;
                }
            }
            11 => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.is_cordoned = !machine.is_cordoned;
                }
            }
            12 => self.remove_manifest(&host, component),
            13 if self.is_api_available() => self.backup = self.api_objects.clone(),
            14 if self.random.one_in(2) => self.restore_backup(&host),
            15 => self.delete_node(&host),
            _ => {}
        }
    }

    fn request_redeployment(&mut self, component: KubeComponent) {
        if self.is_api_available() {
            // The fault counter makes each reason unique, even across a restore.
            self.fault_count += 1;
            let reason = u32::try_from(self.fault_count).unwrap();
            self.api_objects.redeployment_reasons.insert(component, reason);
        }
    }

    fn crash_process(&mut self, host: &str, component: KubeComponent) {
        let now = self.now;
        let processes = self.machines.get_mut(host).map(|machine| &mut machine.processes);
        if let Some(process) = processes.and_then(|processes| processes.get_mut(&component)) {
            // Downtime from a crash after a completed restart is not attributed to the operator.
            process.is_restart &= process.ready_at > now;
            process.ready_at = process.ready_at.max(now + 4);
            self.fault_count += 1;
        }
    }

    fn remove_manifest(&mut self, host: &str, component: KubeComponent) {
        let Some(machine) = self.machines.get_mut(host) else { return };
        let files = machine.component_files.get_mut(&component).unwrap();
        if files.manifest_revision.take().is_some() {
            files.removed_at = Some(self.now);
            machine.processes.remove(&component);
            self.fault_count += 1;
        }
    }

    /// Simulates `cluster-restore.sh` on one host, with etcd and the API server stopped elsewhere.
    fn restore_backup(&mut self, host: &str) {
        if self.is_unsupported || !self.machines.get(host).is_some_and(|machine| machine.is_up) {
            return;
        }

        // A restore takes longer than the operator's request timeout, so drop all pending actions.
        self.pending_actions.clear();
        self.api_objects = self.backup.clone();
        self.cluster_id += 1;
        self.fault_count += 1;
        let id = self.cluster_id * 100;
        self.members = vec![SimulatedMember {
            id,
            host: host.to_owned(),
            is_learner: false,
            has_started: true,
        }];
        for name in HOSTS.iter().filter(|name| **name != host) {
            self.remove_manifest(name, KubeComponent::Etcd);
            self.remove_manifest(name, KubeComponent::ApiServer);
        }

        let now = self.now;
        let providers = self.api_objects.keyring.value.providers.clone();
        let machine = self.machines.get_mut(host).unwrap();
        machine.data_cluster_id = Some(self.cluster_id);
        machine.encryption_file.clone_from(&providers);
        for (component, files) in &mut machine.component_files {
            let newest_healthy_revision =
                files.directories.iter().rev().find(|(_, directory)| directory.was_healthy);
            let revision = newest_healthy_revision.map_or(1, |(revision, _)| *revision);
            files.manifest_revision = Some(revision);
            files.removed_at = None;
            files.missing_at = None;
            let process = SimulatedProcess {
                revision,
                ready_at: now + 5,
                loaded_providers: providers.clone(),
                is_restart: false,
            };
            machine.processes.insert(*component, process);
        }

        for component in KubeComponent::ALL {
            self.api_objects
                .redeployment_reasons
                .insert(component, u32::try_from(self.fault_count).unwrap());
        }
    }

    /// Deletes a Node as an administrator would. In half of the cases its host goes down too.
    fn delete_node(&mut self, host: &str) {
        if !self.is_api_available() || self.api_objects.nodes.len() < 3 || self.members.len() < 3 {
            return;
        }
        self.api_objects.nodes.remove(host);
        self.fault_count += 1;
        if self.random.one_in(2) {
            self.machines.get_mut(host).unwrap().is_up = false;
        }
    }

    /// Stops injecting faults and repairs the hosts, so that the cluster can converge.
    pub(crate) fn repair_hosts(&mut self) {
        self.is_fault_free = true;
        self.broken_revisions.clear();
        let now = self.now;
        let cluster_id = self.cluster_id;
        for machine in self.machines.values_mut() {
            machine.is_up = true;
            machine.is_cordoned = false;
            // A process of a broken revision stays down until the operator replaces it.
            for process in
                machine.processes.values_mut().filter(|process| process.ready_at > now + 100)
            {
                process.ready_at = u64::MAX;
            }
        }

        for host in HOSTS {
            if !self.api_objects.nodes.contains(host) {
                self.rejoin_host(host, cluster_id);
            }
        }
        for host in HOSTS {
            for component in [KubeComponent::Etcd, KubeComponent::ApiServer] {
                self.restore_manifest(host, component);
            }
        }
    }

    /// Restores a manually removed manifest, if the host's member is still in the cluster.
    fn restore_manifest(&mut self, host: &str, component: KubeComponent) {
        let is_member = self.members.iter().any(|member| member.host == host && member.has_started);
        let providers = self.api_objects.keyring.value.providers.clone();
        let now = self.now;
        let cluster_id = self.cluster_id;
        let machine = self.machines.get_mut(host).unwrap();
        let files = machine.component_files.get_mut(&component).unwrap();
        if !is_member
            || files.manifest_revision.is_some()
            || machine.data_cluster_id != Some(cluster_id)
        {
            return;
        }

        let newest_healthy_revision =
            files.directories.iter().rev().find(|(_, directory)| directory.was_healthy);
        let revision = newest_healthy_revision.map_or(1, |(revision, _)| *revision);
        files.manifest_revision = Some(revision);
        files.removed_at = None;
        files.missing_at = None;
        machine.encryption_file.clone_from(&providers);
        let process = SimulatedProcess {
            revision,
            ready_at: now + 5,
            loaded_providers: providers,
            is_restart: false,
        };
        machine.processes.insert(component, process);
    }

    /// Wipes a host whose Node was deleted, and joins it again with the current encryption file.
    fn rejoin_host(&mut self, host: &str, cluster_id: u64) {
        let providers = self.api_objects.keyring.value.providers.clone();
        let revision = 1;
        let new_process = |loaded_providers| SimulatedProcess {
            revision,
            ready_at: self.now + 5,
            loaded_providers,
            is_restart: false,
        };
        let new_component_files =
            || ComponentFiles { manifest_revision: Some(revision), ..ComponentFiles::default() };
        let machine = SimulatedHost {
            is_up: true,
            is_cordoned: false,
            component_files: KubeComponent::ALL
                .into_iter()
                .map(|component| (component, new_component_files()))
                .collect(),
            processes: KubeComponent::ALL
                .into_iter()
                .map(|component| (component, new_process(providers.clone())))
                .collect::<BTreeMap<_, _>>(),
            encryption_file: providers.clone(),
            data_cluster_id: Some(cluster_id),
        };

        let id = self.members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
        self.members.retain(|member| member.host != host);
        self.members.push(SimulatedMember {
            id,
            host: host.to_owned(),
            is_learner: false,
            has_started: true,
        });
        self.machines.insert(host.to_owned(), machine);
        self.api_objects.nodes.insert(host.to_owned());
    }
}
