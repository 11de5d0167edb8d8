//! Members of etcd: learners that are promoted, and lost members that are removed.

use crate::{Component, Member, Obstacle, Periods, View};

/// Multiple of [`Periods::silence`] for a member that has never started. `kubeadm join` adds the
/// member before it pulls the image and labels the Node.
const UNSTARTED_FACTOR: u64 = 10;

/// Change of etcd's member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberStep {
    /// Promotes a learner. etcd refuses while the learner is not in sync.
    Promote(u64),
    /// Removes a member whose host has left the cluster.
    Remove(u64),
}

/// Returns the next change of the member list.
///
/// A member is removed only if no Node belongs to it, it has not answered for a while, and the
/// other voters have a quorum.
pub fn member_steps(view: &View, periods: &Periods) -> Option<MemberStep> {
    let members = view.members.as_ref().filter(|_| view.refusal.is_none())?;
    let rollout = view.rollouts.get(&Component::Etcd).filter(|rollout| rollout.managed)?;
    let learner = members.iter().find(|m| m.learner && m.healthy && m.host.is_some());
    if let Some(learner) = learner {
        return Some(MemberStep::Promote(learner.id));
    }
    if view.hosts.is_empty() {
        return None;
    }
    let is_lost = |member: &&Member| {
        let limit = periods.silence * if member.started { 1 } else { UNSTARTED_FACTOR };
        let since = rollout.status.silent.get(&member.id);
        since.is_some_and(|since| view.now > since.saturating_add(limit))
    };
    let lost = members.iter().filter(|m| m.host.is_none() && !m.healthy).find(is_lost)?;
    let voters = members.iter().filter(|member| member.id != lost.id && !member.learner);
    let has_rest = voters.clone().filter(|member| member.healthy).count() > voters.count() / 2;
    has_rest.then_some(MemberStep::Remove(lost.id))
}

/// Preparation before a host without an etcd manifest starts its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joining {
    /// The host's data belongs to a member of the cluster, and the member starts with it.
    Resume,
    /// The host becomes a new member. Data of another cluster is moved aside.
    Join {
        /// Whether the host has to be added as a learner first.
        add: bool,
        /// Whether the host has old data.
        set_aside: bool,
    },
}

/// Returns how `host` starts its member.
///
/// # Errors
/// The members are not known, or the host has lost the data of its member.
pub fn joining(view: &View, host: &str, has_data: bool) -> Result<Joining, Obstacle> {
    let members = view.members.as_ref().ok_or(Obstacle::NoQuorum)?;
    // Without the Node, the host's own member would seem to be another host's.
    if !view.hosts.contains_key(host) {
        return Err(Obstacle::NoNode(host.to_owned()));
    }
    match members.iter().find(|member| member.host.as_deref() == Some(host)) {
        None => Ok(Joining::Join { add: true, set_aside: has_data }),
        Some(member) if !member.started => Ok(Joining::Join { add: false, set_aside: has_data }),
        Some(_) if has_data => Ok(Joining::Resume),
        Some(member) => Err(Obstacle::LostData(host.to_owned(), member.id)),
    }
}
