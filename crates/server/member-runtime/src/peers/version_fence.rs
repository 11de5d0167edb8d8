//! Version fence: refuses peers whose etcd version applies some entries differently while
//! authentication is on, and warns of smaller differences.
//!
//! Older versions differ from 3.7.1 in these points:
//!
//! - Before 3.5.33, 3.6.14 and 3.7.1 a member does not check permissions inside nested
//!   transactions. With authentication on, its state would diverge from ours. So the two members
//!   exchange no messages, and the one with a quorum continues. If a Mainstay member cannot serve
//!   because of such a peer, it logs the reason and stops.
//! - The same versions apply puts in nested transactions while a NOSPACE alarm is raised (etcd
//!   pull request 22139).
//! - Before 3.5.36 a member of 3.5 stops checking permissions when an alarm is raised, until the
//!   alarm is disarmed or the member restarts (etcd pull request 22386).
//!
//! The last two points need an alarm, and a request that few clients send. Refusing such peers
//! could cost the quorum just when the cluster is short of space, and a member without a quorum
//! never learns that the alarm was disarmed. So the log warns once of each such peer.

use std::sync::atomic::Ordering;

use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};
use mainstay_types::limits::PEER_REMOTES_MAX;
use mainstay_types::{MIN_COMPATIBLE_VERSIONS, MemberId, ServerVersion, Version};

use crate::incompatible_peer::IncompatiblePeer;
use crate::shared::Shared;

/// First 3.5 that checks permissions while an alarm is raised.
const MIN_CHECKED_VERSION: Version = Version { major: 3, minor: 5, patch: 36 };

/// Returns whether a member of this version applies every entry like 3.7.1 as long as no alarm is
/// raised, also with authentication on.
fn applies_like_3_7_1(server: ServerVersion) -> bool {
    let version = server.version;
    let floor = MIN_COMPATIBLE_VERSIONS.iter().find(|floor| floor.minor == version.minor);
    match floor {
        // 3.8.0-alpha.0 is older than the fixes.
        _ if server.is_prerelease => false,
        Some(floor) if version.major == 3 => version >= *floor,
        _ => version > MIN_COMPATIBLE_VERSIONS[2],
    }
}

/// Returns how the state of a member of this version may diverge while `alarms` are raised, and how
/// to prevent that.
fn risk_under(alarms: &[AlarmMember], has_auth: bool, server: ServerVersion) -> Option<String> {
    let version = server.version;
    let is_unchecked = version.without_patch() == MIN_CHECKED_VERSION.without_patch()
        && version < MIN_CHECKED_VERSION;
    let [old, middle, new] = MIN_COMPATIBLE_VERSIONS;
    if has_auth && is_unchecked && !alarms.is_empty() {
        return Some(format!(
            "the peer does not check permissions while an alarm is raised, and then applies \
             requests that other members reject: upgrade it to {MIN_CHECKED_VERSION}, or disarm \
             the alarm"
        ));
    }
    let is_full = alarms.iter().any(|alarm| alarm.alarm == AlarmType::Nospace as i32);
    if is_full && !applies_like_3_7_1(server) {
        return Some(format!(
            "the peer applies puts in nested transactions while a NOSPACE alarm is raised, which \
             other members reject: send none until it runs at least {old}, {middle} or {new}, or \
             the alarm is disarmed"
        ));
    }
    None
}

/// Returns why this member must not talk to a member of this version, or `None` if it may. The
/// reason is kept in [`Shared::incompatible_peers`] as long as it holds. A smaller risk is logged
/// once.
pub(crate) fn version_refusal(
    shared: &Shared,
    member: MemberId,
    version: ServerVersion,
) -> Option<String> {
    let has_auth = shared.status.auth_enabled.load(Ordering::Acquire);
    let is_old = !shared.options.old_members_with_auth && !applies_like_3_7_1(version);
    // A leader may have joined since this member last applied an entry. But any client of the peer
    // port can name a member, so few unknown ones are kept.
    let is_known = shared.membership.load().member(member).is_some()
        || shared.initial_members.iter().any(|initial| initial.id == member);
    let is_kept = is_old && (is_known || shared.old_peers.lock().len() < PEER_REMOTES_MAX);
    if is_kept {
        shared.old_peers.lock().insert(member);
    } else if !is_old {
        shared.old_peers.lock().remove(&member);
    }
    if !has_auth || !is_old {
        shared.incompatible_peers.lock().remove(&member);
        let alarms = shared.alarms.load().list(AlarmType::None as i32);
        if let Some(risk) = risk_under(&alarms, has_auth, version) {
            warn_of_peer(shared, member, version, &risk);
        }
        return None;
    }
    let name = name_of(shared, member);
    let why = IncompatiblePeer { name, member, version, minimum: MIN_COMPATIBLE_VERSIONS };
    if is_kept {
        shared.incompatible_peers.lock().insert(member, why.clone());
    }
    Some(why.to_string())
}

fn name_of(shared: &Shared, member: MemberId) -> String {
    let membership = shared.membership.load();
    membership.member(member).map(|member| member.name.clone()).unwrap_or_default()
}

/// Logs the risk of a peer's version, once per peer.
fn warn_of_peer(shared: &Shared, member: MemberId, version: ServerVersion, risk: &str) {
    let is_member = shared.membership.load().member(member).is_some();
    if is_member && shared.warned_peers.lock().insert(member) {
        tracing::warn!(
            "remote-peer-id" = %member,
            "remote-peer-name" = name_of(shared, member),
            "remote-peer-server-version" = %version,
            "the data of this member and of a peer may diverge: {risk}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> ServerVersion {
        text.parse().expect("a version")
    }

    #[test]
    fn versions_that_apply_entries_like_3_7_1() {
        for alike in ["3.5.33", "3.5.40", "3.6.14", "3.7.1", "3.7.2", "3.8.0", "4.0.0"] {
            assert!(applies_like_3_7_1(version(alike)), "{alike}");
        }
        let older = ["3.4.44", "3.5.16", "3.5.32", "3.6.0", "3.6.13", "3.7.0", "2.3.8"];
        for other in older.into_iter().chain(["3.7.0-rc.0", "3.8.0-alpha.0"]) {
            assert!(!applies_like_3_7_1(version(other)), "{other}");
        }
        assert!(applies_like_3_7_1(mainstay_types::ETCD_VERSION.into()), "ours");
    }

    #[test]
    fn a_raised_alarm_makes_older_members_a_risk() {
        let alarm = |kind: AlarmType| [AlarmMember { member_id: 1, alarm: kind as i32 }];
        let nospace = alarm(AlarmType::Nospace);
        let corrupt = alarm(AlarmType::Corrupt);
        let is_risk =
            |alarms: &[AlarmMember], auth, text| risk_under(alarms, auth, version(text)).is_some();
        // Permissions.
        for alarms in [&nospace, &corrupt] {
            assert!(is_risk(alarms, true, "3.5.35"));
            assert!(!is_risk(alarms, true, "3.5.36"));
            assert!(!is_risk(alarms, true, "3.6.14"));
            assert!(!is_risk(alarms, false, "3.5.35"));
        }
        // Nested transactions.
        for old in ["3.5.16", "3.6.13", "3.7.0", "3.8.0-alpha.0"] {
            assert!(is_risk(&nospace, false, old), "{old}");
            assert!(!is_risk(&corrupt, false, old), "{old}");
            assert!(!is_risk(&[], false, old), "{old}");
        }
        assert!(!is_risk(&[], true, "3.5.35"));
    }
}
