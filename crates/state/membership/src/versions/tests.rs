//! Tests of every rule for downgrades and for `upgrade finalize`.

use super::*;
use crate::ClusterDowngrade;

fn cluster_at_version(version: Option<&str>, downgrade_target: Option<&str>) -> Membership {
    let mut cluster = Membership::default();
    if let Some(version) = version {
        cluster.set_version(parse_version(version));
    }
    if let Some(target) = downgrade_target {
        cluster.set_downgrade(ClusterDowngrade { target: target.to_owned(), enabled: true });
    }
    cluster
}

fn parse_version(text: &str) -> Version {
    text.parse().expect("version is valid")
}

#[test]
fn downgrade_target_is_parsed_like_etcd() {
    for (text, expected) in [
        ("3.6", Some((3, 6))),
        ("3.6.0", Some((3, 6))),
        ("3.6.9", Some((3, 6))),
        ("3.6.0-rc.1", Some((3, 6))),
        ("3.6.0+build", Some((3, 6))),
        ("03.06", Some((3, 6))),
        ("3.6-rc.1", None),
        ("3.6+build", None),
        ("3", None),
        ("", None),
        (".", None),
        ("3.", None),
        ("3.6.", None),
        ("3.6.0.0", None),
        ("v3.6", None),
        (" 3.6", None),
        ("+3.6", None),
        ("-3.6", None),
        ("3.x", None),
        ("3.9223372036854775808", None),
        ("3.9223372036854775807", Some((3, i64::MAX as u64))),
    ] {
        let expected = expected.map(|(major, minor)| Version::major_minor(major, minor));
        assert_eq!(parse_downgrade_target(text).ok(), expected, "{text:?}");
    }

    assert_eq!(parse_downgrade_target("x"), Err(DowngradeError::WrongFormat));
}

#[test]
fn downgrade_is_allowed_only_to_previous_minor_version() {
    use DowngradeError::{InProgress, InvalidTarget, NoClusterVersion};

    for (cluster_version, downgrade, target, expected) in [
        (Some("3.7.0"), None, "3.6.0", Ok(())),
        (Some("3.7.0"), None, "3.6.5", Ok(())),
        (Some("3.7.0"), None, "3.7.0", Err(InvalidTarget)),
        (Some("3.7.0"), None, "3.5.0", Err(InvalidTarget)),
        (Some("3.7.0"), None, "3.8.0", Err(InvalidTarget)),
        (Some("3.7.0"), None, "2.6.0", Err(InvalidTarget)),
        (Some("4.0.0"), None, "3.9.0", Err(InvalidTarget)),
        (None, None, "3.6.0", Err(NoClusterVersion)),
        (Some("3.7.0"), Some("3.6.0"), "3.6.0", Err(InProgress)),
        // `InvalidTarget` takes precedence over `InProgress`.
        (Some("3.7.0"), Some("3.6.0"), "3.5.0", Err(InvalidTarget)),
        // The cluster version has already been lowered, but that downgrade has not finished.
        (Some("3.6.0"), Some("3.6.0"), "3.5.0", Err(InProgress)),
    ] {
        assert_eq!(
            check_can_downgrade(
                &cluster_at_version(cluster_version, downgrade),
                parse_version(target)
            ),
            expected,
            "{cluster_version:?} {target}"
        );
    }
}

#[test]
fn downgrade_cancel_requires_downgrade_in_progress() {
    assert_eq!(
        check_can_cancel_downgrade(&cluster_at_version(Some("3.7.0"), Some("3.6.0"))),
        Ok(())
    );
    let result = check_can_cancel_downgrade(&cluster_at_version(Some("3.7.0"), None));
    assert_eq!(result, Err(DowngradeError::NotInProgress));
}

/// Returns members with IDs counting from 1. Member 3 has no name, as if it had not started.
fn members_with_versions(versions: &[Option<&str>]) -> Vec<MemberVersion> {
    versions
        .iter()
        .zip(1..)
        .map(|(text, id)| MemberVersion {
            id: MemberId(id),
            name: if id == 3 { String::new() } else { format!("m{id}") },
            server_version: text.map(parse_version),
        })
        .collect()
}

#[test]
fn every_reason_that_blocks_cluster_upgrade_is_reported() {
    let mainstay_version = Some("3.7.1");
    for (cluster_version, downgrade, versions, expected_messages) in [
        (Some("3.7.0"), None, &[mainstay_version, mainstay_version][..], &[][..]),
        (
            Some("3.5.0"),
            None,
            &[mainstay_version, mainstay_version],
            &["the cluster version is held until `etcdctl upgrade finalize`"],
        ),
        (
            None,
            None,
            &[mainstay_version],
            &["the cluster version is held until `etcdctl upgrade finalize`"],
        ),
        (Some("3.5.0"), None, &[mainstay_version, Some("3.5.16")], &["member m2 (2) runs 3.5.16"]),
        (
            Some("3.5.0"),
            None,
            &[mainstay_version, Some("3.6.4")],
            &[
                "member m2 (2) runs 3.6.4",
                "the cluster version is held until `etcdctl upgrade finalize`",
            ],
        ),
        (
            Some("3.5.0"),
            None,
            &[mainstay_version, None, None],
            &["member m2 (2) does not answer", "member 3 does not answer"],
        ),
        (
            Some("3.7.0"),
            Some("3.6.0"),
            &[mainstay_version],
            &["a downgrade to 3.6.0 is in progress"],
        ),
        // Versions that differ only in the patch number count as equal.
        (Some("3.7.0"), None, &[mainstay_version, Some("3.7.0")], &[]),
    ] {
        let blockers = upgrade_blockers(
            &cluster_at_version(cluster_version, downgrade),
            &members_with_versions(versions),
        );
        let messages: Vec<String> = blockers.iter().map(ToString::to_string).collect();
        assert_eq!(messages, expected_messages, "{cluster_version:?} {versions:?}");
    }
}

#[test]
fn finalized_version_is_lowest_member_version() {
    let mainstay_version = Some("3.7.1");
    for (cluster_version, downgrade, versions, expected) in [
        (Some("3.5.0"), None, &[mainstay_version, mainstay_version][..], Ok("3.7.0")),
        (Some("3.5.0"), None, &[mainstay_version, Some("3.6.4")], Ok("3.6.0")),
        (Some("3.5.0"), None, &[mainstay_version, Some("3.5.16")], Ok("3.5.0")),
        (Some("3.7.0"), None, &[mainstay_version], Ok("3.7.0")),
        (Some("3.7.0"), None, &[Some("3.6.4")], Ok("3.7.0")),
        (None, None, &[mainstay_version], Ok("3.7.0")),
        (Some("3.5.0"), None, &[mainstay_version, None], Err("member m2 (2) does not answer")),
        (
            Some("3.7.0"),
            Some("3.6.0"),
            &[mainstay_version],
            Err("a downgrade to 3.6.0 is in progress"),
        ),
    ] {
        let cluster = cluster_at_version(cluster_version, downgrade);
        let result = finalized_version(&cluster, &members_with_versions(versions))
            .map_err(|blocker| blocker.to_string());
        let expected = expected.map(parse_version).map_err(str::to_owned);
        assert_eq!(result, expected, "{cluster_version:?} {versions:?}");
    }
}

#[test]
fn downgrade_error_messages_match_etcd() {
    for (error, message) in [
        (DowngradeError::WrongFormat, "etcdserver: wrong downgrade target version format"),
        (
            DowngradeError::NoClusterVersion,
            "etcdserver: cluster version not found during downgrade",
        ),
        (DowngradeError::InvalidTarget, "etcdserver: invalid downgrade target version"),
        (DowngradeError::InProgress, "etcdserver: cluster has a downgrade job in progress"),
        (DowngradeError::NotInProgress, "etcdserver: no inflight downgrade job"),
    ] {
        assert_eq!(error.to_string(), message);
    }
}
