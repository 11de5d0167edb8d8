//! Decides the next step of a host's agent, which installs static pod manifests on that host.
//!
//! A *revision* is a numbered version of a manifest. The *restart lock* allows only one restart at
//! a time in the whole cluster.

use std::collections::BTreeMap;

use crate::{
    InstalledComponent, KubeComponent, ObservedCluster, OperatorTimings, RestartLockHolder,
    check_component_can_stop,
};

/// A step that an agent takes on its own host. The numbers are manifest revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentStep {
    /// There is nothing to do for now.
    Wait,
    /// Copies the current manifest to the directory of its revision.
    Record(KubeComponent, u32),
    /// Records that the current revision has become healthy.
    MarkHealthy(KubeComponent, u32),
    /// Records that the current revision has failed, and restores the previous one if there is one.
    Revert(KubeComponent, u32, Option<u32>),
    /// Acquires the cluster-wide restart lock.
    Lock(RestartLockHolder),
    /// Replaces the manifest of a running component. The agent holds the lock.
    Replace(KubeComponent, u32),
    /// Assigns a new revision number to the installed manifest, without a restart.
    Renumber(KubeComponent, u32),
    /// Installs a manifest for a component that has none.
    Start(KubeComponent, u32),
    /// Releases the restart lock.
    Unlock {
        /// Whether the component was restarted. If so, the next restart is delayed by
        /// [`OperatorTimings::settle_secs`].
        restarted: bool,
    },
}

/// Returns the next step of the agent of `host`.
///
/// `cluster` is `None` if no API server responds. The agent then only finishes work that it has
/// already started: it records success, or reverts a revision that never became healthy.
pub fn next_agent_step(
    cluster: Option<&ObservedCluster>,
    host: &str,
    installed: &BTreeMap<KubeComponent, InstalledComponent>,
    timings: &OperatorTimings,
) -> AgentStep {
    let may_finish_install = |installed: &InstalledComponent| match cluster {
        Some(cluster) => cluster.unsupported_reason.is_none(),
        // A revision directory proves that the operator has found this cluster supported before.
        None => installed.newest_revision > 0,
    };
    for (component, state) in installed {
        if may_finish_install(state)
            && let Some(step) = plan_install_completion(*component, state, timings)
        {
            return step;
        }
    }

    let Some(cluster) = cluster.filter(|cluster| cluster.unsupported_reason.is_none()) else {
        return AgentStep::Wait;
    };
    match &cluster.restart_lock.holder {
        Some(holder) if holder.host == host => {
            plan_as_lock_holder(cluster, holder, installed, timings)
        }
        _ => plan_new_revision(cluster, host, installed, timings),
    }
}

/// Returns the step that completes an installation left unfinished by an earlier step or a crash.
fn plan_install_completion(
    component: KubeComponent,
    installed: &InstalledComponent,
    timings: &OperatorTimings,
) -> Option<AgentStep> {
    let revision = installed.revision?;
    if !installed.is_recorded {
        return Some(AgentStep::Record(component, revision));
    }
    if installed.was_healthy {
        return None;
    }
    if installed.is_healthy {
        return Some(AgentStep::MarkHealthy(component, revision));
    }

    let has_failed = installed.failed_revision == Some(revision);
    let has_timed_out = !has_failed && installed.age_secs > timings.restart_timeout_secs;
    let can_revert = has_failed && installed.rollback_revision.is_some();
    (has_timed_out || can_revert).then_some(AgentStep::Revert(
        component,
        revision,
        installed.rollback_revision,
    ))
}

/// Returns the next step of the host that holds the lock.
fn plan_as_lock_holder(
    cluster: &ObservedCluster,
    holder: &RestartLockHolder,
    installed: &BTreeMap<KubeComponent, InstalledComponent>,
    timings: &OperatorTimings,
) -> AgentStep {
    let Some(state) = installed.get(&holder.component) else { return AgentStep::Wait };
    let is_installed = state.revision == Some(holder.revision);
    if is_installed || state.failed_revision == Some(holder.revision) {
        // Release the lock even if the component stays unhealthy. Keeping it would also block a
        // later manifest that repairs the component.
        let cannot_recover =
            state.revision.is_none() || state.age_secs > timings.restart_timeout_secs;
        let is_finished = state.is_healthy || cannot_recover;
        return if is_finished { AgentStep::Unlock { restarted: true } } else { AgentStep::Wait };
    }

    // After a restore, the lock can refer to a revision that is older than the one on disk.
    let is_still_desired = target_revision(cluster, &holder.host, holder.component)
        == Some(holder.revision)
        && state.revision.is_some()
        && state.newest_revision < holder.revision;
    if is_still_desired
        && (has_failed_revision_installed(holder.component, state)
            || check_component_can_stop(
                cluster,
                &holder.host,
                holder.component,
                timings.settle_secs,
            )
            .is_ok())
    {
        return AgentStep::Replace(holder.component, holder.revision);
    }
    AgentStep::Unlock { restarted: false }
}

/// Returns the first step towards a new revision.
fn plan_new_revision(
    cluster: &ObservedCluster,
    host: &str,
    installed: &BTreeMap<KubeComponent, InstalledComponent>,
    timings: &OperatorTimings,
) -> AgentStep {
    for (component, state) in installed {
        let Some(revision) = target_revision(cluster, host, *component) else { continue };
        let dependency = component.dependency().and_then(|dependency| installed.get(&dependency));
        if state.newest_revision >= revision
            || dependency.is_some_and(|dependency| !dependency.is_healthy)
        {
            continue;
        }

        if state.revision.is_none() {
            if cluster
                .rollouts
                .get(component)
                .is_some_and(|rollout| !state.is_manually_removed(&rollout.status))
            {
                return AgentStep::Start(*component, revision);
            }
            continue;
        }

        // After a restore, this host has the only API server, which must not be stopped. But the
        // runbook starts the others only after this rollout, so complete it without a restart.
        if state.next_revision_keeps_pod && state.is_healthy && cluster.has_only_api_server(host) {
            return AgentStep::Renumber(*component, revision);
        }

        if cluster.restart_lock.holder.is_none()
            && (has_failed_revision_installed(*component, state)
                || check_component_can_stop(cluster, host, *component, timings.settle_secs).is_ok())
        {
            let host = host.to_owned();
            return AgentStep::Lock(RestartLockHolder { host, component: *component, revision });
        }
    }
    AgentStep::Wait
}

/// Returns whether the installed revision has failed without ever becoming healthy.
///
/// Replacing such a manifest interrupts nothing, so it needs no safety check. If the check applied,
/// two hosts in this state would each wait for the other to become healthy. etcd is excluded,
/// because an unhealthy member may still vote.
fn has_failed_revision_installed(component: KubeComponent, state: &InstalledComponent) -> bool {
    component != KubeComponent::Etcd
        && !state.is_healthy
        && !state.was_healthy
        && state.failed_revision == state.revision
}

fn target_revision(cluster: &ObservedCluster, host: &str, component: KubeComponent) -> Option<u32> {
    cluster
        .rollouts
        .get(&component)
        .filter(|rollout| rollout.is_managed)?
        .status
        .nodes
        .get(host)?
        .target_revision
}
