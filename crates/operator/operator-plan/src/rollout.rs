//! Computes the rollout status of each component, and chooses the next host to update.
//!
//! A *revision* is a numbered version of a static pod manifest. A host's *target* is the revision
//! that its agent has to install next.

use std::collections::BTreeMap;

use crate::{
    ComponentRollout, InstalledComponent, KubeComponent, NodeRolloutStatus, ObservedCluster,
    RevisionFailure, RolloutStatus, StatusCondition,
};

/// Returns the new status of a component. The controller writes it if it differs from the old one.
///
/// A new revision number is higher than any in the status or on a host's disk. The disks must be
/// considered because a restore rolls the status back, but not the hosts' files.
pub fn next_rollout_status(
    cluster: &ObservedCluster,
    component: KubeComponent,
) -> Option<RolloutStatus> {
    let rollout = cluster.rollouts.get(&component)?;
    let mut status = rollout.status.clone();
    if cluster.unsupported_reason.is_some() {
        return None;
    }

    status.nodes.retain(|name, _| cluster.hosts.contains_key(name));
    for (name, host) in &cluster.hosts {
        let node = status.nodes.entry(name.clone()).or_default();
        if let Some(installed) = host.component_state(component) {
            apply_agent_report(node, installed);
        }
    }

    if component == KubeComponent::Etcd {
        track_unresponsive_members(cluster, &mut status);
    }
    update_latest_revision(cluster, component, rollout, &mut status);
    choose_target_host(cluster, component, rollout, &mut status);
    Some(status)
}

/// Records when each member without a Node stopped responding.
fn track_unresponsive_members(cluster: &ObservedCluster, status: &mut RolloutStatus) {
    let Some(members) = &cluster.members else { return };
    let is_unresponsive_without_node = |id: u64| {
        members.iter().any(|member| member.id == id && member.host.is_none() && !member.is_healthy)
    };

    status.unresponsive_since.retain(|id, _| is_unresponsive_without_node(*id));
    for member in members.iter().filter(|member| is_unresponsive_without_node(member.id)) {
        status.unresponsive_since.entry(member.id).or_insert(cluster.now);
    }
}

/// Updates a node's status from its agent's report.
fn apply_agent_report(node: &mut NodeRolloutStatus, installed: &InstalledComponent) {
    match installed.revision {
        None => node.current_revision = 0,
        Some(revision) if installed.was_healthy => node.current_revision = revision,
        Some(_) => {}
    }
    node.last_failure = installed
        .failed_revision
        .map(|revision| RevisionFailure { revision, reason: installed.failure_reason.clone() });

    let is_install_finished = node.target_revision.is_some_and(|target| {
        (installed.was_healthy && installed.revision == Some(target))
            || installed.failed_revision == Some(target)
    });
    if is_install_finished {
        node.target_revision = None;
    }
}

fn update_latest_revision(
    cluster: &ObservedCluster,
    component: KubeComponent,
    rollout: &ComponentRollout,
    status: &mut RolloutStatus,
) {
    let reports = || cluster.hosts.values().filter_map(|host| host.component_state(component));
    let newest_revision_on_disk = reports()
        .map(|report| report.newest_revision.max(report.revision.unwrap_or(0)))
        .max()
        .unwrap_or(0);
    if status.latest_revision == 0 {
        // The initial status describes what is already running. Any changes requested in `spec`
        // are picked up by the next reconciliation.
        status.latest_revision = newest_revision_on_disk;
        return;
    }
    if !rollout.is_managed {
        return;
    }

    // After a restore, a host that reports late may already have used the latest revision number
    // for an earlier rollout. A new number is needed in that case.
    let is_revision_number_taken = reports().any(|report| {
        report.newest_revision >= status.latest_revision
            && report.requested_at < status.requested_at
    });
    let has_spec_changed = status.observed_spec != rollout.desired_spec;
    if has_spec_changed {
        status.observed_spec.clone_from(&rollout.desired_spec);
        status.requested_at = cluster.now.max(status.requested_at.saturating_add(1));
    }
    if has_spec_changed || is_revision_number_taken {
        status.latest_revision =
            newest_revision_on_disk.max(status.latest_revision).saturating_add(1);
    }
}

/// Assigns the latest revision as the target of at most one host.
///
/// A target can be reassigned until its host starts the installation. This prevents a deadlock in
/// which the target host waits for an unhealthy host that only the new revision can repair.
fn choose_target_host(
    cluster: &ObservedCluster,
    component: KubeComponent,
    rollout: &ComponentRollout,
    status: &mut RolloutStatus,
) {
    let holds_restart_lock =
        |name: &str| cluster.restart_lock.holder.as_ref().is_some_and(|holder| holder.host == name);
    let has_started_install = |name: &str, node: &NodeRolloutStatus| {
        let installed = cluster.hosts.get(name).and_then(|host| host.component_state(component));
        let is_installed =
            installed.is_some_and(|installed| installed.revision == node.target_revision);
        node.target_revision.is_some()
            && (is_installed
                || holds_restart_lock(name) && node.target_revision == Some(status.latest_revision))
    };
    if status.nodes.iter().any(|(name, node)| has_started_install(name, node)) {
        return;
    }

    for node in status.nodes.values_mut() {
        node.target_revision = None;
    }
    let latest_revision = status.latest_revision;
    let has_failed = |node: &NodeRolloutStatus| {
        node.last_failure.as_ref().is_some_and(|failure| failure.revision == latest_revision)
    };
    if !rollout.is_managed || status.nodes.values().any(has_failed) {
        return;
    }

    let candidates = cluster.hosts.iter().filter_map(|(name, host)| {
        let installed = host.component_state(component)?;
        let newest_revision = installed.newest_revision.max(installed.revision.unwrap_or(0));
        let is_outdated =
            newest_revision < latest_revision && !installed.is_manually_removed(status);
        is_outdated.then(|| (rollout_priority(cluster, name, installed), name))
    });
    if let Some((_, name)) = candidates.min()
        && let Some(node) = status.nodes.get_mut(name)
    {
        node.target_revision = Some(latest_revision);
    }
}

/// Returns a host's position in the update order: a learner comes first, then unhealthy hosts, then
/// followers, and the etcd leader last.
fn rollout_priority(cluster: &ObservedCluster, name: &str, installed: &InstalledComponent) -> u8 {
    let mut members = cluster.members.iter().flatten();
    let member = members.find(|member| member.host.as_deref() == Some(name));
    // etcd allows only one learner, so no other host can join until this one has started.
    if member.is_some_and(|member| member.is_learner) {
        0
    } else if installed.revision.is_none() || !installed.is_healthy {
        1
    } else if member.is_some_and(|member| member.is_leader) {
        3
    } else {
        2
    }
}

/// Returns whether the holder of the restart lock has left the cluster, so that the controller has
/// to release the lock.
pub fn is_restart_abandoned(cluster: &ObservedCluster) -> bool {
    let holder = cluster.restart_lock.holder.as_ref();
    // A host that has lost only its Node still has a member, and finishes its restart itself.
    let mut members = cluster.members.iter().flatten();
    cluster.unsupported_reason.is_none()
        && cluster.members.is_some()
        && members.all(|member| member.host.is_some())
        && !cluster.hosts.is_empty()
        && holder.is_some_and(|holder| !cluster.hosts.contains_key(&holder.host))
}

/// Returns the `NodeInstallerProgressing` condition, worded as in OpenShift.
pub fn progressing_condition(status: &RolloutStatus) -> StatusCondition {
    let mut node_counts: BTreeMap<u32, usize> = BTreeMap::new();
    for node in status.nodes.values() {
        *node_counts.entry(node.current_revision).or_default() += 1;
    }

    let clauses: Vec<String> = node_counts
        .iter()
        .map(|(revision, count)| format!("{count} nodes are at revision {revision}"))
        .collect();
    let message = clauses.join("; ");

    let lowest_revision = node_counts.keys().next().copied().unwrap_or(0);
    if status.latest_revision > 0
        && lowest_revision >= status.latest_revision
        && node_counts.len() <= 1
    {
        StatusCondition::new(false, "AllNodesAtLatestRevision", message)
    } else if node_counts.keys().any(|revision| *revision >= status.latest_revision) {
        StatusCondition::new(true, "", message)
    } else {
        StatusCondition::new(
            true,
            "",
            format!("{message}; 0 nodes have achieved new revision {}", status.latest_revision),
        )
    }
}
