//! Tests for apply-time validation (semantics 8.6) and for loading rows.

use super::*;

fn member(id: u64, is_learner: bool) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://m{id}:2380")],
        is_learner,
        name: format!("m{id}"),
        client_urls: vec![],
    }
}

/// Returns a cluster with voter 1, removed member 2 and learner 3.
fn sample_cluster() -> Membership {
    let mut cluster = Membership::new([member(1, false), member(2, false), member(3, true)]);
    cluster.apply(MembershipChange::Remove(MemberId(2)));
    cluster
}

#[test]
fn invalid_membership_changes_are_rejected_with_same_error_as_etcd() {
    let cluster = sample_cluster();
    let validate = |change: MembershipChange| cluster.validate(&change, 1);
    let duplicate_url_member = Member { id: MemberId(9), ..member(3, true) };

    assert_eq!(
        validate(MembershipChange::Add(member(2, false))),
        Err(MembershipChangeError::IdRemoved)
    );
    assert_eq!(
        validate(MembershipChange::Remove(MemberId(2))),
        Err(MembershipChangeError::IdRemoved)
    );
    assert_eq!(
        validate(MembershipChange::Remove(MemberId(1))),
        Err(MembershipChangeError::LastVoter)
    );
    assert_eq!(
        validate(MembershipChange::Add(member(1, false))),
        Err(MembershipChangeError::IdExists)
    );
    assert_eq!(
        validate(MembershipChange::Add(duplicate_url_member)),
        Err(MembershipChangeError::PeerUrlExists)
    );
    assert_eq!(
        validate(MembershipChange::Add(member(4, true))),
        Err(MembershipChangeError::TooManyLearners)
    );
    assert_eq!(cluster.validate(&MembershipChange::Add(member(4, true)), 2), Ok(()));
    assert_eq!(validate(MembershipChange::Add(member(4, false))), Ok(()));
    assert_eq!(
        validate(MembershipChange::Remove(MemberId(4))),
        Err(MembershipChangeError::IdNotFound)
    );

    assert_eq!(
        validate(MembershipChange::Promote(MemberId(4))),
        Err(MembershipChangeError::IdNotFound)
    );
    assert_eq!(
        validate(MembershipChange::Promote(MemberId(1))),
        Err(MembershipChangeError::NotLearner)
    );
    assert_eq!(validate(MembershipChange::Promote(MemberId(3))), Ok(()));

    let url_update =
        |id, url: &str| MembershipChange::UpdatePeerUrls(MemberId(id), vec![url.to_owned()]);
    assert_eq!(validate(url_update(4, "http://x")), Err(MembershipChangeError::IdNotFound));
    assert_eq!(
        validate(url_update(1, "http://m3:2380")),
        Err(MembershipChangeError::PeerUrlExists)
    );
    assert_eq!(validate(url_update(1, "http://m1:2380")), Ok(()), "a member may keep its own URL");
}

#[test]
fn membership_applies_learner_promotion_and_peer_url_update() {
    let mut cluster = sample_cluster();
    assert_eq!(cluster.voters(), [MemberId(1)]);
    assert_eq!(cluster.learners(), [MemberId(3)]);

    cluster.apply(MembershipChange::Promote(MemberId(3)));
    assert_eq!(cluster.voters(), [MemberId(1), MemberId(3)]);

    cluster.apply(MembershipChange::UpdatePeerUrls(MemberId(3), vec!["http://y".to_owned()]));
    assert_eq!(cluster.member(MemberId(3)).unwrap().peer_urls, ["http://y"]);
    assert_eq!(cluster.member(MemberId(3)).unwrap().name, "m3");
}

#[test]
fn attribute_update_ignores_removed_member_and_rejects_unknown_member() {
    let mut cluster = sample_cluster();
    let attributes =
        PublishedAttributes { name: "n".to_owned(), client_urls: vec!["c".to_owned()] };

    let updated_member =
        cluster.update_attributes(MemberId(1), attributes.clone()).unwrap().unwrap();
    assert_eq!(updated_member.name, "n");
    assert_eq!(updated_member.client_urls.len(), 1);

    assert_eq!(cluster.update_attributes(MemberId(2), attributes.clone()), Ok(None));
    assert_eq!(
        cluster.update_attributes(MemberId(77), attributes),
        Err(UpdateAttributesError(MemberId(77)))
    );
}

#[test]
fn membership_loads_valid_rows() {
    let mut cluster = Membership::default();
    cluster.load_member(b"1", &member(1, false).to_json()).unwrap();
    cluster.load_removed(b"2e1259d415f2a040").unwrap();
    cluster.load_version(b"3.5.0").unwrap();
    cluster.load_downgrade(br#"{"target-version":"3.5.0","enabled":true}"#).unwrap();

    assert_eq!(cluster.members().collect::<Vec<_>>(), [&member(1, false)]);
    assert!(cluster.is_removed(MemberId(0x2e12_59d4_15f2_a040)));
    assert_eq!(cluster.version(), Some(Version::major_minor(3, 5)));
    assert!(cluster.downgrade().enabled);
}

#[test]
fn membership_load_error_identifies_corrupt_row() {
    let mut cluster = Membership::default();

    let error = cluster.load_member(b"zz", b"{}").unwrap_err().to_string();
    assert!(error.contains("\"zz\"") && error.contains("members"), "{error}");
    let error = cluster.load_member(b"a", b"{").unwrap_err().to_string();
    assert!(error.contains("\"a\""), "{error}");
    assert!(cluster.load_version(b"new").is_err());
}
