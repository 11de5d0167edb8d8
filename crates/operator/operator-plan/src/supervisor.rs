//! Decisions of the supervisor that starts and monitors one member (`docs/design/supervisor.md`).
//!
//! A cluster has a fixed list of hosts, such as the pods of a StatefulSet, and a host is identified
//! by its index in that list. The hosts with an index below the desired cluster size are the
//! *desired* hosts, which should run members. The others are *surplus*.

use std::cmp::Reverse;

/// The state of a host's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeState {
    /// The directory has never held a member.
    New,
    /// The directory's member is damaged or was removed from the cluster.
    Unusable,
    /// The directory holds the member with this ID, but its stored peer URL is not this host's. The
    /// directory may be a copy, and starting it would then disrupt the original member's cluster.
    OtherAddress(u64),
    /// The member with this ID has committed entries that the leader lacks.
    Diverged(u64),
    /// The member with this ID is running.
    Member(u64),
}

/// The state of a host, as observed by a supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHostState {
    /// The host has no volume.
    Absent,
    /// The host is not running, and an administrator has deleted its volume. Nothing is known about
    /// the contents of any replacement.
    Discarded,
    /// The host does not respond, so nothing is known about its data.
    Unknown,
    /// The host's supervisor is waiting with [`VolumeState::New`].
    New,
    /// The host's supervisor is waiting with [`VolumeState::Unusable`].
    Unusable,
    /// The host's supervisor is waiting with [`VolumeState::OtherAddress`]. The number is the
    /// database's applied index, or 0 if the database cannot be read.
    OtherAddress(u64),
    /// The host's member is running without a quorum. The number is its commit index.
    Survivor(u64),
    /// The host's member is serving clients.
    Serving,
}

impl PeerHostState {
    /// Returns whether the host has reported that it has no member that can start.
    fn lacks_usable_member(self) -> bool {
        matches!(
            self,
            PeerHostState::New | PeerHostState::Unusable | PeerHostState::OtherAddress(_)
        )
    }
}

/// An entry in etcd's member list, mapped to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SupervisedMember {
    /// The etcd member ID.
    pub id: u64,
    /// Index of the host that has the member's peer URL. If no host has it, the supervisors never
    /// change this member.
    pub host: Option<usize>,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

/// Everything that a supervisor has observed before choosing its next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupervisorView {
    /// Index of the host on which this supervisor runs.
    pub local_host: usize,
    /// The data directory of this host.
    pub volume: VolumeState,
    /// The desired number of members, if known. 0 stops the cluster without membership changes.
    pub desired_size: Option<usize>,
    /// The state of every host by index, including this one.
    pub peers: Vec<PeerHostState>,
    /// Whether `members` comes from a linearizable read. Otherwise it is the local member's copy of
    /// the list, or empty.
    pub has_quorum: bool,
    /// The member list.
    pub members: Vec<SupervisedMember>,
    /// Whether this host's member is the leader.
    pub is_leader: bool,
}

/// The next step of a supervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SupervisorStep {
    /// Nothing needs to be done.
    Idle,
    /// Bootstrap a cluster with this host as its only member.
    Bootstrap,
    /// Move the data aside, remove the previous member, and join as a learner with a new ID.
    Join {
        /// ID of this host's previous member, if the cluster still lists one.
        old_member_id: Option<u64>,
    },
    /// Start the member although its stored peer URL differs: the cluster lists it at this host.
    Start,
    /// Stop this host's member, which was removed.
    Stop,
    /// Promote this host's member.
    Promote(u64),
    /// Transfer leadership to the member with this ID.
    MoveLeader(u64),
    /// Remove the member with this ID, whose host is beyond the desired cluster size.
    Remove(u64),
    /// Wait for other hosts or for an administrator.
    Wait(SupervisorWaitReason),
}

/// The reason why a supervisor is waiting. All `usize` values are host indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SupervisorWaitReason {
    /// The size of the cluster is not known.
    SizeUnknown,
    /// This host is beyond the desired cluster size.
    Surplus,
    /// There is no cluster to join, and the first host has not bootstrapped one.
    NoCluster,
    /// No host within the desired cluster size has a member that can start.
    NoUsableData,
    /// This host's data was written at another address, and other hosts may have a cluster.
    DataFromOtherAddress,
    /// No host within the desired size has a member that can start. This host has the newest data
    /// from another address, and an administrator may bootstrap a new cluster from it.
    RestoreHere,
    /// Like [`SupervisorWaitReason::RestoreHere`], but the given host has the newest data.
    RestoreOn(usize),
    /// The cluster lists this host's member (with this ID) at an address that matches no host.
    ListedElsewhere(u64),
    /// This host's member (with this ID) may hold the only copy of acknowledged writes.
    Diverged(u64),
    /// These hosts have members that run without a quorum.
    Survivors(Vec<usize>),
    /// These hosts may hold the data of an existing cluster, so bootstrapping is unsafe.
    MayHoldData(Vec<usize>),
    /// A member is serving at this host's address, although none runs here.
    AddressInUse,
    /// This host's learner is not serving yet.
    CatchingUp,
    /// The removal of a surplus member would leave no quorum.
    RemovalUnsafe,
    /// There is no quorum, and the members of these hosts may come back.
    NoQuorum(Vec<usize>),
    /// These hosts have lost their data, so the quorum cannot return. An administrator has to
    /// recover the cluster on this host.
    QuorumLost(Vec<usize>),
    /// The quorum is lost, and the cluster has to be recovered on the given host.
    RecoverOn(usize),
}

/// Returns the supervisor's next step for the observed state.
pub fn next_step(view: &SupervisorView) -> SupervisorStep {
    match (view.volume, view.has_quorum) {
        (VolumeState::Member(id), true) => plan_running_member(view, id),
        (VolumeState::Member(_), false) => SupervisorStep::Wait(diagnose_missing_quorum(view)),
        _ => plan_member_startup(view),
    }
}

/// Returns whether this host's member must leave the cluster before it stops. Otherwise a cluster
/// that shrinks from three members to one would lose its quorum.
pub fn must_leave(view: &SupervisorView) -> bool {
    let VolumeState::Member(id) = view.volume else { return false };
    view.is_surplus(view.local_host)
        && (!view.has_quorum || view.members.iter().any(|member| member.id == id))
}

fn plan_member_startup(view: &SupervisorView) -> SupervisorStep {
    let Some(desired_size) = view.desired_size else {
        return SupervisorStep::Wait(SupervisorWaitReason::SizeUnknown);
    };
    if view.local_host >= desired_size {
        return SupervisorStep::Wait(SupervisorWaitReason::Surplus);
    }
    if let Some(step) = protect_intact_data(view) {
        return step;
    }

    if view.has_quorum {
        // A host that was given another host's settings must not replace that host's member.
        if view.peers[view.local_host] == PeerHostState::Serving {
            return SupervisorStep::Wait(SupervisorWaitReason::AddressInUse);
        }

        // Even a learner that seems never to have started gets a new ID, because it may have
        // started and then lost its volume.
        let old_member = view.members.iter().find(|member| member.host == Some(view.local_host));
        return SupervisorStep::Join { old_member_id: old_member.map(|member| member.id) };
    }

    let lacks_usable_member =
        |host: usize| host == view.local_host || view.peers[host].lacks_usable_member();
    let are_all_members_lost = (0..desired_size.min(view.peers.len())).all(lacks_usable_member);
    let runs_without_quorum =
        |host: &usize| matches!(view.peers[*host], PeerHostState::Survivor(_));
    let surviving_hosts: Vec<usize> = (0..view.peers.len()).filter(runs_without_quorum).collect();
    if matches!(view.volume, VolumeState::OtherAddress(_)) {
        let may_bootstrap = are_all_members_lost && surviving_hosts.is_empty();
        return SupervisorStep::Wait(if may_bootstrap {
            choose_restore_host(view, desired_size)
        } else {
            SupervisorWaitReason::DataFromOtherAddress
        });
    }
    if !surviving_hosts.is_empty() {
        return SupervisorStep::Wait(SupervisorWaitReason::Survivors(surviving_hosts));
    }
    if view.volume == VolumeState::Unusable && are_all_members_lost {
        return SupervisorStep::Wait(SupervisorWaitReason::NoUsableData);
    }

    // Only host 0 may bootstrap, so that two hosts cannot do so concurrently.
    if view.local_host != 0 || view.volume != VolumeState::New {
        return SupervisorStep::Wait(SupervisorWaitReason::NoCluster);
    }

    // A missing volume proves nothing for a host within the desired size, because its claim may be
    // created at any moment. Such a host must itself report that it is empty.
    let is_known_to_be_empty = |host: usize| match view.peers[host] {
        PeerHostState::New => true,
        PeerHostState::Absent => host >= desired_size,
        _ => false,
    };
    let hosts_with_data: Vec<usize> =
        (1..view.peers.len()).filter(|host| !is_known_to_be_empty(*host)).collect();
    if hosts_with_data.is_empty() {
        SupervisorStep::Bootstrap
    } else {
        SupervisorStep::Wait(SupervisorWaitReason::MayHoldData(hosts_with_data))
    }
}

/// Chooses the host with the newest copy of data from another address. Only one host may offer to
/// restore its copy, because two restores would create two clusters.
fn choose_restore_host(view: &SupervisorView, desired_size: usize) -> SupervisorWaitReason {
    let rank_host = |host: &usize| match view.peers[*host] {
        PeerHostState::OtherAddress(index) => Some((index, Reverse(*host))),
        _ => None,
    };
    if rank_host(&view.local_host).is_none() {
        return SupervisorWaitReason::DataFromOtherAddress;
    }

    match (0..desired_size.min(view.peers.len())).max_by_key(rank_host) {
        Some(best_host) if best_host != view.local_host => {
            SupervisorWaitReason::RestoreOn(best_host)
        }
        _ => SupervisorWaitReason::RestoreHere,
    }
}

/// Returns the step for an undamaged directory that must not be replaced yet.
fn protect_intact_data(view: &SupervisorView) -> Option<SupervisorStep> {
    let find_member = |id| view.members.iter().find(|member| member.id == id);
    match view.volume {
        // Wait until an administrator accepts the loss of the member's writes by removing it.
        VolumeState::Diverged(id) if !view.has_quorum || find_member(id).is_some() => {
            Some(SupervisorStep::Wait(SupervisorWaitReason::Diverged(id)))
        }
        VolumeState::OtherAddress(id) if view.has_quorum => match find_member(id)?.host {
            None => Some(SupervisorStep::Wait(SupervisorWaitReason::ListedElsewhere(id))),
            Some(host) => (host == view.local_host).then_some(SupervisorStep::Start),
        },
        _ => None,
    }
}

fn plan_running_member(view: &SupervisorView, id: u64) -> SupervisorStep {
    match view.members.iter().find(|member| member.id == id) {
        None => SupervisorStep::Stop,
        Some(local_member) if local_member.is_learner && view.is_surplus(view.local_host) => {
            SupervisorStep::Wait(SupervisorWaitReason::Surplus)
        }
        Some(local_member) if local_member.is_learner && view.is_serving(local_member) => {
            SupervisorStep::Promote(id)
        }
        Some(local_member) if local_member.is_learner => {
            SupervisorStep::Wait(SupervisorWaitReason::CatchingUp)
        }
        // Only the leader's supervisor removes members, because two removals that are each safe
        // may be unsafe together.
        Some(_) if view.is_leader => plan_scale_down(view, id),
        Some(_) => SupervisorStep::Idle,
    }
}

fn plan_scale_down(view: &SupervisorView, leader_id: u64) -> SupervisorStep {
    let is_surplus =
        |member: &&SupervisedMember| member.host.is_some_and(|host| view.is_surplus(host));
    if view.is_surplus(view.local_host) {
        // Transfer leadership first. If the leader removed itself, the last remaining voter might
        // never learn that the removal was committed.
        let successor = view.voters().find(|member| !is_surplus(member) && view.is_serving(member));
        return successor
            .map_or(SupervisorStep::Wait(SupervisorWaitReason::RemovalUnsafe), |successor| {
                SupervisorStep::MoveLeader(successor.id)
            });
    }

    let keeps_quorum = |candidate: &&SupervisedMember| {
        let remaining_voters = || view.voters().filter(|member| member.id != candidate.id);
        let serving_voters =
            remaining_voters().filter(|member| member.id == leader_id || view.is_serving(member));
        candidate.is_learner || serving_voters.count() > remaining_voters().count() / 2
    };
    let surplus_members = || view.members.iter().filter(is_surplus);
    match surplus_members().filter(keeps_quorum).max_by_key(|member| member.host) {
        Some(member) => SupervisorStep::Remove(member.id),
        None if surplus_members().next().is_some() => {
            SupervisorStep::Wait(SupervisorWaitReason::RemovalUnsafe)
        }
        None => SupervisorStep::Idle,
    }
}

fn diagnose_missing_quorum(view: &SupervisorView) -> SupervisorWaitReason {
    let hosts = view.voters().filter_map(|member| member.host);
    let is_lost = |host: &usize| match view.peers[*host] {
        PeerHostState::Absent | PeerHostState::Discarded => true,
        state => state.lacks_usable_member(),
    };
    let (lost_hosts, remaining_hosts): (Vec<usize>, Vec<usize>) = hosts.partition(is_lost);
    let rank_host = |host: &usize| match view.peers[*host] {
        PeerHostState::Survivor(index) => Some((index, Reverse(*host))),
        _ => None,
    };
    let unresponsive_hosts: Vec<usize> =
        remaining_hosts.iter().copied().filter(|host| rank_host(host).is_none()).collect();
    let voter_count = view.voters().count();

    // Two recoveries would create two clusters, so all survivors must choose the same host.
    match remaining_hosts.iter().copied().max_by_key(rank_host) {
        Some(best_host)
            if unresponsive_hosts.is_empty()
                && voter_count - lost_hosts.len() <= voter_count / 2 =>
        {
            if best_host == view.local_host {
                SupervisorWaitReason::QuorumLost(lost_hosts)
            } else {
                SupervisorWaitReason::RecoverOn(best_host)
            }
        }
        _ => SupervisorWaitReason::NoQuorum(unresponsive_hosts),
    }
}

impl SupervisorView {
    fn is_surplus(&self, host: usize) -> bool {
        self.desired_size.is_some_and(|size| size > 0 && host >= size)
    }

    fn voters(&self) -> impl Iterator<Item = &SupervisedMember> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn is_serving(&self, member: &SupervisedMember) -> bool {
        member.host.is_some_and(|host| self.peers[host] == PeerHostState::Serving)
    }
}
