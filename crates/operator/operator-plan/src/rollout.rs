//! Revisions: the status of each component, and the order of hosts.

use std::collections::BTreeMap;

use crate::{Component, Installed, NodeStatus, Rollout, Status, View};

/// Returns the new status of a component. The controller writes it if it differs from the old one.
///
/// Numbers rise above every object and every disk, because after a restore the objects are older
/// than the disks.
pub fn next_status(view: &View, component: Component) -> Option<Status> {
    let rollout = view.rollouts.get(&component)?;
    let mut status = rollout.status.clone();
    if view.refusal.is_some() {
        return None;
    }
    status.nodes.retain(|name, _| view.hosts.contains_key(name));
    for (name, host) in &view.hosts {
        let node = status.nodes.entry(name.clone()).or_default();
        if let Some(installed) = host.installed(component) {
            follow(node, installed);
        }
    }
    if component == Component::Etcd {
        note_silence(view, &mut status);
    }
    make_revision(view, component, rollout, &mut status);
    choose_target(view, component, rollout, &mut status);
    Some(status)
}

/// Notes since when members without a Node do not answer.
fn note_silence(view: &View, status: &mut Status) {
    let Some(members) = &view.members else { return };
    let is_silent = |id: u64| {
        members.iter().any(|member| member.id == id && member.host.is_none() && !member.healthy)
    };
    status.silent.retain(|id, _| is_silent(*id));
    for member in members.iter().filter(|member| is_silent(member.id)) {
        status.silent.entry(member.id).or_insert(view.now);
    }
}

/// Takes over what the host's agent has reported.
fn follow(node: &mut NodeStatus, installed: &Installed) {
    match installed.revision {
        None => node.current = 0,
        Some(revision) if installed.proved => node.current = revision,
        Some(_) => {}
    }
    node.failed = installed.failed.map(|failed| (failed, installed.failure.clone()));
    let is_done = node.target.is_some_and(|target| {
        (installed.proved && installed.revision == Some(target)) || installed.failed == Some(target)
    });
    if is_done {
        node.target = None;
    }
}

fn make_revision(view: &View, component: Component, rollout: &Rollout, status: &mut Status) {
    let installed = || view.hosts.values().filter_map(|host| host.installed(component));
    let on_disks = installed().map(|i| i.newest.max(i.revision.unwrap_or(0))).max().unwrap_or(0);
    if status.latest == 0 {
        // The first status describes what runs already. A `spec` that asks for more is compared
        // in the next round.
        status.latest = on_disks;
        return;
    }
    if !rollout.managed {
        return;
    }
    // After a restore, a host that reports late may have used the number for an earlier request.
    let is_taken =
        installed().any(|i| i.newest >= status.latest && i.requested_at < status.requested_at);
    let is_requested = status.observed != rollout.wanted;
    if is_requested {
        status.observed.clone_from(&rollout.wanted);
        status.requested_at = view.now.max(status.requested_at.saturating_add(1));
    }
    if is_requested || is_taken {
        status.latest = on_disks.max(status.latest).saturating_add(1);
    }
}

/// Gives at most one host the latest revision as its target. A target that its host has not begun
/// may move, so that a host that is down never waits for one that waits for it.
fn choose_target(view: &View, component: Component, rollout: &Rollout, status: &mut Status) {
    let holds_lock =
        |name: &str| view.restart.holder.as_ref().is_some_and(|holder| holder.host == name);
    let has_begun = |name: &str, node: &NodeStatus| {
        let installed = view.hosts.get(name).and_then(|host| host.installed(component));
        let is_in_place = installed.is_some_and(|installed| installed.revision == node.target);
        node.target.is_some()
            && (is_in_place || holds_lock(name) && node.target == Some(status.latest))
    };
    if status.nodes.iter().any(|(name, node)| has_begun(name, node)) {
        return;
    }
    status.nodes.values_mut().for_each(|node| node.target = None);
    let latest = status.latest;
    let has_failed = |node: &NodeStatus| node.failed.as_ref().is_some_and(|(r, _)| *r == latest);
    if !rollout.managed || status.nodes.values().any(has_failed) {
        return;
    }
    let behind = view.hosts.iter().filter_map(|(name, host)| {
        let installed = host.installed(component)?;
        let newest = installed.newest.max(installed.revision.unwrap_or(0));
        let is_behind = newest < latest && !installed.is_withdrawn(status);
        is_behind.then(|| (rank(view, name, installed), name))
    });
    if let Some((_, name)) = behind.min()
        && let Some(node) = status.nodes.get_mut(name)
    {
        node.target = Some(latest);
    }
}

/// Returns the order of hosts: a learner, those that are down, then followers, then etcd's leader.
fn rank(view: &View, name: &str, installed: &Installed) -> u8 {
    let mut members = view.members.iter().flatten();
    let member = members.find(|member| member.host.as_deref() == Some(name));
    // etcd admits no second learner, so no other host can join before this one has started.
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

/// Returns whether the restart's host has left the cluster, so that its lock has to be released.
pub fn abandoned_restart(view: &View) -> bool {
    let holder = view.restart.holder.as_ref();
    // A host that has lost only its Node still has a member, and ends its restart itself.
    let mut members = view.members.iter().flatten();
    view.refusal.is_none()
        && view.members.is_some()
        && members.all(|member| member.host.is_some())
        && !view.hosts.is_empty()
        && holder.is_some_and(|holder| !view.hosts.contains_key(&holder.host))
}

/// Returns status, reason and message of the condition `NodeInstallerProgressing`, in the words of
/// OpenShift.
pub fn progress(status: &Status) -> (bool, &'static str, String) {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for node in status.nodes.values() {
        *counts.entry(node.current).or_default() += 1;
    }
    let shown: Vec<String> = counts
        .iter()
        .map(|(revision, n)| format!("{n} nodes are at revision {revision}"))
        .collect();
    let shown = shown.join("; ");
    let lowest = counts.keys().next().copied().unwrap_or(0);
    if status.latest > 0 && lowest >= status.latest && counts.len() <= 1 {
        (false, "AllNodesAtLatestRevision", shown)
    } else if counts.keys().any(|revision| *revision >= status.latest) {
        (true, "", shown)
    } else {
        (true, "", format!("{shown}; 0 nodes have achieved new revision {}", status.latest))
    }
}
