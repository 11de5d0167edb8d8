//! Compares encoded members and configuration changes with the JSON that etcd writes.

use std::assert_matches;

use super::*;

fn sample_member() -> Member {
    Member {
        id: MemberId(3_319_814_642_761_637_952),
        peer_urls: vec!["http://127.0.0.1:23800".to_owned()],
        is_learner: false,
        name: "n<1>".to_owned(),
        client_urls: vec!["http://127.0.0.1:23790?a=1&b=2".to_owned()],
    }
}

fn as_utf8(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[test]
fn member_row_json_matches_upstream() {
    let json = sample_member().to_json();
    assert_eq!(
        as_utf8(&json),
        concat!(
            r#"{"id":3319814642761637952,"peerURLs":["http://127.0.0.1:23800"],"#,
            r#""name":"n\u003c1\u003e","clientURLs":["http://127.0.0.1:23790?a=1\u0026b=2"]}"#
        )
    );
    assert_eq!(Member::from_json(&json).unwrap(), sample_member());

    let unstarted_learner = Member { id: MemberId(1), is_learner: true, ..Member::default() };
    assert_eq!(
        as_utf8(&unstarted_learner.to_json()),
        r#"{"id":1,"peerURLs":null,"isLearner":true}"#
    );
    assert_eq!(Member::from_json(&unstarted_learner.to_json()).unwrap(), unstarted_learner);

    assert!(Member::from_json(b"{\"id\":\"1\"}").is_err());
}

#[test]
fn downgrade_row_json_matches_upstream() {
    let downgrade = ClusterDowngrade { target: "3.6.0".to_owned(), enabled: true };
    assert_eq!(as_utf8(&downgrade.to_json()), r#"{"target-version":"3.6.0","enabled":true}"#);
    assert_eq!(
        as_utf8(&ClusterDowngrade::default().to_json()),
        r#"{"target-version":"","enabled":false}"#
    );
}

#[test]
fn conf_change_context_json_matches_upstream() {
    let change = MembershipChange::Add(Member {
        name: String::new(),
        client_urls: vec![],
        ..sample_member()
    });
    let add_entry = change.encode(7);
    assert_eq!(
        as_utf8(add_entry.context.as_ref().unwrap()),
        r#"{"id":3319814642761637952,"peerURLs":["http://127.0.0.1:23800"],"isPromote":false}"#
    );
    assert_eq!(add_entry.r#type, Some(0));

    let promote_entry = MembershipChange::Promote(MemberId(5)).encode(8);
    assert_eq!(
        as_utf8(promote_entry.context.as_ref().unwrap()),
        r#"{"id":5,"peerURLs":null,"isPromote":true}"#
    );

    let update_entry =
        MembershipChange::UpdatePeerUrls(MemberId(5), vec!["http://a".to_owned()]).encode(9);
    assert_eq!(
        as_utf8(update_entry.context.as_ref().unwrap()),
        r#"{"id":5,"peerURLs":["http://a"]}"#
    );

    assert_eq!(MembershipChange::Remove(MemberId(5)).encode(10).context, None);
}

#[test]
fn membership_change_round_trips_through_conf_change() {
    let learner = Member { is_learner: true, ..sample_member() };
    for change in [
        MembershipChange::Add(sample_member()),
        MembershipChange::Add(learner),
        MembershipChange::Promote(MemberId(9)),
        MembershipChange::Remove(MemberId(9)),
        MembershipChange::UpdatePeerUrls(MemberId(9), vec!["http://b".to_owned()]),
    ] {
        assert_eq!(MembershipChange::decode(&change.encode(1)).unwrap(), change);
    }
}

#[test]
fn conf_change_decode_accepts_upstream_bootstrap_entry() {
    // The first entry in the log of etcd 3.5.16, written at bootstrap, without isPromote.
    let entry = ConfChange {
        r#type: Some(0),
        node_id: Some(3_319_814_642_761_637_952),
        context: Some(
            r#"{"id":3319814642761637952,"peerURLs":["http://127.0.0.1:23800"],"name":"n1"}"#
                .into(),
        ),
        id: Some(0),
    };

    let MembershipChange::Add(member) = MembershipChange::decode(&entry).unwrap() else {
        panic!("expected Add")
    };
    assert_eq!(member.name, "n1");
}

#[test]
fn conf_change_decode_rejects_wrong_id_context_or_type() {
    let mut entry = MembershipChange::Add(sample_member()).encode(1);
    entry.node_id = Some(4);
    assert!(matches!(
        MembershipChange::decode(&entry),
        Err(MembershipDecodeError::MemberIdMismatch { .. })
    ));

    entry.context = None;
    assert!(matches!(
        MembershipChange::decode(&entry),
        Err(MembershipDecodeError::InvalidContext { .. })
    ));

    entry.r#type = Some(9);
    assert_matches!(MembershipChange::decode(&entry), Err(MembershipDecodeError::UnknownType(9)));
}
