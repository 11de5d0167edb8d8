//! The next cluster version, after a downgrade request (semantics 12.3) or our own `upgrade
//! finalize`.
//!
//! A member's version is its response at `/version`. Cluster versions have no patch number.

use mainstay_types::{MemberId, Version};

use crate::Membership;

/// The reason for refusing to start or cancel a downgrade. The messages are etcd's.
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
/// [`DowngradeError::WrongFormat`].
pub fn downgrade_target(text: &str) -> Result<Version, DowngradeError> {
    // etcd's semver allows a suffix only after three numbers.
    let end = text.find(['-', '+']).unwrap_or(text.len());
    let parts: Option<Vec<u64>> = text[..end].split('.').map(number).collect();
    match parts.as_deref() {
        Some([major, minor]) if end == text.len() => Ok(Version::major_minor(*major, *minor)),
        Some([major, minor, _]) => Ok(Version::major_minor(*major, *minor)),
        _ => Err(DowngradeError::WrongFormat),
    }
}

/// Parses a number without a sign.
fn number(text: &str) -> Option<u64> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let number = if digits { text.parse().ok()? } else { return None };
    // etcd parses the text as a signed number.
    i64::try_from(number).is_ok().then_some(number)
}

/// Checks that a downgrade to `target` may start.
///
/// # Errors
/// The reason for a refusal. An invalid target takes precedence over a downgrade in progress, as in
/// etcd.
pub fn may_downgrade(cluster: &Membership, target: Version) -> Result<(), DowngradeError> {
    let version = cluster.version().ok_or(DowngradeError::NoClusterVersion)?;
    if previous_minor(version) != Some(target.without_patch()) {
        return Err(DowngradeError::InvalidTarget);
    }
    if cluster.downgrade().enabled { Err(DowngradeError::InProgress) } else { Ok(()) }
}

/// Checks that there is a downgrade to cancel.
///
/// # Errors
/// [`DowngradeError::NotInProgress`].
pub fn may_cancel_downgrade(cluster: &Membership) -> Result<(), DowngradeError> {
    if cluster.downgrade().enabled { Ok(()) } else { Err(DowngradeError::NotInProgress) }
}

/// Returns the lowest version of the members, or `None` when one of them is unknown.
fn lowest(versions: impl IntoIterator<Item = Option<Version>>) -> Option<Version> {
    let versions: Option<Vec<Version>> = versions.into_iter().collect();
    versions?.into_iter().min()
}

/// Returns the next lower minor version.
fn previous_minor(version: Version) -> Option<Version> {
    version.minor.checked_sub(1).map(|minor| Version::major_minor(version.major, minor))
}

/// A member with its server version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberVersion {
    /// The member ID.
    pub id: MemberId,
    /// The name, or an empty string until the member has started.
    pub name: String,
    /// The server version, or `None` when the member does not answer.
    pub server: Option<Version>,
}

/// A reason why the cluster version does not rise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpgradeBlocker {
    /// A downgrade is in progress.
    #[error("a downgrade to {0} is in progress")]
    Downgrade(String),
    /// A member does not answer, so its version is unknown.
    #[error("member {} does not answer", shown(.0, .1))]
    Unreachable(MemberId, String),
    /// A member runs an older version than the others.
    #[error("member {} runs {}", shown(.0, .1), .2)]
    Older(MemberId, String, Version),
    /// Only the command `etcdctl upgrade finalize` is missing.
    #[error("the cluster version is held until `etcdctl upgrade finalize`")]
    NotFinalized,
}

fn shown(id: &MemberId, name: &str) -> String {
    if name.is_empty() { id.to_string() } else { format!("{name} ({id})") }
}

/// Returns all reasons why the cluster version is below the newest version among the members. The
/// list is empty when the cluster has the newest version.
pub fn upgrade_blockers(cluster: &Membership, members: &[MemberVersion]) -> Vec<UpgradeBlocker> {
    let mut holds = Vec::new();
    if cluster.downgrade().enabled {
        holds.push(UpgradeBlocker::Downgrade(cluster.downgrade().target.clone()));
    }
    let silent = members.iter().filter(|member| member.server.is_none());
    holds.extend(silent.map(|member| UpgradeBlocker::Unreachable(member.id, member.name.clone())));
    let newest = members.iter().filter_map(|member| member.server).max();
    for member in members {
        let Some((version, newest)) = member.server.zip(newest) else { continue };
        if version.without_patch() < newest.without_patch() {
            holds.push(UpgradeBlocker::Older(member.id, member.name.clone(), version));
        }
    }
    let reachable = lowest(members.iter().map(|member| member.server));
    let lags = |lowest: Version| cluster.version().is_none_or(|v| v < lowest.without_patch());
    if holds.iter().all(|hold| matches!(hold, UpgradeBlocker::Older(..)))
        && reachable.is_some_and(lags)
    {
        holds.push(UpgradeBlocker::NotFinalized);
    }
    holds
}

/// Returns the cluster version after `upgrade finalize`: the lowest version of the members, without
/// the patch number. The result may equal the present cluster version.
///
/// # Errors
/// The first reason against the change: a downgrade, or a member that does not answer.
pub fn finalized_version(
    cluster: &Membership,
    members: &[MemberVersion],
) -> Result<Version, UpgradeBlocker> {
    if cluster.downgrade().enabled {
        return Err(UpgradeBlocker::Downgrade(cluster.downgrade().target.clone()));
    }
    let silent = members.iter().find(|member| member.server.is_none());
    if let Some(member) = silent {
        return Err(UpgradeBlocker::Unreachable(member.id, member.name.clone()));
    }
    let lowest = lowest(members.iter().map(|member| member.server));
    let lowest = lowest.ok_or(UpgradeBlocker::NotFinalized)?.without_patch();
    // Members do not run versions below the cluster version. If a member still reports one, the
    // cluster version stays the same.
    Ok(cluster.version().map_or(lowest, |version| version.max(lowest)))
}

#[cfg(test)]
mod tests;
