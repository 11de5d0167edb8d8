//! Rules for changing the cluster version, through a downgrade request (semantics 12.3) or
//! Mainstay's `upgrade finalize`.
//!
//! A member's version is the one it reports at `/version`. Cluster versions have no patch number.

use mainstay_types::{MemberId, Version};

use crate::Membership;

/// Why a downgrade cannot be started or canceled. The messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DowngradeError {
    /// The target is not a version.
    #[error("etcdserver: wrong downgrade target version format")]
    WrongFormat,
    /// The first leader has not set the cluster version yet.
    #[error("etcdserver: cluster version not found during downgrade")]
    NoClusterVersion,
    /// The target is not the next lower minor version.
    #[error("etcdserver: invalid downgrade target version")]
    InvalidTarget,
    /// Another downgrade is already in progress.
    #[error("etcdserver: cluster has a downgrade job in progress")]
    InProgress,
    /// There is no downgrade to cancel.
    #[error("etcdserver: no inflight downgrade job")]
    NotInProgress,
}

/// Parses the target of a downgrade: `X.Y`, or `X.Y.Z`. The patch number is ignored.
///
/// # Errors
/// Returns `WrongFormat` if `text` has neither form.
pub fn parse_downgrade_target(text: &str) -> Result<Version, DowngradeError> {
    // etcd's semver allows a suffix only after three numbers.
    let suffix_start = text.find(['-', '+']).unwrap_or(text.len());
    let parts: Option<Vec<u64>> =
        text[..suffix_start].split('.').map(parse_version_component).collect();
    match parts.as_deref() {
        Some([major, minor]) if suffix_start == text.len() => {
            Ok(Version::major_minor(*major, *minor))
        }
        Some([major, minor, _]) => Ok(Version::major_minor(*major, *minor)),
        _ => Err(DowngradeError::WrongFormat),
    }
}

/// Parses one component of a version, which must consist of digits only.
fn parse_version_component(text: &str) -> Option<u64> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let number: u64 = text.parse().ok()?;
    // etcd parses components as `int64`, so it rejects larger values.
    i64::try_from(number).is_ok().then_some(number)
}

/// Checks that a downgrade to `target` may start.
///
/// # Errors
/// Fails if the cluster version is unset, if `target` is not the previous minor version, or if a
/// downgrade is already in progress. As in etcd, the conditions are checked in this order.
pub fn check_can_downgrade(cluster: &Membership, target: Version) -> Result<(), DowngradeError> {
    let version = cluster.version().ok_or(DowngradeError::NoClusterVersion)?;
    if previous_minor_version(version) != Some(target.without_patch()) {
        return Err(DowngradeError::InvalidTarget);
    }
    if cluster.downgrade().enabled { Err(DowngradeError::InProgress) } else { Ok(()) }
}

/// Checks that there is a downgrade to cancel.
///
/// # Errors
/// Returns `NotInProgress` if no downgrade is in progress.
pub fn check_can_cancel_downgrade(cluster: &Membership) -> Result<(), DowngradeError> {
    if cluster.downgrade().enabled { Ok(()) } else { Err(DowngradeError::NotInProgress) }
}

/// Returns the lowest server version among the members, or `None` if any is unknown.
fn min_server_version(members: &[MemberVersion]) -> Option<Version> {
    let versions: Option<Vec<Version>> =
        members.iter().map(|member| member.server_version).collect();
    versions?.into_iter().min()
}

fn previous_minor_version(version: Version) -> Option<Version> {
    version.minor.checked_sub(1).map(|minor| Version::major_minor(version.major, minor))
}

/// A member with its server version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberVersion {
    /// The member ID.
    pub id: MemberId,
    /// The name, or an empty string until the member has started.
    pub name: String,
    /// The server version, or `None` if the member does not respond.
    pub server_version: Option<Version>,
}

/// A reason why the cluster version has not been raised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpgradeBlocker {
    /// A downgrade is in progress.
    #[error("a downgrade to {0} is in progress")]
    Downgrade(String),
    /// A member does not respond, so its version is unknown.
    #[error("member {} does not answer", format_member(.0, .1))]
    Unreachable(MemberId, String),
    /// A member runs an older version than the others.
    #[error("member {} runs {}", format_member(.0, .1), .2)]
    OutdatedMember(MemberId, String, Version),
    /// The version could be raised, but `etcdctl upgrade finalize` has not been run.
    #[error("the cluster version is held until `etcdctl upgrade finalize`")]
    NotFinalized,
}

fn format_member(id: &MemberId, name: &str) -> String {
    if name.is_empty() { id.to_string() } else { format!("{name} ({id})") }
}

/// Returns all reasons why the cluster version is below the newest version among the members. The
/// list is empty when the cluster has the newest version.
pub fn upgrade_blockers(cluster: &Membership, members: &[MemberVersion]) -> Vec<UpgradeBlocker> {
    let mut blockers = Vec::new();
    if cluster.downgrade().enabled {
        blockers.push(UpgradeBlocker::Downgrade(cluster.downgrade().target.clone()));
    }

    for member in members.iter().filter(|member| member.server_version.is_none()) {
        blockers.push(UpgradeBlocker::Unreachable(member.id, member.name.clone()));
    }

    let newest_version = members.iter().filter_map(|member| member.server_version).max();
    for member in members {
        let Some((version, newest_version)) = member.server_version.zip(newest_version) else {
            continue;
        };
        if version.without_patch() < newest_version.without_patch() {
            blockers.push(UpgradeBlocker::OutdatedMember(member.id, member.name.clone(), version));
        }
    }

    // An outdated member does not block finalizing: the cluster can still rise to that member's
    // version.
    let can_finalize =
        blockers.iter().all(|blocker| matches!(blocker, UpgradeBlocker::OutdatedMember(..)));
    let would_raise_version = min_server_version(members).is_some_and(|min_version| {
        cluster.version().is_none_or(|version| version < min_version.without_patch())
    });
    if can_finalize && would_raise_version {
        blockers.push(UpgradeBlocker::NotFinalized);
    }
    blockers
}

/// Returns the cluster version after `upgrade finalize`: the lowest version of the members, without
/// the patch number. The result may equal the current cluster version.
///
/// # Errors
/// Fails if a downgrade is in progress or a member does not respond.
pub fn finalized_version(
    cluster: &Membership,
    members: &[MemberVersion],
) -> Result<Version, UpgradeBlocker> {
    if cluster.downgrade().enabled {
        return Err(UpgradeBlocker::Downgrade(cluster.downgrade().target.clone()));
    }
    if let Some(member) = members.iter().find(|member| member.server_version.is_none()) {
        return Err(UpgradeBlocker::Unreachable(member.id, member.name.clone()));
    }

    let min_version =
        min_server_version(members).ok_or(UpgradeBlocker::NotFinalized)?.without_patch();
    // No member should run a version below the cluster version. If one reports such a version
    // anyway, never lower the cluster version.
    Ok(cluster.version().map_or(min_version, |version| version.max(min_version)))
}

#[cfg(test)]
mod tests;
