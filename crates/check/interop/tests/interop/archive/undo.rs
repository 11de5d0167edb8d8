//! `etcdctl archive undo`.

use super::*;

#[test]
fn undo_shows_its_plan_and_overwrites_nothing_unasked() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    let lease = ctl(at, "lease grant 3600").split(' ').nth(1).unwrap().to_owned();
    for key in [
        "/a/shop/z",
        "/b/shop/changed",
        "/a/shop/b",
        "/a/other/c",
        &format!("/a/shop/lock --lease={lease}"),
    ] {
        ctl(at, &format!("put {key} old"));
    }
    ctl(at, &format!("snapshot save {}", site.path("s.db").display()));
    for line in
        ["del /a --prefix", "put /b/shop/changed new", "put /b/shop/created new", "compact 9"]
    {
        ctl(at, line);
    }
    site.until_archived(9);
    let plan = "put back               /a/shop/z\nskip, needs --changed  /b/shop/changed\n\
        put back               /a/shop/b\nskip, has a lease      /a/shop/lock\n\
        skip, needs --created  /b/shop/created\nas of revision 6: would put back 2, overwrite 0, \
        delete 0, skip 3. Nothing was changed (pass --apply)\n";
    let undo = site.line("undo --to-revision=6 --match=/*/shop/*");
    assert_eq!(ctl(at, &undo), plan);
    assert_eq!(
        ctl(at, &format!("archive undo {} --match=/*/shop/*", site.path("s.db").display())),
        plan
    );
    assert_eq!(revision(at), 9);
    let all = || ctl(at, "get / --prefix").replace('\n', " ");
    ctl(at, &format!("{undo} --apply"));
    assert_eq!(all(), "/a/shop/b old /a/shop/z old /b/shop/changed new /b/shop/created new ");
    assert_eq!(revision(at), 11, "each key has a revision of its own");
    ctl(at, &format!("{undo} --apply --changed --created"));
    assert_eq!(all(), "/a/shop/b old /a/shop/z old /b/shop/changed old ");

    assert!(try_ctl(at, &site.line("undo --latest")).unwrap_err().contains("--prefix or --match"));
    let other = Start::new(Kind::Ours, &site.path("other")).run().unwrap();
    assert!(
        try_ctl(&other.endpoint(), &undo).unwrap_err().contains("the archive belongs to cluster")
    );
}

#[test]
fn a_secret_whose_key_may_be_gone_needs_force() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    ctl(at, "put /registry/secrets/shop/db k8s:enc:aescbc:v1:1:bytes");
    ctl(at, "del /registry/secrets/shop/db");
    ctl(at, "put /registry/secrets/other/db k8s:enc:aescbc:v1:2:bytes");
    site.until_archived(4);
    let undo = site.line("undo --to-revision=2 --prefix=/registry/secrets/shop/");
    assert!(try_ctl(at, &undo).unwrap_err().contains("encrypted as k8s:enc:aescbc:v1:1:"));
    ctl(at, &format!("{undo} --force"));
    ctl(at, "put /registry/secrets/other/old k8s:enc:aescbc:v1:1:bytes");
    ctl(at, &undo);
}

#[test]
fn a_key_that_the_cluster_refuses_does_not_keep_the_others_away() {
    let site = Site::new();
    let member = site.start("m").flag("--max-request-bytes=1000").run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    // A transaction has the key twice.
    ctl(at, &format!("put /{} value", "k".repeat(600)));
    ctl(at, "put /later value");
    ctl(at, "del / --prefix");
    site.until_archived(4);
    let error = try_ctl(at, &site.line("undo --to-revision=3 --prefix=/ --apply")).unwrap_err();
    assert!(error.contains("request is too large") && error.contains("/kkk"), "{error}");
    assert_eq!(ctl(at, "get / --prefix"), "/later\nvalue\n");
}

#[test]
fn the_last_deletion_of_a_namespace_is_found_and_a_time_without_a_member_is_refused() {
    let site = Site::new();
    let start = site.start("m");
    let member = start.run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    let object = |more: &str| format!(r#"{{"metadata":{{"uid":"a"{more}}}}}"#);
    let marked = object(r#","deletionTimestamp":"2026-12-29T10:00:00Z""#);
    let undo = site.line("undo --namespace=shop --apply");
    for value in ["first", "second"] {
        ctl(at, &format!("put /registry/namespaces/shop {}", object("")));
        ctl(at, &format!("put /registry/secrets/shop/db {value}"));
        ctl(at, &format!("put /registry/namespaces/shop {marked}"));
        ctl(at, "del /registry/secrets/shop/db");
        site.until_archived(3);
        let error = try_ctl(at, &format!("{undo} --to-revision=3")).unwrap_err();
        assert!(error.contains("is still being deleted") && error.contains("Retain"), "{error}");
        ctl(at, "del /registry/namespaces/shop");
    }
    let error = try_ctl(at, &undo).unwrap_err();
    assert!(
        error.contains("had already lost objects") && error.contains("--to-revision 8 "),
        "{error}"
    );
    assert!(ctl(at, &format!("{undo} --to-revision=8")).contains("put back 2,"));
    assert_eq!(ctl(at, "get /registry/secrets/shop/db --print-value-only"), "second\n");
    assert!(try_ctl(at, &undo).unwrap_err().contains("shop exists: pass --to-revision 8 "));

    member.stop();
    let stopped = jiff::Timestamp::now();
    let away = stopped + Duration::from_secs(3);
    until("some time without a member", || jiff::Timestamp::now() > away);
    let member = start.run().unwrap();
    until_restorable(&member);
    let error = try_ctl(at, &site.line(&format!("undo --prefix=/ --to-time={away}"))).unwrap_err();
    assert!(error.contains("It is revision 13 of"), "{error}");
}

#[test]
fn a_custom_resource_does_not_return_without_its_definition() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    let definition = "/registry/apiextensions.k8s.io/customresourcedefinitions/carts.a.io";
    for key in [definition, "/registry/a.io/carts/shop/one"] {
        ctl(at, &format!(r#"put {key} {{"metadata":{{"uid":"{key}"}}}}"#));
    }
    ctl(at, "del --prefix /registry/");
    site.until_archived(4);
    let undo = site.line("undo --namespace=shop --to-revision=3");
    let more = format!("--match {definition}");
    assert!(try_ctl(at, &undo).unwrap_err().contains(&more));
    assert!(ctl(at, &format!("{undo} {more}")).contains("would put back 2,"));
}

#[test]
fn undo_of_uninstalled_namespace_offers_earlier_revision_and_keeps_volumes() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    let endpoint = &member.endpoint();
    site.until_archived(1);
    let put = |path: &str, policy: &str| {
        let spec = serde_json::json!({"persistentVolumeReclaimPolicy": policy});
        let object = serde_json::json!({"metadata": {"uid": path}, "spec": spec});
        ctl(endpoint, &format!("put /registry/{path} {object}"));
    };
    let deleted = ["persistentvolumeclaims/shop/data", "namespaces/shop", "persistentvolumes/gone"];
    put("persistentvolumes/rescued", "Delete");
    for path in deleted {
        put(path, "Delete");
    }
    for path in deleted {
        ctl(endpoint, &format!("del /registry/{path}"));
    }
    put("persistentvolumes/rescued", "Retain");

    let undo =
        site.line("undo --namespace=shop --prefix=/registry/persistentvolumes/ --changed --force");
    let error = try_ctl(endpoint, &undo).unwrap_err();
    assert!(
        error.contains("pass --to-revision 5 ") && error.contains("--to-revision 6 "),
        "{error}"
    );

    let output = ctl(endpoint, &format!("{undo} --to-revision=5 --apply"));
    assert!(output.contains("/gone  (with reclaim policy Retain;"), "{output}");
    let volumes = ctl(endpoint, "get --prefix /registry/persistentvolumes/");
    assert_eq!(volumes.matches("Retain").count(), 2, "{volumes}");

    // The claim is back, so its earlier deletion no longer matters.
    ctl(endpoint, "del /registry/namespaces/shop");
    assert!(ctl(endpoint, &undo).contains("as of revision 12: would put back 1,"));
}
