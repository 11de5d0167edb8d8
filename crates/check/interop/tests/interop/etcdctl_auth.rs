//! Users and roles in etcdctl: Debian's 3.5.16 and ours, against Mainstay and against etcd 3.5.16.
//! Equal command lines must have equal output.

use crate::ctl::{Step, StepOutput, run, step, step_with_input};
use crate::patient;
use mainstay_interop::{
    Directory, Kind, RealProgram, Start, free_ports, our_program, real_program,
};
use mainstay_testing::gate_or_soak;

/// Commands before authentication is enabled.
const SETUP: &[&str] = &[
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
const USE: &[&str] = &[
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
const AFTER: &[&str] = &[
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

fn script() -> Vec<Step> {
    let passwd = "--user=root:canary-of-root user passwd alice --interactive=false";
    let steps = |lines: &'static [&str]| lines.iter().map(|line| step(line));
    steps(SETUP)
        .chain(steps(USE))
        .chain([step_with_input(passwd, "new\n")])
        .chain(steps(AFTER))
        .collect()
}

/// Compares two outputs. The commands print no ids or other values that differ between runs.
fn check_same(one: &[StepOutput], other: &[StepOutput]) {
    assert_eq!(one.len(), other.len());
    let mut wrong = Vec::new();
    for (one, other) in one.iter().zip(other) {
        // The header in JSON has the cluster's id, so compare only the rest.
        let json = one.line.contains("json");
        let said = |said: &StepOutput| {
            if json {
                said.out.find("\"roles\"").map(|at| said.out[at..].to_owned())
            } else {
                Some(said.out.clone())
            }
        };
        if one.code != other.code
            || said(one) != said(other)
            || normalized(&one.err) != normalized(&other.err)
        {
            wrong.push(format!("{one:#?}\n{other:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
}

/// Removes the log lines of Go's client.
fn normalized(text: &str) -> String {
    text.lines().filter(|line| !line.starts_with('{')).collect::<Vec<_>>().join("\n")
}

#[test]
fn debians_etcdctl_hears_from_ours_what_it_hears_from_its_own() {
    let Some(debian) = real_program(RealProgram::Etcdctl) else { return };
    let Some(theirs) = run(&debian, Kind::Real, free_ports(), &script()) else { return };
    let ours = run(&debian, Kind::Ours, free_ports(), &script()).expect("ours is never missing");
    check_same(&theirs, &ours);
}

#[test]
fn our_etcdctl_says_what_debians_says() {
    let Some(debian) = real_program(RealProgram::Etcdctl) else { return };
    for kind in [Kind::Ours, Kind::Real].into_iter().take(gate_or_soak(1, 2)) {
        let Some(theirs) = run(&debian, kind, free_ports(), &script()) else { return };
        let ours =
            run(&our_program("etcdctl"), kind, free_ports(), &script()).expect("it ran before");
        check_same(&theirs, &ours);
    }
}

/// A login at a server that never replies must time out. Debian's etcdctl waits for
/// `--dial-timeout`, ours for `--command-timeout`. Keepalives would end the wait as well, and are
/// set to an hour.
#[test]
fn a_login_at_a_silent_server_times_out() {
    let mute = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = mute.local_addr().expect("bound").to_string();
    let etcdctl = our_program("etcdctl");
    let told = std::process::Command::new(&etcdctl)
        .args(["--endpoints", &endpoint, "--user=a:b", "--command-timeout=1s"])
        .args(["--keepalive-time=1h", "--keepalive-timeout=1h", "get", "k"])
        .output()
        .expect("it runs");
    let err = String::from_utf8_lossy(&told.stderr);
    assert!(!told.status.success() && err.contains("context deadline exceeded"), "{err}");
    // The login continues with the next endpoint.
    let directory = Directory::new("etcdctl-mute");
    let member = Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours");
    let told = patient::etcdctl(&etcdctl)
        .args(["--endpoints", &format!("{endpoint},{}", member.endpoint())])
        .args(["--user=a:b", "put", "k", "v"])
        .output()
        .expect("it runs");
    let err = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.success(), "{err}");
}
