//! Compares Mainstay's etcdctl with upstream's, each against a fresh Mainstay member. The same
//! command line must produce identical output, except for [`ACCEPTED_DIFFERENCES`].

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use crate::ctl::{
    EtcdctlSession, EtcdctlStep, StepOutput, run_steps, step, step_until_lines, step_with_input,
};
use crate::long_timeouts;
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, TestDirectory, UpstreamBinary, free_ports, mainstay_binary,
    require_upstream_binary,
};

/// Columns: command line, a substring of upstream's output, a substring of Mainstay's output, and
/// the reason why the outputs differ.
const ACCEPTED_DIFFERENCES: &[(&str, &str, &str, &str)] = &[
    ("get a --nope", "Error: unknown flag", "Error: unknown flag", "the help text differs"),
    ("get a --limit x", "strconv.ParseInt", "strconv.ParseInt", "the help text differs"),
    ("snapshot save $FILE/x/y", "could not open", "could not open", "OS error text differs"),
    ("lease", "lease", "lease", "Mainstay has its own help text"),
];

fn assert_outputs_match(upstream_outputs: &[StepOutput], mainstay_outputs: &[StepOutput]) {
    let output_contains =
        |output: &StepOutput, text| output.stdout.contains(text) || output.stderr.contains(text);

    let mut mismatches = Vec::new();
    for (upstream, mainstay) in upstream_outputs.iter().zip(mainstay_outputs) {
        let difference =
            ACCEPTED_DIFFERENCES.iter().find(|(line, ..)| *line == mainstay.command_line);
        let texts_match = match difference {
            Some((_, upstream_text, mainstay_text, _)) => {
                output_contains(upstream, upstream_text) && output_contains(mainstay, mainstay_text)
            }
            None => upstream.stdout == mainstay.stdout && upstream.stderr == mainstay.stderr,
        };
        if !texts_match || upstream.code != mainstay.code {
            mismatches.push(format!("upstream: {upstream:#?}\nMainstay: {mainstay:#?}"));
        }
    }

    assert!(mismatches.is_empty(), "{} differ:\n{}", mismatches.len(), mismatches.join("\n"));
    assert_eq!(upstream_outputs.len(), mainstay_outputs.len());
}

/// Runs `steps` with both etcdctl binaries. Reusing the ports gives both members the same IDs.
fn compare_with_upstream(steps: &[EtcdctlStep]) {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let ports = free_ports();

    let upstream_outputs = run_steps(&upstream_etcdctl, EtcdKind::Mainstay, ports, steps);
    let mainstay_outputs = run_steps(&mainstay_binary("etcdctl"), EtcdKind::Mainstay, ports, steps);
    assert_outputs_match(&upstream_outputs, &mainstay_outputs);
}

const OUTPUT_FORMATS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

fn steps_in_all_formats(lines: &[&str]) -> Vec<EtcdctlStep> {
    let with_format = |format| lines.iter().map(move |line| step(&format!("{line} -w {format}")));
    OUTPUT_FORMATS.into_iter().flat_map(with_format).collect()
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_put_get_del_match_upstream_in_all_formats() {
    compare_with_upstream(&steps_in_all_formats(&[
        "put k1 v1",
        "put k1 v2 --prev-kv",
        "put k2 \"quoted\\\"<&>\u{e9}",
        "put k3 v3",
        "get k1",
        "get none",
        "get k --prefix",
        "get k1 k3",
        "get k2 --from-key",
        "get k --prefix --keys-only",
        "get k --prefix --limit 2",
        "get k --prefix --order descend --sort-by modify",
        "get k --prefix --sort-by VALUE --order ASCEND",
        "get k --prefix --sort-by version",
        "get k --prefix --stream",
        "get k --prefix --min-mod-rev 4 --max-create-rev 4",
        "get k1 --rev 3",
        "get k1 --consistency s",
        "get k --prefix --hex",
        "get k --prefix --count-only",
        "get k --prefix --print-value-only",
        "del k1 --prev-kv",
        "del none",
        "del k2 k3 --range --prev-kv",
        "del k --prefix --prev-kv --hex",
    ]));
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_put_reads_value_from_stdin() {
    compare_with_upstream(&[
        step_with_input("put a", "a value\nof two lines\n"),
        step("get a -w json"),
        step_with_input("put a", ""),
        step("put a b c"),
        step("put a --ignore-value"),
        step("put b --ignore-value"),
        step("put a -- -dashed"),
        step("get a"),
    ]);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_txn_from_stdin_matches_upstream() {
    const TXN_INPUT: &str = "\
        mod(\"a\") > \"0\"\nver(\"a\") = \"1\"\nvalue(\"a\") = \"1\"\ncreate(\"none\") = \"0\"\n\n\
        put a \"two words\"\nget a\nput 'c d' e --prev-kv\ndel x --prefix\nget a --prefix --keys-only\n\n\
        get a\n\n";
    let mut steps = vec![step("put a 1"), step("put ax 1")];
    for format in OUTPUT_FORMATS {
        steps.push(step_with_input(
            Box::leak(format!("txn -w {format}").into_boxed_str()),
            TXN_INPUT,
        ));
        steps.push(step_with_input(
            Box::leak(format!("txn -i -w {format}").into_boxed_str()),
            TXN_INPUT,
        ));
    }

    steps.extend([
        step_with_input("txn", "\nput a 1\n\n\n"),
        step_with_input("txn", "mod(\"a\") = \"0\"\n\n\nget a\n\n"),
        step_with_input("txn", ""),
        step_with_input("txn", "mod(\"a\") = \"x\"\n\n\n\n"),
        step_with_input("txn", "mod(a) = \"0\"\n\n\n\n"),
        step_with_input("txn", "mod(\"a\") = 0\n\n\n\n"),
        step_with_input("txn", "nothing\n\n\n\n"),
        step_with_input("txn", "size(\"a\") = \"0\"\n\n\n\n"),
        step_with_input("txn", "\nget\n\n\n"),
        step_with_input("txn", "\nwatch a\n\n\n"),
        step_with_input("txn", "\nput a 1\nput a 2\n\n\n"),
        step("txn word"),
        step("get a --prefix -w json"),
    ]);

    compare_with_upstream(&steps);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_watch_matches_upstream_in_all_formats() {
    let mut steps = vec![step("put w 1"), step("put w 2"), step("put wa 3"), step("del w")];
    steps.extend([
        step_until_lines("watch w --rev 2", 9),
        step_until_lines("watch w --rev 2 --prev-kv", 13),
        step_until_lines("watch w --prefix --rev 2 -w simple", 12),
        step_until_lines("watch w --rev 2 --prev-kv --hex", 13),
        step_until_lines("watch w --rev 2 -w json", 1),
        step_until_lines("watch w --rev 3 --prev-kv -w fields", 28),
        step_until_lines("watch w wz --rev 4", 6),
        step_until_lines("watch w --rev 5 -- printenv ETCD_WATCH_KEY ETCD_WATCH_EVENT_TYPE", 5),
        step_until_lines("watch w --rev 2 -w json -- printenv ETCD_WATCH_REVISION", 4),
        step("watch w --rev 5 -- false"),
        EtcdctlStep {
            env: vec![("ETCDCTL_WATCH_KEY", "w")],
            ..step_until_lines("watch --rev 5", 3)
        },
        EtcdctlStep {
            env: vec![("ETCDCTL_WATCH_KEY", "w"), ("ETCDCTL_WATCH_RANGE_END", "x")],
            ..step_until_lines("watch --rev 4", 6)
        },
        EtcdctlStep { env: vec![("ETCDCTL_WATCH_RANGE_END", "x")], ..step("watch --rev 4") },
        EtcdctlStep { env: vec![("ETCDCTL_WATCH_KEY", "w")], ..step("watch w") },
        step("watch"),
        step("watch w x --prefix"),
        // The child command does not inherit etcdctl's stdin.
        EtcdctlStep {
            input: "for the caller\n",
            ..step_until_lines("watch w --rev 5 -- wc -c", 4)
        },
        EtcdctlStep { input: "watch w --rev 5\n", ..step_until_lines("watch -i", 3) },
        EtcdctlStep { input: "watch w --rev 5 -w json\n", ..step("watch -i") },
        EtcdctlStep {
            input: "watch w --rev 5 -- echo happened\n",
            ..step_until_lines("watch -i", 4)
        },
        step_with_input("watch -i", "nonsense\n\nwatch\nwatch a b --prefix\n"),
        step("compaction 4"),
        step("watch w --rev 2"),
        step("watch w --rev 2 -w json"),
        step("watch w --rev 2 -w fields"),
    ]);

    compare_with_upstream(&steps);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_lease_matches_upstream_in_all_formats() {
    let mut steps = vec![step("lease list"), step("lease grant 1000")];
    steps.push(step("put a 1 --lease=$LEASE"));
    steps.push(step("get a -w fields"));
    steps.push(step("get a -w fields --hex"));
    for format in OUTPUT_FORMATS {
        for line in ["lease list", "lease keep-alive $LEASE --once", "lease timetolive 1"] {
            steps.push(step(&format!("{line} -w {format}")));
        }
    }

    steps.extend([
        step("lease timetolive $LEASE --keys -w table"),
        step_until_lines("lease keep-alive $LEASE", 1),
        step("lease revoke $LEASE"),
        step("lease revoke $LEASE"),
        step("lease timetolive $LEASE"),
        step("lease keep-alive $LEASE --once"),
        step("lease keep-alive $LEASE"),
        step("lease keep-alive zz"),
        step("lease keep-alive"),
        step("lease timetolive"),
        step("lease timetolive 99999999999999999"),
        step("lease revoke"),
        step("lease grant"),
        step("lease grant x"),
        step("lease grant 99999999999"),
        step("lease list x"),
        step("lease"),
    ]);

    compare_with_upstream(&steps);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_cluster_commands_match_upstream_in_all_formats() {
    let mut steps = steps_in_all_formats(&["put a 1", "member list", "alarm list"]);
    steps.extend([
        step("alarm disarm -w fields"),
        step("alarm disarm"),
        step("alarm disarm -w json"),
        step("alarm disarm -w protobuf"),
        step("member list --hex -w json"),
        step("member list --hex -w fields"),
        step("endpoint health"),
        step("endpoint health --cluster"),
        step("endpoint health -w json"),
        step("endpoint health -w protobuf"),
        step("endpoint status -w protobuf"),
        step("endpoint hashkv"),
        step("endpoint hashkv -w json"),
        step("endpoint hashkv -w fields"),
        step("endpoint hashkv -w table"),
        step("endpoint hashkv -w protobuf"),
        step("defrag"),
        step("defrag --cluster"),
        step("snapshot save"),
        step("snapshot save $FILE"),
        step("snapshot save $FILE/x/y"),
    ]);

    compare_with_upstream(&steps);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_compaction_and_usage_errors_match_upstream() {
    compare_with_upstream(&[
        step("put a 1"),
        step("put a 2"),
        step("put a 3"),
        step("compaction 3"),
        step("compaction 3"),
        step("compaction 2"),
        step("compaction 4 --physical -w json"),
        step("compaction 99"),
        step("compaction x"),
        step("compaction"),
        step("get a --rev 2"),
        step("get a --rev 99"),
        step("get a -w json"),
        step("nonsense"),
        step("get"),
        step("get a b --prefix"),
        step("get a --prefix --from-key"),
        step("get a --keys-only --count-only"),
        step("get a --min-mod-rev 5 --max-mod-rev 3"),
        step("get a --stream --order descend"),
        step("get a --order x"),
        step("get a --sort-by x"),
        step("get a --consistency x"),
        step("get a --limit x"),
        step("get a --nope"),
        step("get a -w x"),
        step("put"),
        step("put a b --ignore-value"),
        step("put a x --lease zz"),
        step("put a x --lease 123"),
        step("del"),
        step("del a b c"),
        step("del a b --prefix"),
        step("del a --prefix --from-key"),
        step("get a --cert= --key="),
    ]);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_reads_flags_from_environment() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let mut session = EtcdctlSession::new(&upstream_etcdctl, EtcdKind::Mainstay, free_ports());
    let endpoint: &'static str = Box::leak(format!("127.0.0.1:{}", session.port()).into());
    let build_env = |extra_vars: &[(&'static str, &'static str)]| {
        let mut env = vec![("ETCDCTL_ENDPOINTS", endpoint)];
        env.extend_from_slice(extra_vars);
        env
    };
    session.run_step(&step("put a 1"));

    for (line, env) in [
        ("get a", build_env(&[])),
        ("get a", build_env(&[("ETCDCTL_WRITE_OUT", "json")])),
        ("get a", build_env(&[("ETCDCTL_HEX", "true"), ("ETCDCTL_UNKNOWN", "x")])),
        ("get a -w json", build_env(&[("ETCDCTL_WRITE_OUT", "simple")])),
        ("get a", build_env(&[("ETCDCTL_WRITE_OUT", "")])),
        ("get a -w json", build_env(&[("ETCDCTL_WRITE_OUT", "")])),
        ("get a", build_env(&[("ETCDCTL_DIAL_TIMEOUT", "3"), ("ETCDCTL_HEX", "on")])),
        ("get a", vec![("ETCDCTL_ENDPOINTS", format!("{endpoint}\nnowhere:1").leak())]),
    ] {
        let step = EtcdctlStep { env, ..step(line) };
        let upstream_output = session.use_etcdctl(&upstream_etcdctl).run_step(&step);
        let mainstay_output = session.use_etcdctl(&mainstay_binary("etcdctl")).run_step(&step);
        assert_eq!(upstream_output, mainstay_output);
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_3_5_reads_snapshot_saved_by_mainstay_etcdctl() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl35);
    let mut session =
        EtcdctlSession::new(&mainstay_binary("etcdctl"), EtcdKind::Mainstay, free_ports());
    for n in 0..20 {
        session.run_step(&step(&format!("put k{n} v")));
    }

    let mainstay_save = session.run_step(&step("snapshot save $FILE"));
    assert_eq!(mainstay_save.code, Some(0), "{mainstay_save:?}");
    let mainstay_status =
        session.use_etcdctl(&upstream_etcdctl).run_step(&step("snapshot status $FILE -w json"));
    assert_eq!(mainstay_status.code, Some(0), "{mainstay_status:?}");

    let upstream_save = session.run_step(&step("snapshot save $FILE"));
    assert_eq!(upstream_save.code, Some(0), "{upstream_save:?}");
    let upstream_status = session.run_step(&step("snapshot status $FILE -w json"));
    assert_eq!(
        mainstay_status.stdout, upstream_status.stdout,
        "both snapshots have the same status"
    );
    assert!(mainstay_status.stdout.contains("\"revision\":21"), "{mainstay_status:?}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_endpoint_status_matches_upstream_in_all_formats() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let mut session = EtcdctlSession::new(&upstream_etcdctl, EtcdKind::Mainstay, free_ports());
    session.run_step(&step("put a 1"));

    // The database stops changing once the put is committed to it.
    session.run_step(&step("defrag"));

    for step in steps_in_all_formats(&["endpoint status"]) {
        let upstream_output = session.use_etcdctl(&upstream_etcdctl).run_step(&step);
        let mainstay_output = session.use_etcdctl(&mainstay_binary("etcdctl")).run_step(&step);
        assert_eq!(upstream_output, mainstay_output);
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_times_out_on_unreachable_endpoint() {
    let closed_port = free_ports().client;
    let unreachable_step = |command: &str| {
        step(&format!(
            "{command} --endpoints 127.0.0.1:{closed_port} --command-timeout 1s --dial-timeout 1s"
        ))
    };
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let mut session = EtcdctlSession::new(&upstream_etcdctl, EtcdKind::Mainstay, free_ports());

    for command in ["get a", "put a 1", "endpoint health", "member list"] {
        let upstream_output =
            session.use_etcdctl(&upstream_etcdctl).run_step(&unreachable_step(command));
        let mainstay_output =
            session.use_etcdctl(&mainstay_binary("etcdctl")).run_step(&unreachable_step(command));
        assert_eq!(upstream_output, mainstay_output);
        assert_eq!(mainstay_output.code, Some(1));
    }
}

#[test]
fn etcdctl_supports_flags_added_after_3_5() {
    let mut session =
        EtcdctlSession::new(&mainstay_binary("etcdctl"), EtcdKind::Mainstay, free_ports());
    for n in 0..4 {
        session.run_step(&step(&format!("put k{n} v{n}")));
    }

    for (line, code, stdout, stderr) in [
        ("get k --prefix --min-mod-rev 3 --max-mod-rev 4", 0, "k1\nv1\nk2\nv2\n", ""),
        ("get k --prefix --min-create-rev 5", 0, "k3\nv3\n", ""),
        (
            "get a --min-mod-rev 5 --max-mod-rev 3",
            4,
            "",
            "Error: getMinModRev(=5) > getMaxModRev(=3)\n",
        ),
        ("get k --prefix --stream --limit 1", 0, "k0\nv0\n", ""),
    ] {
        let output = session.run_step(&step(line));
        assert_eq!(
            (output.code, output.stdout.as_str(), output.stderr.as_str()),
            (Some(code), stdout, stderr),
            "{line}"
        );
    }

    assert_eq!(session.run_step(&step("member list --consistency s")).code, Some(0));

    let output = session.run_step(&step_with_input("txn", "\nget a --nope\n\n\n"));
    assert_eq!(
        (output.code, output.stderr.as_str()),
        (Some(3), "Error: invalid txn request: get a --nope\n")
    );
}

/// Upstream would skip or repeat keys (semantics 2.14).
#[test]
fn sorted_range_stream_fails_if_it_needs_second_chunk() {
    let mut session =
        EtcdctlSession::new(&mainstay_binary("etcdctl"), EtcdKind::Mainstay, free_ports());
    let sorted_get = step("get k --prefix --stream --sort-by modify --print-value-only");
    for n in (0..10).rev() {
        session.run_step(&step(&format!("put k{n} {n}")));
    }
    assert_eq!(session.run_step(&sorted_get).stdout.replace('\n', ""), "9876543210");

    session.run_step(&step("put kx x"));
    let output = session.run_step(&sorted_get);
    assert!(output.stderr.contains("does not support custom sort orders"), "{output:?}");
}

#[test]
fn etcdctl_watch_and_keep_alive_resume_after_member_restart() {
    let directory = TestDirectory::new("watchers");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m1"));
    let mut member = spec.run();
    let endpoint = member.endpoint();
    let etcdctl_command = |line: &str| {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.args(["--endpoints", &endpoint]).args(line.split(' ')).stdout(Stdio::piped());
        command
    };
    let put = |value: &str| {
        let output = etcdctl_command(&format!("put a {value}")).output().expect("etcdctl runs");
        assert!(output.status.success(), "{output:?}");
    };

    let grant_output = etcdctl_command("lease grant 9").output().expect("etcdctl runs");
    let grant_message = String::from_utf8(grant_output.stdout).expect("valid UTF-8");
    let lease_id = grant_message.split(' ').nth(1).expect("the output has a lease ID");

    let command_lines = ["watch a --rev 2".to_owned(), format!("lease keep-alive {lease_id}")];
    let mut children =
        command_lines.map(|line| etcdctl_command(&line).spawn().expect("etcdctl runs"));
    let mut stdout_readers = children.each_mut().map(|child| {
        BufReader::new(child.stdout.take().expect("the output is piped"))
            .lines()
            .map_while(Result::ok)
    });
    let [watch_lines, renewal_lines] = &mut stdout_readers;

    let renewal_message = format!("lease {lease_id} keepalived with TTL(9)");
    for value in ["1", "2"] {
        put(value);
        assert_eq!(watch_lines.take(3).collect::<Vec<_>>(), ["PUT", "a", value]);
        assert_eq!(renewal_lines.next().as_ref(), Some(&renewal_message));

        drop(member);
        member = spec.run();
    }

    for mut child in children {
        child.kill().expect("kill the child");
        child.wait().expect("wait for the child");
    }
}
