//! Agents and controllers: they look, decide, and act later.

use std::collections::BTreeSet;

use anyhow::bail;
use mainstay_operator_plan::{
    Component, EncryptionStep, Facts, Joining, Keyring, MemberStep, Provider, Restart, Status,
    Step, abandoned_restart, joining, member_steps, next_status, next_step,
};

use crate::world::{Bug, Directory, PERIODS, Process, Voter, World};

/// Decision that waits to be carried out.
#[derive(Debug)]
pub(crate) enum Plan {
    Agent { step: Step, seen: Seen },
    File(Vec<Provider>),
    Controller(Orders),
}

/// State of the world at the time of a look.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    time: u64,
    faults: u64,
    is_partial: bool,
    restart: u64,
    requested_at: [u64; 4],
}

#[derive(Debug)]
pub(crate) struct Orders {
    statuses: Vec<(Component, u64, Status)>,
    unlock: Option<u64>,
    keyring: Option<(u64, Keyring)>,
    rewrite: bool,
    member: Option<MemberStep>,
    faults: u64,
}

impl World {
    /// Lets an actor look and decide.
    pub(crate) fn think(&mut self, actor: &str) {
        let plan = match self.machines.get(actor) {
            Some(machine) if !machine.up => None,
            Some(_) => self.think_as_agent(actor),
            None => self.think_as_controller(actor),
        };
        match plan {
            Some(plan) => self.plans.insert(actor.to_owned(), plan),
            None => self.plans.remove(actor),
        };
    }

    fn think_as_agent(&mut self, host: &str) -> Option<Plan> {
        for disk in self.machines.get_mut(host)?.disks.values_mut() {
            disk.missing_at = disk.manifest.is_none().then(|| disk.missing_at.unwrap_or(self.now));
        }
        let installed = self.installed(host);
        if self.has_api() && !self.random.one_in(5) {
            let report = mainstay_operator_plan::Report { components: installed.clone() };
            self.store.reports.insert(host.to_owned(), (self.now, report));
        }
        let seen = self.view(host);
        let file = self.store.keyring.1.file.clone();
        let is_partial = seen.as_ref().is_some_and(|(_, is_partial)| *is_partial);
        let view = seen.map(|(view, _)| view);
        let may_write = view.as_ref().is_some_and(|view| view.refusal.is_none());
        if may_write && !file.is_empty() && self.machines[host].file != file {
            return Some(Plan::File(file));
        }
        let step = next_step(view.as_ref(), host, &installed, &PERIODS);
        let time = self.now;
        let faults = self.faults;
        let restart = self.store.restart.0;
        let requested_at =
            Component::ALL.map(|c| self.store.statuses.get(&c).map_or(0, |(_, s)| s.requested_at));
        Some(Plan::Agent { step, seen: Seen { time, faults, is_partial, restart, requested_at } })
    }

    fn think_as_controller(&mut self, actor: &str) -> Option<Plan> {
        let (view, _) = self.view(actor)?;
        let versioned = |component| {
            let (version, old) = self.store.statuses.get(&component).cloned().unwrap_or_default();
            let next = next_status(&view, component)?;
            (next != old).then_some((component, version, next))
        };
        let statuses = Component::ALL.into_iter().filter_map(versioned).collect();
        let mut orders = Orders {
            statuses,
            unlock: abandoned_restart(&view).then_some(self.store.restart.0),
            keyring: None,
            rewrite: false,
            member: member_steps(&view, &PERIODS),
            faults: self.faults,
        };
        if view.refusal.is_none() {
            match self.encrypt() {
                EncryptionStep::Store(next) => orders.keyring = Some((self.store.keyring.0, next)),
                EncryptionStep::Rewrite => orders.rewrite = true,
                _ => {}
            }
        }
        Some(Plan::Controller(orders))
    }

    fn encrypt(&mut self) -> EncryptionStep {
        let keyring = self.store.keyring.1.clone();
        let nodes = self.store.nodes.clone();
        let loads = |host: &String| {
            self.is_ready(host, Component::ApiServer)
                && self.machines[host].processes[&Component::ApiServer].loaded == keyring.file
        };
        // The controller finds such a server behind the Service `kubernetes`.
        let is_stranger =
            |host: &String| !nodes.contains(host) && self.is_ready(host, Component::ApiServer);
        let mut facts = Facts {
            now: self.now,
            wanted: self.store.cipher,
            reason: self.store.reason.to_string(),
            is_loaded: nodes.iter().all(loads) && !self.machines.keys().any(is_stranger)
                || self.bug == Some(Bug::FilesSeemLoaded),
            stored: None,
        };
        let step = keyring.next_step(&facts, PERIODS.rotation);
        if step != EncryptionStep::Read {
            return step;
        }
        let mut stored: BTreeSet<Provider> = self.store.values.iter().copied().collect();
        let are_encrypted = !stored.contains(&Provider::Identity);
        if self.bug == Some(Bug::ValuesSeemWritten)
            || (self.bug == Some(Bug::KeysSeemUnused) && are_encrypted)
        {
            stored = keyring.file.first().copied().into_iter().collect();
        }
        facts.stored = Some(stored);
        keyring.next_step(&facts, PERIODS.rotation)
    }

    /// Carries out what an actor has decided, or a part of it before a crash.
    pub(crate) fn act(&mut self, actor: &str) -> anyhow::Result<()> {
        let Some(plan) = self.plans.remove(actor) else { return Ok(()) };
        let crashes = !self.is_calm && self.random.one_in(15);
        self.trace(|| format!("{actor} {plan:?} crashes {crashes}"));
        match plan {
            Plan::File(file) => {
                if let Some(machine) = self.machines.get_mut(actor) {
                    machine.file = file;
                }
                Ok(())
            }
            Plan::Agent { step, seen } => self.act_as_agent(actor, step, seen, crashes),
            Plan::Controller(orders) => self.act_as_controller(orders, crashes),
        }
    }

    fn act_as_agent(
        &mut self,
        host: &str,
        step: Step,
        seen: Seen,
        crashes: bool,
    ) -> anyhow::Result<()> {
        if !self.machines.get(host).is_some_and(|machine| machine.up) {
            return Ok(());
        }
        if self.refused && step != Step::Wait {
            bail!("rule 11: {step:?}");
        }
        let changes_objects = matches!(step, Step::Lock(_) | Step::Unlock { .. });
        if changes_objects && (!self.has_api() || self.store.restart.0 != seen.restart) {
            return Ok(());
        }
        match step {
            Step::Wait => {}
            Step::Record(component, revision) => {
                let disk = self.disk(host, component);
                let proved = disk.directories.is_empty();
                disk.directories.insert(
                    revision,
                    Directory { proved, failed: false, requested_at: disk.prepared },
                );
            }
            Step::Prove(component, revision) => {
                let directory = self.disk(host, component).directories.entry(revision).or_default();
                (directory.proved, directory.failed) = (true, false);
            }
            Step::Revert(component, revision, former) => {
                self.disk(host, component).directories.entry(revision).or_default().failed = true;
                let is_in_place = self.disk(host, component).manifest == Some(revision);
                if let Some(former) = former.filter(|_| !crashes && is_in_place) {
                    // A revision that never ran is not stopped.
                    let process = self.machines[host].processes.get(&component);
                    let restarted = process.is_some_and(|process| process.restarted);
                    self.place(host, component, former, restarted);
                }
            }
            Step::Lock(holder) => {
                let ended = self.store.restart.1.ended;
                let restart = Restart { holder: Some(holder), ended };
                self.store.restart = (seen.restart + 1, restart);
            }
            Step::Unlock { restarted } => {
                let ended = if restarted { self.now } else { self.store.restart.1.ended };
                let restart = Restart { holder: None, ended };
                self.store.restart = (seen.restart + 1, restart);
            }
            Step::Replace(component, revision) => {
                // The program discards a response that is older than this.
                if self.now > seen.time + 4 || self.disk(host, component).manifest.is_none() {
                    return Ok(());
                }
                self.check_stop(host, component, seen)?;
                self.place(host, component, revision, true);
                self.record(host, component, seen, crashes);
            }
            Step::Renumber(component, revision) => self.renumber(host, component, revision, seen),
            Step::Start(component, revision) => {
                if self.start(host, component, revision, crashes)? {
                    self.record(host, component, seen, crashes);
                }
            }
        }
        Ok(())
    }

    /// Gives the manifest in place and its process another revision.
    fn renumber(&mut self, host: &str, component: Component, revision: u32, seen: Seen) {
        let machine = self.machines.get_mut(host).unwrap();
        let Some(process) = machine.processes.get_mut(&component) else { return };
        process.revision = revision;
        let disk = self.disk(host, component);
        let requested_at = seen.requested_at[component as usize];
        disk.manifest = Some(revision);
        disk.directories.insert(revision, Directory { proved: true, failed: false, requested_at });
    }

    /// Gives the directory of a new manifest its name, unless the agent crashes before.
    fn record(&mut self, host: &str, component: Component, seen: Seen, crashes: bool) {
        let disk = self.disk(host, component);
        disk.prepared = seen.requested_at[component as usize];
        if let Some(revision) = disk.manifest.filter(|_| !crashes) {
            disk.directories.insert(
                revision,
                Directory { requested_at: disk.prepared, ..Directory::default() },
            );
        }
    }

    pub(crate) fn disk(&mut self, host: &str, component: Component) -> &mut crate::world::Disk {
        self.machines.get_mut(host).unwrap().disks.entry(component).or_default()
    }

    /// Puts a manifest in place; the kubelet replaces the process.
    fn place(&mut self, host: &str, component: Component, revision: u32, restarted: bool) {
        let now = self.now;
        let starts = 3 + self.random.below(15) as u64;
        let is_broken = self.broken.contains(&(component, revision));
        let disk = self.disk(host, component);
        (disk.manifest, disk.placed, disk.taken) = (Some(revision), now, None);
        disk.missing_at = None;
        let machine = self.machines.get_mut(host).unwrap();
        let ready = if is_broken { u64::MAX } else { now + starts };
        let loaded = machine.file.clone();
        machine.processes.insert(component, Process { revision, ready, loaded, restarted });
    }

    fn check_stop(&mut self, host: &str, component: Component, seen: Seen) -> anyhow::Result<()> {
        let voters = self.members.iter().filter(|member| !member.learner).count();
        let is_blameless = self.faults != seen.faults;
        let disk = self.disk(host, component);
        let directory = disk.manifest.and_then(|revision| disk.directories.get(&revision));
        // A revision that has never been healthy serves no client.
        if component != Component::Etcd && directory.is_some_and(|directory| directory.failed) {
            return Ok(());
        }
        let belongs = |name: &String| {
            self.store.nodes.contains(name) || self.members.iter().any(|m| m.host == *name)
        };
        if seen.is_partial {
            bail!("rule 7: {host} stops {component:?} without all answers");
        }
        for (other, machine) in
            self.machines.iter().filter(|(name, _)| *name != host && belongs(name))
        {
            let is_away = |process: &Process| process.restarted && process.ready > self.now;
            let away = machine.processes.iter().find(|(_, process)| is_away(process));
            if let Some((theirs, _)) = away.filter(|_| !is_blameless && machine.up) {
                bail!("rule 2: {host} stops {component:?} beside {theirs:?} of {other}");
            }
        }
        if component == Component::Etcd
            && voters > 2
            && !is_blameless
            && !self.has_quorum(Some(host))
        {
            bail!("rule 1: {host} stops its member without a quorum of the others");
        }
        let serves = |name: &String| self.is_ready(name, Component::ApiServer);
        let is_last = self.store.nodes.iter().all(|name| serves(name) == (name == host));
        if component <= Component::ApiServer && is_last && !is_blameless {
            bail!("rule 12: {host} stops {component:?} under the only API server");
        }
        Ok(())
    }

    fn start(
        &mut self,
        host: &str,
        component: Component,
        revision: u32,
        crashes: bool,
    ) -> anyhow::Result<bool> {
        let requested = self.requests.get(&component).copied().unwrap_or(0);
        let disk = self.disk(host, component);
        if disk.manifest.is_some() {
            return Ok(false);
        }
        if disk.taken.is_some_and(|taken| requested < taken) {
            bail!("rule 8: {host} puts {component:?} {revision} back");
        }
        if component == Component::Etcd && !self.join(host, crashes)? {
            return Ok(false);
        }
        if component == Component::ApiServer && self.store.keyring.1.file.is_empty() {
            // The agent takes the flags of the encryption file out of the manifest.
            self.machines.get_mut(host).unwrap().file.clear();
        }
        self.place(host, component, revision, false);
        Ok(true)
    }

    /// Prepares the member of a host. Returns whether etcd can start.
    fn join(&mut self, host: &str, crashes: bool) -> anyhow::Result<bool> {
        let Some((mut view, _)) = self.view(host) else { return Ok(false) };
        if self.bug == Some(Bug::DataSeemsForeign) {
            let others = view.members.iter().flatten().filter(|m| m.host.as_deref() != Some(host));
            view.members = Some(others.cloned().collect());
        }
        let data = self.machines[host].data;
        let (add, set_aside) = match joining(&view, host, data.is_some()) {
            Err(_) => return Ok(false),
            Ok(Joining::Resume) => return Ok(true),
            Ok(Joining::Join { add, set_aside }) => (add, set_aside),
        };
        let is_member = self.members.iter().any(|m| m.host == host && m.started);
        if set_aside && is_member && data == Some(self.cluster) {
            bail!("rule 5: {host} loses the data of its member");
        }
        if add {
            // etcd allows one learner.
            if self.members.iter().any(|member| member.learner) {
                return Ok(false);
            }
            let id = self.members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
            let host = host.to_owned();
            self.members.push(Voter { id, host, learner: true, started: false });
        }
        if crashes {
            return Ok(false);
        }
        self.machines.get_mut(host).unwrap().data = Some(self.cluster);
        self.members.iter_mut().filter(|m| m.host == host).for_each(|m| m.started = true);
        Ok(true)
    }

    fn act_as_controller(&mut self, orders: Orders, crashes: bool) -> anyhow::Result<()> {
        if !self.has_api() {
            return Ok(());
        }
        if self.refused && (orders.member.is_some() || !orders.statuses.is_empty()) {
            bail!("rule 11: the controller changes objects");
        }
        for (component, version, status) in orders.statuses {
            let stored = self.store.statuses.entry(component).or_default();
            if stored.0 == version {
                if stored.1.observed != status.observed {
                    self.requests.insert(component, self.now);
                }
                *stored = (version + 1, status);
            }
            if crashes {
                return Ok(());
            }
        }
        if orders.unlock == Some(self.store.restart.0) {
            self.store.restart =
                (self.store.restart.0 + 1, Restart { holder: None, ended: self.now });
        }
        if let Some((version, keyring)) = orders.keyring
            && version == self.store.keyring.0
        {
            self.store.keyring = (version + 1, keyring);
        }
        if orders.rewrite {
            for index in 0..self.store.values.len() {
                if !self.random.one_in(4) || self.is_calm {
                    self.write_value(index);
                }
            }
        }
        match orders.member {
            Some(MemberStep::Promote(id)) => {
                let voter = self.members.iter().position(|member| member.id == id);
                if let Some(at) = voter
                    && self.is_ready(&self.members[at].host.clone(), Component::Etcd)
                {
                    self.members[at].learner = false;
                }
            }
            Some(MemberStep::Remove(id)) => {
                let lost = self.members.iter().find(|member| member.id == id);
                // A member that has just come back may miss the last question.
                let is_healthy = lost.is_some_and(|member| {
                    let process = self.machines[&member.host].processes.get(&Component::Etcd);
                    self.is_ready(&member.host, Component::Etcd)
                        && process.is_some_and(|process| process.ready + 60 < self.now)
                });
                if is_healthy && self.faults == orders.faults {
                    bail!("rule 6: healthy member {lost:?} is removed");
                }
                self.members.retain(|member| member.id != id);
            }
            None => {}
        }
        Ok(())
    }

    /// Writes a value through any API server.
    pub(crate) fn write_value(&mut self, index: usize) {
        // The operator cannot know a host that is down and has no Node (docs/operator.md).
        let ready: Vec<String> = self.store.nodes.iter().cloned().collect();
        let ready: Vec<&String> =
            ready.iter().filter(|host| self.is_ready(host, Component::ApiServer)).collect();
        if ready.is_empty() {
            return;
        }
        let host = ready[self.random.below(ready.len())];
        let loaded = &self.machines[host].processes[&Component::ApiServer].loaded;
        self.store.values[index] = loaded.first().copied().unwrap_or(Provider::Identity);
    }
}
