//! A member as a service: the unit file, readiness, signals and exit codes.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value as Json;

use mainstay_testing::namespace;

use super::http::get;
use super::program::{
    Directory, Program, TIMEOUT, line_with, member_flags, ours, outcome, warns_of_slowness,
};

/// Waits for the readiness message. systemd gets it only once the member serves.
fn wait_ready(socket: &UnixDatagram, member: &Program) {
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let mut told = [0; 64];
    let size = socket.recv(&mut told).expect("a message");
    // The message consists of lines, and the last one may lack its end.
    assert_eq!(String::from_utf8_lossy(&told[..size]).trim_end(), "READY=1");
    let serves = |lines: &[String]| line_with(lines, "ready to serve client requests").map(|_| ());
    member.wait("readiness", serves);
}

#[test]
fn systemd_is_told_once_the_member_serves() {
    let directory = Directory::new();
    // The unit file's test has a socket with a path.
    let name = SocketAddr::from_abstract_name(directory.at("notify")).expect("a short name");
    let socket = UnixDatagram::bind_addr(&name).expect("a socket");
    let mut command = ours();
    command
        .args(member_flags(&directory))
        .env("NOTIFY_SOCKET", format!("@{}", directory.at("notify")));
    let member = Program::start(command);
    wait_ready(&socket, &member);
    assert_eq!(get(&member.client_url(), "/readyz").0, 200);
    member.stop();
}

#[test]
fn lines_reach_the_journal_with_their_priority() {
    let Some(mut command) = namespace(&["--user", "--map-root-user", "--mount"]) else { return };
    let directory = Directory::new();
    std::fs::create_dir_all(directory.at("run/systemd/journal")).expect("a directory");
    let journal = UnixDatagram::bind(directory.at("run/systemd/journal/socket")).expect("a socket");
    journal.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    command.args(["sh", "-ec", "mount --bind $0 /run; exec \"$@\"", &directory.at("run")]);
    command.arg(ours().get_program()).args(member_flags(&directory));
    command.arg("--log-outputs=systemd/journal").env("ETCD_UNKNOWN", "1");
    let _member = Program::start(command);
    let mut entries = std::iter::repeat_with(|| {
        let mut entry = vec![0; 1 << 16];
        let size = journal.recv(&mut entry).expect("an entry");
        String::from_utf8_lossy(&entry[..size]).into_owned()
    });
    for (text, priority) in [("ETCD_UNKNOWN", "PRIORITY=4\n"), ("ready to serve", "PRIORITY=6\n")] {
        let entry = entries.find(|entry| entry.contains(text)).expect("they do not end");
        assert!(entry.contains(priority), "{entry}");
    }
}

/// The unit file in `deploy/`, with its paths replaced.
#[test]
fn the_unit_file_starts_a_member() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/etcd.service");
    let unit = std::fs::read_to_string(&path).expect("the unit");
    let values = |key: &str| {
        let lines = unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(values("Type"), ["notify"]);
    assert_eq!(
        values("ExecStart"),
        ["/usr/bin/etcd $DAEMON_ARGS"],
        "flags would clash with /etc/default/etcd"
    );
    let directory = Directory::new();
    let socket = UnixDatagram::bind(directory.at("notify")).expect("a socket");
    let mut command = ours();
    command.env("NOTIFY_SOCKET", directory.at("notify"));
    for setting in values("Environment") {
        let (name, value) = setting.split_once('=').expect("NAME=value");
        let value = value.replace("/var/lib/etcd", &directory.at("data")).replace("%H", "node-1");
        command.env(name, value);
    }
    // Settings that an operator would write into /etc/default/etcd.
    for name in ["ETCD_LISTEN_CLIENT_URLS", "ETCD_ADVERTISE_CLIENT_URLS", "ETCD_LISTEN_PEER_URLS"] {
        command.env(name, "http://127.0.0.1:0");
    }
    let member = Program::start(command);
    wait_ready(&socket, &member);
    assert_eq!(member.wait_line("starting an etcd server")["name"], "node-1");
    assert!(Path::new(&directory.at("data/default/member/snap/db")).is_file());
    let lines = member.stop();
    assert!(line_with(&lines, "unrecognized environment variable").is_none(), "{lines:#?}");
}

#[test]
fn a_signal_ends_the_member_and_is_logged() {
    let directory = Directory::new();
    for (signal, number, word) in [(Signal::TERM, 15, "terminated"), (Signal::INT, 2, "interrupt")]
    {
        let mut command = ours();
        command.args(member_flags(&directory));
        let member = Program::start(command);
        member.client_url();
        member.signal(signal);
        let (status, lines) = member.end();
        assert_eq!(status.signal(), Some(number), "{status}: {lines:#?}");
        let line = line_with(&lines, "received signal; shutting down").expect("it says so");
        assert_eq!(line["signal"], word);
        let closed = line_with(&lines, "closed etcd server").expect("it says so");
        assert_eq!(closed["name"], "m1");
        // A normal start and stop logs no warnings.
        let notable = |line: &&String| {
            let json: Json = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
            // etcd logs this warning at every start.
            json["level"] != "info" && json["msg"] != "simple token is not cryptographically signed"
        };
        assert_eq!(
            lines.iter().filter(|line| !warns_of_slowness(line)).find(notable),
            None,
            "{lines:#?}"
        );
    }
}

/// Scripts that rotate logs send `USR1` to every service.
#[test]
fn signals_without_a_meaning_do_not_end_a_member() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start(command);
    let url = member.client_url();
    for signal in
        [Signal::USR1, Signal::USR2, Signal::ALARM, Signal::XFSZ, Signal::PROF, Signal::POWER]
    {
        member.signal(signal);
    }
    assert_eq!(get(&url, "/readyz").0, 200);
    member.signal(Signal::TERM);
    let (status, lines) = member.end();
    assert_eq!(status.signal(), Some(15), "{status}: {lines:#?}");
}

/// No signal ends the first process of a container by default, so the member exits with 0.
#[test]
fn the_first_process_of_a_container_leaves_with_zero() {
    let directory = Directory::new();
    let Some(mut command) = namespace(&["-r", "-p", "-f", "--kill-child"]) else { return };
    command.arg(env!("CARGO_BIN_EXE_etcd")).args(member_flags(&directory));
    let program = Program::start(command);
    program.client_url();
    // unshare waits for its child and passes its exit code on, but no signals.
    let children = format!("/proc/{0}/task/{0}/children", program.id());
    let children = std::fs::read_to_string(children).expect("a list of children");
    let child: i32 = children.trim().parse().expect("one child");
    let child = rustix::process::Pid::from_raw(child).expect("a process");
    rustix::process::kill_process(child, Signal::TERM).expect("it runs");
    let (status, lines) = program.end();
    assert_eq!(status.code(), Some(0), "{status}: {lines:#?}");
    assert!(line_with(&lines, "closed etcd server").is_some(), "{lines:#?}");
}

/// Under this limit no descriptors remain for connections, so etcd refuses to start.
#[test]
fn too_few_descriptors_stop_the_start() {
    let directory = Directory::new();
    let mut command = std::process::Command::new("sh");
    command.args(["-c", "ulimit -n 150; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_etcd")]);
    command.args(member_flags(&directory)).env_clear();
    let (code, _, stderr) = outcome(command);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("file descriptor limit of etcd process is too low; please set higher"));
    assert!(!Path::new(&directory.at("data")).exists());
}
