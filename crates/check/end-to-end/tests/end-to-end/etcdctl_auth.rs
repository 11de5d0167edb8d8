//! Runs the user and role commands of both etcdctl binaries (Mainstay's and upstream's)
//! against Mainstay and upstream etcd. The same command line must produce the same output.

use crate::ctl::{EtcdctlStep, StepOutput, run_steps, step, step_with_input};
use crate::long_timeouts;
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, TestDirectory, UpstreamBinary, free_ports, mainstay_binary,
    require_upstream_binary,
};
use mainstay_testing::gate_or_soak;

/// Commands before authentication is enabled.
const SETUP_COMMANDS: &[&str] = &[
    "auth status",
    "auth enable",
    "user add root:canary-of-root",
    "user add alice:a",
    "user add alice:a",
    "user add :x",
    "user add bob --new-user-password b",
    "user add carol --no-password",
    "user add",
    "role add r",
    "role add r",
    "role get r",
    "role grant-permission r readwrite foo",
    "role grant-permission r READ k --prefix",
    "role grant-permission r write z --from-key",
    "role grant-permission r read m n",
    "role grant-permission r read n m",
    "role grant-permission r nothing m",
    "role grant-permission r read",
    "role grant-permission r read a b --prefix",
    "role grant-permission none read a",
    "user grant-role alice r",
    "user grant-role alice none",
    "user grant-role none r",
    "role get r",
    "role get r -w json",
    "user get alice",
    "user get alice -w json",
    "user get alice --detail",
    "user list",
    "role list",
    "auth enable",
];

/// Commands while authentication is enabled.
const AUTHENTICATED_COMMANDS: &[&str] = &[
    "put foo bar",
    "--user=root:canary-of-root put foo bar",
    "--user=root:canary-of-root put secret s",
    "--user=alice:a get foo",
    "--user=alice:a get secret",
    "--user=alice --password a get k --prefix",
    "--user=alice:a get a z",
    "--user=alice:a put zz 1 --prev-kv",
    "--user=alice:a put zz 1",
    "--user=alice:a del zz",
    "--user=alice:a del foo --prev-kv",
    "--user=alice:wrong get foo",
    "--user=none:x get foo",
    "--user=carol:x get foo",
    "--user=alice:a user list",
    "--user=alice:a user get alice",
    "--user=alice:a user get bob",
    "--user=alice:a role get r",
    "--user=alice:a role list",
    "--user=alice:a auth disable",
    "--user=alice:a alarm disarm",
    "--user=alice:a alarm list",
    "--user=bob:b role get r",
    "--user=root:canary-of-root user delete root",
    "--user=root:canary-of-root role delete root",
    "--user=root:canary-of-root user revoke-role root root",
    "--user=root:canary-of-root role revoke-permission r foo",
    "--user=root:canary-of-root role revoke-permission r foo",
    "--user=root:canary-of-root role revoke-permission r k --prefix",
    "--user=root:canary-of-root role revoke-permission r z --from-key",
    "--user=alice:a get foo",
];

/// Commands after a password change. The last ones disable authentication.
const TEARDOWN_COMMANDS: &[&str] = &[
    "--user=alice:a get m",
    "--user=alice:new get m",
    "--user=root:canary-of-root user revoke-role alice r",
    "--user=root:canary-of-root user delete alice",
    "--user=root:canary-of-root role delete r",
    "--user=root:canary-of-root user list",
    "--user=root:canary-of-root auth status",
    "--user=root:canary-of-root auth disable",
    "get foo",
];

fn auth_steps() -> Vec<EtcdctlStep> {
    let change_password = "--user=root:canary-of-root user passwd alice --interactive=false";
    let to_steps = |lines: &'static [&str]| lines.iter().map(|line| step(line));
    to_steps(SETUP_COMMANDS)
        .chain(to_steps(AUTHENTICATED_COMMANDS))
        .chain([step_with_input(change_password, "new\n")])
        .chain(to_steps(TEARDOWN_COMMANDS))
        .collect()
}

/// Compares two runs step by step. Only JSON headers contain values that vary between runs.
fn assert_outputs_match(upstream_outputs: &[StepOutput], mainstay_outputs: &[StepOutput]) {
    assert_eq!(upstream_outputs.len(), mainstay_outputs.len());

    let mut mismatches = Vec::new();
    for (upstream, mainstay) in upstream_outputs.iter().zip(mainstay_outputs) {
        // The JSON header contains the cluster ID, so compare only what follows it.
        let is_json = upstream.command_line.contains("json");
        let strip_header = |output: &StepOutput| {
            if is_json {
                output.stdout.find("\"roles\"").map(|offset| output.stdout[offset..].to_owned())
            } else {
                Some(output.stdout.clone())
            }
        };

        if upstream.code != mainstay.code
            || strip_header(upstream) != strip_header(mainstay)
            || strip_client_logs(&upstream.stderr) != strip_client_logs(&mainstay.stderr)
        {
            mismatches.push(format!("{upstream:#?}\n{mainstay:#?}"));
        }
    }

    assert!(mismatches.is_empty(), "{} differ:\n{}", mismatches.len(), mismatches.join("\n"));
}

/// Removes the JSON log lines that the Go client writes to stderr.
fn strip_client_logs(text: &str) -> String {
    text.lines().filter(|line| !line.starts_with('{')).collect::<Vec<_>>().join("\n")
}

#[test]
#[ignore = "needs upstream etcd"]
fn server_auth_responses_match_upstream() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let upstream_outputs =
        run_steps(&upstream_etcdctl, EtcdKind::Upstream, free_ports(), &auth_steps());
    let mainstay_outputs =
        run_steps(&upstream_etcdctl, EtcdKind::Mainstay, free_ports(), &auth_steps());
    assert_outputs_match(&upstream_outputs, &mainstay_outputs);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_auth_commands_match_upstream() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    for kind in [EtcdKind::Mainstay, EtcdKind::Upstream].into_iter().take(gate_or_soak(1, 2)) {
        let upstream_outputs = run_steps(&upstream_etcdctl, kind, free_ports(), &auth_steps());
        let mainstay_outputs =
            run_steps(&mainstay_binary("etcdctl"), kind, free_ports(), &auth_steps());
        assert_outputs_match(&upstream_outputs, &mainstay_outputs);
    }
}

/// Upstream etcdctl gives up after `--dial-timeout`, Mainstay's after `--command-timeout`. The
/// test sets keepalives to one hour, so that a failed keepalive cannot be what ends the login.
#[test]
fn etcdctl_login_times_out_on_unresponsive_server() {
    let silent_listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let endpoint = silent_listener.local_addr().expect("the listener is bound").to_string();
    let etcdctl = mainstay_binary("etcdctl");

    let output = std::process::Command::new(&etcdctl)
        .args(["--endpoints", &endpoint, "--user=a:b", "--command-timeout=1s"])
        .args(["--keepalive-time=1h", "--keepalive-timeout=1h", "get", "k"])
        .output()
        .expect("the command runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("context deadline exceeded"), "{stderr}");

    // If there is another endpoint, the login fails over to it.
    let directory = TestDirectory::new("etcdctl-mute");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let output = long_timeouts::etcdctl(&etcdctl)
        .args(["--endpoints", &format!("{endpoint},{}", member.endpoint())])
        .args(["--user=a:b", "put", "k", "v"])
        .output()
        .expect("the command runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
}
