//! The work of Go's runtime for a server (docs/design/go-runtime.md).

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use mainstay_testing::{namespace, tool};
use rcgen::SanType;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::{Pid, Signal, kill_process};

use super::http::{Pki, request};
use super::program::{Directory, Program, TIMEOUT, member_flags, ours};
use super::tls;

const ETCD: &str = env!("CARGO_BIN_EXE_etcd");

/// Completes the command of a shell, so that it runs `script` and then becomes `etcd`.
fn after(mut shell: Command, script: &str) -> Command {
    shell.args(["-c", &format!("{script} && exec \"$0\" \"$@\""), ETCD]);
    shell
}

/// Starts a member, a gateway and a gRPC proxy after `script`. Returns each with its address.
fn servers(directory: &Directory, script: &str) -> [(Program, String); 3] {
    let start = |args: &[String]| {
        let mut command = after(Command::new("sh"), script);
        command.args(args).env_clear();
        Program::start(command)
    };
    let member = start(&member_flags(directory));
    let address = member.client_url().replace("http://", "");
    let before_member = |name: &str, ready: &str, key: &str| {
        let endpoints = format!("--endpoints={address}");
        let program =
            start(&[name, "start", "--listen-addr=127.0.0.1:0", &endpoints].map(Into::into));
        let address = program.wait_line(ready)[key].as_str().expect("an address").to_owned();
        (program, address)
    };
    let gateway = before_member("gateway", "ready to proxy client requests", "listen-addr");
    let proxy = before_member("grpc-proxy", "started gRPC proxy", "address");
    [(member, address), gateway, proxy]
}

/// Returns a connection on which a call was answered.
fn served(address: &str) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(address).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 14";
    socket.write_all(format!("{head}\r\n\r\n{{\"key\":\"YQ==\"}}").as_bytes()).ok()?;
    socket.read_exact(&mut [0]).ok()?;
    Some(socket)
}

/// The soft limit would refuse the start of a member, and leave the others 50 connections at most.
#[test]
fn servers_raise_the_soft_limit_of_open_files() {
    let directory = Directory::new();
    for (_server, address) in &servers(&directory, "ulimit -Sn 100 && ulimit -Hn 1000") {
        let _crowd: Vec<TcpStream> =
            (0..120).map(|_| served(address).expect("an answer")).collect();
    }
}

#[test]
fn servers_warn_when_connections_wait_for_descriptors() {
    let directory = Directory::new();
    for (server, address) in &servers(&directory, "ulimit -n 200") {
        // The clients ask nothing, because the member behind the gateway is at its limit first.
        let _crowd: Vec<TcpStream> =
            (0..120).map(|_| TcpStream::connect(address).expect("room in the backlog")).collect();
        assert_eq!(server.wait_line("too many open files: new connections wait")["limit"], 200);
    }
}

#[test]
fn a_member_warns_near_the_limit_of_open_files() {
    let Some(bash) = tool("bash") else { return };
    let directory = Directory::new();
    let script = "ulimit -n 200 && for n in {1..150}; do exec {fd}</dev/null; done";
    let mut command = after(Command::new(bash), script);
    command.args(member_flags(&directory));
    let warning = Program::start(command).wait_line("80% of file descriptors are used");
    assert!(warning["limit"] == 200 && warning["used"].as_u64() >= Some(160), "{warning}");
}

#[test]
fn quit_ends_a_member_without_a_core_file() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory)).current_dir(directory.path());
    let member = Program::start(command);
    member.client_url();
    member.signal(Signal::QUIT);
    assert_eq!(member.end().0.code(), Some(2));
}

#[test]
fn a_signal_ends_the_start_of_the_first_process_of_a_container() {
    let Some(mut command) = namespace(&["-r", "-p", "-f", "--kill-child"]) else { return };
    let directory = Directory::new();
    let pipe = directory.at("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).expect("a named pipe");
    command.args([ETCD, "--config-file", &pipe]);
    let program = Program::start(command);
    // The pipe opens once the member reads it, and the member then waits for its text.
    let _writer = std::fs::File::create(&pipe).expect("it opens");
    let children = format!("/proc/{0}/task/{0}/children", program.id());
    let child = std::fs::read_to_string(children).expect("a list").trim().parse().expect("one");
    kill_process(Pid::from_raw(child).expect("a process"), Signal::TERM).expect("it runs");
    assert_eq!(program.end().0.code(), Some(2));
}

#[test]
fn the_unspecified_address_serves_ipv4_whatever_the_default_of_the_system() {
    let (Some(ip), Some(mut shell)) = (tool("ip"), namespace(&["-rn"])) else { return };
    let directory = Directory::new();
    shell.arg("sh");
    // A machine without IPv6 has no such setting.
    let only_v6 = "{ echo 1 >/proc/sys/net/ipv6/bindv6only || true; }";
    let mut command = after(shell, &format!("{} link set lo up && {only_v6}", ip.display()));
    command.args(member_flags(&directory)).arg("--listen-client-urls=http://0.0.0.0:2379");
    // Only a listener that includes IPv4 keeps this one from the port.
    command.arg("--listen-metrics-urls=http://127.0.0.1:2379");
    Program::start(command).wait("a refusal", |lines| {
        assert!(!lines.iter().any(|line| line.contains("ready to serve")), "{lines:#?}");
        lines.iter().any(|line| line.contains("address already in use")).then_some(())
    });
}

/// The start reads the peer files three times, and a reload reads all files of a listener again.
#[test]
fn every_file_of_a_member_may_be_a_pipe() {
    let Some(bash) = tool("bash") else { return };
    let directory = Directory::new();
    let pki = Pki::new(&directory);
    pki.revoke("list.crl", &[&[7]]);
    let piped = [
        "--key-file <(cat server.key) --trusted-ca-file <(cat ca.crt)",
        "--peer-cert-file /dev/stdin --peer-key-file /dev/fd/0 --peer-trusted-ca-file <(cat ca.crt)",
        "--client-crl-file <(cat list.crl) --peer-crl-file <(cat list.crl)",
        "--auth-token jwt,sign-method=HS256,priv-key=<(echo secret) < <(cat peer.crt peer.key)",
    ];
    let mut command = Command::new(bash);
    command.args(["-c", &format!("exec \"$0\" \"$@\" {}", piped.join(" ")), ETCD]);
    command.args(tls::flags(&directory, &pki)).current_dir(directory.path());
    let member = Program::start(command);
    let clients = member.client_url();
    let peers = member.serving("listen-peer-urls").remove(0);
    pki.write("server.crt", &std::fs::read(pki.at("server.crt")).expect("it is there"));
    let reloaded = member.wait_line("certificates");
    assert_eq!(reloaded["msg"], "certificates read again", "{reloaded}");
    for url in [clients, peers] {
        let answer = request(&url, "GET", "/version", Some(&pki.trust(Some("peer"))));
        assert_eq!(answer.expect("it serves").0, 200);
    }
}

#[test]
fn a_peer_is_known_by_any_name_of_its_address() {
    let Some(mut shell) = namespace(&["-rm"]) else { return };
    let directory = Directory::new();
    let pki = Pki::new(&directory);
    let hosts =
        directory.write("hosts", "127.0.0.1 localhost\n127.0.0.1 a.test m1.pods.etcd.test\n");
    shell.arg("sh");
    let mut command = after(shell, &format!("mount --bind {hosts} /etc/hosts"));
    command.args(tls::flags(&directory, &pki));
    let member = Program::start(command);
    let url = member.serving("listen-peer-urls").remove(0);
    for (host, is_accepted) in [("*.etcd.test", true), ("*.other.test", false)] {
        let name = SanType::DnsName(host.try_into().expect("ASCII"));
        pki.issue("caller", |params| params.subject_alt_names = vec![name]);
        let answer = request(&url, "GET", "/version", Some(&pki.trust(Some("caller"))));
        assert_eq!(answer.is_ok(), is_accepted, "{host}: {answer:?}");
    }
    let refusal = member.wait_line("rejected connection on peer endpoint");
    assert_eq!(
        refusal["error"],
        r#"tls: "127.0.0.1" does not match any of DNSNames ["*.other.test"]"#
    );
}

#[test]
fn the_drift_of_a_peers_clock_is_logged() {
    let peer = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", peer.local_addr().expect("bound"));
    std::thread::spawn(move || {
        for mut socket in peer.incoming().flatten() {
            let mut head = [0; 4096];
            let _ = socket.read(&mut head);
            let answer = if head.starts_with(b"GET /raft/probing ") {
                "200 OK\r\n\r\n{\"OK\":true,\"Now\":\"2001-01-01T00:00:00Z\"}"
            } else {
                "503 Service Unavailable\r\n\r\n"
            };
            let _ = write!(socket, "HTTP/1.0 {answer}");
        }
    });
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    command.arg(format!("--initial-cluster=m1=http://localhost:2380,m2={url}"));
    let warning = Program::start(command).wait_line("prober found high clock drift");
    assert_eq!(warning["remote-clock"], "behind", "{warning}");
}
