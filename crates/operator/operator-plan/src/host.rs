//! Decides the next step of a host's agent.

use std::collections::BTreeMap;

use crate::{Component, Holder, Installed, Periods, View, may_stop};

/// A step that an agent takes on its own host. The numbers are manifest revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
// RENAME Step=AgentStep
pub enum Step {
    /// There is nothing to do in this round.
    Wait,
    /// Copies the current manifest to the directory of its revision.
    Record(Component, u32),
    /// Records that the current revision has become healthy.
    // RENAME Prove=MarkHealthy
    Prove(Component, u32),
    /// Records that the current revision has failed, and restores the previous one if there is one.
    Revert(Component, u32, Option<u32>),
    /// Acquires the cluster-wide restart lock.
    Lock(Holder),
    /// Replaces the manifest of a running component. The agent holds the lock.
    Replace(Component, u32),
    /// Gives a running component the new revision without a restart.
    Renumber(Component, u32),
    /// Installs a manifest for a component that has none.
    Start(Component, u32),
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
    cluster: Option<&View>,
    host: &str,
    installed: &BTreeMap<Component, Installed>,
    periods: &Periods,
) -> Step {
    let may_finish = |installed: &Installed| match cluster {
        Some(cluster) => cluster.refusal.is_none(),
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

    let Some(cluster) = cluster.filter(|cluster| cluster.refusal.is_none()) else {
        return Step::Wait;
    };
    match &cluster.restart.holder {
        Some(holder) if holder.host == host => plan_with_lock(cluster, holder, installed, periods),
        _ => plan_new_revision(cluster, host, installed, periods),
    }
}

/// Returns the step that completes an installation left unfinished by an earlier step or a crash.
fn plan_completion(component: Component, installed: &Installed, periods: &Periods) -> Option<Step> {
    let revision = installed.revision?;
    if !installed.recorded {
        return Some(Step::Record(component, revision));
    }
    if installed.proved {
        return None;
    }
    if installed.healthy {
        return Some(Step::Prove(component, revision));
    }

    let has_failed = installed.failed == Some(revision);
    let has_timed_out = !has_failed && installed.age > periods.restart_timeout;
    let can_revert = has_failed && installed.former.is_some();
    (has_timed_out || can_revert).then_some(Step::Revert(component, revision, installed.former))
}

/// Returns the next step of the host that holds the lock.
fn plan_with_lock(
    cluster: &View,
    holder: &Holder,
    installed: &BTreeMap<Component, Installed>,
    periods: &Periods,
) -> Step {
    let Some(state) = installed.get(&holder.component) else { return Step::Wait };
    let is_installed = state.revision == Some(holder.revision);
    if is_installed || state.failed == Some(holder.revision) {
        // Holding the lock forever would also block the revision that repairs the component.
        let cannot_recover = state.revision.is_none() || state.age > periods.restart_timeout;
        let is_finished = state.healthy || cannot_recover;
        return if is_finished { Step::Unlock { restarted: true } } else { Step::Wait };
    }

    // After a restore, the lock can refer to a revision that is older than the one on disk.
    let is_still_desired = target_revision(cluster, &holder.host, holder.component)
        == Some(holder.revision)
        && state.revision.is_some()
        && state.newest < holder.revision;
    if is_still_desired
        && (has_failed_revision_installed(holder.component, state)
            || may_stop(cluster, &holder.host, holder.component, periods.settle).is_ok())
    {
        return Step::Replace(holder.component, holder.revision);
    }
    Step::Unlock { restarted: false }
}

/// Returns the first step towards a new revision.
fn plan_new_revision(
    cluster: &View,
    host: &str,
    installed: &BTreeMap<Component, Installed>,
    periods: &Periods,
) -> Step {
    for (component, state) in installed {
        let Some(revision) = target_revision(cluster, host, *component) else { continue };
        let dependency = component.needs().and_then(|dependency| installed.get(&dependency));
        if state.newest >= revision || dependency.is_some_and(|dependency| !dependency.healthy) {
            continue;
        }

        if state.revision.is_none() {
            if cluster
                .rollouts
                .get(component)
                .is_some_and(|rollout| !state.is_withdrawn(&rollout.status))
            {
                return Step::Start(*component, revision);
            }
            continue;
        }

        // The restore runbook waits for this revision before it starts the other API servers, so
        // it has to be installed without stopping the only one.
        if state.keeps_pod && state.healthy && cluster.has_only_api_server(host) {
            return Step::Renumber(*component, revision);
        }

        if cluster.restart.holder.is_none()
            && (has_failed_revision_installed(*component, state)
                || may_stop(cluster, host, *component, periods.settle).is_ok())
        {
            let host = host.to_owned();
            return Step::Lock(Holder { host, component: *component, revision });
        }
    }
    Step::Wait
}

/// Returns whether the installed revision has failed without ever becoming healthy.
///
/// Replacing it interrupts nothing, so it needs no safety check. With the check, two such hosts
/// would wait for each other. etcd is excluded, because an unhealthy member may still vote.
fn has_failed_revision_installed(component: Component, state: &Installed) -> bool {
    component != Component::Etcd
        && !state.healthy
        && !state.proved
        && state.failed == state.revision
}

fn target_revision(cluster: &View, host: &str, component: Component) -> Option<u32> {
    cluster
        .rollouts
        .get(&component)
        .filter(|rollout| rollout.managed)?
        .status
        .nodes
        .get(host)?
        .target
}
