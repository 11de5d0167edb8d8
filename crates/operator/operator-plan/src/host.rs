//! Decides the next step of a host's agent.

use std::collections::BTreeMap;

use crate::{
    InstalledComponent, KubeComponent, ObservedCluster, OperatorTimings, RestartLockHolder,
    may_stop,
};

/// A step that an agent takes on its own host. The numbers are manifest revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentStep {
    /// There is nothing to do in this round.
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
    /// Gives a running component the new revision without a restart.
    Renumber(KubeComponent, u32),
    /// Installs a manifest for a component that has none.
    Start(KubeComponent, u32),
    /// Releases the restart lock.
    Unlock {
        /// Whether the component was restarted. If so, the next restart waits for it to settle.
        restarted: bool,
    },
}

/// Returns the next step of the agent of `host`.
///
/// `cluster` is `None` if no API server responds. The agent then only finishes work that it has
/// already started: it records success, or reverts a revision that never became healthy.
pub fn next_step(
    cluster: Option<&ObservedCluster>,
    host: &str,
    installed: &BTreeMap<KubeComponent, InstalledComponent>,
    periods: &OperatorTimings,
) -> AgentStep {
    let may_finish = |installed: &InstalledComponent| match cluster {
        Some(cluster) => cluster.unsupported_reason.is_none(),
        // A revision directory proves that the operator has found this cluster supported before.
        None => installed.newest > 0,
    };
    for (component, state) in installed {
        if may_finish(state)
            && let Some(step) = plan_completion(*component, state, periods)
        {
            return step;
        }
    }

    let Some(cluster) = cluster.filter(|cluster| cluster.unsupported_reason.is_none()) else {
        return AgentStep::Wait;
    };
    match &cluster.restart_lock.holder {
        Some(holder) if holder.host == host => plan_with_lock(cluster, holder, installed, periods),
        _ => plan_new_revision(cluster, host, installed, periods),
    }
}

/// Returns the step that completes an installation left unfinished by an earlier step or a crash.
fn plan_completion(
    component: KubeComponent,
    installed: &InstalledComponent,
    periods: &OperatorTimings,
) -> Option<AgentStep> {
    let revision = installed.revision?;
    if !installed.recorded {
        return Some(AgentStep::Record(component, revision));
    }
    if installed.proved {
        return None;
    }
    if installed.healthy {
        return Some(AgentStep::MarkHealthy(component, revision));
    }

    let has_failed = installed.failed == Some(revision);
    let has_timed_out = !has_failed && installed.age_secs > periods.restart_timeout_secs;
    let can_revert = has_failed && installed.former.is_some();
    (has_timed_out || can_revert).then_some(AgentStep::Revert(
        component,
        revision,
        installed.former,
    ))
}

/// Returns the next step of the host that holds the lock.
fn plan_with_lock(
    cluster: &ObservedCluster,
    holder: &RestartLockHolder,
    installed: &BTreeMap<KubeComponent, InstalledComponent>,
    periods: &OperatorTimings,
) -> AgentStep {
    let Some(state) = installed.get(&holder.component) else { return AgentStep::Wait };
    let is_installed = state.revision == Some(holder.revision);
    if is_installed || state.failed == Some(holder.revision) {
        // Holding the lock forever would also block the revision that repairs the component.
        let cannot_recover =
            state.revision.is_none() || state.age_secs > periods.restart_timeout_secs;
        let is_finished = state.healthy || cannot_recover;
        return if is_finished { AgentStep::Unlock { restarted: true } } else { AgentStep::Wait };
    }

    // After a restore, the lock can refer to a revision that is older than the one on disk.
    let is_still_desired = target_revision(cluster, &holder.host, holder.component)
        == Some(holder.revision)
        && state.revision.is_some()
        && state.newest < holder.revision;
    if is_still_desired
        && (has_failed_revision_installed(holder.component, state)
            || may_stop(cluster, &holder.host, holder.component, periods.settle_secs).is_ok())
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
    periods: &OperatorTimings,
) -> AgentStep {
    for (component, state) in installed {
        let Some(revision) = target_revision(cluster, host, *component) else { continue };
        let dependency = component.dependency().and_then(|dependency| installed.get(&dependency));
        if state.newest >= revision || dependency.is_some_and(|dependency| !dependency.healthy) {
            continue;
        }

        if state.revision.is_none() {
            if cluster
                .rollouts
                .get(component)
                .is_some_and(|rollout| !state.is_withdrawn(&rollout.status))
            {
                return AgentStep::Start(*component, revision);
            }
            continue;
        }

        // The restore runbook waits for this revision before it starts the other API servers, so
        // it has to be installed without stopping the only one.
        if state.keeps_pod && state.healthy && cluster.has_only_api_server(host) {
            return AgentStep::Renumber(*component, revision);
        }

        if cluster.restart_lock.holder.is_none()
            && (has_failed_revision_installed(*component, state)
                || may_stop(cluster, host, *component, periods.settle_secs).is_ok())
        {
            let host = host.to_owned();
            return AgentStep::Lock(RestartLockHolder { host, component: *component, revision });
        }
    }
    AgentStep::Wait
}

/// Returns whether the installed revision has failed without ever becoming healthy.
///
/// Replacing it interrupts nothing, so it needs no safety check. With the check, two such hosts
/// would wait for each other. etcd is excluded, because an unhealthy member may still vote.
fn has_failed_revision_installed(component: KubeComponent, state: &InstalledComponent) -> bool {
    component != KubeComponent::Etcd
        && !state.healthy
        && !state.proved
        && state.failed == state.revision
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
