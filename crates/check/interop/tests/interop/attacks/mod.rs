//! Security tests in 32 groups, each of which attacks a running member. Every attack on Mainstay
//! must fail. The attacks also run against Debian's etcd 3.5.16, where they must find its known
//! vulnerabilities. So the tests are known to find vulnerabilities.
//!
//! A group's number is that in the project's list of faults (section 4). Attacks that need access
//! to internals are separate tests, listed in docs/attacks.md. `MAINSTAY_GROUPS=7,12` selects the
//! groups for the real etcd.

mod client;
mod groups;
mod raw;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use mainstay_interop::{Kind, PEER_VERSION, RealProgram, real_program};

/// Descriptions of successful attacks.
pub(crate) type Holes = Vec<String>;

/// Group of attacks.
pub(crate) struct Group {
    pub(crate) number: u8,
    pub(crate) what: &'static str,
    pub(crate) attempt: fn(Kind) -> Holes,
}

macro_rules! groups {
    ($($name:ident: $number:literal, $what:literal, $attempt:path;)*) => {
        const GROUPS: &[Group] =
            &[$(Group { number: $number, what: $what, attempt: $attempt }),*];

        $(
            #[test]
            fn $name() {
                none($number);
            }
        )*
    };
}

use groups::{authentication, exhaustion, keys, login, malformed, tls};

groups! {
    group_01_every_call_for_everybody: 1, "calls without credentials, or with others'", authentication::calls;
    group_02_paths_that_are_almost_right: 2, "other spellings of a path, other doors", authentication::paths;
    group_03_nested_transactions: 3, "what a transaction does inside", keys::nested;
    group_04_odd_ranges: 4, "ranges that say one key and mean more", keys::ranges;
    group_05_while_an_alarm_is_on: 5, "the same while NOSPACE is on", keys::without_space;
    group_06_leases_of_others: 6, "leases of others", keys::leases;
    group_07_streams_after_a_revocation: 7, "streams that outlive their permission", authentication::revoked;
    group_08_old_tokens: 8, "an old token and new permissions", authentication::old_tokens;
    group_09_authentication_survives: 9, "a restart, a forced new cluster", authentication::restarts;
    group_10_signed_tokens: 10, "signed tokens that are forged", login::signed;
    group_11_simple_tokens: 11, "simple tokens that are guessed, or used again", login::simple;
    group_12_time_of_a_login: 12, "the time that a login takes", login::time;
    group_13_secrets_in_outputs: 13, "secrets in what a member prints", login::outputs;
    group_14_revoked_certificates: 14, "revoked certificates on every listener", tls::revoked;
    group_15_wrong_certificates: 15, "certificates of another use, time, authority", tls::wrong;
    group_16_old_versions: 16, "versions of TLS that are not allowed", tls::versions;
    group_17_certificates_change: 17, "a certificate that was replaced", tls::replaced;
    group_18_the_peer_port: 18, "clients on the peer port", tls::peers;
    group_19_plain_and_encrypted: 19, "plain text on a TLS port, and the reverse", tls::plain;
    group_20_half_open: 20, "connections that never say what they want", exhaustion::half_open;
    group_21_large_bodies: 21, "bodies larger than any request", exhaustion::bodies;
    group_22_floods: 22, "floods of HTTP/2 frames", exhaustion::floods;
    group_23_large_requests: 23, "transactions and keys beyond every bound", malformed::large;
    group_24_many_leases: 24, "leases that end in the same second", exhaustion::leases;
    group_25_all_of_it_at_once: 25, "ten readers of everything who do not read", exhaustion::readers;
    group_26_lying_lengths: 26, "lengths that lie, and what grows when unpacked", exhaustion::false_lengths;
    group_27_a_slow_snapshot: 27, "a snapshot that nobody reads", exhaustion::snapshot;
    group_28_nonsense_from_peers: 28, "nonsense on the peer port", malformed::peers;
    group_29_text_that_is_none: 29, "names that are no text", malformed::text;
    group_30_numbers: 30, "numbers at their ends", malformed::numbers;
    group_31_other_hosts: 31, "requests in another host's name", authentication::hosts;
    group_32_files: 32, "what others on the machine can read", malformed::files;
}

/// Runs a group against Mainstay, where no attack may succeed.
fn none(number: u8) {
    let group = GROUPS.iter().find(|group| group.number == number).expect("in the table");
    let holes = (group.attempt)(Kind::Ours);
    assert!(holes.is_empty(), "{}: {}:\n  {}", group.number, group.what, holes.join("\n  "));
}

/// Groups in which etcd 3.5.16 is known to be vulnerable, from its advisories and from tests of
/// 3.5.30. The tests must find all of them.
const KNOWN_IN_ETCD: &[u8] = &[1, 3, 4, 5, 7, 12, 21];

#[test]
#[ignore = "soak: validates a test against the real etcd, and runs no member of ours"]
fn the_real_etcd_has_the_holes_that_it_is_known_for() {
    if real_program(RealProgram::Etcd).is_none() {
        return;
    }
    let only = std::env::var("MAINSTAY_GROUPS").unwrap_or_default();
    let is_wanted = |group: &&Group| {
        only.is_empty() || only.split(',').any(|number| number == group.number.to_string())
    };
    let mut found = Vec::new();
    for group in GROUPS.iter().filter(is_wanted) {
        // A crash or hang of the member counts as a successful attack.
        let holes = catch_unwind(AssertUnwindSafe(|| (group.attempt)(Kind::Real)));
        let holes = holes.unwrap_or_else(|_| vec!["it did not get through".to_owned()]);
        eprintln!(
            "etcd {PEER_VERSION}, group {:02}, {}: {}",
            group.number,
            group.what,
            holes.len()
        );
        holes.iter().for_each(|hole| eprintln!("    {hole}"));
        if !holes.is_empty() {
            found.push(group.number);
        }
    }
    eprintln!(
        "etcd {PEER_VERSION} has holes in {} of {} groups: {found:?}",
        found.len(),
        GROUPS.len()
    );
    if !only.is_empty() {
        return;
    }
    let missed: Vec<_> = KNOWN_IN_ETCD.iter().filter(|number| !found.contains(number)).collect();
    assert!(missed.is_empty(), "known and not found: {missed:?}");
    assert!(found.len() >= 6, "{found:?}");
}

#[test]
fn the_table_has_every_group_once() {
    let numbers: Vec<u8> = GROUPS.iter().map(|group| group.number).collect();
    assert_eq!(numbers, (1..=32).collect::<Vec<u8>>());
}
