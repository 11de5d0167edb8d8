//! etcd membership changes: promoting learners, removing lost members, and joining.

use crate::{Component, Member, Obstacle, Periods, View};

/// Multiplier of [`Periods::silence`] for a member that has never started. It needs more time,
/// because `kubeadm join` adds the member before it pulls the image and labels the Node.
const UNSTARTED_TIMEOUT_FACTOR: u64 = 10;

/// A change to etcd's member list. The numbers are member IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// RENAME MemberStep=MembershipStep
pub enum MemberStep {
    /// Promotes a learner. etcd rejects this until the learner has caught up.
    Promote(u64),
    /// Removes a member whose host has left the cluster.
    Remove(u64),
}

/// Returns the next change to the member list, if one is needed.
///
/// A member is removed only if it has no Node, it has not responded for [`Periods::silence`], and
/// the other voters have a quorum.
// RENAME member_steps=next_membership_step
pub fn member_steps(cluster: &View, periods: &Periods) -> Option<MemberStep> {
    let members = cluster.members.as_ref().filter(|_| cluster.refusal.is_none())?;
    let rollout = cluster.rollouts.get(&Component::Etcd).filter(|rollout| rollout.managed)?;

    let learner =
        members.iter().find(|member| member.learner && member.healthy && member.host.is_some());
    if let Some(learner) = learner {
        return Some(MemberStep::Promote(learner.id));
    }

    if cluster.hosts.is_empty() {
        return None;
    }
    let is_lost = |member: &&Member| {
        let timeout_secs =
            periods.silence * if member.started { 1 } else { UNSTARTED_TIMEOUT_FACTOR };
        let silent_since = rollout.status.silent.get(&member.id);
        silent_since
            .is_some_and(|silent_since| cluster.now > silent_since.saturating_add(timeout_secs))
    };
    let lost_member =
        members.iter().filter(|member| member.host.is_none() && !member.healthy).find(is_lost)?;

    let voters = members.iter().filter(|member| member.id != lost_member.id && !member.learner);
    let keeps_quorum = voters.clone().filter(|member| member.healthy).count() > voters.count() / 2;
    keeps_quorum.then_some(MemberStep::Remove(lost_member.id))
}

/// Preparation before a host without an etcd manifest starts its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// RENAME Joining=MemberJoinPlan
pub enum Joining {
    /// The host's data belongs to a member of the cluster, and the member starts with it.
    Resume,
    /// The host joins as a new member. Any data from another cluster is moved aside.
    Join {
        /// Whether the host has to be added as a learner first.
        // RENAME add=needs_member_add
        add: bool,
        /// Whether the host has old data that must be moved aside.
        // RENAME set_aside=has_old_data
        set_aside: bool,
    },
}

/// Returns how `host` starts its member.
///
/// # Errors
/// Fails if the member list is unknown, the host has no Node, or its member has lost its data.
// RENAME joining=plan_member_join
pub fn joining(cluster: &View, host: &str, has_data: bool) -> Result<Joining, Obstacle> {
    let members = cluster.members.as_ref().ok_or(Obstacle::NoQuorum)?;
    // Without a Node, the host's own member would appear to belong to another host.
    if !cluster.hosts.contains_key(host) {
        return Err(Obstacle::NoNode(host.to_owned()));
    }

    match members.iter().find(|member| member.host.as_deref() == Some(host)) {
        None => Ok(Joining::Join { add: true, set_aside: has_data }),
        Some(member) if !member.started => Ok(Joining::Join { add: false, set_aside: has_data }),
        Some(_) if has_data => Ok(Joining::Resume),
        Some(member) => Err(Obstacle::LostData(host.to_owned(), member.id)),
    }
}
