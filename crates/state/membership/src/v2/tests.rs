//! Tests against a v2 store written by etcd 3.5.16.

use serde_json::Value;

use super::*;
use crate::MembershipChange;

/// The v2 store from the first `.snap` file of etcd 3.5.16, run with `--snapshot-count 10`.
const UPSTREAM_STORE_JSON: &str = include_str!("../../tests/data/etcd-3.5.16-v2.json");

fn upstream_membership() -> Membership {
    let mut membership = Membership::new([Member {
        id: MemberId(0x2e12_59d4_15f2_a040),
        peer_urls: vec!["http://127.0.0.1:23800".to_owned()],
        is_learner: false,
        name: "n1".to_owned(),
        client_urls: vec!["http://127.0.0.1:23790".to_owned()],
    }]);
    membership.set_version(Version::major_minor(3, 5));
    membership
}

#[test]
fn v2_snapshot_parses_upstream_store() {
    let snapshot = V2Snapshot::parse(UPSTREAM_STORE_JSON.as_bytes()).unwrap();
    assert_eq!(snapshot, V2Snapshot { membership: upstream_membership(), has_v2_keys: false });
}

#[test]
fn encoded_v2_store_matches_upstream_except_for_watchers_and_stats() {
    let json = upstream_membership().to_v2_json();
    let text = String::from_utf8(json).unwrap();

    // The root node is byte-for-byte identical to etcd's.
    let root_end = UPSTREAM_STORE_JSON.find(",\"WatcherHub\"").unwrap();
    assert!(text.starts_with(&UPSTREAM_STORE_JSON[..root_end]), "{text}");
    assert_eq!(&text[root_end..], ",\"CurrentIndex\":3,\"CurrentVersion\":2}");

    let upstream_store: Value = serde_json::from_str(UPSTREAM_STORE_JSON).unwrap();
    assert_eq!(upstream_store["CurrentIndex"], 3);
}

#[test]
fn v2_store_round_trip_preserves_every_kind_of_member() {
    let mut membership = upstream_membership();
    let learner = Member {
        id: MemberId(0xab),
        peer_urls: vec!["http://l:1?x=<&>".to_owned()],
        is_learner: true,
        ..Member::default()
    };
    membership.apply(MembershipChange::Add(learner));
    membership.apply(MembershipChange::Add(Member { id: MemberId(5), ..Member::default() }));
    membership.apply(MembershipChange::Remove(MemberId(5)));

    let json = membership.to_v2_json();
    assert_eq!(V2Snapshot::parse(&json).unwrap().membership, membership);

    let text = String::from_utf8(json).unwrap();
    // The URL is escaped twice, because the member's JSON is nested in a JSON string.
    assert!(text.contains(r#"http://l:1?x=\\u003c\\u0026\\u003e"#), "{text}");
    assert!(text.contains(r#""removed_members":{"Path":"/0/removed_members","CreatedIndex":4"#));
}

#[test]
fn v2_store_of_empty_membership_contains_cluster_directory() {
    let empty_store = String::from_utf8(Membership::default().to_v2_json()).unwrap();
    assert!(empty_store.contains(r#""0":{"Path":"/0","CreatedIndex":0,"ModifiedIndex":0,"ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{}}"#));
}

/// Returns a v2 store whose root has the given children.
fn store_json(children: &str) -> String {
    format!(r#"{{"Root":{{"Children":{children}}}}}"#)
}

#[test]
fn v2_snapshot_parse_detects_v2_api_keys() {
    let has_v2_keys =
        |children: &str| V2Snapshot::parse(store_json(children).as_bytes()).unwrap().has_v2_keys;

    assert!(!has_v2_keys(r#"{"1":{"Children":{}}}"#));
    assert!(has_v2_keys(r#"{"1":{"Children":{"a":{"Value":"v"}}}}"#));
    assert!(!has_v2_keys(
        r#"{"2":{"Children":{"users":{"Children":{}},"enabled":{"Value":"false"}}}}"#
    ));
    assert!(has_v2_keys(r#"{"2":{"Children":{"users":{"Children":{"root":{}}}}}}"#));
}

#[test]
fn v2_store_parse_error_identifies_invalid_node() {
    for (children, path) in [
        (r#"{"0":{"Children":{"members":{"Children":{"xyz":{}}}}}}"#, "/0/members/xyz"),
        (r#"{"0":{"Children":{"members":{"Children":{"a":{}}}}}}"#, "raftAttributes"),
        (
            r#"{"0":{"Children":{"members":{"Children":{"a":{"Children":{"b":{}}}}}}}}"#,
            "/0/members/a/b",
        ),
        (r#"{"0":{"Children":{"version":{"Value":"x"}}}}"#, "/0/version"),
    ] {
        let error = V2Snapshot::parse(store_json(children).as_bytes()).unwrap_err().to_string();
        assert!(error.contains(path), "{error}");
    }

    assert!(V2Snapshot::parse(b"{").is_err());
}
