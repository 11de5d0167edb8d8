//! The version fence rejects peers whose etcd version applies some entries differently while
//! authentication is enabled, and warns about less serious differences.
//!
//! Older versions differ from 3.7.1 as follows:
//!
//! - Before 3.5.30, 3.6.11 and 3.7.0 a member skips some permission checks inside transactions.
//!   With authentication enabled, its state would diverge from Mainstay's. The two members
//!   therefore exchange no messages, and the side with a quorum continues. If a Mainstay member
//!   cannot serve because of such a peer, it logs the reason and stops. The fence requires the
//!   slightly later releases in [`MIN_COMPATIBLE_VERSIONS`], which also lack the next difference.
//! - Before 3.5.33, 3.6.14 and 3.7.1 a member applies puts in nested transactions while a NOSPACE
//!   alarm is raised (etcd pull request 22139).
//! - Before 3.5.36 a member of 3.5 stops checking permissions when an alarm is raised, until the
//!   alarm is disarmed or the member restarts (etcd pull request 22386).
//!
//! The last two differences require both an alarm and an uncommon request. Rejecting such peers
//! could break the quorum just when the cluster is short of space, and a member without a quorum
//! never learns that the alarm was disarmed. They therefore cause only one warning per peer.

use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};
use mainstay_types::{MIN_COMPATIBLE_VERSIONS, MemberId, ServerVersion, Version};

use crate::peers::compatibility::IncompatiblePeer;
use crate::shared::Shared;

/// The first 3.5 release that checks permissions while an alarm is raised.
const ALARM_AUTH_FIX_VERSION: Version = Version { major: 3, minor: 5, patch: 36 };

/// Returns whether a member of this version applies every entry like 3.7.1 as long as no alarm is
/// raised, even with authentication enabled.
fn applies_entries_like_3_7_1(server: ServerVersion) -> bool {
    let version = server.version;
    let min_version =
        MIN_COMPATIBLE_VERSIONS.iter().find(|min_version| min_version.minor == version.minor);
    match min_version {
        // Reject all prereleases, because even 3.8.0-alpha.0 predates the fixes.
        _ if server.is_prerelease => false,
        Some(min_version) if version.major == 3 => version >= *min_version,
        _ => version > MIN_COMPATIBLE_VERSIONS[2],
    }
}

/// Describes how a peer of this version may diverge while `alarms` are raised, and how to
/// prevent it. Returns `None` if there is no risk.
fn describe_divergence_risk(
    alarms: &[AlarmMember],
    is_auth_enabled: bool,
    server: ServerVersion,
) -> Option<String> {
    let version = server.version;
    let skips_auth_during_alarm = version.without_patch() == ALARM_AUTH_FIX_VERSION.without_patch()
        && version < ALARM_AUTH_FIX_VERSION;
    let [min_3_5, min_3_6, min_3_7] = MIN_COMPATIBLE_VERSIONS;

    if is_auth_enabled && skips_auth_during_alarm && !alarms.is_empty() {
        return Some(format!(
            "the peer does not check permissions while an alarm is raised, and then applies \
             requests that other members reject: upgrade it to {ALARM_AUTH_FIX_VERSION}, or disarm \
             the alarm"
        ));
    }

    let has_nospace_alarm = alarms.iter().any(|alarm| alarm.alarm == AlarmType::Nospace as i32);
    if has_nospace_alarm && !applies_entries_like_3_7_1(server) {
        return Some(format!(
            "the peer applies puts in nested transactions while a NOSPACE alarm is raised, which \
             other members reject: send none until it runs at least {min_3_5}, {min_3_6} or \
             {min_3_7}, or the alarm is disarmed"
        ));
    }
    None
}

/// Returns the reason to reject a peer of this version, or `None` if it is compatible. The
/// reason stays in [`Shared::peer_compatibility`] for as long as it applies. A less serious risk
/// is only logged, once.
pub(crate) fn check_peer_version(
    shared: &Shared,
    member: MemberId,
    version: ServerVersion,
) -> Option<String> {
    let is_auth_enabled = shared.published.is_auth_enabled_without_waiting();
    let is_outdated = !shared.options.old_members_with_auth && !applies_entries_like_3_7_1(version);
    let rejection = (is_auth_enabled && is_outdated).then(|| IncompatiblePeer {
        name: member_name(shared, member),
        member,
        version,
        minimum: MIN_COMPATIBLE_VERSIONS,
    });

    if is_outdated {
        let is_known_member = shared.published.membership().member(member).is_some()
            || shared.initial_members.iter().any(|initial| initial.id == member);
        shared.peer_compatibility.record_outdated(member, is_known_member, rejection.as_ref());
    } else {
        shared.peer_compatibility.record_up_to_date(member);
    }

    if rejection.is_none() {
        let alarms = shared.published.alarms().list(AlarmType::None as i32);
        if let Some(risk) = describe_divergence_risk(&alarms, is_auth_enabled, version) {
            warn_about_peer_once(shared, member, version, &risk);
        }
    }
    rejection.map(|rejection| rejection.to_string())
}

fn member_name(shared: &Shared, member: MemberId) -> String {
    let membership = shared.published.membership();
    membership.member(member).map(|member| member.name.clone()).unwrap_or_default()
}

/// Logs the risk of a peer's version, once per peer.
fn warn_about_peer_once(shared: &Shared, member: MemberId, version: ServerVersion, risk: &str) {
    let is_member = shared.published.membership().member(member).is_some();
    if is_member && shared.peer_compatibility.record_warning(member) {
        tracing::warn!(
            "remote-peer-id" = %member,
            "remote-peer-name" = member_name(shared, member),
            "remote-peer-server-version" = %version,
            "the data of this member and of a peer may diverge: {risk}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_version(text: &str) -> ServerVersion {
        text.parse().expect("version is valid")
    }

    #[test]
    fn only_patched_stable_releases_apply_entries_like_3_7_1() {
        for compatible_version in ["3.5.33", "3.5.40", "3.6.14", "3.7.1", "3.7.2", "3.8.0", "4.0.0"]
        {
            assert!(
                applies_entries_like_3_7_1(parse_version(compatible_version)),
                "{compatible_version}"
            );
        }

        let old_releases = ["3.4.44", "3.5.16", "3.5.32", "3.6.0", "3.6.13", "3.7.0", "2.3.8"];
        for incompatible_version in old_releases.into_iter().chain(["3.7.0-rc.0", "3.8.0-alpha.0"])
        {
            assert!(
                !applies_entries_like_3_7_1(parse_version(incompatible_version)),
                "{incompatible_version}"
            );
        }
        assert!(
            applies_entries_like_3_7_1(mainstay_types::ETCD_VERSION.into()),
            "Mainstay's own version"
        );
    }

    #[test]
    fn old_peer_versions_may_diverge_while_alarm_is_raised() {
        let alarm = |kind: AlarmType| [AlarmMember { member_id: 1, alarm: kind as i32 }];
        let nospace = alarm(AlarmType::Nospace);
        let corrupt = alarm(AlarmType::Corrupt);
        let may_diverge = |alarms: &[AlarmMember], is_auth_enabled, text| {
            describe_divergence_risk(alarms, is_auth_enabled, parse_version(text)).is_some()
        };

        // Before 3.5.36, any alarm disables permission checks.
        for alarms in [&nospace, &corrupt] {
            assert!(may_diverge(alarms, true, "3.5.35"));
            assert!(!may_diverge(alarms, true, "3.5.36"));
            assert!(!may_diverge(alarms, true, "3.6.14"));
            assert!(!may_diverge(alarms, false, "3.5.35"));
        }

        // Old versions apply puts in nested transactions despite a NOSPACE alarm.
        for old_version in ["3.5.16", "3.6.13", "3.7.0", "3.8.0-alpha.0"] {
            assert!(may_diverge(&nospace, false, old_version), "{old_version}");
            assert!(!may_diverge(&corrupt, false, old_version), "{old_version}");
            assert!(!may_diverge(&[], false, old_version), "{old_version}");
        }
        assert!(!may_diverge(&[], true, "3.5.35"));
    }
}
