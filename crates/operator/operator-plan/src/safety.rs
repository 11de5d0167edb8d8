//! Safety check before a process of the control plane is stopped.

use crate::{Component, Obstacle, View};

/// Returns whether `host` may stop `component` now. The error names what to wait for.
///
/// In kubeadm's layout an API server uses only the etcd of its own host, so a host is one failure
/// unit and the check is the same for every component. All other members must answer, which is a
/// quorum from three members on. With one or two members the human who asked for the new revision
/// has accepted the interruption.
///
/// # Errors
/// Something is down, unknown, cordoned or restarting, or the only API server would go away.
pub fn may_stop(
    view: &View,
    host: &str,
    component: Component,
    settle: u64,
) -> Result<(), Obstacle> {
    if let Some(why) = &view.refusal {
        return Err(Obstacle::UnsupportedCluster(why.clone()));
    }
    match &view.restart.holder {
        Some(holder) if holder.host != host => {
            return Err(Obstacle::OtherRestart(holder.host.clone(), holder.component));
        }
        None if view.now < view.restart.ended.saturating_add(settle) => {
            return Err(Obstacle::Settling(settle));
        }
        _ => {}
    }
    let own = view.hosts.get(host).ok_or_else(|| Obstacle::NoNode(host.to_owned()))?;
    // A kubelet that restarted without an API server can leave the old container running.
    if !own.ready && !own.lacks(Component::ApiServer) {
        return Err(Obstacle::KubeletNotReady(host.to_owned()));
    }
    if own.cordoned {
        return Err(Obstacle::Cordoned(host.to_owned()));
    }
    for (name, other) in view.hosts.iter().filter(|(name, _)| *name != host) {
        if other.cordoned {
            return Err(Obstacle::Cordoned(name.clone()));
        }
        // A human took the manifest away, and the kubelet of such a host has no API server.
        if other.lacks(Component::ApiServer) {
            continue;
        }
        if !other.ready {
            return Err(Obstacle::HostNotReady(name.clone()));
        }
        if !other.api_ready {
            return Err(Obstacle::ApiServerNotReady(name.clone()));
        }
    }
    may_stop_member(view, host)?;
    if matches!(component, Component::Etcd | Component::ApiServer) && view.has_only_api_server(host)
    {
        return Err(Obstacle::OnlyApiServer(host.to_owned()));
    }
    Ok(())
}

/// Returns whether the members of etcd on other hosts can do without the one on `host`.
///
/// # Errors
/// A member is down, unknown or no voter.
pub fn may_stop_member(view: &View, host: &str) -> Result<(), Obstacle> {
    let members = view.members.as_ref().ok_or(Obstacle::NoQuorum)?;
    if view.alarm {
        return Err(Obstacle::Alarm);
    }
    // A host runs one member, so a second one is dead and still counts for the quorum.
    if members.iter().filter(|member| member.host.as_deref() == Some(host)).count() > 1 {
        return Err(Obstacle::TwoMembers(host.to_owned()));
    }
    for member in members.iter().filter(|member| member.host.as_deref() != Some(host)) {
        let name = member.host.clone().unwrap_or_else(|| format!("{:x}", member.id));
        if !member.started {
            return Err(Obstacle::MemberNotStarted(name));
        }
        if member.learner {
            return Err(Obstacle::Learner(name));
        }
        if !member.healthy {
            return Err(Obstacle::MemberSilent(name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Host, Installed, Member, Report};

    #[test]
    fn a_dead_member_of_the_same_host_blocks_the_restart() {
        let member = |id, host: &str, healthy| {
            let host = Some(host.to_owned());
            Member { id, host, learner: false, started: true, healthy, leader: false }
        };
        let members = [
            member(1, "a", true),
            member(2, "b", true),
            member(3, "c", true),
            member(4, "a", false),
        ];
        let view = |count| View { members: Some(members[..count].to_vec()), ..View::default() };
        assert_eq!(may_stop_member(&view(3), "a"), Ok(()));
        assert!(may_stop_member(&view(4), "a").is_err());
    }

    #[test]
    fn a_host_without_an_api_server_needs_a_report_its_member_and_no_cordon() {
        let check = |reports: bool, healthy, cordoned| {
            let components = [(Component::ApiServer, Installed::default())].into();
            let report = reports.then_some(Report { components });
            let own = Host { ready: true, ..Host::default() };
            let other = Host { cordoned, report, ..Host::default() };
            let hosts = [("a".to_owned(), own), ("b".to_owned(), other)].into();
            let host = Some("b".to_owned());
            let member =
                Member { id: 2, host, learner: false, started: true, healthy, leader: false };
            let view = View { hosts, members: Some(vec![member]), ..View::default() };
            may_stop(&view, "a", Component::Scheduler, 0)
        };
        assert_eq!(check(true, true, false), Ok(()));
        assert_eq!(check(false, true, false).unwrap_err().to_string(), "b is not ready");
        assert_eq!(check(true, false, false).unwrap_err().to_string(), "member b does not respond");
        assert_eq!(check(true, true, true).unwrap_err().to_string(), "b is cordoned");
    }
}
