//! Sets the cluster version and ends downgrades, while this member leads (semantics 12). Both need
//! the versions of all members.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_membership::Downgrade;
use mainstay_proto::{etcdserverpb as pb, membershippb};
use mainstay_types::{ETCD_VERSION, MemberId, Term, Version};

use crate::peers::transport::{PeerAnswer, PeerCall};
use crate::shared::Shared;
use crate::threads::queue::{Receiver, RecvError};

/// Time between two checks of the members' versions (etcd, `monitorVersionInterval`).
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Time between two checks whether this member leads, while the cluster has no version.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// How long the leader of a new cluster waits for the versions of all members.
const INITIAL_VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Version of a cluster whose leader does not know the versions of all members (etcd,
/// `MinClusterVersion`).
const UNKNOWN_VERSION: Version = Version::major_minor(3, 0);

/// State of the thread.
pub(crate) struct VersionMonitor {
    pub(crate) shared: Arc<Shared>,
}

impl VersionMonitor {
    /// Runs until the channel closes.
    pub(crate) fn run(self, stop: &Receiver<()>) {
        let clock = Arc::clone(&self.shared.clock);
        // The current term, with the times of its first and last check.
        let mut last_check: Option<(Term, Duration, Duration)> = None;
        let mut checked = clock.now();
        loop {
            let version = self.shared.membership.load().version();
            let timeout = if version.is_none() { START_CHECK_INTERVAL } else { CHECK_INTERVAL / 8 };
            let Err(RecvError::Timeout) = stop.recv_timeout(timeout) else { return };
            if !self.leads_and_is_published() {
                last_check = None;
                continue;
            }
            let term = Term(self.shared.status.term.load(Ordering::Acquire));
            let now = clock.now();
            let (first, last) = match last_check {
                Some((known, first, last)) if known == term => (first, Some(last)),
                _ => (now, None),
            };
            let every = match version {
                None => CHECK_INTERVAL / 40,
                Some(UNKNOWN_VERSION) => CHECK_INTERVAL / 8,
                Some(_) => CHECK_INTERVAL,
            };
            if last.is_none_or(|last| now >= last + every) {
                last_check = Some((term, first, now));
                self.update_version(term, now >= first + INITIAL_VERSION_TIMEOUT);
            }
            let every = self.shared.options.downgrade_check_every;
            if every.is_some_and(|every| now >= checked + every) {
                checked = now;
                self.end_downgrade(term);
            }
        }
    }

    /// Returns whether this member leads and has published itself. As in etcd, a member is
    /// published before its cluster has a version.
    fn leads_and_is_published(&self) -> bool {
        let options = &self.shared.options;
        let membership = self.shared.membership.load();
        let me = membership.member(self.shared.identity.member);
        self.shared.leads()
            && me.is_some_and(|me| me.name == options.name && me.client_urls == options.client_urls)
    }

    fn update_version(&self, term: Term, timed_out: bool) {
        let membership = self.shared.membership.load_full();
        let servers = self.server_versions();
        let lowest = servers.as_ref().and_then(|servers| servers.iter().min().copied());
        let options = &self.shared.options;
        let rule = VersionRule {
            initial: options.initial_cluster_version,
            hold: options.hold_cluster_version,
            downgrade: membership.downgrade(),
        };
        let version = rule.next(membership.version(), lowest);
        let early = version == Some(UNKNOWN_VERSION) && !timed_out;
        // An applier that lags may not know a version or a member yet. The next check then decides.
        let is_current =
            || self.shared.catch_up().is_ok() && *self.shared.membership.load_full() == *membership;
        if let Some(version) = version.filter(|_| !early && is_current()) {
            self.propose_version(term, membership.version(), version);
        }
    }

    /// Ends a downgrade once all members run its target version (etcd, `CancelDowngradeIfNeeded`).
    fn end_downgrade(&self, term: Term) {
        let membership = self.shared.membership.load_full();
        let job = membership.downgrade();
        if !job.enabled || !is_done(job, self.server_versions().as_deref()) {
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

    fn propose_version(&self, term: Term, before: Option<Version>, version: Version) {
        match before {
            None => {
                tracing::info!("cluster-version" = %version, "setting up initial cluster version")
            }
            Some(before) => {
                tracing::info!(from = %before, to = %version, "updating cluster version");
            }
        }
        let request = membershippb::ClusterVersionSetRequest { ver: version.to_string() };
        self.shared.propose_as_leader(
            term,
            pb::InternalRaftRequest { cluster_version_set: Some(request), ..Default::default() },
        );
    }

    /// Returns the versions of all members, without the patch, or `None` when one does not answer.
    fn server_versions(&self) -> Option<Vec<Version>> {
        let shared = &self.shared;
        let membership = shared.membership.load_full();
        let ids: Vec<MemberId> = membership.members().map(|member| member.id).collect();
        // All members are asked at once, so that the slowest answer decides how long it takes.
        let asked: Vec<_> = ids
            .iter()
            .filter(|id| **id != shared.identity.member)
            .map(|id| (*id, shared.transport.call(*id, PeerCall::Version)))
            .collect();
        let mut versions = vec![ETCD_VERSION.without_patch()];
        let mut silent = false;
        for (id, answer) in asked {
            match answer.blocking_recv() {
                Ok(Ok(PeerAnswer::Version { server, .. })) => versions.push(server.without_patch()),
                other => {
                    tracing::debug!("remote-peer-id" = %id, ?other, "failed to get the version of a member");
                    silent = true;
                }
            }
        }
        (!silent).then_some(versions)
    }
}

/// Lowest version at which a cluster is held.
const HOLD_VERSION_MIN: Version = Version::major_minor(3, 5);

/// Inputs that decide about the cluster version.
struct VersionRule<'a> {
    /// `--initial-cluster-version`.
    initial: Version,
    /// `--hold-cluster-version`.
    hold: bool,
    downgrade: &'a Downgrade,
}

impl VersionRule<'_> {
    /// Returns the version to set, if it changes. `lowest` is the lowest version that a member
    /// runs, known only when all have answered.
    fn next(&self, current: Option<Version>, lowest: Option<Version>) -> Option<Version> {
        let Some(current) = current.map(Version::without_patch) else {
            return Some(lowest.map_or(UNKNOWN_VERSION, |lowest| lowest.min(self.initial)));
        };
        let lowest = lowest?;
        if current == UNKNOWN_VERSION {
            return Some(lowest.min(self.initial)).filter(|version| *version > current);
        }
        if let Some(target) = self.target() {
            let one_above = Version::major_minor(target.major, target.minor + 1);
            return (current == one_above && lowest == one_above).then_some(target);
        }
        if !self.hold {
            return (lowest > current).then_some(lowest);
        }
        // The directory was made from an older snapshot. No member that can be in one cluster with
        // this one runs less.
        (current < HOLD_VERSION_MIN && lowest >= HOLD_VERSION_MIN).then_some(HOLD_VERSION_MIN)
    }

    fn target(&self) -> Option<Version> {
        target(self.downgrade)
    }
}

/// Returns the target version of a downgrade.
fn target(job: &Downgrade) -> Option<Version> {
    let wanted = job.enabled.then(|| job.target.parse::<Version>().ok());
    wanted.flatten().map(Version::without_patch)
}

/// Returns whether every member runs the target version of the downgrade.
fn is_done(job: &Downgrade, servers: Option<&[Version]>) -> bool {
    match (target(job), servers) {
        (Some(target), Some(servers)) => servers.iter().all(|version| *version == target),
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

    fn next(current: Option<Version>, lowest: Option<Version>, hold: bool) -> Option<Version> {
        let none = Downgrade::default();
        VersionRule { initial: V37, hold, downgrade: &none }.next(current, lowest)
    }

    #[test]
    fn a_cluster_is_born_with_what_all_can_run() {
        assert_eq!(next(None, Some(V37), true), Some(V37));
        assert_eq!(next(None, Some(V35), true), Some(V35));
        assert_eq!(next(None, None, true), Some(UNKNOWN_VERSION), "until all have said");
        assert_eq!(next(Some(UNKNOWN_VERSION), None, true), None);
        assert_eq!(next(Some(UNKNOWN_VERSION), Some(V36), true), Some(V36));
        let none = Downgrade::default();
        let young = VersionRule { initial: V35, hold: true, downgrade: &none };
        assert_eq!(young.next(None, Some(V37)), Some(V35), "--initial-cluster-version");
    }

    #[test]
    fn versions_hold_unless_told_otherwise() {
        assert_eq!(next(Some(V35), Some(V37), true), None);
        assert_eq!(next(Some(V35), Some(V37), false), Some(V37));
        assert_eq!(next(Some(V37), Some(V36), false), None, "never down by itself");
        assert_eq!(next(Some(V34), Some(V37), true), Some(V35), "made of a snapshot of 3.4");
        assert_eq!(next(Some(V34), Some(V37), false), Some(V37));
        assert_eq!(next(Some(V34), Some(V34), true), None);
    }

    #[test]
    fn a_downgrade_goes_one_minor_down_and_ends_when_all_run_it() {
        let job = Downgrade { target: "3.6.0".into(), enabled: true };
        let rule = VersionRule { initial: V37, hold: true, downgrade: &job };
        assert_eq!(rule.next(Some(V37), Some(V37)), Some(V36));
        assert_eq!(rule.next(Some(V37), Some(V36)), None, "a member is below already");
        assert_eq!(rule.next(Some(V36), Some(V37)), None, "done before");
        assert_eq!(rule.next(Some(V37), None), None, "not all have said");
        assert!(!is_done(&job, Some(&[V36, V37])));
        assert!(is_done(&job, Some(&[V36, V36])));
        assert!(!is_done(&job, None));
        let far = Downgrade { target: "3.4.0".into(), enabled: true };
        let rule = VersionRule { initial: V37, hold: true, downgrade: &far };
        assert_eq!(rule.next(Some(V37), Some(V37)), None);
        assert_eq!(rule.target(), Some(V34));
    }
}
