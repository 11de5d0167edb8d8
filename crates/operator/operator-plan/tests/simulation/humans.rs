//! Faults and humans: what the operator has to live with.

use std::collections::BTreeMap;

use mainstay_operator_plan::{Cipher, Component};

use crate::world::{Disk, HOSTS, Machine, Process, Voter, World};

const ACTORS: [&str; 5] = ["a", "b", "c", "controller 1", "controller 2"];

impl World {
    /// One step with faults.
    pub(crate) fn chaos(&mut self) -> anyhow::Result<()> {
        self.now += self.random.below(3) as u64;
        let actor = ACTORS[self.random.below(ACTORS.len())];
        match self.random.below(10) {
            0..=3 => self.think(actor),
            4..=7 => self.act(actor)?,
            8 => {
                let host = HOSTS[self.random.below(3)];
                self.reload(host);
                let index = self.random.below(self.store.values.len());
                self.write_value(index);
            }
            _ if self.random.one_in(2) => self.disturb(),
            _ => {}
        }
        self.check()
    }

    /// Up to 60 rounds without faults, so that faults also meet keys and later revisions.
    pub(crate) fn warm_up(&mut self) -> anyhow::Result<()> {
        self.store.cipher = (!self.random.one_in(4)).then_some(Cipher::AesCbc);
        let restores = self.random.one_in(4);
        for round in 0..self.random.below(60) {
            // The runbook of a restore patches etcd long before the API servers.
            match round {
                3 if restores => self.restore(HOSTS[0]),
                10 if restores => self.patch(Component::Etcd),
                _ => {}
            }
            match self.random.below(20) {
                0 => self.backup = self.store.clone(),
                1 => self.patch(Component::Etcd),
                2..=5 => self.store.reason += 1,
                _ => {}
            }
            self.round(round)?;
        }
        Ok(())
    }

    /// One round after the faults have ended.
    pub(crate) fn calm(&mut self, round: usize) -> anyhow::Result<()> {
        // The operator has to notice a missing manifest before the patch that replaces it.
        self.rounds_with_api += usize::from(self.has_api());
        if self.rounds_with_api == 40 && self.has_api() {
            Component::ALL.into_iter().for_each(|component| self.patch(component));
        }
        self.round(round)
    }

    fn round(&mut self, round: usize) -> anyhow::Result<()> {
        self.now += 5;
        for actor in ACTORS.iter().cycle().skip(round % 5).take(5) {
            self.think(actor);
            self.act(actor)?;
            self.check()?;
        }
        for host in HOSTS {
            self.reload(host);
            self.check()?;
        }
        Ok(())
    }

    /// An API server with the flag reads its encryption file again.
    fn reload(&mut self, host: &str) {
        let Some(machine) = self.machines.get_mut(host).filter(|machine| machine.up) else {
            return;
        };
        let file = machine.file.clone();
        if let Some(server) = machine.processes.get_mut(&Component::ApiServer)
            && !server.loaded.is_empty()
        {
            server.loaded = file;
        }
    }

    fn disturb(&mut self) {
        let host = HOSTS[self.random.below(3)].to_owned();
        let component = Component::ALL[self.random.below(4)];
        let kind = self.random.below(16);
        self.trace(|| format!("disturbance {kind} {host} {component:?}"));
        match kind {
            0..=3 => self.patch(component),
            4 if self.has_api() => {
                let latest = self.store.statuses.get(&component).map_or(0, |(_, s)| s.latest);
                // Revision 1 is what kubeadm started.
                if latest > 0 {
                    self.broken.insert((component, latest + 1));
                }
                self.patch(component);
            }
            5 | 6 if self.has_api() => {
                let ciphers =
                    [None, Some(Cipher::AesCbc), Some(Cipher::AesCbc), Some(Cipher::AesGcm)];
                self.store.cipher = ciphers[self.random.below(4)];
                self.faults += 1;
            }
            7 if self.has_api() => self.store.reason += 1,
            8 | 9 => self.crash(&host, component),
            10 => {
                let now = self.now;
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.up = !machine.up;
                    let processes = machine.processes.values_mut();
                    processes.for_each(|process| process.ready = process.ready.max(now + 5));
                    self.faults += 1;
                }
            }
            11 => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.cordoned = !machine.cordoned;
                }
            }
            12 => self.take_away(&host, component),
            13 if self.has_api() => self.backup = self.store.clone(),
            14 if self.random.one_in(2) => self.restore(&host),
            15 => self.lose_node(&host),
            _ => {}
        }
    }

    fn patch(&mut self, component: Component) {
        if self.has_api() {
            // A reason is used only once, also after a restore.
            self.faults += 1;
            let unique = u32::try_from(self.faults).unwrap();
            self.store.wanted.insert(component, unique);
        }
    }

    fn crash(&mut self, host: &str, component: Component) {
        let now = self.now;
        let processes = self.machines.get_mut(host).map(|machine| &mut machine.processes);
        if let Some(process) = processes.and_then(|all| all.get_mut(&component)) {
            // A crash after a finished restart is no restart by the operator.
            process.restarted &= process.ready > now;
            process.ready = process.ready.max(now + 4);
            self.faults += 1;
        }
    }

    fn take_away(&mut self, host: &str, component: Component) {
        let Some(machine) = self.machines.get_mut(host) else { return };
        let disk = machine.disks.get_mut(&component).unwrap();
        if disk.manifest.take().is_some() {
            disk.taken = Some(self.now);
            machine.processes.remove(&component);
            self.faults += 1;
        }
    }

    /// `cluster-restore.sh` on one host, after etcd and the API servers of the others were stopped.
    fn restore(&mut self, host: &str) {
        if self.refused || !self.machines.get(host).is_some_and(|machine| machine.up) {
            return;
        }
        // A restore takes longer than any call of the operator.
        self.plans.clear();
        self.store = self.backup.clone();
        self.cluster += 1;
        self.faults += 1;
        let id = self.cluster * 100;
        self.members = vec![Voter { id, host: host.to_owned(), learner: false, started: true }];
        for name in HOSTS.iter().filter(|name| **name != host) {
            self.take_away(name, Component::Etcd);
            self.take_away(name, Component::ApiServer);
        }
        let now = self.now;
        let file = self.store.keyring.1.file.clone();
        let machine = self.machines.get_mut(host).unwrap();
        machine.data = Some(self.cluster);
        machine.file.clone_from(&file);
        for (component, disk) in &mut machine.disks {
            let newest = disk.directories.iter().rev().find(|(_, directory)| directory.proved);
            let revision = newest.map_or(1, |(revision, _)| *revision);
            (disk.manifest, disk.taken, disk.missing_at) = (Some(revision), None, None);
            let process =
                Process { revision, ready: now + 5, loaded: file.clone(), restarted: false };
            machine.processes.insert(*component, process);
        }
        Component::ALL.into_iter().for_each(|component| {
            self.store.wanted.insert(component, u32::try_from(self.faults).unwrap());
        });
    }

    /// A human deletes a Node, with or without its host.
    fn lose_node(&mut self, host: &str) {
        if !self.has_api() || self.store.nodes.len() < 3 || self.members.len() < 3 {
            return;
        }
        self.store.nodes.remove(host);
        self.faults += 1;
        if self.random.one_in(2) {
            self.machines.get_mut(host).unwrap().up = false;
        }
    }

    /// Ends all faults, as a human would who wants a cluster at rest.
    pub(crate) fn repair(&mut self) {
        self.is_calm = true;
        self.broken.clear();
        let now = self.now;
        let cluster = self.cluster;
        for machine in self.machines.values_mut() {
            machine.up = true;
            machine.cordoned = false;
            // A host of a cluster without its quorum starts its members again.
            for process in machine.processes.values_mut().filter(|p| p.ready > now + 100) {
                process.ready = u64::MAX;
            }
        }
        for host in HOSTS {
            if !self.store.nodes.contains(host) {
                self.rejoin(host, cluster);
            }
        }
        for host in HOSTS {
            for component in [Component::Etcd, Component::ApiServer] {
                self.put_back(host, component);
            }
        }
    }

    /// Puts a manifest back that a human took away, if the host's member is still in the cluster.
    fn put_back(&mut self, host: &str, component: Component) {
        let is_member = self.members.iter().any(|member| member.host == host && member.started);
        let file = self.store.keyring.1.file.clone();
        let now = self.now;
        let cluster = self.cluster;
        let machine = self.machines.get_mut(host).unwrap();
        let disk = machine.disks.get_mut(&component).unwrap();
        if !is_member || disk.manifest.is_some() || machine.data != Some(cluster) {
            return;
        }
        let newest = disk.directories.iter().rev().find(|(_, directory)| directory.proved);
        let revision = newest.map_or(1, |(revision, _)| *revision);
        (disk.manifest, disk.taken, disk.missing_at) = (Some(revision), None, None);
        machine.file.clone_from(&file);
        let process = Process { revision, ready: now + 5, loaded: file, restarted: false };
        machine.processes.insert(component, process);
    }

    /// A host whose Node was deleted joins again: emptied, with the encryption file of the others.
    fn rejoin(&mut self, host: &str, cluster: u64) {
        let file = self.store.keyring.1.file.clone();
        let revision = 1;
        let process = |loaded| Process { revision, ready: self.now + 5, loaded, restarted: false };
        let disk = || Disk { manifest: Some(revision), ..Disk::default() };
        let machine = Machine {
            up: true,
            cordoned: false,
            disks: Component::ALL.into_iter().map(|c| (c, disk())).collect(),
            processes: Component::ALL
                .into_iter()
                .map(|c| (c, process(file.clone())))
                .collect::<BTreeMap<_, _>>(),
            file: file.clone(),
            data: Some(cluster),
        };
        let id = self.members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
        self.members.retain(|member| member.host != host);
        self.members.push(Voter { id, host: host.to_owned(), learner: false, started: true });
        self.machines.insert(host.to_owned(), machine);
        self.store.nodes.insert(host.to_owned());
    }
}
