//! Supervisors on five hosts, under random schedules.
//!
//! A supervisor acts on a view that may be old, and may be killed between any two changes. Volumes
//! are lost or damaged, and the size changes. The model of etcd refuses only changes without a
//! quorum, and a second learner. A planted bug is a lie in the view.

use mainstay_operator_plan::supervisor::{Member, Peer, Reason, Step, View, Volume, next_step};
use mainstay_testing::gate_or_soak;

const HOSTS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    SilentHostLooksNew,
    SurplusVolumeIsUnseen,
    DeadMemberServes,
    OldListHasQuorum,
    OwnLogLooksNewest,
}

#[derive(Clone, Default)]
struct Host {
    /// `None` while the host has no volume.
    volume: Option<Volume>,
    runs: bool,
    /// The step that was decided and is not done yet.
    pending: Option<Step>,
    /// Whether nothing has failed since that decision.
    is_current: bool,
}

struct World {
    random: u64,
    bug: Option<Bug>,
    size: usize,
    hosts: [Host; HOSTS],
    members: Vec<Member>,
    leader: u64,
    last_id: u64,
}

impl World {
    fn below(&mut self, bound: usize) -> usize {
        // The generator of Knuth's MMIX.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn is_up(&self, member: &Member) -> bool {
        let runs = |host: &Host| host.runs && host.volume == Some(Volume::Member(member.id));
        self.hosts.iter().any(runs)
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn has_quorum(&self) -> bool {
        self.voters().filter(|member| self.is_up(member)).count() > self.voters().count() / 2
    }

    fn view(&mut self, own: usize) -> View {
        let up: Vec<u64> = self.voters().filter(|it| self.is_up(it)).map(|it| it.id).collect();
        if !up.contains(&self.leader) && !up.is_empty() {
            self.leader = up[self.below(up.len())];
        }
        let volume = self.hosts[own].volume.expect("a running host has a volume");
        let has_quorum = self.has_quorum();
        let bug = self.bug;
        let peer = |(n, host): (usize, &Host)| match (host.volume, host.runs) {
            (None, _) => Peer::Absent,
            (_, false) if bug == Some(Bug::SilentHostLooksNew) => Peer::New,
            (_, false) if bug == Some(Bug::SurplusVolumeIsUnseen) && n >= self.size => Peer::Absent,
            (_, false) if bug == Some(Bug::DeadMemberServes) => Peer::Serves,
            (Some(Volume::New), true) => Peer::New,
            (Some(Volume::Unusable), true) => Peer::Unusable,
            (Some(Volume::Member(_)), true) if has_quorum => Peer::Serves,
            (Some(Volume::Member(_)), true) if bug == Some(Bug::OwnLogLooksNewest) => {
                Peer::Survivor((n == own).into())
            }
            (Some(Volume::Member(id)), true) => Peer::Survivor(id % 3),
            _ => Peer::Unknown,
        };
        let peers = self.hosts.iter().enumerate().map(peer).collect();
        let mut members = self.members.clone();
        members.retain(|_| has_quorum || matches!(volume, Volume::Member(_)));
        if bug == Some(Bug::OldListHasQuorum) {
            members.pop_if(|member| member.is_learner);
        }
        let leads = volume == Volume::Member(self.leader);
        View { own, volume, size: Some(self.size), peers, has_quorum, members, leads }
    }

    /// Lets a supervisor decide, or make one change.
    fn act(&mut self, own: usize) -> Result<(), String> {
        let Some(step) = self.hosts[own].pending.take() else {
            self.hosts[own].pending = Some(next_step(&self.view(own)));
            self.hosts[own].is_current = true;
            return Ok(());
        };
        let had_quorum = self.has_quorum();
        match step {
            Step::Found => self.found(own)?,
            Step::Stop => self.stop_member(own)?,
            Step::Wait(Reason::QuorumLost(_)) => self.recover(own)?,
            _ if !had_quorum => {}
            Step::Join { old: Some(old) } => {
                self.remove(old);
                self.hosts[own].pending = Some(Step::Join { old: None });
            }
            Step::Join { old: None } => self.join(own),
            Step::Promote(id) => {
                self.members.iter_mut().for_each(|it| it.is_learner &= it.id != id);
                self.outdate();
            }
            Step::MoveLeader(id) => self.leader = id,
            Step::Remove(id) => self.remove(id),
            Step::Rest | Step::Start | Step::Wait(_) => {}
        }
        if had_quorum && !self.has_quorum() && self.hosts[own].is_current {
            return Err(format!("{step:?} of host {own} has taken the quorum"));
        }
        Ok(())
    }

    fn outdate(&mut self) {
        self.hosts.iter_mut().for_each(|host| host.is_current = false);
    }

    fn remove(&mut self, id: u64) {
        self.members.retain(|member| member.id != id);
    }

    fn found(&mut self, own: usize) -> Result<(), String> {
        if self.hosts.iter().any(|host| !matches!(host.volume, None | Some(Volume::New))) {
            return Err("a second cluster is founded".to_owned());
        }
        self.members.clear();
        self.join(own);
        self.members[0].is_learner = false;
        Ok(())
    }

    fn join(&mut self, own: usize) {
        if self.members.iter().any(|member| member.is_learner || member.host == Some(own)) {
            return;
        }
        self.last_id += 1;
        self.members.push(Member { id: self.last_id, host: Some(own), is_learner: true });
        self.hosts[own].volume = Some(Volume::Member(self.last_id));
    }

    fn stop_member(&mut self, own: usize) -> Result<(), String> {
        let volume = self.hosts[own].volume.replace(Volume::Unusable);
        match self.members.iter().find(|member| volume == Some(Volume::Member(member.id))) {
            Some(member) => Err(format!("{member:?} is given up")),
            None => Ok(()),
        }
    }

    /// Follows the advice in the log, at once.
    fn recover(&mut self, own: usize) -> Result<(), String> {
        if !matches!(next_step(&self.view(own)), Step::Wait(Reason::QuorumLost(_))) {
            return Ok(());
        }
        let has_data = |member: &&Member| {
            self.hosts.iter().any(|host| host.volume == Some(Volume::Member(member.id)))
        };
        if self.voters().filter(has_data).count() > self.voters().count() / 2 {
            return Err("a cluster is recovered that could get its quorum back".to_owned());
        }
        for other in (0..HOSTS).filter(|other| *other != own) {
            if self.hosts[other].runs
                && matches!(next_step(&self.view(other)), Step::Wait(Reason::QuorumLost(_)))
            {
                return Err(format!("hosts {own} and {other} both offer the recovery"));
            }
        }
        let volume = self.hosts[own].volume;
        let survivor = self.voters().find(|it| volume == Some(Volume::Member(it.id))).copied();
        if let Some(survivor) = survivor {
            self.members = vec![survivor];
        }
        Ok(())
    }

    fn start(&mut self, n: usize) {
        if n < self.size {
            self.hosts[n].runs = true;
            self.hosts[n].volume.get_or_insert(Volume::New);
        }
    }

    fn disturb(&mut self, n: usize) {
        let volume = self.hosts[n].volume;
        match self.below(8) {
            0 => self.hosts[n] = Host::default(),
            1 if matches!(volume, Some(Volume::Member(_))) => {
                self.hosts[n] = Host { volume: Some(Volume::Unusable), ..Host::default() };
            }
            2 | 3 => self.size = [0, 1, 3, 3, 5, 5][self.below(6)],
            _ => self.hosts[n] = Host { volume, ..Host::default() },
        }
        self.outdate();
    }

    /// Runs all hosts without faults, and returns whether they are the voters then.
    fn settles_at(&mut self, size: usize) -> Result<bool, String> {
        self.size = size;
        (0..HOSTS).for_each(|n| self.start(n));
        for _ in 0..1_000 {
            let n = self.below(HOSTS);
            self.act(n)?;
        }
        let is_in_place = |member: &&Member| self.is_up(member) && member.host < Some(size);
        Ok(self.members.len() == size && self.voters().filter(is_in_place).count() == size)
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let hosts = Default::default();
    let members = Vec::new();
    let mut world = World { random: seed, bug, size: 3, hosts, members, leader: 0, last_id: 0 };
    for _ in 0..1_500 {
        let n = world.below(HOSTS);
        match world.below(40) {
            0 => world.disturb(n),
            1..8 => world.start(n),
            _ if world.hosts[n].runs => world.act(n)?,
            _ => {}
        }
    }
    let has_data = |member: &Member| {
        world.hosts.iter().any(|host| host.volume == Some(Volume::Member(member.id)))
    };
    // Without a voter's data, only a backup helps.
    if !world.voters().any(has_data) {
        return Ok(());
    }
    for size in [5, 1, 3] {
        if !world.settles_at(size)? {
            return Err(format!("the cluster does not reach {size} voters: {:?}", world.members));
        }
    }
    Ok(())
}

#[test]
fn the_rules_hold_and_the_cluster_reaches_its_size() {
    for seed in 0..gate_or_soak(2_000, 200_000) {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn planted_bugs_are_caught() {
    for (bug, fault) in [
        (Bug::SilentHostLooksNew, "a second cluster"),
        (Bug::SilentHostLooksNew, "could get its quorum back"),
        (Bug::SurplusVolumeIsUnseen, "a second cluster"),
        (Bug::DeadMemberServes, "has taken the quorum"),
        (Bug::OldListHasQuorum, "is given up"),
        (Bug::OwnLogLooksNewest, "both offer the recovery"),
    ] {
        let is_caught = |seed| run(seed, Some(bug)).is_err_and(|why| why.contains(fault));
        assert!((0..2_000).any(is_caught), "{bug:?}: {fault}");
    }
}

/// Returns the step of host 1. `members` are the ids and hosts that a quorum lists, if there is one.
fn step_before_member(volume: Volume, peers: [Peer; 3], members: &[(u64, Option<usize>)]) -> Step {
    next_step(&View {
        own: 1,
        volume,
        size: Some(3),
        peers: peers.to_vec(),
        has_quorum: !members.is_empty(),
        members: members.iter().map(|&(id, host)| Member { id, host, is_learner: false }).collect(),
        leads: false,
    })
}

#[test]
fn diverged_member_is_replaced_only_after_its_removal() {
    let step = |members| step_before_member(Volume::Diverged(7), [Peer::New; 3], members);
    assert_eq!(step(&[]), Step::Wait(Reason::Diverged(7)));
    assert_eq!(step(&[(7, Some(1))]), Step::Wait(Reason::Diverged(7)));
    assert_eq!(step(&[(8, Some(0))]), Step::Join { old: None });
}

#[test]
fn foreign_member_starts_only_if_listed_at_this_host() {
    let step = |members| step_before_member(Volume::Foreign(7), [Peer::Unknown; 3], members);
    assert_eq!(step(&[(7, Some(1))]), Step::Start);
    assert_eq!(step(&[(7, None)]), Step::Wait(Reason::ListedElsewhere(7)));
    assert_eq!(step(&[(7, Some(0)), (8, Some(1))]), Step::Join { old: Some(8) });
}

#[test]
fn only_host_with_newest_copy_offers_to_found_from_foreign_data() {
    let own = Peer::Foreign(5);
    for (peers, reason) in [
        ([Peer::Foreign(4), own, Peer::Foreign(5)], Reason::OnlyForeignData),
        ([Peer::Unusable, own, Peer::New], Reason::OnlyForeignData),
        ([Peer::Foreign(5), own, Peer::Foreign(5)], Reason::RestoreOn(0)),
        ([Peer::New, own, Peer::Foreign(6)], Reason::RestoreOn(2)),
        ([Peer::New, own, Peer::Unknown], Reason::ForeignData),
        ([Peer::New, own, Peer::Survivor(1)], Reason::ForeignData),
        ([Peer::Foreign(4), Peer::Unknown, Peer::New], Reason::ForeignData),
    ] {
        let step = step_before_member(Volume::Foreign(7), peers, &[]);
        assert_eq!(step, Step::Wait(reason), "{peers:?}");
    }
}
