//! etcd membership changes: promoting learners, removing lost members, and joining.

use crate::{KubeComponent, ObservedCluster, ObservedMember, OperatorTimings, RolloutObstacle};

/// Multiplier of [`OperatorTimings::member_timeout_secs`] for a member that has never started. Such
/// a member needs more time, because `kubeadm join` adds it before pulling the image and labeling
/// the Node.
const UNSTARTED_TIMEOUT_FACTOR: u64 = 10;

/// A change to etcd's member list. The numbers are member IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Promotes a learner. etcd rejects this until the learner has caught up.
    Promote(u64),
    /// Removes a member whose host has left the cluster.
    Remove(u64),
}

/// Returns the next change to the member list, if one is needed.
///
/// A member is removed only if it has no Node, it has not responded for
/// [`OperatorTimings::member_timeout_secs`], and the other voters have a quorum.
pub fn next_membership_step(
    cluster: &ObservedCluster,
    timings: &OperatorTimings,
) -> Option<MembershipStep> {
    let members = cluster.members.as_ref().filter(|_| cluster.unsupported_reason.is_none())?;
    let rollout =
        cluster.rollouts.get(&KubeComponent::Etcd).filter(|rollout| rollout.is_managed)?;

    let learner = members
        .iter()
        .find(|member| member.is_learner && member.is_healthy && member.host.is_some());
    if let Some(learner) = learner {
        return Some(MembershipStep::Promote(learner.id));
    }

    if cluster.hosts.is_empty() {
        return None;
    }
    let has_timed_out = |member: &&ObservedMember| {
        let timeout_secs = timings.member_timeout_secs
            * if member.has_started { 1 } else { UNSTARTED_TIMEOUT_FACTOR };
        let unresponsive_since = rollout.status.unresponsive_since.get(&member.id);
        unresponsive_since.is_some_and(|unresponsive_since| {
            cluster.now > unresponsive_since.saturating_add(timeout_secs)
        })
    };
    let lost_member = members
        .iter()
        .filter(|member| member.host.is_none() && !member.is_healthy)
        .find(has_timed_out)?;

    let voters = members.iter().filter(|member| member.id != lost_member.id && !member.is_learner);
    let keeps_quorum =
        voters.clone().filter(|member| member.is_healthy).count() > voters.count() / 2;
    keeps_quorum.then_some(MembershipStep::Remove(lost_member.id))
}

/// What a host without an etcd manifest must do before it can start its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberJoinPlan {
    /// The host's data belongs to a member of the cluster, and the member starts with it.
    Resume,
    /// The host joins as a new member. Any data from another cluster is moved aside.
    Join {
        /// Whether the host has to be added as a learner first.
        needs_member_add: bool,
        /// Whether the host has old data that must be moved aside.
        has_old_data: bool,
    },
}

/// Returns how `host` starts its member.
///
/// # Errors
/// Fails if the member list is unknown, the host has no Node, or its member has lost its data.
pub fn plan_member_join(
    cluster: &ObservedCluster,
    host: &str,
    has_data: bool,
) -> Result<MemberJoinPlan, RolloutObstacle> {
    let members = cluster.members.as_ref().ok_or(RolloutObstacle::NoQuorum)?;
    // Without a Node, the host's own member would appear to belong to another host.
    if !cluster.hosts.contains_key(host) {
        return Err(RolloutObstacle::NoNode(host.to_owned()));
    }

    match members.iter().find(|member| member.host.as_deref() == Some(host)) {
        None => Ok(MemberJoinPlan::Join { needs_member_add: true, has_old_data: has_data }),
        Some(member) if !member.has_started => {
            Ok(MemberJoinPlan::Join { needs_member_add: false, has_old_data: has_data })
        }
        Some(_) if has_data => Ok(MemberJoinPlan::Resume),
        Some(member) => Err(RolloutObstacle::LostData(host.to_owned(), member.id)),
    }
}
