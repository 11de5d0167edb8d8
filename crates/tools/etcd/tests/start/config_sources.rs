//! Flags, environment variables and configuration files, and their precedence.

use super::http::{get, get_status};
use super::process::{
    Process, ProcessOutput, TestDir, ephemeral_port_flags, etcd_command, find_log_line,
    member_command, run_to_exit,
};

/// Waits for the log line with the whole configuration.
fn wait_for_config_line(member: &Process) -> serde_json::Value {
    member.wait_for_log("starting an etcd server")
}

#[test]
fn environment_variables_configure_member_and_are_logged() {
    let directory = TestDir::new();
    let mut command = etcd_command();
    command
        .env("ETCD_NAME", "from-env")
        .env("ETCD_DATA_DIR", directory.file_path("data"))
        .env("ETCD_LISTEN_CLIENT_URLS", "http://127.0.0.1:0")
        .env("ETCD_ADVERTISE_CLIENT_URLS", "http://127.0.0.1:0")
        .env("ETCD_LISTEN_PEER_URLS", "http://127.0.0.1:0")
        .env("ETCD_SNAPSHOT_COUNT", "7000")
        .env("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "7s")
        .env("ETCD_UNHEARD_OF", "1");
    let member = Process::start(command);

    let config_line = wait_for_config_line(&member);
    assert_eq!(config_line["name"], "from-env");
    assert_eq!(config_line["snapshot-count"], 7000);
    assert_eq!(config_line["data-dir"], directory.file_path("data"));
    assert_eq!(config_line["initial-cluster"], "from-env=http://localhost:2380");
    let tuning_line = member.wait_for_log("tuning of this member");
    assert_eq!(tuning_line["watch-progress-notify-interval"], "7s");
    get(&member.wait_for_client_url(), "/health");

    let lines = member.stop();
    let expect_line = |substring| {
        find_log_line(&lines, substring).unwrap_or_else(|| panic!("no {substring} in {lines:#?}"))
    };
    let recognized_line = expect_line("recognized and used environment variable");
    assert!(
        recognized_line["variable-name"].as_str().is_some_and(|name| name.starts_with("ETCD_"))
    );
    let unrecognized_line = expect_line("unrecognized environment variable");
    assert_eq!(unrecognized_line["environment-variable"], "ETCD_UNHEARD_OF");
    let deprecation_line =
        expect_line("--experimental-watch-progress-notify-interval is deprecated");
    assert_eq!(deprecation_line["level"], "warn");
}

#[test]
fn flags_and_environment_variables_can_be_combined() {
    let directory = TestDir::new();
    let mut command = member_command(&directory);
    command.env("ETCD_MAX_TXN_OPS", "9");
    let member = Process::start(command);
    assert_eq!(member.wait_for_log("tuning of this member")["max-txn-ops"], 9);
    member.wait_until_ready();
    member.stop();
}

#[test]
fn setting_given_as_both_flag_and_environment_variable_is_rejected() {
    let directory = TestDir::new();
    let mut command = member_command(&directory);
    command.env("ETCD_NAME", "m1");
    let ProcessOutput { code, stderr, .. } = run_to_exit(command);
    assert_eq!(code, 1);
    assert!(
        stderr.contains(
            "conflicting environment variable is shadowed by corresponding command-line flag \
             (either unset environment variable or disable flag)"
        ) && stderr.contains("ETCD_NAME"),
        "{stderr}"
    );
}

#[test]
fn config_file_overrides_all_flags_and_environment_variables() {
    let directory = TestDir::new();
    // In the file, durations are in nanoseconds and keys are case-insensitive.
    let config_path = directory.write(
        "etcd.yaml",
        &format!(
            "Name: from-file\n\
             data-dir: {}\n\
             listen-client-urls: http://127.0.0.1:0\n\
             listen-peer-urls: http://127.0.0.1:0\n\
             listen-metrics-urls: http://127.0.0.1:0\n\
             snapshot-count: 6000\n\
             experimental-compaction-batch-limit: 77\n\
             watch-progress-notify-interval: 5000000000\n\
             auto-compaction-mode: revision\n\
             auto-compaction-retention: '1000'\n\
             max-txn-ops: 10\n\
             log-level: info\n\
             unheard-of: true\n",
            directory.file_path("data")
        ),
    );

    for uses_env_var in [false, true] {
        let mut command = etcd_command();
        // With a configuration file, all other flags and variables are ignored, even invalid ones.
        command.args(["--name=from-flag", "--max-txn-ops=1", "--force-new-cluster"]);
        command.env("ETCD_SNAPSHOT_COUNT", "1").env("ETCD_NAME", "from-env");
        if uses_env_var {
            command.env("ETCD_CONFIG_FILE", &config_path);
        } else {
            command.arg(format!("--config-file={config_path}"));
        }
        let member = Process::start(command);

        let config_line = wait_for_config_line(&member);
        assert_eq!(config_line["name"], "from-file");
        assert_eq!(config_line["snapshot-count"], 6000);
        assert_eq!(config_line["auto-compaction-mode"], "revision");
        assert_eq!(config_line["auto-compaction-retention"], "1000");

        let tuning_line = member.wait_for_log("tuning of this member");
        assert_eq!(tuning_line["max-txn-ops"], 10);
        assert_eq!(tuning_line["compaction-batch-limit"], 77);
        assert_eq!(tuning_line["watch-progress-notify-interval"], "5s");

        let loaded_line = member.wait_for_log("loaded server configuration, other configuration");
        assert_eq!(loaded_line["path"], config_path.as_str());
        let metrics_urls = member.wait_for_urls("listen-metrics-urls");
        assert_eq!(get_status(&metrics_urls[0], "/readyz"), 200);
        member.stop();
    }
}

#[test]
fn invalid_config_file_fails_startup() {
    let directory = TestDir::new();
    for (yaml, expected_error) in [
        ("name: m1\nwal-dir: false\n", "line 2: wal-dir: expected a string"),
        ("name: m1\nsnapshot-count: many\n", "snapshot-count: expected a whole number"),
        ("name: m1\nwatch-progress-notify-interval: 5s\n", "whole number of nanoseconds"),
        ("name: [m1\n", "error parsing the configuration file"),
        ("just words\n", "not a map"),
        ("name: m1\ninitial-cluster-state: old\n", "unexpected clusterState"),
        ("name: m1\nallowed-hostname: [m1]\n", ""),
        (
            "name: m1\nclient-transport-security:\n  allowed-hostname: [m1]\n",
            "--client-cert-allowed-hostname needs --trusted-ca-file",
        ),
        (
            "name: m1\nexperimental-memory-mlock: true\nmemory-mlock: true\n",
            "cannot specify both flags: --experimental-memory-mlock=true and --memory-mlock=true at \
             the same time, please just use --memory-mlock=true",
        ),
    ] {
        if expected_error.is_empty() {
            // A nested key outside of its map has no effect.
            continue;
        }

        let config_path = directory.write("etcd.yaml", yaml);
        let mut command = etcd_command();
        command.arg(format!("--config-file={config_path}"));
        let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
        assert_eq!((code, stdout.as_str()), (1, ""), "{yaml}: {stderr}");
        assert!(
            stderr.contains("failed to verify flags") && stderr.contains(expected_error),
            "{stderr}"
        );
    }
}

#[test]
fn missing_config_file_fails_startup() {
    let mut command = etcd_command();
    command.arg("--config-file=/nowhere/etcd.yaml");
    let ProcessOutput { code, stderr, .. } = run_to_exit(command);
    assert!(code == 1 && stderr.contains("open /nowhere/etcd.yaml"), "{code}: {stderr}");
}

/// Covers passwords given both as arguments and as environment variables.
#[test]
fn discovery_password_is_never_logged() {
    let directory = TestDir::new();
    for (args, env_password) in [
        (vec!["--discovery-password=canary-4711"], None),
        (vec!["--discovery-password", "canary-4711"], None),
        (vec![], Some("canary-4711")),
    ] {
        let mut command = etcd_command();
        command
            .arg(format!("--data-dir={}", directory.file_path("data")))
            .args(ephemeral_port_flags())
            .args(args);
        command.arg("--discovery=nowhere");
        if let Some(password) = env_password {
            command.env("ETCD_DISCOVERY_PASSWORD", password);
        }

        let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
        assert_eq!(code, 1, "{stderr}");
        assert!(stderr.contains("discovery: invalid URL"), "{stderr}");
        assert!(!stderr.contains("canary") && !stdout.contains("canary"), "{stderr}");
    }
}
