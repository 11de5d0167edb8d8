//! Sets the cluster version and completes downgrades while this member is the leader
//! (semantics 12). Both tasks need the server versions of all members.

use std::sync::Arc;
use std::time::Duration;

use mainstay_membership::ClusterDowngrade;
use mainstay_proto::{etcdserverpb as pb, membershippb};
use mainstay_sync::queue::{Receiver, RecvError};
use mainstay_types::{ETCD_VERSION, MemberId, Term, Version};

use crate::peers::transport::{PeerCall, PeerCallResponse};
use crate::shared::Shared;

/// Interval between checks of the members' versions (etcd, `monitorVersionInterval`).
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Interval at which a member checks for leadership while the cluster has no version yet.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long the leader of a new cluster waits for the versions of all members.
const INITIAL_VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Version of a cluster whose leader does not know the versions of all members (etcd,
/// `MinClusterVersion`).
const UNKNOWN_VERSION: Version = Version::major_minor(3, 0);

/// When the versions were first and last checked during one term of leadership.
#[derive(Clone, Copy)]
struct VersionCheckTimes {
    term: Term,
    first_check_at: Duration,
    last_check_at: Duration,
}

/// Keeps the cluster version up to date, on a dedicated thread.
pub(crate) struct VersionMonitor {
    pub(crate) shared: Arc<Shared>,
}

impl VersionMonitor {
    /// Checks the versions periodically until `stop` is closed.
    pub(crate) fn run(self, stop: &Receiver<()>) {
        let clock = Arc::clone(&self.shared.clock);
        let mut check_times: Option<VersionCheckTimes> = None;
        let mut last_downgrade_check = clock.now();

        loop {
            let version = self.shared.published.membership().version();
            let timeout =
                if version.is_none() { STARTUP_POLL_INTERVAL } else { CHECK_INTERVAL / 8 };
            let Err(RecvError::Timeout) = stop.recv_timeout(timeout) else { return };
            if !self.is_leader_with_published_attributes() {
                check_times = None;
                continue;
            }

            let term = self.shared.status.term();
            let now = clock.now();
            let current_term_checks = check_times.filter(|times| times.term == term);
            let first_check_at = current_term_checks.map_or(now, |times| times.first_check_at);
            let version_interval = match version {
                None => CHECK_INTERVAL / 40,
                Some(UNKNOWN_VERSION) => CHECK_INTERVAL / 8,
                Some(_) => CHECK_INTERVAL,
            };
            if current_term_checks.is_none_or(|times| now >= times.last_check_at + version_interval)
            {
                check_times = Some(VersionCheckTimes { term, first_check_at, last_check_at: now });
                self.update_version(term, now >= first_check_at + INITIAL_VERSION_TIMEOUT);
            }

            let downgrade_interval = self.shared.options.downgrade_check_every;
            if downgrade_interval.is_some_and(|interval| now >= last_downgrade_check + interval) {
                last_downgrade_check = now;
                self.finish_downgrade_if_complete(term);
            }
        }
    }

    /// Returns whether this member is the leader and has published its attributes. As in etcd,
    /// the attributes are published before the cluster version is set.
    fn is_leader_with_published_attributes(&self) -> bool {
        let options = &self.shared.options;
        let membership = self.shared.published.membership();
        let local_member = membership.member(self.shared.identity.member);
        self.shared.is_leader()
            && local_member.is_some_and(|local_member| {
                local_member.name == options.name && local_member.client_urls == options.client_urls
            })
    }

    /// Proposes a new cluster version if one is needed. Falls back to [`UNKNOWN_VERSION`] only
    /// once the wait for the members' versions has timed out.
    fn update_version(&self, term: Term, has_timed_out: bool) {
        let membership = self.shared.published.owned_membership();
        let server_versions = self.fetch_server_versions();
        let lowest_version = server_versions
            .as_ref()
            .and_then(|server_versions| server_versions.iter().min().copied());
        let options = &self.shared.options;
        let policy = ClusterVersionPolicy {
            initial_version: options.initial_cluster_version,
            is_pinned: options.hold_cluster_version,
            downgrade: membership.downgrade(),
        };
        let Some(version) = policy.next_version(membership.version(), lowest_version) else {
            return;
        };
        if version == UNKNOWN_VERSION && !has_timed_out {
            return;
        }

        // If the applier lags, the decision may rest on an outdated version or member list.
        // Catch up, and leave the decision to the next check if the membership has changed.
        if self.shared.catch_up().is_err() {
            return;
        }
        if *self.shared.published.owned_membership() == *membership {
            self.propose_version(term, membership.version(), version);
        }
    }

    /// Ends a downgrade once all members run its target version (etcd, `CancelDowngradeIfNeeded`).
    fn finish_downgrade_if_complete(&self, term: Term) {
        let membership = self.shared.published.owned_membership();
        let downgrade = membership.downgrade();
        if !downgrade.enabled
            || !is_downgrade_complete(downgrade, self.fetch_server_versions().as_deref())
        {
            return;
        }

        tracing::info!("the cluster has been downgraded");
        let request =
            membershippb::DowngradeInfoSetRequest { enabled: false, ..Default::default() };
        self.shared.propose_as_leader(
            term,
            pb::InternalRaftRequest { downgrade_info_set: Some(request), ..Default::default() },
        );
    }

    fn propose_version(&self, term: Term, previous: Option<Version>, version: Version) {
        let format_version = |version: Version| format!("{}.{}", version.major, version.minor);
        let to = format_version(version);
        match previous {
            None => {
                tracing::info!(
                    "cluster-version" = to,
                    "setting up initial cluster version using v3 API"
                );
            }
            Some(previous) => {
                let from = format_version(previous);
                tracing::info!(from, to, "updating cluster version using v3 API");
            }
        }

        let request = membershippb::ClusterVersionSetRequest { ver: version.to_string() };
        self.shared.propose_as_leader(
            term,
            pb::InternalRaftRequest { cluster_version_set: Some(request), ..Default::default() },
        );
    }

    /// Returns the major and minor version of every member, or `None` if any fails to respond.
    fn fetch_server_versions(&self) -> Option<Vec<Version>> {
        let shared = &self.shared;
        let membership = shared.published.owned_membership();
        let ids: Vec<MemberId> = membership.members().map(|member| member.id).collect();

        // Query all peers concurrently, so that only the slowest one determines the wait.
        let pending_calls: Vec<_> = ids
            .iter()
            .filter(|id| **id != shared.identity.member)
            .map(|id| (*id, shared.transport.call(*id, PeerCall::Version)))
            .collect();

        let mut versions = vec![ETCD_VERSION.without_patch()];
        let mut is_incomplete = false;
        for (id, response) in pending_calls {
            match response.blocking_recv() {
                Ok(Ok(PeerCallResponse::Version { server, .. })) => {
                    versions.push(server.without_patch())
                }
                other => {
                    tracing::debug!(
                        "remote-peer-id" = %id,
                        ?other,
                        "failed to get the version of a member"
                    );
                    is_incomplete = true;
                }
            }
        }
        (!is_incomplete).then_some(versions)
    }
}

/// Cluster versions below this are raised to it even with `--hold-cluster-version`.
const PINNED_VERSION_MIN: Version = Version::major_minor(3, 5);

/// The settings that determine the cluster version.
struct ClusterVersionPolicy<'a> {
    /// `--initial-cluster-version`.
    initial_version: Version,
    /// Whether automatic upgrades of the cluster version are off (`--hold-cluster-version`).
    is_pinned: bool,
    downgrade: &'a ClusterDowngrade,
}

impl ClusterVersionPolicy<'_> {
    /// Returns the new cluster version, or `None` to leave it unchanged. `lowest_version` is the
    /// lowest server version among the members, and is known only if all of them responded.
    fn next_version(
        &self,
        current_version: Option<Version>,
        lowest_version: Option<Version>,
    ) -> Option<Version> {
        let Some(current_version) = current_version.map(Version::without_patch) else {
            return Some(lowest_version.map_or(UNKNOWN_VERSION, |lowest_version| {
                lowest_version.min(self.initial_version)
            }));
        };

        let lowest_version = lowest_version?;
        if current_version == UNKNOWN_VERSION {
            return Some(lowest_version.min(self.initial_version))
                .filter(|version| *version > current_version);
        }

        if let Some(target) = self.target() {
            let source_version = Version::major_minor(target.major, target.minor.saturating_add(1));
            return (current_version == source_version && lowest_version == source_version)
                .then_some(target);
        }

        if !self.is_pinned {
            return (lowest_version > current_version).then_some(lowest_version);
        }

        // A version below the minimum comes from restoring an old snapshot. Raising it is safe,
        // because no member that can share a cluster with Mainstay runs an older version.
        (current_version < PINNED_VERSION_MIN && lowest_version >= PINNED_VERSION_MIN)
            .then_some(PINNED_VERSION_MIN)
    }

    fn target(&self) -> Option<Version> {
        downgrade_target(self.downgrade)
    }
}

/// Returns the target version if a downgrade is in progress.
fn downgrade_target(downgrade: &ClusterDowngrade) -> Option<Version> {
    if !downgrade.enabled {
        return None;
    }
    downgrade.target.parse().ok().map(Version::without_patch)
}

/// Returns whether every member runs the target version of the downgrade.
fn is_downgrade_complete(
    downgrade: &ClusterDowngrade,
    server_versions: Option<&[Version]>,
) -> bool {
    match (downgrade_target(downgrade), server_versions) {
        (Some(target), Some(server_versions)) => {
            server_versions.iter().all(|version| *version == target)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V34: Version = Version::major_minor(3, 4);
    const V35: Version = Version::major_minor(3, 5);
    const V36: Version = Version::major_minor(3, 6);
    const V37: Version = Version::major_minor(3, 7);

    fn next_version(
        current: Option<Version>,
        lowest_version: Option<Version>,
        is_pinned: bool,
    ) -> Option<Version> {
        let no_downgrade = ClusterDowngrade::default();
        ClusterVersionPolicy { initial_version: V37, is_pinned, downgrade: &no_downgrade }
            .next_version(current, lowest_version)
    }

    #[test]
    fn new_cluster_starts_at_lowest_member_version() {
        assert_eq!(next_version(None, Some(V37), true), Some(V37));
        assert_eq!(next_version(None, Some(V35), true), Some(V35));
        assert_eq!(
            next_version(None, None, true),
            Some(UNKNOWN_VERSION),
            "some versions are unknown"
        );
        assert_eq!(next_version(Some(UNKNOWN_VERSION), None, true), None);
        assert_eq!(next_version(Some(UNKNOWN_VERSION), Some(V36), true), Some(V36));

        let no_downgrade = ClusterDowngrade::default();
        let policy = ClusterVersionPolicy {
            initial_version: V35,
            is_pinned: true,
            downgrade: &no_downgrade,
        };
        assert_eq!(policy.next_version(None, Some(V37)), Some(V35), "--initial-cluster-version");
    }

    #[test]
    fn pinned_cluster_version_does_not_rise_above_3_5() {
        assert_eq!(next_version(Some(V35), Some(V37), true), None);
        assert_eq!(next_version(Some(V35), Some(V37), false), Some(V37));
        assert_eq!(next_version(Some(V37), Some(V36), false), None, "no automatic downgrade");
        assert_eq!(
            next_version(Some(V34), Some(V37), true),
            Some(V35),
            "restored from a 3.4 snapshot"
        );
        assert_eq!(next_version(Some(V34), Some(V37), false), Some(V37));
        assert_eq!(next_version(Some(V34), Some(V34), true), None);
    }

    #[test]
    fn downgrade_lowers_one_minor_version_and_completes_when_all_members_run_it() {
        let downgrade = ClusterDowngrade { target: "3.6.0".into(), enabled: true };
        let policy =
            ClusterVersionPolicy { initial_version: V37, is_pinned: true, downgrade: &downgrade };
        assert_eq!(policy.next_version(Some(V37), Some(V37)), Some(V36));
        assert_eq!(
            policy.next_version(Some(V37), Some(V36)),
            None,
            "a member already runs the target"
        );
        assert_eq!(policy.next_version(Some(V36), Some(V37)), None, "already lowered");
        assert_eq!(policy.next_version(Some(V37), None), None, "some versions are unknown");

        assert!(!is_downgrade_complete(&downgrade, Some(&[V36, V37])));
        assert!(is_downgrade_complete(&downgrade, Some(&[V36, V36])));
        assert!(!is_downgrade_complete(&downgrade, None));

        let multi_version_downgrade = ClusterDowngrade { target: "3.4.0".into(), enabled: true };
        let policy = ClusterVersionPolicy {
            initial_version: V37,
            is_pinned: true,
            downgrade: &multi_version_downgrade,
        };
        assert_eq!(policy.next_version(Some(V37), Some(V37)), None);
        assert_eq!(policy.target(), Some(V34));
    }
}
