//! Decisions of the supervisor that runs before and beside one member (`docs/design/supervisor.md`).
//!
//! A cluster has a fixed list of hosts, such as the pods of a StatefulSet. A host is named by its
//! position in that list. The first hosts are to be members, and the others are surplus.

use std::cmp::Reverse;

/// What the data directory of a host holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volume {
    /// The directory has never held a member.
    New,
    /// The directory has held a member, which is damaged or was removed.
    Unusable,
    /// The directory holds the member with this id, whose stored peer URL is not this host's. It may
    /// be a copy, and would then disturb the cluster of the original.
    Foreign(u64),
    /// The member with this id has committed entries that the leader lacks.
    Diverged(u64),
    /// The member with this id runs.
    Member(u64),
}

/// What is known about a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// The host has no volume.
    Absent,
    /// The host does not answer, so it may hold anything.
    Unknown,
    /// Its supervisor waits with [`Volume::New`].
    New,
    /// Its supervisor waits with [`Volume::Unusable`].
    Unusable,
    /// Its supervisor waits with [`Volume::Foreign`], whose database has applied the log up to this
    /// index. The index is 0 if the database cannot be read.
    Foreign(u64),
    /// Its member runs without a quorum, and has committed the log up to this index.
    Survivor(u64),
    /// Its member serves clients.
    Serves,
}

impl Peer {
    /// Returns whether the host has reported that it has no member that can start.
    fn lacks_member(self) -> bool {
        matches!(self, Peer::New | Peer::Unusable | Peer::Foreign(_))
    }
}

/// An entry of the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// Id of the member.
    pub id: u64,
    /// The host with its peer URL. Members on other hosts are never changed.
    pub host: Option<usize>,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

/// What a supervisor has seen in one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// This host.
    pub own: usize,
    /// The data directory of this host.
    pub volume: Volume,
    /// Number of hosts that are to be members, if it is known. 0 stops the cluster as it is.
    pub size: Option<usize>,
    /// Every host, this one included.
    pub peers: Vec<Peer>,
    /// Whether `members` comes from a linearizable read. Otherwise it is the list of this host's
    /// member, or empty.
    pub has_quorum: bool,
    /// The member list.
    pub members: Vec<Member>,
    /// Whether this host's member is the leader.
    pub leads: bool,
}

/// The next step of a supervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing needs to be done.
    Rest,
    /// Found a cluster with this host as its only member.
    Found,
    /// Set the data aside, remove the member `old`, and join as a learner with a new id.
    Join {
        /// The former member of this host.
        old: Option<u64>,
    },
    /// Start the member after all, because the cluster lists it at this host's address.
    Start,
    /// Stop this host's member, which was removed.
    Stop,
    /// Promote this host's member.
    Promote(u64),
    /// Give the leadership to this member.
    MoveLeader(u64),
    /// Remove a surplus member.
    Remove(u64),
    /// Wait for others.
    Wait(Reason),
}

/// What a supervisor waits for. The numbers are hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The size of the cluster is not known.
    SizeUnknown,
    /// This host is not to be a member.
    Surplus,
    /// There is no cluster to join, and the first host has not founded one.
    NoCluster,
    /// No wanted host has a member that can start.
    NoUsableData,
    /// This host's directory belongs to another address, and other hosts may have a cluster.
    ForeignData,
    /// No wanted host has a member that can start. This host has the newest data, which belongs
    /// to another address. An administrator may found a new cluster from it.
    OnlyForeignData,
    /// Like [`Reason::OnlyForeignData`], but this other host is the one to found the cluster on.
    RestoreOn(usize),
    /// The cluster lists this host's member, which has this id, at an address of no host.
    ListedElsewhere(u64),
    /// This host's member, which has this id, may hold the only copy of acknowledged writes.
    Diverged(u64),
    /// These hosts have members that run without a quorum.
    Survivors(Vec<usize>),
    /// These hosts may hold the data of a cluster, so no other one is founded.
    MayHoldData(Vec<usize>),
    /// This host's learner does not serve yet.
    CatchingUp,
    /// The removal of a surplus member would leave no quorum.
    RemovalUnsafe,
    /// There is no quorum, and the members of these hosts may come back.
    NoQuorum(Vec<usize>),
    /// So many voters have lost their data that only an administrator can recover the cluster,
    /// on this host.
    QuorumLost(Vec<usize>),
    /// The quorum is lost, and this other host is the one to recover it on.
    RecoverOn(usize),
}

/// Returns the next step.
pub fn next_step(view: &View) -> Step {
    match (view.volume, view.has_quorum) {
        (Volume::Member(id), true) => beside_member(view, id),
        (Volume::Member(_), false) => Step::Wait(without_quorum(view)),
        _ => before_member(view),
    }
}

/// Returns whether this host's member must leave the cluster before it stops. Otherwise a cluster
/// that shrinks from three members to one would lose its quorum.
pub fn must_leave(view: &View) -> bool {
    let Volume::Member(id) = view.volume else { return false };
    view.is_surplus(view.own) && (!view.has_quorum || view.members.iter().any(|it| it.id == id))
}

fn before_member(view: &View) -> Step {
    let Some(size) = view.size else { return Step::Wait(Reason::SizeUnknown) };
    if view.own >= size {
        return Step::Wait(Reason::Surplus);
    }
    if let Some(step) = protect_intact_data(view) {
        return step;
    }
    if view.has_quorum {
        // Even a learner that has never started gets a new id: a lost volume leaves no trace.
        let old = view.members.iter().find(|member| member.host == Some(view.own));
        return Step::Join { old: old.map(|member| member.id) };
    }
    let is_lost = |host: usize| host == view.own || view.peers[host].lacks_member();
    let are_all_lost = (0..size.min(view.peers.len())).all(is_lost);
    let is_survivor = |host: &usize| matches!(view.peers[*host], Peer::Survivor(_));
    let survivors: Vec<usize> = (0..view.peers.len()).filter(is_survivor).collect();
    if matches!(view.volume, Volume::Foreign(_)) {
        let may_found = are_all_lost && survivors.is_empty();
        return Step::Wait(if may_found { choose_copy(view, size) } else { Reason::ForeignData });
    }
    if !survivors.is_empty() {
        return Step::Wait(Reason::Survivors(survivors));
    }
    if view.volume == Volume::Unusable && are_all_lost {
        return Step::Wait(Reason::NoUsableData);
    }
    // With one founder, two hosts cannot found at the same time.
    if view.own != 0 || view.volume != Volume::New {
        return Step::Wait(Reason::NoCluster);
    }
    // The claim of a wanted host may be created at any moment, so that host has to answer.
    let is_empty = |host: usize| match view.peers[host] {
        Peer::New => true,
        Peer::Absent => host >= size,
        _ => false,
    };
    let others: Vec<usize> = (1..view.peers.len()).filter(|host| !is_empty(*host)).collect();
    if others.is_empty() { Step::Found } else { Step::Wait(Reason::MayHoldData(others)) }
}

/// Chooses the wanted host with the newest foreign data. Only one host may offer to restore its
/// copy, because two would found two clusters.
fn choose_copy(view: &View, size: usize) -> Reason {
    let rank = |host: &usize| match view.peers[*host] {
        Peer::Foreign(index) => Some((index, Reverse(*host))),
        _ => None,
    };
    if rank(&view.own).is_none() {
        return Reason::ForeignData;
    }

    match (0..size.min(view.peers.len())).max_by_key(rank) {
        Some(best) if best != view.own => Reason::RestoreOn(best),
        _ => Reason::OnlyForeignData,
    }
}

/// Returns the step for an undamaged directory that must not be replaced yet.
fn protect_intact_data(view: &View) -> Option<Step> {
    let listed = |id| view.members.iter().find(|member| member.id == id);
    match view.volume {
        // An administrator gives up the member's writes by removing it.
        Volume::Diverged(id) if !view.has_quorum || listed(id).is_some() => {
            Some(Step::Wait(Reason::Diverged(id)))
        }
        Volume::Foreign(id) if view.has_quorum => match listed(id)?.host {
            None => Some(Step::Wait(Reason::ListedElsewhere(id))),
            Some(host) => (host == view.own).then_some(Step::Start),
        },
        _ => None,
    }
}

fn beside_member(view: &View, id: u64) -> Step {
    match view.members.iter().find(|member| member.id == id) {
        None => Step::Stop,
        Some(own) if own.is_learner && view.is_surplus(view.own) => Step::Wait(Reason::Surplus),
        Some(own) if own.is_learner && view.serves(own) => Step::Promote(id),
        Some(own) if own.is_learner => Step::Wait(Reason::CatchingUp),
        // Only one supervisor removes: two removals that are each safe may not be safe together.
        Some(_) if view.leads => shrink(view, id),
        Some(_) => Step::Rest,
    }
}

fn shrink(view: &View, leader: u64) -> Step {
    let is_surplus = |member: &&Member| member.host.is_some_and(|host| view.is_surplus(host));
    if view.is_surplus(view.own) {
        // The last voter might never learn that a leader has removed itself.
        let next = view.voters().find(|member| !is_surplus(member) && view.serves(member));
        return next.map_or(Step::Wait(Reason::RemovalUnsafe), |next| Step::MoveLeader(next.id));
    }
    let leaves_quorum = |gone: &&Member| {
        let others = || view.voters().filter(|member| member.id != gone.id);
        let serving = others().filter(|member| member.id == leader || view.serves(member));
        gone.is_learner || serving.count() > others().count() / 2
    };
    let surplus = || view.members.iter().filter(is_surplus);
    match surplus().filter(leaves_quorum).max_by_key(|member| member.host) {
        Some(member) => Step::Remove(member.id),
        None if surplus().next().is_some() => Step::Wait(Reason::RemovalUnsafe),
        None => Step::Rest,
    }
}

fn without_quorum(view: &View) -> Reason {
    let hosts = view.voters().filter_map(|member| member.host);
    let (lost, others): (Vec<usize>, Vec<usize>) =
        hosts.partition(|host| view.peers[*host].lacks_member());
    let rank = |host: &usize| match view.peers[*host] {
        Peer::Survivor(index) => Some((index, Reverse(*host))),
        _ => None,
    };
    let silent: Vec<usize> = others.iter().copied().filter(|host| rank(host).is_none()).collect();
    let voters = view.voters().count();
    // Two recoveries would make two clusters, so all survivors must agree on one of them.
    match others.iter().copied().max_by_key(rank) {
        Some(best) if silent.is_empty() && voters - lost.len() <= voters / 2 => {
            match best == view.own {
                true => Reason::QuorumLost(lost),
                false => Reason::RecoverOn(best),
            }
        }
        _ => Reason::NoQuorum(silent),
    }
}

impl View {
    fn is_surplus(&self, host: usize) -> bool {
        self.size.is_some_and(|size| size > 0 && host >= size)
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn serves(&self, member: &Member) -> bool {
        member.host.is_some_and(|host| self.peers[host] == Peer::Serves)
    }
}
