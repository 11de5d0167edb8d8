//! Debian's etcdctl 3.5.16 and 3.4 against Mainstay and against etcd 3.5.16. Equal command lines
//! must have equal output, including ids, except for the version.

use crate::ctl::{Step, StepOutput, run, step, step_until_lines, step_with_input};
use mainstay_interop::{Kind, RealProgram, free_ports, real_program};

/// Commands whose output depends on the member's own file, log or version.
const MEMBER_SPECIFIC: &[&str] = &["endpoint status", "snapshot status", "version"];

fn check_same(client: RealProgram, steps: &[Step]) {
    let Some(ctl) = real_program(client) else { return };
    let ports = free_ports();
    let Some(real) = run(&ctl, Kind::Real, ports, steps) else { return };
    let ours = run(&ctl, Kind::Ours, ports, steps).expect("ours is never missing");
    let differ: Vec<String> = real
        .iter()
        .zip(&ours)
        .filter(|(real, ours)| normalized(real) != normalized(ours))
        .map(|(real, ours)| format!("real: {real:#?}\nours: {ours:#?}"))
        .collect();
    assert!(differ.is_empty(), "{} differ:\n{}", differ.len(), differ.join("\n"));
}

/// Normalizes an output for the comparison. Terms may differ by an election, and of a member's own
/// file only the form of the output is compared.
fn normalized(said: &StepOutput) -> StepOutput {
    let mut said = said.clone();
    if MEMBER_SPECIFIC.iter().any(|own| said.line.starts_with(own)) {
        said.out = said.out.chars().filter(|c| !c.is_ascii_digit() && !" -".contains(*c)).collect();
        for unit in ["kB", "MB", "."] {
            said.out = said.out.replace(unit, "");
        }
    }
    said
}

const FORMS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

fn in_all_forms(lines: &[&str]) -> Vec<Step> {
    let with = |form| lines.iter().map(move |line| step(&format!("{line} -w {form}")));
    FORMS.into_iter().flat_map(with).collect()
}

fn keys() -> Vec<Step> {
    let mut steps = in_all_forms(&[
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
    const TXN: &str =
        "mod(\"a\") > \"0\"\nver(\"a\") = \"1\"\n\nput a 2\nget a\ndel b\n\nput a 1\n\n";
    for form in ["txn", "txn -w json", "txn -w fields", "txn -w protobuf"] {
        steps.push(step_with_input(form, TXN));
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

fn watches_and_leases() -> Vec<Step> {
    let mut steps = vec![step("put w 1"), step("put w 2"), step("del w"), step("put wx 3")];
    steps.extend([
        step_until_lines("watch w --rev 2", 9),
        step_until_lines("watch w --prefix --rev 2 --prev-kv", 16),
        step_until_lines("watch w --rev 2 -w json", 1),
        step_until_lines("watch w --rev 2 -w fields", 20),
        step_until_lines("watch w --rev 4 -- printenv ETCD_WATCH_KEY ETCD_WATCH_REVISION", 5),
        Step { input: "watch w --rev 4\n", ..step_until_lines("watch -i", 3) },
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

fn cluster() -> Vec<Step> {
    let mut steps = in_all_forms(&["put a 1", "member list", "alarm list"]);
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
fn keys_of_3_5() {
    check_same(RealProgram::Etcdctl, &keys());
}

#[test]
fn watches_and_leases_of_3_5() {
    check_same(RealProgram::Etcdctl, &watches_and_leases());
}

#[test]
fn the_cluster_of_3_5() {
    check_same(RealProgram::Etcdctl, &cluster());
}

#[test]
#[ignore = "soak: a variant of another test of this file"]
fn keys_of_3_4() {
    check_same(RealProgram::Etcdctl34, &keys());
}

#[test]
fn watches_and_leases_of_3_4() {
    check_same(RealProgram::Etcdctl34, &watches_and_leases());
}

#[test]
fn the_cluster_of_3_4() {
    check_same(RealProgram::Etcdctl34, &cluster());
}
