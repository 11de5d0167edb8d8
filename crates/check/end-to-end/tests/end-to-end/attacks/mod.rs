//! Security tests in 32 groups, each of which attacks a running member. Every attack on Mainstay
//! must fail. To show that the attacks work, they also run against Debian's etcd 3.5.16, where
//! they must find its known vulnerabilities.
//!
//! `attacks.md` lists the groups, and the separate tests that need access to internals.
//! `MAINSTAY_GROUPS=7,12` selects the groups to run against upstream.

mod client;
mod groups;
mod sockets;
mod target;

use std::panic::{AssertUnwindSafe, catch_unwind};

use mainstay_end_to_end::{EtcdKind, UpstreamBinary, require_upstream_binary};

/// Descriptions of successful attacks.
pub(crate) type Vulnerabilities = Vec<String>;

/// Related attacks that run as one test.
pub(crate) struct AttackGroup {
    pub(crate) number: u8,
    pub(crate) description: &'static str,
    pub(crate) attack: fn(EtcdKind) -> Vulnerabilities,
}

/// Defines `ATTACK_GROUPS`, and one test against Mainstay for each group.
macro_rules! groups {
    ($($name:ident: $number:literal, $description:literal, $attack:path;)*) => {
        const ATTACK_GROUPS: &[AttackGroup] =
            &[$(AttackGroup { number: $number, description: $description, attack: $attack }),*];

        $(
            #[test]
            fn $name() {
                assert_no_vulnerabilities($number);
            }
        )*
    };
}

use groups::{authentication, exhaustion, keys, login, malformed, tls};

groups! {
    calls_without_permission_are_rejected:
        1, "calls without credentials or permission", authentication::call_without_permission;
    path_variants_do_not_bypass_auth:
        2, "variants of gRPC and gateway paths", authentication::read_through_path_variants;
    nested_txns_do_not_bypass_permissions:
        3, "forbidden operations in nested transactions", keys::nest_forbidden_ops;
    range_bounds_do_not_bypass_permissions:
        4, "ranges that extend beyond a permission", keys::exceed_permitted_ranges;
    permissions_are_enforced_during_nospace_alarm:
        5, "forbidden requests during a NOSPACE alarm", keys::bypass_auth_during_nospace;
    leases_of_other_users_are_protected:
        6, "leases of other users", keys::use_lease_of_other_user;
    watch_stops_after_access_is_revoked:
        7, "streams that outlive their permission", authentication::watch_after_revocation;
    old_token_loses_revoked_permissions:
        8, "tokens issued before a revocation", authentication::use_token_after_revocation;
    auth_survives_restart_and_force_new_cluster:
        9, "restarts and --force-new-cluster", authentication::read_after_restart;
    forged_and_expired_jwts_are_rejected:
        10, "forged and expired JWTs", login::use_invalid_jwts;
    guessed_and_invalidated_simple_tokens_are_rejected:
        11, "guessed and invalidated simple tokens", login::guess_simple_tokens;
    login_timing_does_not_reveal_whether_user_exists:
        12, "login timing", login::measure_login_timing;
    logs_and_debug_endpoints_contain_no_secrets:
        13, "secrets in logs and debug endpoints", login::search_outputs_for_secrets;
    revoked_certificate_is_rejected_on_every_client_listener:
        14, "revoked certificates on every listener", tls::use_revoked_certificate;
    certificate_with_wrong_usage_validity_or_ca_is_rejected:
        15, "certificates with the wrong usage, validity or CA", tls::use_invalid_certificates;
    disallowed_tls_versions_are_rejected:
        16, "disallowed TLS versions", tls::use_disallowed_tls_versions;
    replaced_server_certificate_is_reloaded:
        17, "a replaced server certificate", tls::replace_server_certificate;
    peer_port_rejects_client_certificates:
        18, "clients on the peer port", tls::connect_to_peer_port_as_client;
    tls_port_rejects_plaintext_and_plaintext_port_rejects_tls:
        19, "plain text on a TLS port, and the reverse", tls::mix_plaintext_and_tls;
    connections_with_incomplete_requests_are_closed:
        20, "connections that never complete a request", exhaustion::hold_idle_connections;
    oversized_http_bodies_use_bounded_memory:
        21, "oversized HTTP bodies", exhaustion::send_oversized_bodies;
    member_survives_http2_frame_floods:
        22, "floods of HTTP/2 frames", exhaustion::flood_http2_frames;
    oversized_txns_and_keys_are_rejected:
        23, "oversized transactions and keys", malformed::exceed_request_limits;
    mass_lease_expiry_does_not_block_puts:
        24, "leases that expire together", exhaustion::expire_many_leases;
    unread_range_responses_use_bounded_memory:
        25, "unread range responses", exhaustion::stall_range_responses;
    false_length_prefixes_and_gzip_bombs_use_bounded_memory:
        26, "false length prefixes and gzip bombs", exhaustion::send_false_length_prefixes;
    unread_snapshot_streams_use_bounded_memory:
        27, "unread snapshot streams", exhaustion::stall_snapshot_streams;
    member_survives_garbage_on_peer_port:
        28, "garbage on the peer port", malformed::send_garbage_to_peer_port;
    names_with_invalid_utf8_are_rejected:
        29, "names that are not UTF-8", malformed::send_invalid_utf8_names;
    member_survives_extreme_integers_in_requests:
        30, "extreme integers", malformed::send_extreme_integers;
    disallowed_host_and_origin_headers_are_rejected:
        31, "disallowed Host and Origin headers", authentication::spoof_host_and_origin;
    data_files_are_inaccessible_to_other_users:
        32, "file permissions", malformed::check_file_permissions;
}

/// Runs a group against Mainstay, where no attack may succeed.
fn assert_no_vulnerabilities(number: u8) {
    let group =
        ATTACK_GROUPS.iter().find(|group| group.number == number).expect("the group exists");
    let findings = (group.attack)(EtcdKind::Mainstay);
    assert!(
        findings.is_empty(),
        "{}: {}:\n  {}",
        group.number,
        group.description,
        findings.join("\n  ")
    );
}

/// Groups in which etcd 3.5.16 is known to be vulnerable, from its advisories and from tests of
/// 3.5.30. The tests must find all of them.
const VULNERABLE_UPSTREAM_GROUPS: &[u8] = &[1, 3, 4, 5, 7, 12, 21];

#[test]
#[ignore = "soak: validates the attacks against upstream, and does not run Mainstay"]
fn soak_attacks_find_known_upstream_vulnerabilities() {
    require_upstream_binary(UpstreamBinary::Etcd35);

    let selected_groups = std::env::var("MAINSTAY_GROUPS").unwrap_or_default();
    let is_selected = |group: &&AttackGroup| {
        selected_groups.is_empty()
            || selected_groups.split(',').any(|number| number == group.number.to_string())
    };

    let mut vulnerable_groups = Vec::new();
    for group in ATTACK_GROUPS.iter().filter(is_selected) {
        // A crash or hang of the member counts as a successful attack.
        let findings = catch_unwind(AssertUnwindSafe(|| (group.attack)(EtcdKind::Upstream)))
            .unwrap_or_else(|_| vec!["the attack did not run to completion".to_owned()]);
        eprintln!(
            "etcd 3.5.16, group {:02}, {}: {}",
            group.number,
            group.description,
            findings.len()
        );
        for finding in &findings {
            eprintln!("    {finding}");
        }
        if !findings.is_empty() {
            vulnerable_groups.push(group.number);
        }
    }

    eprintln!(
        "etcd 3.5.16 is vulnerable in {} of {} groups: {vulnerable_groups:?}",
        vulnerable_groups.len(),
        ATTACK_GROUPS.len()
    );

    if !selected_groups.is_empty() {
        return;
    }
    let missed_groups: Vec<_> = VULNERABLE_UPSTREAM_GROUPS
        .iter()
        .filter(|number| !vulnerable_groups.contains(number))
        .collect();
    assert!(
        missed_groups.is_empty(),
        "known vulnerabilities were not found in groups {missed_groups:?}"
    );
    assert!(vulnerable_groups.len() >= 6, "{vulnerable_groups:?}");
}

#[test]
fn attack_groups_are_numbered_consecutively() {
    let numbers: Vec<u8> = ATTACK_GROUPS.iter().map(|group| group.number).collect();
    assert_eq!(numbers, (1..=32).collect::<Vec<u8>>());
}
