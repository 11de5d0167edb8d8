//! Tests that a restore shows what it changes, and goes on if it cannot.

use rustix::process::{Pid, Signal, kill_process};

use super::*;

const UNKNOWN_CHANGES: &str = "Warning: what the restore changes is unknown";

/// Starts a host whose backup lacks the namespace `payments`.
fn start_host(directory: &Path) -> SystemdHost {
    let host = SystemdHost::with_backup(directory);
    let object = r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "payments"}}"#;
    host.etcdctl(&["put", "/registry/namespaces/payments", object]);
    host
}

#[test]
fn restore_names_missing_namespace_and_command_that_shows_rest() {
    let directory = TestDirectory::new("systemd-changes");
    let host = start_host(directory.path());
    fs::rename(host.root.join("backup.db"), host.root.join("last night.db")).unwrap();
    let assert_summary = || {
        let stdout = run_ok(host.restore_command_with("last night.db").arg("--dry-run"));
        let (summary, rest) = stdout.split_once("For the rest, run: ").expect(&stdout);
        let (_, summary) = summary.split_once("Compared with the current data").unwrap();
        assert!(summary.contains("payments") && summary.lines().count() <= 15, "{stdout}");

        let command = rest.lines().next().unwrap();
        let command = format!("{command} --dial-timeout 1m --command-timeout 1m");
        let output = run(&mut host.shell(&command));
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(to_string_lossy(&output.stdout).contains("payments"), "{output:?}");
    };

    assert_summary();
    host.systemctl("stop");
    assert_summary();
}

#[test]
fn restore_compares_as_user_from_environment() {
    let directory = TestDirectory::new("systemd-changes-auth");
    let host = start_host(directory.path());
    host.etcdctl(&["user", "add", "root:opensesame"]);
    host.etcdctl(&["auth", "enable"]);

    let stdout = run_ok(host.restore_command().arg("--dry-run"));
    assert!(stdout.contains(UNKNOWN_CHANGES) && stdout.contains("ETCDCTL_USER"), "{stdout}");
    let stdout = run_ok(host.restore_command().env("ETCDCTL_USER", "root:opensesame"));
    assert!(stdout.contains("payments") && !stdout.contains("opensesame"), "{stdout}");
}

#[test]
fn restore_goes_on_if_member_hangs_or_its_data_is_damaged() {
    let directory = TestDirectory::new("systemd-changes-unknown");
    let host = start_host(directory.path());
    let pid = Pid::from_raw(host.pid().parse().unwrap()).unwrap();

    kill_process(pid, Signal::STOP).unwrap();
    let output = run(host.restore_command().arg("--dry-run"));
    kill_process(pid, Signal::CONT).unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(to_string_lossy(&output.stdout).contains(UNKNOWN_CHANGES), "{output:?}");

    host.systemctl("stop");
    host.write_file("data/member/snap/db", "damaged");
    assert!(run_ok(&mut host.restore_command()).contains(UNKNOWN_CHANGES));
    assert_eq!(host.read_value(), "saved");
}

#[test]
fn summary_says_that_damaged_log_hides_writes() {
    let directory = TestDirectory::new("systemd-changes-log");
    let host = SystemdHost::with_backup(directory.path());
    let member_dir = host.root.join("data/member");
    host.systemctl("stop");
    let earlier_db = fs::read(member_dir.join("snap/db")).unwrap();
    host.systemctl("start");
    let marker = "damaged value";
    host.etcdctl(&["put", "first", marker]);
    host.etcdctl(&["put", "second", "intact"]);
    host.systemctl("stop");

    // After a crash, only the log has the last writes.
    fs::write(member_dir.join("snap/db"), earlier_db).unwrap();
    let log_path = member_dir.join("wal/0000000000000000-0000000000000000.wal");
    let mut log = fs::read(&log_path).unwrap();
    let offset = log.windows(marker.len()).position(|bytes| bytes == marker.as_bytes()).unwrap();
    log[offset..][..marker.len()].fill(b'x');
    fs::write(&log_path, log).unwrap();

    let stdout = run_ok(host.restore_command().arg("--dry-run"));
    assert!(stdout.contains("Compared with the current data (its log is incomplete"), "{stdout}");
}
