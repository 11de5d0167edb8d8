//! Invalid command lines. The messages and exit codes match upstream's.

use std::process::Command;

use mainstay_testing::{UpstreamBinary, require_upstream_binary};

use super::process::{ProcessOutput, TestDir, ephemeral_port_flags, etcd_command, run_to_exit};

/// The arguments, the expected exit code, and a substring expected in standard error.
type RejectionCase = (&'static [&'static str], i32, &'static str);

/// Errors that have the same message in upstream etcd.
const UPSTREAM_CASES: &[RejectionCase] = &[
    (&["--no-such-flag"], 2, "flag provided but not defined: -no-such-flag"),
    (&["-no-such-flag=1"], 2, "flag provided but not defined: -no-such-flag"),
    (&["--name"], 2, "flag needs an argument: -name"),
    (&["--=x"], 2, "bad flag syntax: --=x"),
    (&["--snapshot-count=many"], 2, "invalid value \"many\" for flag -snapshot-count: parse error"),
    (&["--snapshot-count=-1"], 2, "invalid value \"-1\" for flag -snapshot-count: parse error"),
    (&["--pre-vote=perhaps"], 2, "invalid boolean value \"perhaps\" for -pre-vote: parse error"),
    (
        &["--initial-cluster-state=old"],
        2,
        "invalid value \"old\" for flag -initial-cluster-state: invalid value",
    ),
    (&["--pre-vote", "false"], 1, "is not a valid flag"),
    (&["--heartbeat-interval=0"], 1, "--heartbeat-interval must be >0 (set to 0ms)"),
    (&["--election-timeout=0"], 1, "--election-timeout must be >0 (set to 0ms)"),
    (
        &["--election-timeout=100"],
        1,
        "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    ),
    (
        &["--election-timeout=60000"],
        1,
        "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
    ),
    (
        &["--listen-client-urls=http://127.0.0.1:0"],
        1,
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
    (
        &["--listen-peer-urls=http://example.com:2380"],
        1,
        "expected IP in URL for binding (http://example.com:2380)",
    ),
    (
        &["--initial-advertise-peer-urls=http://:2380"],
        1,
        "must be \\\"host:port\\\" (unexpected empty host (http://:2380))",
    ),
    (&["--auto-compaction-mode=sometimes"], 1, "unknown auto-compaction-mode \\\"sometimes\\\""),
    (&["--cors=nonsense"], 2, "invalid value \"nonsense\" for flag -cors: URL scheme must be http"),
    (&["--cors="], 2, "invalid value \"\" for flag -cors: URL scheme must be http"),
    (&["--logger=capnslog"], 1, "--logger=capnslog is removed in v3.5"),
    (&["--logger=other"], 1, "unknown logger option \\\"other\\\""),
    (
        &["--enable-log-rotation"],
        1,
        "--log-outputs requires a single file path when --log-rotate-config-json is defined",
    ),
    (
        &["--log-outputs=default,stdout"],
        1,
        "multi logoutput for \\\"default\\\" is not supported yet",
    ),
];

/// Errors specific to etcd 3.7 or Mainstay, which cannot be compared with 3.5.16.
const MAINSTAY_ONLY_CASES: &[RejectionCase] = &[
    (&["--proxy=on"], 1, "--proxy=on is not supported: the v2 proxy was removed"),
    (&["--debug"], 2, "--debug was removed: use --log-level=debug"),
    (&["--ca-file=/ca"], 2, "--ca-file was removed: use --trusted-ca-file"),
    (
        &["--experimental-memory-mlock=false", "--memory-mlock=false"],
        1,
        "cannot specify both flags: --experimental-memory-mlock=false and --memory-mlock=false at \
         the same time, please just use --memory-mlock=false",
    ),
    (&["--feature-gates=Nonsense=true"], 2, "unrecognized feature gate: Nonsense"),
    (&["--feature-gates=AllAlpha"], 2, "missing bool value for AllAlpha"),
    (
        &["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"],
        1,
        "AllowedCNs and AllowedHostnames are mutually exclusive",
    ),
    (
        &["--client-cert-allowed-hostname=a"],
        1,
        "--client-cert-allowed-hostname needs --trusted-ca-file",
    ),
    (&["--auth-token=jwt,pub-key=k"], 1, "auth: invalid auth options"),
    (
        &["--cipher-suites=TLS_RSA_WITH_RC4_128_SHA"],
        1,
        "--cipher-suites lists only unsupported cipher suites",
    ),
    (
        &["--listen-client-http-urls=http://localhost:2379"],
        1,
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
         http://localhost:2379",
    ),
    (&["--log-level=loud"], 1, "unrecognized level: \\\"loud\\\""),
    // Bootstrap flags are validated before the data directory is created.
    (
        &["--initial-cluster-state=existing"],
        1,
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
         the given URLs",
    ),
    (
        &["--discovery-srv=example.invalid"],
        1,
        "error setting up initial cluster: error querying DNS SRV records for _etcd-server-ssl",
    ),
    (&["--discovery=nowhere"], 1, "failed to join discovery cluster (discovery: invalid URL)"),
    (
        &["--name=m1", "--initial-cluster=m2=http://localhost:2380"],
        1,
        "couldn't find local name \\\"m1\\\" in the initial cluster configuration",
    ),
    (
        &["--initial-cluster=default=http://127.0.0.1:9"],
        1,
        "--initial-cluster has default=http://127.0.0.1:9 but missing from \
         --initial-advertise-peer-urls=http://localhost:2380",
    ),
    (
        &["--initial-cluster=default=http://localhost:2380,m2=http://localhost:2380"],
        1,
        "has duplicate url",
    ),
];

fn assert_rejected(mut command: Command, case: &RejectionCase, directory: &TestDir) {
    let (args, expected_code, expected_error) = case;
    command.env_clear().current_dir(directory.path()).args(*args);
    let ProcessOutput { code, stdout, stderr } = run_to_exit(command);

    assert_eq!((code, stdout.as_str()), (*expected_code, ""), "{args:?}: {stderr}");
    assert!(stderr.contains(expected_error), "{args:?}: no {expected_error} in {stderr}");
    let has_usage = stderr.contains("Usage:");
    assert_eq!(has_usage, *expected_code == 2, "{args:?}: {stderr}");

    let leftover_files: Vec<_> =
        std::fs::read_dir(directory.path()).expect("the directory is readable").collect();
    assert!(leftover_files.is_empty(), "{args:?} left {leftover_files:?}");
}

#[test]
fn invalid_flags_fail_with_upstream_message_and_exit_code() {
    let directory = TestDir::new();
    for case in UPSTREAM_CASES {
        assert_rejected(etcd_command(), case, &directory);
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn invalid_flags_fail_with_expected_message_and_exit_code_on_upstream() {
    let directory = TestDir::new();
    let upstream_binary = require_upstream_binary(UpstreamBinary::Etcd);
    for case in UPSTREAM_CASES {
        assert_rejected(Command::new(&upstream_binary), case, &directory);
    }
}

#[test]
fn unsupported_or_conflicting_flags_fail_with_specific_message() {
    let directory = TestDir::new();
    for case in MAINSTAY_ONLY_CASES {
        let mut command = etcd_command();
        let (args, ..) = case;
        let has_listen_flag = args.iter().any(|arg| arg.starts_with("--listen"));
        if !has_listen_flag {
            command.args(ephemeral_port_flags());
        }
        assert_rejected(command, case, &directory);
    }
}

#[test]
fn invalid_environment_variable_fails_startup() {
    let directory = TestDir::new();
    let mut command = etcd_command();
    command.current_dir(directory.path()).env("ETCD_SNAPSHOT_COUNT", "many");
    let ProcessOutput { code, stderr, .. } = run_to_exit(command);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("invalid value \\\"many\\\" for ETCD_SNAPSHOT_COUNT: parse error"));
}

#[test]
fn empty_environment_variable_is_ignored() {
    let directory = TestDir::new();
    let mut command = etcd_command();
    command.current_dir(directory.path()).env("ETCD_NAME", "").arg("--election-timeout=0");
    let ProcessOutput { code, stderr, .. } = run_to_exit(command);
    assert!(code == 1 && stderr.contains("--election-timeout must be >0"), "{stderr}");
}

#[test]
fn help_flag_prints_usage_and_flags() {
    for arg in ["-h", "--help", "-help"] {
        let mut command = etcd_command();
        command.arg(arg);
        let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
        assert_eq!(code, 0);
        assert!(stderr.starts_with("Usage:"), "{stderr}");
        assert!(stdout.contains("--listen-client-urls 'http://localhost:2379'"), "{stdout}");
    }
}

#[test]
fn version_flag_prints_versions_in_upstream_format() {
    let mut command = etcd_command();
    command.arg("--version");
    let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
    assert_eq!((code, stderr.as_str()), (0, ""));

    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines[0], "etcd Version: 3.7.5");
    for (line, label) in lines[1..].iter().zip(["Git SHA: ", "Go Version: ", "Go OS/Arch: "]) {
        assert!(line.starts_with(label) && line.len() > label.len(), "{stdout}");
    }
}
