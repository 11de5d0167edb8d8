//! Tests runtime settings and per-prefix quotas.

use mainstay_testing::until;

use super::*;

#[test]
fn runtime_setting_change_applies_to_all_members_and_expires() {
    let fixture = InsightFixture::start(ClusterSpec::new("insight", &[EtcdKind::Mainstay; 3]));
    let read_setting = |name: &str| {
        let rows = fixture.etcdctl_json("settings list")["rows"].take();
        rows.as_array()
            .expect("an array")
            .iter()
            .filter(|row| row["setting"] == name)
            .map(|row| row["value"].clone())
            .collect::<Vec<_>>()
    };

    // If one setting is invalid, none of the settings is changed.
    assert!(!fixture.run("settings set log-level=debug name=other").status.success());
    assert_eq!(read_setting("log-level"), ["info"; 3]);

    fixture.etcdctl_stdout("settings set warning-unary-request-duration=1us");
    fixture.etcdctl_stdout("get /a-key-in-the-log");
    until("the slow request is logged", || {
        fixture.cluster.nodes[0].log().contains("/a-key-in-the-log")
    });
    assert_contains(&fixture.doctor_finding("settings", ""), "warning-unary-request-duration");
    fixture.etcdctl_stdout("settings reset warning-unary-request-duration");

    assert_contains(&fixture.etcdctl_stdout("settings set log-level=debug --for 1s"), "debug");
    until("the log level has reverted", || read_setting("log-level") == ["info"; 3]);
    assert_eq!(read_setting("warning-unary-request-duration"), ["300ms"; 3]);
}

#[test]
fn runtime_setting_expires_while_history_file_hangs() {
    let mut fixture = InsightFixture::start(ClusterSpec::new("insight", &[EtcdKind::Mainstay]));
    fixture.cluster.stop(0);
    // Opening a pipe without a reader blocks. The election at startup makes the member try that.
    let temp_path = fixture.cluster.nodes[0].data_dir().join("member/mainstay/insight.new");
    let mkfifo = std::process::Command::new("mkfifo").arg(temp_path).status();
    assert!(mkfifo.expect("mkfifo runs").success());
    fixture.cluster.restart(0);

    assert_contains(&fixture.etcdctl_stdout("settings set log-level=debug --for 3s"), "debug");
    until("the log level has reverted", || {
        !fixture.etcdctl_stdout("settings list").contains("debug")
    });
}

#[test]
fn prefix_quota_rejects_only_new_keys_when_full() {
    let fixture = InsightFixture::start(
        ClusterSpec::new("insight", &[EtcdKind::Mainstay]).flag("--prefix-quota=/events/=10kB"),
    );
    let put_4kb = |key: &str| {
        fixture.runtime.block_on(fixture.app_client.kv().put(pb::PutRequest {
            key: key.to_owned().into(),
            value: vec![0; 4000].into(),
            ..Default::default()
        }))
    };

    let error = (0..4)
        .find_map(|n| put_4kb(&format!("/events/{n}")).err())
        .expect("a put exceeds the quota");
    assert_eq!(error.code(), tonic::Code::ResourceExhausted);
    assert_contains(&fixture.doctor_finding("prefix-quota", ""), "/events/");

    assert!(put_4kb("/events/0").is_ok() && put_4kb("/elsewhere").is_ok());
    assert_eq!(fixture.etcdctl_stdout("alarm list"), "");

    fixture.etcdctl_stdout("del /events/0 /events/2");
    assert!(put_4kb("/events/9").is_ok());
}

/// The member that receives the put may not have applied the preceding delete yet.
#[test]
fn prefix_quota_accepts_put_right_after_delete_on_another_member() {
    let cluster_spec =
        ClusterSpec::new("insight", &[EtcdKind::Mainstay; 3]).flag("--prefix-quota=/q/=1kB");
    let fixture = InsightFixture::start(cluster_spec);

    fixture.runtime.block_on(async {
        let other_client = connect(&fixture.cluster.nodes[1].endpoint(), "other").await;
        for n in 0..150 {
            let [writer, next_writer] = if n % 2 == 0 {
                [&fixture.app_client, &other_client]
            } else {
                [&other_client, &fixture.app_client]
            };

            put(writer, format!("/q/{n}"), vec![0; 2000]).await;
            let delete_request = pb::DeleteRangeRequest {
                key: "/q/".into(),
                range_end: "/q0".into(),
                ..Default::default()
            };
            writer.kv().delete_range(delete_request).await.expect("the delete succeeds");
            put(next_writer, "/q/next", "").await;
        }
    });
}
