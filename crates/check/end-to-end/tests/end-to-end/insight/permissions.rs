//! Checks that no command prints control bytes, keys that the user may not read, or the contents
//! of a Secret without `--reveal`.

use std::os::unix::ffi::OsStrExt as _;

use mainstay_proto::mainstaypb;

use super::*;

/// Part of the Secret's password. Finding it in any output indicates a leak.
pub(super) const CANARY: &str = "canary-3f9a";
pub(super) const SECRET_KEY: &str = "/registry/secrets/default/db";
pub(super) const HOSTILE_KEY: &[u8] =
    b"/x/\x1b]0;t\x07\xff\xe2\x80\xae\"'><img src=x onerror=alert(1)>/<script>alert(2)</script>";

/// Writes two revisions each of a Secret and of a key with terminal escapes and HTML injections.
pub(super) fn put_secret_and_hostile_key(fixture: &InsightFixture) {
    for n in 0..2 {
        let password = format!("{CANARY}-{n}");
        let payload = format!("\u{1b}[2J\u{9b}</pre><script>alert({n})</script>");
        let metadata =
            json!({ "name": "db", "annotations": { "last-applied-configuration": password } });
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": metadata,
            "data": { "password": password },
        });

        fixture.put(SECRET_KEY, secret.to_string());
        fixture.put(
            HOSTILE_KEY,
            json!({ "apiVersion": payload, "kind": payload, &payload: payload }).to_string(),
        );
    }
}

#[test]
fn diagnostic_commands_print_no_control_bytes_or_secrets() {
    let fixture = InsightFixture::start_mainstay();
    put_secret_and_hostile_key(&fixture);

    for format in ["simple", "json"] {
        let command_lines = [
            "du",
            "du /x/",
            "du --keys",
            "top --window 5m --limit 0",
            "history --prefix /",
            "doctor --values",
            "events",
            "slow",
        ];
        let mut commands = Vec::from(command_lines.map(|line| fixture.command(line)));
        for (line, key) in [
            ("show", SECRET_KEY.as_bytes()),
            ("history --diff", SECRET_KEY.as_bytes()),
            ("show", HOSTILE_KEY),
            ("history --diff", HOSTILE_KEY),
        ] {
            let mut command = fixture.command(line);
            command.arg(std::ffi::OsStr::from_bytes(key));
            commands.push(command);
        }

        for mut command in commands {
            let output = command.args(["-w", format]).output().expect("etcdctl runs");
            let text = String::from_utf8([&output.stdout[..], &output.stderr].concat())
                .expect("valid UTF-8");
            // U+202E reverses the direction of the text that follows it.
            let is_harmful = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
            assert!(
                !output.stdout.is_empty() && !text.contains(is_harmful) && !text.contains(CANARY),
                "{command:?}: {text}"
            );
        }
    }

    assert_contains(&fixture.etcdctl_stdout(&format!("show --reveal {SECRET_KEY}")), CANARY);
    assert_eq!(fixture.run(&format!("show --for-apply {SECRET_KEY}")).stdout, b"");
}

#[test]
fn diagnostic_commands_enforce_read_permissions() {
    let fixture = InsightFixture::start_mainstay();
    put_secret_and_hostile_key(&fixture);
    for line in [
        "user add dev:dev",
        "role add dev",
        "role grant-permission dev read /registry/pods/ --prefix",
        "user grant-role dev dev",
    ] {
        fixture.etcdctl_stdout(line);
    }

    let dev_client = fixture.runtime.block_on(connect(&fixture.cluster.nodes[0].endpoint(), "dev"));
    let run_as_dev = |line: &str| {
        etcdctl(&fixture.cluster, &format!("--user=dev:dev {line}")).output().expect("etcdctl runs")
    };

    assert_contains(
        &String::from_utf8_lossy(&run_as_dev("du /registry/pods/").stdout),
        "in 50 keys",
    );
    let history = String::from_utf8(run_as_dev("history /registry/pods/default/web-1").stdout)
        .expect("valid UTF-8");
    assert!(history.contains("created") && !history.contains("127.0.0.1"), "{history}");

    for line in [
        "du",
        "du /registry/pods",
        "du --keys /registry/",
        "history --prefix /registry/",
        &format!("history {SECRET_KEY}"),
        "doctor",
        "settings set log-level=debug",
    ] {
        assert_contains(&String::from_utf8_lossy(&run_as_dev(line).stderr), "permission denied");
    }

    let mut insight = dev_client.insight();
    let results = fixture.runtime.block_on(async {
        [
            insight.activity(mainstaypb::ActivityRequest::default()).await.map(drop),
            insight.watchers(mainstaypb::WatchersRequest {}).await.map(drop),
            insight.writers(mainstaypb::WritersRequest::default()).await.map(drop),
            insight.lease_groups(mainstaypb::LeaseGroupsRequest {}).await.map(drop),
            insight.change_settings(mainstaypb::ChangeSettingsRequest::default()).await.map(drop),
        ]
    });
    assert_eq!(
        results.map(|result| result.unwrap_err().code()),
        [tonic::Code::PermissionDenied; 5]
    );
}
