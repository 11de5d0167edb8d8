//! Computes the rollout status of each component, and chooses the next host to update.

use std::collections::BTreeMap;

use crate::{Component, Installed, NodeStatus, Rollout, Status, View};

/// Returns the new status of a component. The controller writes it if it differs from the old one.
///
/// A new revision number exceeds those in the status and on every reported disk, because a restore
/// makes the API objects older than the disks.
pub fn next_status(cluster: &View, component: Component) -> Option<Status> {
    let rollout = cluster.rollouts.get(&component)?;
    let mut status = rollout.status.clone();
    if cluster.refusal.is_some() {
        return None;
    }

    status.nodes.retain(|name, _| cluster.hosts.contains_key(name));
    for (name, host) in &cluster.hosts {
        let node = status.nodes.entry(name.clone()).or_default();
        if let Some(installed) = host.installed(component) {
            apply_agent_report(node, installed);
        }
    }

    if component == Component::Etcd {
        track_unresponsive_members(cluster, &mut status);
    }
    update_latest_revision(cluster, component, rollout, &mut status);
    choose_target(cluster, component, rollout, &mut status);
    Some(status)
}

/// Records when each member without a Node stopped responding.
fn track_unresponsive_members(cluster: &View, status: &mut Status) {
    let Some(members) = &cluster.members else { return };
    let is_silent = |id: u64| {
        members.iter().any(|member| member.id == id && member.host.is_none() && !member.healthy)
    };

    status.silent.retain(|id, _| is_silent(*id));
    for member in members.iter().filter(|member| is_silent(member.id)) {
        status.silent.entry(member.id).or_insert(cluster.now);
    }
}

/// Updates a node's status from its agent's report.
fn apply_agent_report(node: &mut NodeStatus, installed: &Installed) {
    match installed.revision {
        None => node.current = 0,
        Some(revision) if installed.proved => node.current = revision,
        Some(_) => {}
    }
    node.failed = installed.failed.map(|revision| (revision, installed.failure.clone()));

    let is_done = node.target.is_some_and(|target| {
        (installed.proved && installed.revision == Some(target)) || installed.failed == Some(target)
    });
    if is_done {
        node.target = None;
    }
}

fn update_latest_revision(
    cluster: &View,
    component: Component,
    rollout: &Rollout,
    status: &mut Status,
) {
    let reports = || cluster.hosts.values().filter_map(|host| host.installed(component));
    let newest_on_disk =
        reports().map(|report| report.newest.max(report.revision.unwrap_or(0))).max().unwrap_or(0);
    if status.latest == 0 {
        // The initial status describes what is already running. Any changes requested in `spec`
        // are picked up in the next round.
        status.latest = newest_on_disk;
        return;
    }
    if !rollout.managed {
        return;
    }

    // After a restore, a host that reports late may have used the number for an earlier request.
    let is_number_taken = reports()
        .any(|report| report.newest >= status.latest && report.requested_at < status.requested_at);
    let is_requested = status.observed != rollout.wanted;
    if is_requested {
        status.observed.clone_from(&rollout.wanted);
        status.requested_at = cluster.now.max(status.requested_at.saturating_add(1));
    }
    if is_requested || is_number_taken {
        status.latest = newest_on_disk.max(status.latest).saturating_add(1);
    }
}

/// Assigns the latest revision as the target of at most one host.
///
/// A target can be reassigned until its host starts the installation. Otherwise a host that is down
/// could wait for its turn while the target host waits for it to come back.
fn choose_target(cluster: &View, component: Component, rollout: &Rollout, status: &mut Status) {
    let holds_lock =
        |name: &str| cluster.restart.holder.as_ref().is_some_and(|holder| holder.host == name);
    let has_started = |name: &str, node: &NodeStatus| {
        let installed = cluster.hosts.get(name).and_then(|host| host.installed(component));
        let is_installed = installed.is_some_and(|installed| installed.revision == node.target);
        node.target.is_some()
            && (is_installed || holds_lock(name) && node.target == Some(status.latest))
    };
    if status.nodes.iter().any(|(name, node)| has_started(name, node)) {
        return;
    }

    for node in status.nodes.values_mut() {
        node.target = None;
    }
    let latest = status.latest;
    let has_failed =
        |node: &NodeStatus| node.failed.as_ref().is_some_and(|(revision, _)| *revision == latest);
    if !rollout.managed || status.nodes.values().any(has_failed) {
        return;
    }

    let candidates = cluster.hosts.iter().filter_map(|(name, host)| {
        let installed = host.installed(component)?;
        let newest = installed.newest.max(installed.revision.unwrap_or(0));
        let is_outdated = newest < latest && !installed.is_withdrawn(status);
        is_outdated.then(|| (rollout_priority(cluster, name, installed), name))
    });
    if let Some((_, name)) = candidates.min()
        && let Some(node) = status.nodes.get_mut(name)
    {
        node.target = Some(latest);
    }
}

/// Returns a host's priority, lowest first: learner, unhealthy hosts, followers, etcd leader.
fn rollout_priority(cluster: &View, name: &str, installed: &Installed) -> u8 {
    let mut members = cluster.members.iter().flatten();
    let member = members.find(|member| member.host.as_deref() == Some(name));
    // etcd allows only one learner, so no other host can join until this one has started.
    if member.is_some_and(|member| member.learner) {
        0
    } else if installed.revision.is_none() || !installed.healthy {
        1
    } else if member.is_some_and(|member| member.leader) {
        3
    } else {
        2
    }
}

/// Returns whether the holder of the restart lock has left the cluster, so that the controller has
/// to release the lock.
// RENAME abandoned_restart=is_restart_abandoned
pub fn abandoned_restart(cluster: &View) -> bool {
    let holder = cluster.restart.holder.as_ref();
    // A host that has lost only its Node still has a member, and finishes its restart itself.
    let mut members = cluster.members.iter().flatten();
    cluster.refusal.is_none()
        && cluster.members.is_some()
        && members.all(|member| member.host.is_some())
        && !cluster.hosts.is_empty()
        && holder.is_some_and(|holder| !cluster.hosts.contains_key(&holder.host))
}

/// Returns the status, reason and message of the `NodeInstallerProgressing` condition, worded as in
/// OpenShift.
// RENAME progress=progressing_condition
pub fn progress(status: &Status) -> (bool, &'static str, String) {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for node in status.nodes.values() {
        *counts.entry(node.current).or_default() += 1;
    }

    let clauses: Vec<String> = counts
        .iter()
        .map(|(revision, count)| format!("{count} nodes are at revision {revision}"))
        .collect();
    let message = clauses.join("; ");

    let lowest_revision = counts.keys().next().copied().unwrap_or(0);
    if status.latest > 0 && lowest_revision >= status.latest && counts.len() <= 1 {
        (false, "AllNodesAtLatestRevision", message)
    } else if counts.keys().any(|revision| *revision >= status.latest) {
        (true, "", message)
    } else {
        (true, "", format!("{message}; 0 nodes have achieved new revision {}", status.latest))
    }
}
