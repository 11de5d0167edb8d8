//! Next step of the agent of one host.

use std::collections::BTreeMap;

use crate::{Component, Holder, Installed, Periods, View, may_stop};

/// Step that an agent takes on its own host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing has to be done.
    Wait,
    /// Copies the manifest in place to the directory of its revision.
    Record(Component, u32),
    /// Notes that the revision in place was healthy.
    Prove(Component, u32),
    /// Notes that the revision in place has failed, and puts the former one back if there is one.
    Revert(Component, u32, Option<u32>),
    /// Takes the lock of the cluster's only restart.
    Lock(Holder),
    /// Replaces the manifest of a running component. The agent holds the lock.
    Replace(Component, u32),
    /// Gives a running component the new revision without a restart.
    Renumber(Component, u32),
    /// Puts a manifest in place where there is none.
    Start(Component, u32),
    /// Releases the lock.
    Unlock {
        /// Whether the component has restarted. Then the next restart waits for a while.
        restarted: bool,
    },
}

/// Returns the next step of the agent of `host`.
///
/// `view` is `None` if no API server answers. Then the agent only ends what it began itself: it
/// notes success, or takes back a revision that was never healthy.
pub fn next_step(
    view: Option<&View>,
    host: &str,
    installed: &BTreeMap<Component, Installed>,
    periods: &Periods,
) -> Step {
    let may_finish = |installed: &Installed| match view {
        Some(view) => view.refusal.is_none(),
        // Directories show that the operator has been accepted on this cluster before.
        None => installed.newest > 0,
    };
    let unfinished = installed.iter().find_map(|(component, installed)| {
        may_finish(installed).then(|| finish(*component, installed, periods)).flatten()
    });
    if let Some(step) = unfinished {
        return step;
    }
    let Some(view) = view.filter(|view| view.refusal.is_none()) else { return Step::Wait };
    match &view.restart.holder {
        Some(holder) if holder.host == host => held(view, holder, installed, periods),
        _ => begin(view, host, installed, periods),
    }
}

/// Ends what an earlier step, or a crash, has left.
fn finish(component: Component, installed: &Installed, periods: &Periods) -> Option<Step> {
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
    let is_late = !has_failed && installed.age > periods.restart_timeout;
    let can_revert = has_failed && installed.former.is_some();
    (is_late || can_revert).then_some(Step::Revert(component, revision, installed.former))
}

/// Returns the next step of the host that holds the lock.
fn held(
    view: &View,
    holder: &Holder,
    installed: &BTreeMap<Component, Installed>,
    periods: &Periods,
) -> Step {
    let Some(state) = installed.get(&holder.component) else { return Step::Wait };
    let is_in_place = state.revision == Some(holder.revision);
    if is_in_place || state.failed == Some(holder.revision) {
        // A lock that waits for ever would also block the revision that repairs the component.
        let is_hopeless = state.revision.is_none() || state.age > periods.restart_timeout;
        let has_ended = state.healthy || is_hopeless;
        return if has_ended { Step::Unlock { restarted: true } } else { Step::Wait };
    }
    // A restored lock can be older than the disk.
    let is_wanted = target(view, &holder.host, holder.component) == Some(holder.revision)
        && state.revision.is_some()
        && state.newest < holder.revision;
    if is_wanted
        && (never_ran(holder.component, state)
            || may_stop(view, &holder.host, holder.component, periods.settle).is_ok())
    {
        return Step::Replace(holder.component, holder.revision);
    }
    Step::Unlock { restarted: false }
}

/// Returns the first step towards a new revision.
fn begin(
    view: &View,
    host: &str,
    installed: &BTreeMap<Component, Installed>,
    periods: &Periods,
) -> Step {
    for (component, state) in installed {
        let Some(revision) = target(view, host, *component) else { continue };
        let needed = component.needs().and_then(|needed| installed.get(&needed));
        if state.newest >= revision || needed.is_some_and(|needed| !needed.healthy) {
            continue;
        }
        if state.revision.is_none() {
            if view.rollouts.get(component).is_some_and(|r| !state.is_withdrawn(&r.status)) {
                return Step::Start(*component, revision);
            }
            continue;
        }
        // The runbook of a restore waits for this revision before it starts other API servers.
        if state.keeps_pod && state.healthy && view.has_only_api_server(host) {
            return Step::Renumber(*component, revision);
        }
        if view.restart.holder.is_none()
            && (never_ran(*component, state)
                || may_stop(view, host, *component, periods.settle).is_ok())
        {
            let host = host.to_owned();
            return Step::Lock(Holder { host, component: *component, revision });
        }
    }
    Step::Wait
}

/// Returns whether a failed revision is still in place. Its replacement stops nothing, and two such
/// hosts would wait for each other. A member of etcd may vote although it was never healthy.
fn never_ran(component: Component, state: &Installed) -> bool {
    component != Component::Etcd
        && !state.healthy
        && !state.proved
        && state.failed == state.revision
}

fn target(view: &View, host: &str, component: Component) -> Option<u32> {
    view.rollouts.get(&component).filter(|rollout| rollout.managed)?.status.nodes.get(host)?.target
}
