//! Output of a start without flags on a terminal, and of one whose log is collected.

use rustix::process::Signal;
use serde_json::Value as Json;

use mainstay_testing::{namespace, tool, until};

use super::http::get;
use super::program::{Directory, Program, member_flags, ours, warns_of_slowness};

/// Returns a start without any flag, in a network namespace of its own, because another member of
/// this machine may use etcd's default ports. `None` where the machine allows no such namespace.
fn start_without_flags(directory: &Directory) -> Option<std::process::Command> {
    tool("ip")?;
    let mut command = namespace(&["-rn"])?;
    command.args(["sh", "-c", "ip link set lo up && exec \"$0\"", env!("CARGO_BIN_EXE_etcd")]);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.current_dir(directory.path());
    Some(command)
}

#[test]
fn a_bare_start_on_a_terminal_says_what_it_did_and_how_to_go_on() {
    let directory = Directory::new();
    for made in ["new", "existing"] {
        let Some(command) = start_without_flags(&directory) else { return };
        let member = Program::start_on_terminal(command);
        member.wait("invitation", |lines| {
            lines.iter().any(|line| line.contains("Press Ctrl-C to stop")).then_some(())
        });
        assert!(directory.path().join("default.etcd/member/snap/db").is_file());
        member.signal(Signal::INT);
        let (_, mut lines) = member.end();
        lines.retain(|line| !warns_of_slowness(line));
        let text = lines.join("\n");
        assert!(lines.len() < 20, "{text}");
        for part in [
            "etcd 3.7.5 (Mainstay",
            "default.etcd",
            made,
            "http://localhost:2379",
            "etcdctl put greeting hello",
            "etcdctl get greeting",
        ] {
            assert!(text.contains(part), "no {part} in\n{text}");
        }
        assert!(!text.contains('{'), "log lines beside the greeting:\n{text}");
    }
}

#[test]
fn a_bare_start_elsewhere_logs_json() {
    let directory = Directory::new();
    let Some(command) = start_without_flags(&directory) else { return };
    let member = Program::start(command);
    let urls = member.serving("listen-client-urls");
    assert!(urls.iter().all(|url| url.ends_with(":2379")), "{urls:?}");
    let lines = member.stop();
    lines.iter().for_each(|line| check_shape(line));
}

/// A start with flags logs JSON, on a terminal too, and without colours.
#[test]
fn a_start_with_flags_on_a_terminal_logs_json() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start_on_terminal(command);
    member.client_url();
    let lines = member.stop();
    lines.iter().for_each(|line| check_shape(line.trim_end_matches('\r')));
}

/// One object per line with a level, a time as Go writes it, a caller and a message.
fn check_shape(line: &str) {
    let json: Json = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
    let text = |key: &str| json[key].as_str().unwrap_or_else(|| panic!("no {key} in {line}"));
    assert!(matches!(text("level"), "info" | "warn"), "{line}");
    assert!(!text("msg").is_empty(), "{line}");
    let (file, number) = text("caller").rsplit_once(':').expect("file:line");
    assert!(file.ends_with(".rs") && number.parse::<u32>().is_ok(), "{line}");
    let form = "0000-00-00T00:00:00.000000Z";
    let digits = |c: char| if c.is_ascii_digit() { '0' } else { c };
    assert_eq!(text("ts").chars().map(digits).collect::<String>(), form, "{line}");
}

#[test]
fn log_outputs_levels_and_forms() {
    let directory = Directory::new();
    let log = directory.at("etcd.log");
    let mut command = ours();
    command.args(member_flags(&directory)).args([
        &format!("--log-outputs=stderr,{log}"),
        "--log-format=console",
        "--enable-log-rotation",
        "--log-rotation-config-json={\"maxsize\": 1}",
    ]);
    let member = Program::start(command);
    let ready = member.wait("readiness", |lines| {
        lines.iter().find(|line| line.contains("ready to serve client requests")).cloned()
    });
    assert_eq!(ready.split('\t').count(), 4, "{ready}");
    let lines = member.stop();
    let kept = std::fs::read_to_string(&log).expect("the log file");
    assert_eq!(kept.lines().collect::<Vec<_>>(), lines);

    let mut command = ours();
    command.current_dir(directory.path()).args(member_flags(&directory));
    command.args(["--log-level=error", "--listen-metrics-urls=unix://m"]);
    let member = Program::start(command);
    // The member logs nothing, so the test waits for the socket.
    until("a metrics listener", || {
        std::os::unix::net::UnixStream::connect(directory.at("m")).is_ok()
    });
    assert_eq!(get(&format!("unix://{}", directory.at("m")), "/livez").0, 200);
    assert_eq!(member.stop(), Vec::<String>::new());
}
