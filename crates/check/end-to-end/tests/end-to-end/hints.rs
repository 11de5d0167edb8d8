//! Pastes the commands that messages suggest into a real shell.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, mainstay_binary};
use serde_json::Value;

use crate::long_timeouts;

/// A shell would split or expand this, but run nothing.
const NAME: &str = "it's a $b \"c\" {d,e} *";

/// Returns both streams of a command, which may fail.
fn read_output(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().expect("the command runs");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("the output is text")
}

fn run_etcdctl(member: &StandaloneMember, args: &[&str]) -> String {
    let mut etcdctl = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    read_output(etcdctl.args(["--endpoints", &member.endpoint()]).args(args))
}

/// Returns the arguments that a shell makes of the text between `start` and `end`.
fn paste(message: &str, start: &str, end: &str) -> Vec<String> {
    let hint = message.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    let (words, _) = hint.unwrap_or_else(|| panic!("no hint with {start:?} in: {message}"));
    run_shell(&format!(r"printf '%s\0' {words}"))
}

fn run_shell(script: &str) -> Vec<String> {
    let output = read_output(Command::new("bash").args(["-c", script]));
    output.split_terminator('\0').map(str::to_owned).collect()
}

fn to_str(path: &Path) -> &str {
    path.to_str().expect("the path is text")
}

#[test]
fn hints_of_etcdctl_name_exactly_what_was_given() {
    let directory = TestDirectory::new("hints-etcdctl");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();

    for prefix in ["/a&b;c/", NAME, "-a b", "a\nb"] {
        run_etcdctl(&member, &["put", "--", &format!("{prefix}key"), "value"]);
        let message = run_etcdctl(&member, &["check", "perf", &format!("--prefix={prefix}")]);
        let mut expected = Vec::from_iter(prefix.starts_with('-').then_some("--"));
        expected.push(prefix);
        assert_eq!(paste(&message, "Delete with etcdctl del --prefix ", " first\n"), expected);
    }

    let message = run_etcdctl(&member, &["show", NAME]);
    assert_eq!(paste(&message, "etcdctl history ", "\n"), [NAME]);

    let peer_url = "http://127.0.0.1:1";
    let message =
        run_etcdctl(&member, &["member", "add", NAME, "--learner", "--peer-urls", peer_url]);
    let (_, variables) = message.split_once("\n\n").unwrap_or_else(|| panic!("{message}"));
    let values =
        run_shell(&format!(r#"{variables} printf '%s\0' "$ETCD_NAME" "$ETCD_INITIAL_CLUSTER""#));
    assert_eq!(values[0], NAME);
    assert!(values[1].contains(&format!("{NAME}={peer_url}")), "{values:?}");
}

#[test]
fn hints_for_damaged_directory_name_exactly_that_directory() {
    let directory = TestDirectory::new("hints-directory");
    let data_dir = directory.path().join(NAME);
    let db_path = data_dir.join("member/snap/db");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &data_dir);
    let member = spec.run();
    run_etcdctl(&member, &["put", "key", "value"]);
    member.stop();
    let run_etcdutl = |args: &[&str]| {
        let mut etcdutl = Command::new(mainstay_binary("etcdutl"));
        read_output(etcdutl.args(args).current_dir(directory.path()))
    };

    let new_name = format!("{NAME}.new");
    let message = run_etcdutl(&["recover", to_str(&data_dir), "--apply", "--to", &new_name]);
    assert_eq!(paste(&message, "Start etcd with --data-dir ", " and "), [new_name]);

    fs::remove_dir_all(data_dir.join("member/wal")).unwrap();
    let message = run_etcdutl(&["repair", "--data-dir", to_str(&data_dir)]);
    assert_eq!(paste(&message, "etcdutl snapshot restore ", " --skip"), [to_str(&db_path)]);

    let log = read_output(&mut spec.command());
    let record = log.lines().find(|line| line.contains("has no log")).expect("the member refuses");
    let record: Value = serde_json::from_str(record).unwrap();
    let message = record["error"].as_str().unwrap();
    assert_eq!(paste(message, "etcdutl snapshot restore ", " --skip"), [to_str(&db_path)]);
}
