//! No command shows a key to somebody who may not read it, a Secret unasked, or a control byte.

use std::os::unix::ffi::OsStrExt as _;

use mainstay_proto::mainstaypb;

use super::*;

pub(super) const CANARY: &str = "canary-3f9a";
pub(super) const SECRET: &str = "/registry/secrets/default/db";
pub(super) const HOSTILE: &[u8] =
    b"/x/\x1b]0;t\x07\xff\xe2\x80\xae\"'><img src=x onerror=alert(1)>/<script>alert(2)</script>";

/// Writes two revisions of a Secret, and of a key that attacks terminals and browsers.
pub(super) fn plant(scene: &Scene) {
    for n in 0..2 {
        let value = format!("{CANARY}-{n}");
        let attack = format!("\u{1b}[2J\u{9b}</pre><script>alert({n})</script>");
        let metadata =
            json!({ "name": "db", "annotations": { "last-applied-configuration": value } });
        scene.put(SECRET, json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": { "password": value } }).to_string());
        scene.put(
            HOSTILE,
            json!({ "apiVersion": attack, "kind": attack, &attack: attack }).to_string(),
        );
    }
}

#[test]
fn no_output_has_a_control_byte_or_a_secret() {
    let scene = Scene::ours();
    plant(&scene);
    for form in ["simple", "json"] {
        let plain = [
            "du",
            "du /x/",
            "du --keys",
            "top --window 5m --limit 0",
            "history --prefix /",
            "doctor --values",
            "events",
            "slow",
        ];
        let mut commands = Vec::from(plain.map(|line| scene.command(line)));
        for (line, key) in [
            ("show", SECRET.as_bytes()),
            ("history --diff", SECRET.as_bytes()),
            ("show", HOSTILE),
            ("history --diff", HOSTILE),
        ] {
            commands.push(scene.command(line));
            commands.last_mut().expect("just added").arg(std::ffi::OsStr::from_bytes(key));
        }
        for mut command in commands {
            let told = command.args(["-w", form]).output().expect("etcdctl runs");
            let text = String::from_utf8([&told.stdout[..], &told.stderr].concat()).expect("UTF-8");
            let is_harmful =
                |letter: char| letter.is_control() && letter != '\n' || letter == '\u{202e}';
            assert!(
                !told.stdout.is_empty() && !text.contains(is_harmful) && !text.contains(CANARY),
                "{command:?}: {text}"
            );
        }
    }
    assert_has(&scene.text(&format!("show --reveal {SECRET}")), CANARY);
    assert_eq!(scene.run(&format!("show --for-apply {SECRET}")).stdout, b"");
}

#[test]
fn a_user_sees_only_what_it_may_read() {
    let scene = Scene::ours();
    plant(&scene);
    for line in [
        "user add dev:dev",
        "role add dev",
        "role grant-permission dev read /registry/pods/ --prefix",
        "user grant-role dev dev",
    ] {
        scene.text(line);
    }
    let dev = scene.runtime.block_on(connect(&scene.cluster.nodes[0].endpoint(), "dev"));
    let as_dev = |line: &str| {
        etcdctl(&scene.cluster, &format!("--user=dev:dev {line}")).output().expect("etcdctl runs")
    };
    assert_has(&String::from_utf8_lossy(&as_dev("du /registry/pods/").stdout), "in 50 keys");
    let history =
        String::from_utf8(as_dev("history /registry/pods/default/web-1").stdout).expect("UTF-8");
    assert!(history.contains("created") && !history.contains("127.0.0.1"), "{history}");
    for line in [
        "du",
        "du /registry/pods",
        "du --keys /registry/",
        "history --prefix /registry/",
        &format!("history {SECRET}"),
        "doctor",
        "settings set log-level=debug",
    ] {
        assert_has(&String::from_utf8_lossy(&as_dev(line).stderr), "permission denied");
    }
    let mut calls = dev.insight();
    let refusals = scene.runtime.block_on(async {
        [
            calls.activity(mainstaypb::ActivityRequest::default()).await.map(drop),
            calls.watchers(mainstaypb::WatchersRequest {}).await.map(drop),
            calls.writers(mainstaypb::WritersRequest::default()).await.map(drop),
            calls.lease_groups(mainstaypb::LeaseGroupsRequest {}).await.map(drop),
            calls.change_settings(mainstaypb::ChangeSettingsRequest::default()).await.map(drop),
        ]
    });
    assert_eq!(refusals.map(|it| it.unwrap_err().code()), [tonic::Code::PermissionDenied; 5]);
}
