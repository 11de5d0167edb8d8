//! The rule for a member that runs, but cannot serve (docs/design/elections.md).

use mainstay_types::shell_quote;

use super::Severity::Warning;
use super::rules::report_finding;
use super::{ClusterFacts, Finding};
use crate::InspectedMember;
use crate::metrics::label_value;

/// Reports a member that cannot serve while the cluster has a leader.
pub(super) fn check_unavailable_member(
    facts: &ClusterFacts,
    member: &InspectedMember,
) -> Option<Finding> {
    let leader = facts.find_member(InspectedMember::is_leader)?;
    match reported_reason(member) {
        Some("replication") => report_stall(
            member,
            "It hears from the leader, but committed entries do not arrive. It is waiting for a \
             snapshot, or their link drops large packets.",
            "etcdctl events; if no snapshot is being sent, check the MTU between their peer URLs",
        ),
        Some("disk") => report_stall(
            member,
            "Its disk has not finished a write, so it cannot apply committed entries.",
            "Check the disk of its host. If the disk does not recover, replace the member.",
        ),
        Some("applier") => report_stall(
            member,
            "It has stopped applying committed entries. Its database disk hangs, or it is busy \
             with a large request or a snapshot.",
            "etcdctl slow; etcdctl events",
        ),
        // An upstream member has no such metric.
        None if member.status.as_ref()?.leader != 0 => None,
        _ => report_missing_leader(facts, member, leader),
    }
}

fn reported_reason(member: &InspectedMember) -> Option<&str> {
    let (labels, _) =
        member.metrics.samples("mainstay_unavailable").find(|(_, value)| *value > 0.0)?;
    Some(label_value(labels, "reason"))
}

fn report_stall(member: &InspectedMember, cause: &str, next_step: &str) -> Option<Finding> {
    report_finding(Warning, format!("{} cannot serve writes.", member.name), cause, next_step)
}

fn report_missing_leader(
    facts: &ClusterFacts,
    member: &InspectedMember,
    leader: &InspectedMember,
) -> Option<Finding> {
    let problem = format!("{} has no leader.", member.name);
    let can_lead_all = |candidate: &InspectedMember| {
        let mut others = facts.cluster.members.iter().filter(|other| other.id != candidate.id);
        !candidate.is_learner
            && ![member.id, leader.id].contains(&candidate.id)
            && reported_reason(candidate).is_none()
            && others.all(|other| other.status.is_none() || are_connected(candidate, other))
    };

    // A successor is proposed only if the broken link is known, and not during an election.
    let is_link_broken = [(member, leader), (leader, member)]
        .into_iter()
        .any(|(from, to)| is_link_active(from, to) == Some(false));
    let Some(successor) = facts.find_member(can_lead_all).filter(|_| is_link_broken) else {
        let cause = format!("It does not hear from the leader, {}.", leader.name);
        let next_step = "Check the network between their peer URLs; etcdctl events";
        return report_finding(Warning, problem, cause, next_step);
    };

    let cause = format!(
        "Its link to the leader, {}, is broken. {} reaches both, and can lead until the link is \
         repaired.",
        leader.name, successor.name
    );
    let endpoint = shell_quote(&leader.url);
    let next_step = format!("etcdctl --endpoints {endpoint} move-leader {:x}", successor.id);
    report_finding(Warning, problem, cause, next_step)
}

fn are_connected(first: &InspectedMember, second: &InspectedMember) -> bool {
    is_link_active(first, second) == Some(true) && is_link_active(second, first) == Some(true)
}

/// Returns whether `from` reports an active connection to `to`, or `None` if it has no metrics.
fn is_link_active(from: &InspectedMember, to: &InspectedMember) -> Option<bool> {
    let remote_id = format!("{:x}", to.id);
    let mut links = from.metrics.samples("etcd_network_active_peers");
    let is_active =
        links.any(|(labels, value)| label_value(labels, "Remote") == remote_id && value > 0.0);
    (!from.metrics.is_empty()).then_some(is_active)
}
