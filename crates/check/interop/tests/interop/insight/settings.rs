//! Settings that change while a member runs, and quotas for a prefix.

use mainstay_testing::until;

use super::*;

#[test]
fn a_setting_reaches_all_members_and_ends_by_itself() {
    let scene =
        Scene::start(Plan::new("insight", &[Implementation::Ours; 3])).expect("ours is there");
    let values = |name: &str| {
        let rows = scene.json("settings list")["rows"].take();
        rows.as_array()
            .expect("a list")
            .iter()
            .filter(|it| it["setting"] == name)
            .map(|it| it["value"].clone())
            .collect::<Vec<_>>()
    };
    assert!(!scene.run("settings set log-level=debug name=other").status.success());
    assert_eq!(values("log-level"), ["info"; 3]);
    scene.text("settings set warning-unary-request-duration=1us");
    scene.text("get /a-key-in-the-log");
    until("the slow line", || scene.cluster.nodes[0].log().contains("/a-key-in-the-log"));
    assert_has(&scene.finding("settings", ""), "warning-unary-request-duration");
    scene.text("settings reset warning-unary-request-duration");
    assert_has(&scene.text("settings set log-level=debug --for 1s"), "debug");
    until("the old level", || values("log-level") == ["info"; 3]);
    assert_eq!(values("warning-unary-request-duration"), ["300ms"; 3]);
}

#[test]
fn a_full_prefix_refuses_only_new_keys() {
    let scene = Scene::start(
        Plan::new("insight", &[Implementation::Ours]).flag("--prefix-quota=/events/=10kB"),
    )
    .expect("ours is there");
    let write = |key: &str| {
        scene.runtime.block_on(scene.app.kv().put(pb::PutRequest {
            key: key.to_owned().into(),
            value: vec![0; 4000].into(),
            ..Default::default()
        }))
    };
    let refusal = (0..4).find_map(|n| write(&format!("/events/{n}")).err()).expect("a refusal");
    assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
    assert_has(&scene.finding("prefix-quota", ""), "/events/");
    assert!(write("/events/0").is_ok() && write("/elsewhere").is_ok());
    assert_eq!(scene.text("alarm list"), "");
    scene.text("del /events/0 /events/2");
    assert!(write("/events/9").is_ok());
}

#[test]
fn a_member_that_lags_knows_of_the_room_that_a_deletion_has_made() {
    let plan = Plan::new("insight", &[Implementation::Ours; 3]).flag("--prefix-quota=/q/=1kB");
    let scene = Scene::start(plan).expect("ours is there");
    scene.runtime.block_on(async {
        let other = connect(&scene.cluster.nodes[1].endpoint(), "other").await;
        for n in 0..150 {
            let [writer, next] =
                if n % 2 == 0 { [&scene.app, &other] } else { [&other, &scene.app] };
            put(writer, format!("/q/{n}"), vec![0; 2000]).await;
            let all = pb::DeleteRangeRequest {
                key: "/q/".into(),
                range_end: "/q0".into(),
                ..Default::default()
            };
            writer.kv().delete_range(all).await.expect("a deletion");
            put(next, "/q/next", "").await;
        }
    });
}
