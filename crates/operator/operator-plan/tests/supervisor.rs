//! Simulates the supervisors of five hosts under random schedules.
//!
//! A supervisor acts on a possibly stale view, and may be killed between any two changes. Volumes
//! are lost or damaged, and the desired size changes. The etcd model rejects a membership change
//! only if there is no quorum or if it would add a second learner. A planted bug falsifies the
//! supervisor's view of the cluster.

use mainstay_operator_plan::supervisor::{
    PeerHostState, SupervisedMember, SupervisorStep, SupervisorView, SupervisorWaitReason,
    VolumeState, next_step,
};
use mainstay_testing::gate_or_soak;

const HOST_COUNT: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
enum PlantedBug {
    UnresponsiveHostLooksNew,
    SurplusVolumeLooksAbsent,
    DeadMemberLooksHealthy,
    StaleMemberListLooksCurrent,
    OwnLogLooksNewest,
}

#[derive(Clone, Default)]
struct SimulatedHost {
    /// `None` while the host has no volume.
    volume: Option<VolumeState>,
    is_running: bool,
    /// The step that has been chosen but not yet executed.
    pending_step: Option<SupervisorStep>,
    /// Whether no fault or promotion has happened since `pending_step` was chosen.
    is_decision_current: bool,
}

struct SupervisorSimulation {
    rng_state: u64,
    bug: Option<PlantedBug>,
    desired_size: usize,
    hosts: [SimulatedHost; HOST_COUNT],
    members: Vec<SupervisedMember>,
    leader_id: u64,
    last_member_id: u64,
}

impl SupervisorSimulation {
    fn random_below(&mut self, bound: usize) -> usize {
        // The linear congruential generator from Knuth's MMIX.
        self.rng_state = self.rng_state.wrapping_mul(6_364_136_223_846_793_005);
        self.rng_state = self.rng_state.wrapping_add(1_442_695_040_888_963_407);
        (self.rng_state >> 33) as usize % bound
    }

    fn is_up(&self, member: &SupervisedMember) -> bool {
        let is_running = |host: &SimulatedHost| {
            host.is_running && host.volume == Some(VolumeState::Member(member.id))
        };
        self.hosts.iter().any(is_running)
    }

    fn voters(&self) -> impl Iterator<Item = &SupervisedMember> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn has_quorum(&self) -> bool {
        self.voters().filter(|member| self.is_up(member)).count() > self.voters().count() / 2
    }

    fn observe_cluster(&mut self, local_host: usize) -> SupervisorView {
        let running_voters: Vec<u64> =
            self.voters().filter(|member| self.is_up(member)).map(|member| member.id).collect();
        if !running_voters.contains(&self.leader_id) && !running_voters.is_empty() {
            self.leader_id = running_voters[self.random_below(running_voters.len())];
        }

        let volume = self.hosts[local_host].volume.expect("a running host has a volume");
        let has_quorum = self.has_quorum();
        let bug = self.bug;
        let observe_peer =
            |(host_index, host): (usize, &SimulatedHost)| match (host.volume, host.is_running) {
                (None, _) => PeerHostState::Absent,
                (_, false) if bug == Some(PlantedBug::UnresponsiveHostLooksNew) => {
                    PeerHostState::New
                }
                (_, false)
                    if bug == Some(PlantedBug::SurplusVolumeLooksAbsent)
                        && host_index >= self.desired_size =>
                {
                    PeerHostState::Absent
                }
                (_, false) if bug == Some(PlantedBug::DeadMemberLooksHealthy) => {
                    PeerHostState::Serving
                }
                (Some(VolumeState::New), true) => PeerHostState::New,
                (Some(VolumeState::Unusable), true) => PeerHostState::Unusable,
                (Some(VolumeState::Member(_)), true) if has_quorum => PeerHostState::Serving,
                (Some(VolumeState::Member(_)), true)
                    if bug == Some(PlantedBug::OwnLogLooksNewest) =>
                {
                    PeerHostState::Survivor((host_index == local_host).into())
                }
                (Some(VolumeState::Member(id)), true) => PeerHostState::Survivor(id % 3),
                _ => PeerHostState::Unknown,
            };
        let peers = self.hosts.iter().enumerate().map(observe_peer).collect();

        let knows_members = has_quorum || matches!(volume, VolumeState::Member(_));
        let mut members = if knows_members { self.members.clone() } else { Vec::new() };
        if bug == Some(PlantedBug::StaleMemberListLooksCurrent) {
            members.pop_if(|member| member.is_learner);
        }

        let is_leader = volume == VolumeState::Member(self.leader_id);
        SupervisorView {
            local_host,
            volume,
            desired_size: Some(self.desired_size),
            peers,
            has_quorum,
            members,
            is_leader,
        }
    }

    /// Executes a supervisor's pending step, or chooses the next step if none is pending.
    fn step_supervisor(&mut self, local_host: usize) -> Result<(), String> {
        let Some(step) = self.hosts[local_host].pending_step.take() else {
            self.hosts[local_host].pending_step =
                Some(next_step(&self.observe_cluster(local_host)));
            self.hosts[local_host].is_decision_current = true;
            return Ok(());
        };

        let had_quorum = self.has_quorum();
        match step {
            SupervisorStep::Bootstrap => self.bootstrap_cluster(local_host)?,
            SupervisorStep::Stop => self.stop_member(local_host)?,
            SupervisorStep::Wait(SupervisorWaitReason::QuorumLost(_)) => {
                self.recover_quorum(local_host)?
            }
            _ if !had_quorum => {}
            SupervisorStep::Join { old_member_id: Some(old_member_id) } => {
                self.remove_member(old_member_id);
                self.hosts[local_host].pending_step =
                    Some(SupervisorStep::Join { old_member_id: None });
            }
            SupervisorStep::Join { old_member_id: None } => self.join_as_learner(local_host),
            SupervisorStep::Promote(id) => {
                for member in self.members.iter_mut().filter(|member| member.id == id) {
                    member.is_learner = false;
                }
                self.mark_decisions_stale();
            }
            SupervisorStep::MoveLeader(id) => self.leader_id = id,
            SupervisorStep::Remove(id) => self.remove_member(id),
            SupervisorStep::Idle | SupervisorStep::Start | SupervisorStep::Wait(_) => {}
        }

        if had_quorum && !self.has_quorum() && self.hosts[local_host].is_decision_current {
            return Err(format!("{step:?} of host {local_host} broke the quorum"));
        }
        Ok(())
    }

    fn mark_decisions_stale(&mut self) {
        for host in &mut self.hosts {
            host.is_decision_current = false;
        }
    }

    fn remove_member(&mut self, id: u64) {
        self.members.retain(|member| member.id != id);
    }

    fn bootstrap_cluster(&mut self, local_host: usize) -> Result<(), String> {
        if self.hosts.iter().any(|host| !matches!(host.volume, None | Some(VolumeState::New))) {
            return Err("a second cluster was bootstrapped".to_owned());
        }
        self.members.clear();
        self.join_as_learner(local_host);
        self.members[0].is_learner = false;
        Ok(())
    }

    fn join_as_learner(&mut self, local_host: usize) {
        if self.members.iter().any(|member| member.is_learner || member.host == Some(local_host)) {
            return;
        }
        self.last_member_id += 1;
        self.members.push(SupervisedMember {
            id: self.last_member_id,
            host: Some(local_host),
            is_learner: true,
        });
        self.hosts[local_host].volume = Some(VolumeState::Member(self.last_member_id));
    }

    fn stop_member(&mut self, local_host: usize) -> Result<(), String> {
        let volume = self.hosts[local_host].volume.replace(VolumeState::Unusable);
        match self.members.iter().find(|member| volume == Some(VolumeState::Member(member.id))) {
            Some(member) => Err(format!("{member:?} was stopped while still a member")),
            None => Ok(()),
        }
    }

    /// Simulates an administrator who immediately runs the recovery that the supervisor suggests.
    fn recover_quorum(&mut self, local_host: usize) -> Result<(), String> {
        if !matches!(
            next_step(&self.observe_cluster(local_host)),
            SupervisorStep::Wait(SupervisorWaitReason::QuorumLost(_))
        ) {
            return Ok(());
        }

        let has_data = |member: &&SupervisedMember| {
            self.hosts.iter().any(|host| host.volume == Some(VolumeState::Member(member.id)))
        };
        if self.voters().filter(has_data).count() > self.voters().count() / 2 {
            return Err("a recovery ran although the cluster could get its quorum back".to_owned());
        }

        for other_host in (0..HOST_COUNT).filter(|other_host| *other_host != local_host) {
            if self.hosts[other_host].is_running
                && matches!(
                    next_step(&self.observe_cluster(other_host)),
                    SupervisorStep::Wait(SupervisorWaitReason::QuorumLost(_))
                )
            {
                return Err(format!("hosts {local_host} and {other_host} both offer the recovery"));
            }
        }

        let volume = self.hosts[local_host].volume;
        let survivor =
            self.voters().find(|member| volume == Some(VolumeState::Member(member.id))).copied();
        if let Some(survivor) = survivor {
            self.members = vec![survivor];
        }
        Ok(())
    }

    fn start_host(&mut self, host_index: usize) {
        if host_index < self.desired_size {
            self.hosts[host_index].is_running = true;
            self.hosts[host_index].volume.get_or_insert(VolumeState::New);
        }
    }

    fn inject_fault(&mut self, host_index: usize) {
        let volume = self.hosts[host_index].volume;
        match self.random_below(8) {
            0 => self.hosts[host_index] = SimulatedHost::default(),
            1 if matches!(volume, Some(VolumeState::Member(_))) => {
                self.hosts[host_index] = SimulatedHost {
                    volume: Some(VolumeState::Unusable),
                    ..SimulatedHost::default()
                };
            }
            2 | 3 => self.desired_size = [0, 1, 3, 3, 5, 5][self.random_below(6)],
            _ => self.hosts[host_index] = SimulatedHost { volume, ..SimulatedHost::default() },
        }
        self.mark_decisions_stale();
    }

    /// Runs without faults. Returns whether exactly the first `desired_size` hosts become voters.
    fn converges_to_size(&mut self, desired_size: usize) -> Result<bool, String> {
        self.desired_size = desired_size;
        for host_index in 0..HOST_COUNT {
            self.start_host(host_index);
        }
        for _ in 0..1_000 {
            let host_index = self.random_below(HOST_COUNT);
            self.step_supervisor(host_index)?;
        }

        let is_on_desired_host =
            |member: &&SupervisedMember| self.is_up(member) && member.host < Some(desired_size);
        Ok(self.members.len() == desired_size
            && self.voters().filter(is_on_desired_host).count() == desired_size)
    }
}

fn run_simulation(seed: u64, bug: Option<PlantedBug>) -> Result<(), String> {
    let hosts = Default::default();
    let members = Vec::new();
    let mut simulation = SupervisorSimulation {
        rng_state: seed,
        bug,
        desired_size: 3,
        hosts,
        members,
        leader_id: 0,
        last_member_id: 0,
    };
    for _ in 0..1_500 {
        let host_index = simulation.random_below(HOST_COUNT);
        match simulation.random_below(40) {
            0 => simulation.inject_fault(host_index),
            1..8 => simulation.start_host(host_index),
            _ if simulation.hosts[host_index].is_running => {
                simulation.step_supervisor(host_index)?
            }
            _ => {}
        }
    }

    let has_data = |member: &SupervisedMember| {
        simulation.hosts.iter().any(|host| host.volume == Some(VolumeState::Member(member.id)))
    };
    // If no voter has data left, the cluster can only be restored from a backup.
    if !simulation.voters().any(has_data) {
        return Ok(());
    }

    for desired_size in [5, 1, 3] {
        if !simulation.converges_to_size(desired_size)? {
            return Err(format!(
                "the cluster does not reach {desired_size} voters: {:?}",
                simulation.members
            ));
        }
    }
    Ok(())
}

#[test]
fn supervisors_obey_safety_rules_and_converge_to_desired_size() {
    for seed in 0..gate_or_soak(2_000, 200_000) {
        assert_eq!(run_simulation(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn supervisor_simulation_detects_every_planted_bug() {
    for (bug, expected_error) in [
        (PlantedBug::UnresponsiveHostLooksNew, "a second cluster"),
        (PlantedBug::UnresponsiveHostLooksNew, "could get its quorum back"),
        (PlantedBug::SurplusVolumeLooksAbsent, "a second cluster"),
        (PlantedBug::DeadMemberLooksHealthy, "broke the quorum"),
        (PlantedBug::StaleMemberListLooksCurrent, "was stopped while still a member"),
        (PlantedBug::OwnLogLooksNewest, "both offer the recovery"),
    ] {
        let is_caught = |seed| {
            run_simulation(seed, Some(bug)).is_err_and(|error| error.contains(expected_error))
        };
        assert!((0..2_000).any(is_caught), "{bug:?}: {expected_error}");
    }
}

/// Returns the next step of host 1. `members` holds the ID and host of each listed member, and is
/// empty if there is no quorum.
fn plan_startup(
    volume: VolumeState,
    peers: [PeerHostState; 3],
    members: &[(u64, Option<usize>)],
) -> SupervisorStep {
    next_step(&SupervisorView {
        local_host: 1,
        volume,
        desired_size: Some(3),
        peers: peers.to_vec(),
        has_quorum: !members.is_empty(),
        members: members
            .iter()
            .map(|&(id, host)| SupervisedMember { id, host, is_learner: false })
            .collect(),
        is_leader: false,
    })
}

#[test]
fn survivor_offers_recovery_once_other_volumes_are_deleted() {
    let voter = |host| SupervisedMember { id: host as u64, host: Some(host), is_learner: false };
    for (last_peer, reason) in [
        (PeerHostState::Discarded, SupervisorWaitReason::QuorumLost(vec![0, 2])),
        (PeerHostState::Unknown, SupervisorWaitReason::NoQuorum(vec![2])),
    ] {
        let step = next_step(&SupervisorView {
            local_host: 1,
            volume: VolumeState::Member(1),
            desired_size: Some(3),
            peers: vec![PeerHostState::Absent, PeerHostState::Survivor(9), last_peer],
            has_quorum: false,
            members: (0..3).map(voter).collect(),
            is_leader: false,
        });
        assert_eq!(step, SupervisorStep::Wait(reason));
    }
}

#[test]
fn diverged_member_is_replaced_only_after_removal() {
    let plan_with_members =
        |members| plan_startup(VolumeState::Diverged(7), [PeerHostState::New; 3], members);
    assert_eq!(plan_with_members(&[]), SupervisorStep::Wait(SupervisorWaitReason::Diverged(7)));
    assert_eq!(
        plan_with_members(&[(7, Some(1))]),
        SupervisorStep::Wait(SupervisorWaitReason::Diverged(7))
    );
    assert_eq!(plan_with_members(&[(8, Some(0))]), SupervisorStep::Join { old_member_id: None });
}

#[test]
fn member_from_other_address_starts_only_if_cluster_lists_it_at_this_host() {
    let plan_with_members =
        |members| plan_startup(VolumeState::OtherAddress(7), [PeerHostState::Unknown; 3], members);
    assert_eq!(plan_with_members(&[(7, Some(1))]), SupervisorStep::Start);
    assert_eq!(
        plan_with_members(&[(7, None)]),
        SupervisorStep::Wait(SupervisorWaitReason::ListedElsewhere(7))
    );
    assert_eq!(
        plan_with_members(&[(7, Some(0)), (8, Some(1))]),
        SupervisorStep::Join { old_member_id: Some(8) }
    );
}

#[test]
fn only_host_with_newest_copied_volume_offers_restore() {
    let local_state = PeerHostState::OtherAddress(5);
    for (peers, reason) in [
        (
            [PeerHostState::OtherAddress(4), local_state, PeerHostState::OtherAddress(5)],
            SupervisorWaitReason::RestoreHere,
        ),
        (
            [PeerHostState::Unusable, local_state, PeerHostState::New],
            SupervisorWaitReason::RestoreHere,
        ),
        (
            [PeerHostState::OtherAddress(5), local_state, PeerHostState::OtherAddress(5)],
            SupervisorWaitReason::RestoreOn(0),
        ),
        (
            [PeerHostState::New, local_state, PeerHostState::OtherAddress(6)],
            SupervisorWaitReason::RestoreOn(2),
        ),
        (
            [PeerHostState::New, local_state, PeerHostState::Unknown],
            SupervisorWaitReason::DataFromOtherAddress,
        ),
        (
            [PeerHostState::New, local_state, PeerHostState::Survivor(1)],
            SupervisorWaitReason::DataFromOtherAddress,
        ),
        (
            [PeerHostState::OtherAddress(4), PeerHostState::Unknown, PeerHostState::New],
            SupervisorWaitReason::DataFromOtherAddress,
        ),
    ] {
        let step = plan_startup(VolumeState::OtherAddress(7), peers, &[]);
        assert_eq!(step, SupervisorStep::Wait(reason), "{peers:?}");
    }
}

#[test]
fn empty_host_does_not_replace_member_that_serves_at_its_address() {
    let mut view = SupervisorView {
        local_host: 1,
        volume: VolumeState::New,
        desired_size: Some(3),
        peers: vec![PeerHostState::Serving; 3],
        has_quorum: true,
        members: vec![SupervisedMember { id: 7, host: Some(1), is_learner: false }],
        is_leader: false,
    };
    assert_eq!(next_step(&view), SupervisorStep::Wait(SupervisorWaitReason::AddressInUse));

    view.peers[1] = PeerHostState::Unknown;
    assert_eq!(next_step(&view), SupervisorStep::Join { old_member_id: Some(7) });
}
