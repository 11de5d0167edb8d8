//! Safety checks that run before a control plane process is stopped.

use crate::{Component, Obstacle, View};

/// Checks whether `host` may stop `component` now. `settle_secs` is the minimum time between
/// restarts.
///
/// In kubeadm's layout an API server uses only the etcd member on its own host, so a host fails as
/// a unit and the check is the same for every component. All other members must respond, which
/// guarantees a quorum with three or more members. With one or two members, the administrator who
/// requested the new revision has accepted the interruption.
///
/// # Errors
/// Returns the obstacle to wait for if a host or member is down, unknown, cordoned or restarting,
/// or if the cluster would lose its only API server.
pub fn may_stop(
    cluster: &View,
    host: &str,
    component: Component,
    settle_secs: u64,
) -> Result<(), Obstacle> {
    if let Some(reason) = &cluster.refusal {
        return Err(Obstacle::UnsupportedCluster(reason.clone()));
    }
    match &cluster.restart.holder {
        Some(holder) if holder.host != host => {
            return Err(Obstacle::OtherRestart(holder.host.clone(), holder.component));
        }
        None if cluster.now < cluster.restart.ended.saturating_add(settle_secs) => {
            return Err(Obstacle::Settling(settle_secs));
        }
        _ => {}
    }

    let local_host = cluster.hosts.get(host).ok_or_else(|| Obstacle::NoNode(host.to_owned()))?;
    // A kubelet that restarted without an API server can leave the old container running.
    if !local_host.ready && !local_host.lacks(Component::ApiServer) {
        return Err(Obstacle::KubeletNotReady(host.to_owned()));
    }
    if local_host.cordoned {
        return Err(Obstacle::Cordoned(host.to_owned()));
    }

    for (name, other_host) in cluster.hosts.iter().filter(|(name, _)| *name != host) {
        if other_host.cordoned {
            return Err(Obstacle::Cordoned(name.clone()));
        }
        // The administrator removed this host's API server, so its kubelet cannot report ready.
        if other_host.lacks(Component::ApiServer) {
            continue;
        }
        if !other_host.ready {
            return Err(Obstacle::HostNotReady(name.clone()));
        }
        if !other_host.api_ready {
            return Err(Obstacle::ApiServerNotReady(name.clone()));
        }
    }

    may_stop_member(cluster, host)?;
    if matches!(component, Component::Etcd | Component::ApiServer)
        && cluster.has_only_api_server(host)
    {
        return Err(Obstacle::OnlyApiServer(host.to_owned()));
    }
    Ok(())
}

/// Checks whether the etcd members on the other hosts can continue without the one on `host`.
///
/// # Errors
/// Fails if there is no quorum, an alarm is active, `host` has two members, or another member is
/// unstarted, unresponsive or a learner.
pub fn may_stop_member(cluster: &View, host: &str) -> Result<(), Obstacle> {
    let members = cluster.members.as_ref().ok_or(Obstacle::NoQuorum)?;
    if cluster.alarm {
        return Err(Obstacle::Alarm);
    }
    // A host runs only one member, so a second one is dead but still counts towards the quorum.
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
    fn may_stop_member_rejects_host_with_second_dead_member() {
        let make_member = |id, host: &str, healthy| {
            let host = Some(host.to_owned());
            Member { id, host, learner: false, started: true, healthy, leader: false }
        };
        let members = [
            make_member(1, "a", true),
            make_member(2, "b", true),
            make_member(3, "c", true),
            make_member(4, "a", false),
        ];
        let cluster_with_members =
            |count| View { members: Some(members[..count].to_vec()), ..View::default() };

        assert_eq!(may_stop_member(&cluster_with_members(3), "a"), Ok(()));
        assert!(may_stop_member(&cluster_with_members(4), "a").is_err());
    }

    #[test]
    fn may_stop_ignores_missing_api_server_only_if_reported_by_healthy_uncordoned_host() {
        let try_stop = |has_report: bool, is_healthy, is_cordoned| {
            let components = [(Component::ApiServer, Installed::default())].into();
            let report = has_report.then_some(Report { components });
            let local_host = Host { ready: true, ..Host::default() };
            let other_host = Host { cordoned: is_cordoned, report, ..Host::default() };
            let hosts = [("a".to_owned(), local_host), ("b".to_owned(), other_host)].into();
            let host = Some("b".to_owned());
            let member = Member {
                id: 2,
                host,
                learner: false,
                started: true,
                healthy: is_healthy,
                leader: false,
            };
            let cluster = View { hosts, members: Some(vec![member]), ..View::default() };
            may_stop(&cluster, "a", Component::Scheduler, 0)
        };

        assert_eq!(try_stop(true, true, false), Ok(()));
        assert_eq!(try_stop(false, true, false).unwrap_err().to_string(), "b is not ready");
        assert_eq!(
            try_stop(true, false, false).unwrap_err().to_string(),
            "member b does not respond"
        );
        assert_eq!(try_stop(true, true, true).unwrap_err().to_string(), "b is cordoned");
    }
}
