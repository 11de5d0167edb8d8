//! The transitions and properties of the model: supervisors, faults and an administrator.
//!
//! A supervisor normally finishes a step in one transition. After [`Fault::Stall`], each part of
//! the step is a transition, so it acts on a stale view and can be killed between any two changes.

use mainstay_operator_plan::supervisor::{
    PeerHostState, SupervisorRequest, SupervisorStep, SupervisorView, SupervisorWaitReason,
    VolumeState, next_step,
};
use stateright::{Model, Property};

use crate::world::{Decision, Host, World};

pub(crate) const NO_SECOND_CLUSTER: &str = "there is no second cluster";
pub(crate) const ONLY_COPY_IS_KEPT: &str = "the only copy of a write is set aside only on request";
pub(crate) const REMOVAL_IS_FINAL: &str = "a plain host that is no member joins only on request";
pub(crate) const QUORUM_IS_KEPT: &str = "no step costs the quorum or stops a listed member";
pub(crate) const WAY_OUT_IS_NAMED: &str = "following the logs' advice ends every outage";

/// How many clusters may be created, restored or recovered in one run.
const CLUSTERS_MAX: usize = 3;
/// The number of steps after which the supervisors and the administrator must have finished.
const REPAIR_STEPS_MAX: usize = 100;

#[derive(Clone, Copy)]
pub(crate) struct SupervisorModel {
    pub(crate) is_pod: bool,
    pub(crate) host_count: usize,
    pub(crate) faults_max: u8,
    /// Falsifies what a supervisor observes.
    pub(crate) planted_bug: fn(&mut SupervisorView),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ModelState {
    world: World,
    fault_count: u8,
    is_write_acknowledged: bool,
    /// Whether a cluster was created or recovered although data that nobody could see still exists.
    /// If that data returns, nothing can prevent a second cluster.
    was_hidden_data_abandoned: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Supervise(usize),
    /// The administrator accepts what a host offers.
    Request(usize),
    /// A client writes to a cluster.
    Write(usize),
    Boot(usize),
    /// A host reboots with the disk that was missing.
    Mount(usize),
    Reconnect,
    Inject(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// The supervisor is slow to execute its next step, or the one that it offers.
    Stall(usize),
    PowerOff(usize),
    Isolate(usize),
    /// The disk is replaced, or the claim is deleted.
    LoseDisk(usize),
    /// The host reboots without its disk.
    Unmount(usize),
    Damage(usize),
    /// The host reboots with a copy of its disk from before the write, but with the same members.
    RollBack(usize),
    /// The host reboots with a copy of another member from the next host's disk.
    CloneNeighbor(usize),
    /// `etcdctl member remove`.
    RemoveMember(usize),
    /// The administrator recovers a host while others may still have their data.
    ForceRecovery(usize),
    Resize(usize),
}

impl Model for SupervisorModel {
    type State = ModelState;
    type Action = Action;

    /// Returns empty hosts, and hosts whose volumes were all cloned from a cluster elsewhere.
    fn init_states(&self) -> Vec<ModelState> {
        let mut empty = ModelState::default();
        empty.world.hosts = vec![Host::default(); self.host_count];
        empty.world.desired_size = self.host_count;
        for host in 0..self.host_count {
            empty.world.boot(host);
        }

        let mut cloned = empty.clone();
        cloned.fault_count = 1;
        cloned.is_write_acknowledged = true;
        cloned.world.create_cluster(0);
        for host in 0..self.host_count {
            if host > 0 {
                cloned.world.add_member(0, host, false);
            }
            let data = cloned.world.hosts[host].data.as_mut().expect("the member was added");
            data.address = None;
            data.has_write = host > 0;
            cloned.world.boot(host);
        }
        vec![empty, cloned]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        actions.push(Action::Reconnect);
        actions.extend((0..state.world.clusters.len()).map(Action::Write));
        for action in [Action::Supervise, Action::Request, Action::Boot, Action::Mount] {
            actions.extend((0..self.host_count).map(action));
        }
        if state.fault_count >= self.faults_max {
            return;
        }

        for fault in [
            Fault::Stall,
            Fault::PowerOff,
            Fault::Isolate,
            Fault::LoseDisk,
            Fault::Unmount,
            Fault::Damage,
            Fault::RollBack,
            Fault::CloneNeighbor,
            Fault::RemoveMember,
            Fault::ForceRecovery,
        ] {
            actions.extend((0..self.host_count).map(fault).map(Action::Inject));
        }
        if self.is_pod {
            let sizes = (1..=self.host_count).step_by(2);
            actions.extend(sizes.map(Fault::Resize).map(Action::Inject));
        }
    }

    fn next_state(&self, previous: &ModelState, action: Action) -> Option<ModelState> {
        if previous.violation.is_some() || !is_enabled(previous, action) {
            return None;
        }
        let mut state = previous.clone();
        self.apply(&mut state, action)?;
        Some(state)
    }

    fn within_boundary(&self, state: &ModelState) -> bool {
        state.world.clusters.len() <= CLUSTERS_MAX
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(NO_SECOND_CLUSTER, |_, state| {
                let is_single = state.world.serving_clusters().len() <= 1;
                state.violation != Some(NO_SECOND_CLUSTER)
                    && (is_single || state.was_hidden_data_abandoned)
            }),
            Property::<Self>::always(ONLY_COPY_IS_KEPT, |_, state| {
                state.violation != Some(ONLY_COPY_IS_KEPT)
            }),
            Property::<Self>::always(REMOVAL_IS_FINAL, |_, state| {
                state.violation != Some(REMOVAL_IS_FINAL)
            }),
            Property::<Self>::always(QUORUM_IS_KEPT, |_, state| {
                state.violation != Some(QUORUM_IS_KEPT)
            }),
            Property::always(WAY_OUT_IS_NAMED, Self::has_way_out),
            Property::<Self>::sometimes("a recovered cluster has the write", |_, state| {
                let mut clusters = state.world.clusters.iter();
                clusters.any(|cluster| cluster.history.epoch > 0 && cluster.has_write)
                    && state.world.is_healthy()
            }),
        ]
    }
}

fn is_enabled(state: &ModelState, action: Action) -> bool {
    let world = &state.world;
    match action {
        Action::Supervise(host) => world.hosts[host].volume.is_some(),
        // The administrator waits for one request to finish before making the next.
        Action::Request(host) | Action::Inject(Fault::Stall(host)) => {
            let mut decisions = world.hosts.iter().filter_map(|host| host.decision.as_ref());
            world.hosts[host].volume.is_some()
                && world.hosts[host].decision.is_none()
                && !decisions.any(|decision| decision.is_requested)
        }
        Action::Write(_) => !state.is_write_acknowledged,
        Action::Boot(host) => world.hosts[host].volume.is_none() && host < world.desired_size,
        Action::Mount(host) => world.hosts[host].unmounted_data.is_some(),
        Action::Reconnect => world.isolated_host.is_some(),
        Action::Inject(_) => true,
    }
}

impl SupervisorModel {
    /// Applies an action. Returns `None` if it would change nothing.
    fn apply(&self, state: &mut ModelState, action: Action) -> Option<()> {
        let world = &mut state.world;
        match action {
            Action::Supervise(host) => match world.hosts[host].decision.take() {
                Some(decision) => self.execute(state, host, decision),
                None => {
                    self.decide(state, host, None)?;
                    self.finish_step(state, host);
                }
            },
            Action::Request(host) => {
                let offer = self.wait_reason(world, host)?.offer()?;
                self.decide(state, host, Some(offer))?;
                self.finish_step(state, host);
            }
            Action::Write(cluster) => {
                let host = world.serving_hosts(cluster).pop()?;
                world.hosts[host].data.as_mut()?.has_write = true;
                world.clusters[cluster].has_write = true;
                state.is_write_acknowledged = true;
            }
            Action::Boot(host) => world.boot(host),
            Action::Mount(host) => {
                world.hosts[host].data = world.hosts[host].unmounted_data.take();
                world.hosts[host].has_held_member = true;
                world.boot(host);
            }
            Action::Reconnect => world.isolated_host = None,
            Action::Inject(fault) => {
                self.inject(state, fault)?;
                state.fault_count += 1;
            }
        }
        state.world.run_members();
        Some(())
    }

    fn finish_step(&self, state: &mut ModelState, host: usize) {
        while let Some(decision) = state.world.hosts[host].decision.take() {
            self.execute(state, host, decision);
        }
    }

    fn inject(&self, state: &mut ModelState, fault: Fault) -> Option<()> {
        let world = &mut state.world;
        match fault {
            Fault::Stall(host) => {
                let offer = self.wait_reason(world, host).and_then(|reason| reason.offer());
                self.decide(state, host, offer)?;
            }
            Fault::PowerOff(host) => world.power_off(host),
            Fault::Isolate(host) => world.isolated_host = Some(host),
            Fault::LoseDisk(host) => world.hosts[host] = Host::default(),
            Fault::Unmount(index) => {
                let host = &mut world.hosts[index];
                host.unmounted_data = Some(host.data.take()?);
                host.has_held_member = self.is_pod;
                world.boot(index);
            }
            Fault::Damage(host) => {
                world.hosts[host].data.as_mut()?.is_damaged = true;
                world.boot(host);
            }
            Fault::RollBack(host) => {
                world.hosts[host].data.as_mut().filter(|data| data.has_write)?.has_write = false;
                world.power_off(host);
            }
            Fault::CloneNeighbor(host) => {
                let neighbor = &world.hosts[(host + 1) % self.host_count];
                world.hosts[host].data =
                    Some(neighbor.data.clone().filter(|data| data.address != Some(host))?);
                world.hosts[host].has_held_member = true;
                world.boot(host);
            }
            Fault::RemoveMember(host) => {
                let cluster = world.serving_clusters().pop()?;
                let members = &world.clusters[cluster].members;
                let id = members.iter().find(|member| member.host == Some(host))?.id;
                world.remove_member(cluster, id);
                // etcd refuses a removal that would cost the quorum.
                world.serving_hosts(cluster).first()?;
            }
            Fault::ForceRecovery(host) => {
                let (view, _) = self.observe(world, host)?;
                let id = world.running_member(host).filter(|_| view.quorum.is_none())?.id;
                view.members.iter().find(|member| member.id == id && !member.is_learner)?;
                world.recover(host);
                world.boot(host);
                state.was_hidden_data_abandoned = true;
            }
            Fault::Resize(size) => world.desired_size = size,
        }
        Some(())
    }

    /// Returns a supervisor's view, and the cluster whose quorum it has found.
    fn observe(&self, world: &World, local_host: usize) -> Option<(SupervisorView, Option<usize>)> {
        let host = &world.hosts[local_host];
        let volume = host.volume?;
        let (cluster, serving_hosts) = (0..world.clusters.len())
            .map(|cluster| (cluster, world.serving_hosts(cluster)))
            .filter(|(_, hosts)| hosts.iter().any(|peer| world.can_reach(local_host, *peer)))
            .max_by_key(|(_, hosts)| hosts.contains(&local_host))
            .unzip();
        let quorum = cluster.map(|cluster| &world.clusters[cluster]);
        let observe_peer = |peer| match &serving_hosts {
            Some(hosts) if hosts.contains(&peer) => PeerHostState::Serving,
            Some(_) => PeerHostState::Unknown,
            None => self.probe(world, local_host, peer),
        };
        let local_members = world.running_member(local_host).map(|data| &data.members);
        let members = quorum.map(|cluster| &cluster.members).or(local_members);

        let mut view = SupervisorView {
            local_host,
            volume,
            volume_history: host.data.as_ref().map(|data| world.clusters[data.cluster].history),
            is_pod: self.is_pod,
            expects_existing_cluster: false,
            request: None,
            desired_size: Some(world.desired_size),
            peers: (0..self.host_count).map(observe_peer).collect(),
            quorum: quorum.map(|cluster| cluster.history),
            members: members.cloned().unwrap_or_default(),
            is_leader: quorum.is_some_and(|cluster| cluster.leader_host == local_host),
        };
        (self.planted_bug)(&mut view);
        Some((view, cluster))
    }

    fn probe(&self, world: &World, local_host: usize, peer: usize) -> PeerHostState {
        let host = &world.hosts[peer];
        let last_index = u64::from(host.data.as_ref().is_some_and(|data| data.has_write));
        match host.volume.filter(|_| world.can_reach(local_host, peer)) {
            None if self.is_pod && !host.has_claim => PeerHostState::Absent,
            None | Some(VolumeState::Diverged(_)) => PeerHostState::Unknown,
            Some(VolumeState::New) => PeerHostState::New,
            Some(VolumeState::OtherAddress(_)) => PeerHostState::OtherAddress(last_index),
            Some(VolumeState::Member(id)) => {
                let mut members = host.data.iter().flat_map(|data| &data.members);
                let member = members.find(|member| member.id == id).copied();
                PeerHostState::Survivor { member, log_end: (1, last_index) }
            }
            Some(_) => PeerHostState::Unusable,
        }
    }

    fn wait_reason(&self, world: &World, host: usize) -> Option<SupervisorWaitReason> {
        let (view, _) = self.observe(world, host)?;
        match next_step(&view) {
            SupervisorStep::Wait(reason) => Some(reason),
            _ => None,
        }
    }

    /// Lets a supervisor choose a step, and checks the choice against the true state of the world.
    fn decide(
        &self,
        state: &mut ModelState,
        host: usize,
        request: Option<SupervisorRequest>,
    ) -> Option<()> {
        let world = &state.world;
        let (view, cluster) = self.observe(world, host)?;
        let step = next_step(&SupervisorView { request, ..view });
        let data = world.hosts[host].data.as_ref();
        let is_listed = cluster.zip(data).is_some_and(|(cluster, data)| {
            world.clusters[cluster].members.iter().any(|member| member.id == data.id)
        });

        match step {
            SupervisorStep::Idle | SupervisorStep::Wait(_) => return None,
            SupervisorStep::Bootstrap if request.is_none() => {
                // Deleting all claims is how an administrator asks pods for a new cluster.
                let has_cluster_existed = if self.is_pod {
                    world.hosts.iter().any(|host| host.has_held_member)
                } else {
                    !world.clusters.is_empty()
                };
                if has_cluster_existed {
                    state.violation = Some(NO_SECOND_CLUSTER);
                }
            }
            SupervisorStep::Bootstrap | SupervisorStep::Recover => {
                state.was_hidden_data_abandoned |=
                    world.hosts.iter().any(|host| host.unmounted_data.is_some());
            }
            SupervisorStep::Join { .. } if request.is_none() => {
                // If Raft has lost the write, only a member that has noticed can protect it.
                // A clone at another address is never started, so it cannot notice.
                let has_noticed =
                    matches!(world.hosts[host].volume, Some(VolumeState::Diverged(_)));
                let is_only_copy = data.is_some_and(|data| {
                    data.has_write
                        && world.count_copies_of_write() == 1
                        && (has_noticed || !world.clusters[data.cluster].has_lost_write)
                });
                if is_only_copy {
                    state.violation = Some(ONLY_COPY_IS_KEPT);
                } else if !self.is_pod && !is_listed {
                    state.violation = Some(REMOVAL_IS_FINAL);
                }
            }
            SupervisorStep::Stop if is_listed => state.violation = Some(QUORUM_IS_KEPT),
            SupervisorStep::Remove(id) => {
                let mut result = world.clone();
                result.remove_member(cluster?, id);
                if result.serving_hosts(cluster?).is_empty() {
                    state.violation = Some(QUORUM_IS_KEPT);
                }
            }
            _ => {}
        }
        let decision = Decision { step, cluster, is_requested: request.is_some() };
        state.world.hosts[host].decision = Some(decision);
        Some(())
    }

    fn execute(&self, state: &mut ModelState, host: usize, decision: Decision) {
        let world = &mut state.world;
        let id = world.hosts[host].data.as_ref().map(|data| data.id);
        let cluster = decision.cluster.filter(|cluster| {
            world.serving_hosts(*cluster).iter().any(|peer| world.can_reach(host, *peer))
        });

        match (&decision.step, cluster) {
            (SupervisorStep::Bootstrap, _) => world.create_cluster(host),
            (SupervisorStep::Recover, _) => world.recover(host),
            (SupervisorStep::Start, _) => world.hosts[host].volume = id.map(VolumeState::Member),
            (SupervisorStep::Stop, _) => world.hosts[host].volume = id.map(VolumeState::Removed),
            (SupervisorStep::Join { old_member_id: None }, _) if id.is_some() => {
                world.hosts[host].data = None;
                world.boot(host);
                world.hosts[host].decision = Some(decision);
            }
            (SupervisorStep::Join { old_member_id: Some(id) }, Some(cluster)) => {
                let was_listed = world.remove_member(cluster, *id);
                if was_listed {
                    let step = SupervisorStep::Join { old_member_id: None };
                    world.hosts[host].decision = Some(Decision { step, ..decision });
                }
            }
            (SupervisorStep::Join { old_member_id: None }, Some(cluster)) => {
                let members = &world.clusters[cluster].members;
                if members.iter().all(|member| !member.is_learner && member.host != Some(host)) {
                    world.add_member(cluster, host, true);
                }
            }
            (SupervisorStep::Promote(id), Some(cluster)) => {
                for member in &mut world.clusters[cluster].members {
                    member.is_learner &= member.id != *id;
                }
            }
            (SupervisorStep::MoveLeader(id), Some(cluster)) => {
                let cluster = &mut world.clusters[cluster];
                let successor = cluster.members.iter().find(|member| member.id == *id);
                cluster.leader_host = successor.and_then(|member| member.host).unwrap_or(host);
            }
            (SupervisorStep::Remove(id), Some(cluster)) => {
                world.remove_member(cluster, *id);
            }
            _ => {}
        }
    }

    /// Checks a state in which all hosts are on and connected, and none is in the middle of a step.
    /// The supervisors continue, and the administrator does what their logs say.
    fn has_way_out(&self, start: &ModelState) -> bool {
        let world = &start.world;
        let is_settled = world.isolated_host.is_none()
            && world.hosts.iter().all(|host| host.decision.is_none())
            && world.hosts[..world.desired_size].iter().all(|host| host.volume.is_some());
        if !is_settled {
            return true;
        }

        let mut state = start.clone();
        for _ in 0..REPAIR_STEPS_MAX {
            if state.world.is_healthy() {
                return true;
            }
            let previous = state.world.clone();
            for action in [Action::Supervise, Action::Request] {
                for host in 0..self.host_count {
                    self.apply(&mut state, action(host));
                }
            }
            if state.world != previous {
                continue;
            }
            if state.world.desired_size == self.host_count {
                return self.names_manual_procedure(&state.world);
            }

            // The logs ask for surplus pods to be started.
            state.world.desired_size = self.host_count;
            for host in 0..self.host_count {
                if is_enabled(&state, Action::Boot(host)) {
                    self.apply(&mut state, Action::Boot(host));
                }
            }
        }
        false
    }

    /// Returns whether the administrator is told to restore a backup or to choose a history.
    fn names_manual_procedure(&self, world: &World) -> bool {
        let mut reasons = (0..self.host_count).filter_map(|host| self.wait_reason(world, host));
        let is_logged = reasons.any(|reason| {
            matches!(reason, SupervisorWaitReason::NoUsableData | SupervisorWaitReason::Diverged)
        });
        // `etcdctl doctor` reports two clusters, whose supervisors have no reason to wait.
        is_logged || world.serving_clusters().len() > 1
    }
}
