//! Runs Debian's etcdctl 3.5.16 and 3.4 against both Mainstay and upstream etcd. Each command must
//! print the same output for both, including ids. Only the version may differ.

use crate::ctl::{EtcdctlStep, StepOutput, run_steps, step, step_until_lines, step_with_input};
use mainstay_end_to_end::{EtcdKind, UpstreamBinary, free_ports, require_upstream_binary};

/// Commands whose output depends on the member's db file, Raft log or version.
const MEMBER_SPECIFIC_COMMANDS: &[&str] = &["endpoint status", "snapshot status", "version"];

fn assert_output_matches_upstream(client: UpstreamBinary, steps: &[EtcdctlStep]) {
    let etcdctl = require_upstream_binary(client);
    let ports = free_ports();
    let upstream_outputs = run_steps(&etcdctl, EtcdKind::Upstream, ports, steps);
    let mainstay_outputs = run_steps(&etcdctl, EtcdKind::Mainstay, ports, steps);

    let differences: Vec<String> = upstream_outputs
        .iter()
        .zip(&mainstay_outputs)
        .filter(|(upstream, mainstay)| normalize_output(upstream) != normalize_output(mainstay))
        .map(|(upstream, mainstay)| format!("upstream: {upstream:#?}\nMainstay: {mainstay:#?}"))
        .collect();
    assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
}

/// Removes numbers, units and padding from the output of member-specific commands. Their terms,
/// sizes and versions may differ, so only the structure is compared.
fn normalize_output(output: &StepOutput) -> StepOutput {
    let mut output = output.clone();
    if MEMBER_SPECIFIC_COMMANDS.iter().any(|command| output.command_line.starts_with(command)) {
        output.stdout =
            output.stdout.chars().filter(|c| !c.is_ascii_digit() && !" -".contains(*c)).collect();
        for unit in ["kB", "MB", "."] {
            output.stdout = output.stdout.replace(unit, "");
        }
    }
    output
}

const OUTPUT_FORMATS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

fn steps_in_all_formats(command_lines: &[&str]) -> Vec<EtcdctlStep> {
    let steps_in_format = |output_format| {
        command_lines.iter().map(move |line| step(&format!("{line} -w {output_format}")))
    };
    OUTPUT_FORMATS.into_iter().flat_map(steps_in_format).collect()
}

fn kv_steps() -> Vec<EtcdctlStep> {
    let mut steps = steps_in_all_formats(&[
        "put k1 v1",
        "put k1 v2 --prev-kv",
        "put k2 v2",
        "put k3 v3",
        "get k1",
        "get none",
        "get k --prefix",
        "get k1 k3",
        "get k2 --from-key",
        "get k --prefix --keys-only",
        "get k --prefix --limit 2",
        "get k --prefix --order descend --sort-by modify",
        "get k --prefix --order ascend --sort-by value",
        "get k1 --rev 3",
        "get k1 --consistency s",
        "get k --prefix --hex",
        "del k1 --prev-kv",
        "del k --prefix --prev-kv",
    ]);

    const TXN_INPUT: &str =
        "mod(\"a\") > \"0\"\nver(\"a\") = \"1\"\n\nput a 2\nget a\ndel b\n\nput a 1\n\n";
    for command_line in ["txn", "txn -w json", "txn -w fields", "txn -w protobuf"] {
        steps.push(step_with_input(command_line, TXN_INPUT));
    }

    steps.extend([
        step_with_input("txn", "\nput a 1\nput a 2\n\n\n"),
        step_with_input("put b", "from input\n"),
        step("get b -w json"),
        step("put b --ignore-value"),
        step("put none --ignore-value"),
        step("put b x --lease=123"),
        step("get a --rev 9999"),
        step("get a --rev -1"),
        step("compaction 10"),
        step("compaction 10"),
        step("compaction 9999"),
        step("compaction 12 --physical"),
        step("get a --rev 2"),
    ]);
    steps
}

fn watch_and_lease_steps() -> Vec<EtcdctlStep> {
    let mut steps = vec![step("put w 1"), step("put w 2"), step("del w"), step("put wx 3")];
    steps.extend([
        step_until_lines("watch w --rev 2", 9),
        step_until_lines("watch w --prefix --rev 2 --prev-kv", 16),
        step_until_lines("watch w --rev 2 -w json", 1),
        step_until_lines("watch w --rev 2 -w fields", 20),
        step_until_lines("watch w --rev 4 -- printenv ETCD_WATCH_KEY ETCD_WATCH_REVISION", 5),
        EtcdctlStep { input: "watch w --rev 4\n", ..step_until_lines("watch -i", 3) },
        step("compaction 4"),
        step("watch w --rev 2"),
        step("watch w --rev 2 -w json"),
        step("lease list"),
        step("lease grant 1000"),
        step("put a 1 --lease=$LEASE"),
        step("get a -w fields"),
        step("lease list -w fields"),
        step("lease timetolive 1"),
        step("lease keep-alive $LEASE --once"),
        step("lease keep-alive $LEASE --once -w json"),
        step_until_lines("lease keep-alive $LEASE", 1),
        step("lease revoke $LEASE"),
        step("lease revoke $LEASE"),
        step("lease timetolive $LEASE"),
        step("lease keep-alive $LEASE --once"),
        step("lease keep-alive $LEASE"),
        step("lease grant 99999999999"),
        step("lease grant 0"),
        step("get a"),
    ]);
    steps
}

fn cluster_steps() -> Vec<EtcdctlStep> {
    let mut steps = steps_in_all_formats(&["put a 1", "member list", "alarm list"]);
    steps.extend([
        step("alarm disarm"),
        step("alarm disarm -w json"),
        step("endpoint health"),
        step("endpoint health --cluster"),
        step("endpoint health -w json"),
        step("endpoint status"),
        step("endpoint status --cluster"),
        step("endpoint hashkv"),
        step("endpoint hashkv --rev 3"),
        step("endpoint hashkv --rev 99"),
        step("endpoint hashkv -w fields"),
        step("endpoint hashkv -w table"),
        step("defrag"),
        step("defrag --cluster"),
        step("version"),
        step("snapshot save $FILE"),
        step("get a"),
    ]);
    steps
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_3_5_prints_same_kv_output_for_both_servers() {
    assert_output_matches_upstream(UpstreamBinary::Etcdctl35, &kv_steps());
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_3_5_prints_same_watch_and_lease_output_for_both_servers() {
    assert_output_matches_upstream(UpstreamBinary::Etcdctl35, &watch_and_lease_steps());
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_3_5_prints_same_cluster_output_for_both_servers() {
    assert_output_matches_upstream(UpstreamBinary::Etcdctl35, &cluster_steps());
}

#[test]
#[ignore = "soak: a variant of another test of this file"]
fn soak_etcdctl_3_4_prints_same_kv_output_for_both_servers() {
    assert_output_matches_upstream(UpstreamBinary::Etcdctl34, &kv_steps());
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_3_4_prints_same_watch_and_lease_output_for_both_servers() {
    assert_output_matches_upstream(UpstreamBinary::Etcdctl34, &watch_and_lease_steps());
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_3_4_prints_same_cluster_output_for_both_servers() {
    assert_output_matches_upstream(UpstreamBinary::Etcdctl34, &cluster_steps());
}
