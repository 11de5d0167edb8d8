//! Behavior that upstream gets from Go's runtime and standard library, and that Mainstay must
//! implement itself (docs/design/mixed-clusters.md).

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use mainstay_testing::{require_tool, unshare_command};
use rcgen::SanType;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::Signal;

use super::http::{TestPki, request};
use super::process::{Process, TIMEOUT, TestDir, member_command, member_flags};
use super::tls;

const ETCD_BINARY: &str = env!("CARGO_BIN_EXE_etcd");

/// Adds arguments that make `shell` run `script` and then exec `etcd`.
fn with_setup_script(mut shell: Command, script: &str) -> Command {
    shell.args(["-c", &format!("{script} && exec \"$0\" \"$@\""), ETCD_BINARY]);
    shell
}

/// Starts a member, a gateway and a gRPC proxy, running `script` before each one. Returns the
/// processes and their addresses.
fn start_all_servers(directory: &TestDir, script: &str) -> [(Process, String); 3] {
    let start_server = |args: &[String]| {
        let mut command = with_setup_script(Command::new("sh"), script);
        command.args(args).env_clear();
        Process::start(command)
    };
    let member = start_server(&member_flags(directory));
    let address = member.wait_for_client_url().replace("http://", "");

    let start_proxy = |subcommand: &str, ready_message: &str, address_key: &str| {
        let endpoints_flag = format!("--endpoints={address}");
        let process = start_server(
            &[subcommand, "start", "--listen-addr=127.0.0.1:0", &endpoints_flag].map(Into::into),
        );
        let address = process.wait_for_log(ready_message)[address_key]
            .as_str()
            .expect("the log line has an address")
            .to_owned();
        (process, address)
    };
    let gateway = start_proxy("gateway", "ready to proxy client requests", "listen-addr");
    let proxy = start_proxy("grpc-proxy", "started gRPC proxy", "address");
    [(member, address), gateway, proxy]
}

/// Sends a range request on a new connection, and returns the connection once a response arrives.
fn connect_and_send_range(address: &str) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(address).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 14";
    socket.write_all(format!("{head}\r\n\r\n{{\"key\":\"YQ==\"}}").as_bytes()).ok()?;
    socket.read_exact(&mut [0]).ok()?;
    Some(socket)
}

/// If it were not raised, this soft limit would prevent a member from starting, and would limit
/// each proxy to at most 50 connections.
#[test]
fn member_and_proxies_raise_soft_open_file_limit() {
    let directory = TestDir::new();
    for (_server, address) in &start_all_servers(&directory, "ulimit -Sn 100 && ulimit -Hn 1000") {
        let _connections: Vec<TcpStream> = (0..120)
            .map(|_| connect_and_send_range(address).expect("the request succeeds"))
            .collect();
    }
}

#[test]
fn member_and_proxies_warn_when_open_file_limit_delays_connections() {
    let directory = TestDir::new();
    for (server, address) in &start_all_servers(&directory, "ulimit -n 200") {
        // Send no requests, because the member would reach its limit before the gateway does.
        let _connections: Vec<TcpStream> = (0..120)
            .map(|_| TcpStream::connect(address).expect("the listen backlog is not full"))
            .collect();
        assert_eq!(server.wait_for_log("too many open files: new connections wait")["limit"], 200);
    }
}

#[test]
fn member_warns_at_80_percent_of_open_file_limit() {
    let directory = TestDir::new();
    let script = "ulimit -n 200 && for n in {1..150}; do exec {fd}</dev/null; done";
    let mut command = with_setup_script(Command::new("bash"), script);
    command.args(member_flags(&directory));

    let warning = Process::start(command).wait_for_log("80% of file descriptors are used");
    assert!(warning["limit"] == 200 && warning["used"].as_u64() >= Some(160), "{warning}");
}

#[test]
fn sigquit_exits_with_code_2_without_core_dump() {
    let directory = TestDir::new();
    let mut command = member_command(&directory);
    command.current_dir(directory.path());
    let member = Process::start(command);
    member.wait_until_ready();

    member.signal(Signal::QUIT);
    let (status, _) = member.wait_for_exit();
    assert_eq!(status.code(), Some(2));
}

#[test]
#[ignore = "needs namespaces"]
fn sigterm_interrupts_startup_when_running_as_pid_1() {
    let mut command = unshare_command(&["-r", "-p", "-f", "--kill-child"]);
    let directory = TestDir::new();
    let pipe = directory.file_path("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).expect("the pipe is created");
    command.args([ETCD_BINARY, "--config-file", &pipe]);
    let process = Process::start(command);

    // This blocks until the member opens the pipe. The member then waits for its configuration.
    let _writer = std::fs::File::create(&pipe).expect("the pipe opens");
    process.signal_only_child(Signal::TERM);

    let (status, _) = process.wait_for_exit();
    assert_eq!(status.code(), Some(2));
}

#[test]
#[ignore = "needs namespaces and iproute2"]
fn wildcard_listener_binds_ipv4_despite_bindv6only_sysctl() {
    let ip = require_tool("ip");
    let mut shell = unshare_command(&["-rn"]);
    let directory = TestDir::new();
    shell.arg("sh");
    // A machine without IPv6 has no such setting.
    let enable_bindv6only = "{ echo 1 >/proc/sys/net/ipv6/bindv6only || true; }";
    let mut command = with_setup_script(
        shell,
        &format!("{} link set lo up && {enable_bindv6only}", ip.display()),
    );
    command.args(member_flags(&directory)).arg("--listen-client-urls=http://0.0.0.0:2379");
    // This address conflicts with the wildcard listener only if that listener includes IPv4.
    command.arg("--listen-metrics-urls=http://127.0.0.1:2379");

    Process::start(command).wait_for("bind error", |lines| {
        assert!(!lines.iter().any(|line| line.contains("ready to serve")), "{lines:#?}");
        lines.iter().any(|line| line.contains("address already in use")).then_some(())
    });
}

/// A pipe can be read only once, but startup needs the peer files three times, and a reload needs
/// all of a listener's files again.
#[test]
fn tls_and_token_files_can_be_read_from_pipes() {
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    pki.write_crl("list.crl", &[&[7]]);

    let pipe_flags = [
        "--key-file <(cat server.key) --trusted-ca-file <(cat ca.crt)",
        "--peer-cert-file /dev/stdin --peer-key-file /dev/fd/0 --peer-trusted-ca-file <(cat ca.crt)",
        "--client-crl-file <(cat list.crl) --peer-crl-file <(cat list.crl)",
        "--auth-token jwt,sign-method=HS256,priv-key=<(echo secret) < <(cat peer.crt peer.key)",
    ];
    let mut command = Command::new("bash");
    command.args(["-c", &format!("exec \"$0\" \"$@\" {}", pipe_flags.join(" ")), ETCD_BINARY]);
    command.args(tls::mutual_tls_flags(&directory, &pki)).current_dir(directory.path());
    let member = Process::start(command);
    let client_url = member.wait_for_client_url();
    let peer_url = member.wait_for_urls("listen-peer-urls").remove(0);

    // Rewriting the certificate triggers a reload.
    pki.write("server.crt", &std::fs::read(pki.file_path("server.crt")).expect("the file exists"));
    let reload_line = member.wait_for_log("certificates");
    assert_eq!(reload_line["msg"], "certificates read again", "{reload_line}");
    for url in [client_url, peer_url] {
        let response = request(&url, "GET", "/version", Some(&pki.tls_client(Some("peer"))));
        let (status, _) = response.expect("the request succeeds");
        assert_eq!(status, 200);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn peer_certificate_may_match_any_reverse_dns_name() {
    let mut shell = unshare_command(&["-rm"]);
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    let hosts_file =
        directory.write("hosts", "127.0.0.1 localhost\n127.0.0.1 a.test m1.pods.etcd.test\n");
    shell.arg("sh");
    let mut command = with_setup_script(shell, &format!("mount --bind {hosts_file} /etc/hosts"));
    command.args(tls::mutual_tls_flags(&directory, &pki));
    let member = Process::start(command);
    let url = member.wait_for_urls("listen-peer-urls").remove(0);

    for (host, is_accepted) in [("*.etcd.test", true), ("*.other.test", false)] {
        let name = SanType::DnsName(host.try_into().expect("the host name is ASCII"));
        pki.issue("caller", |params| params.subject_alt_names = vec![name]);
        let response = request(&url, "GET", "/version", Some(&pki.tls_client(Some("caller"))));
        assert_eq!(response.is_ok(), is_accepted, "{host}: {response:?}");
    }

    let rejection = member.wait_for_log("rejected connection on peer endpoint");
    assert_eq!(
        rejection["error"],
        r#"tls: "127.0.0.1" does not match any of DNSNames ["*.other.test"]"#
    );
}

#[test]
fn prober_logs_peer_clock_drift() {
    let fake_peer = TcpListener::bind("127.0.0.1:0").expect("a port is available");
    let url = format!("http://{}", fake_peer.local_addr().expect("the listener is bound"));
    std::thread::spawn(move || {
        for mut socket in fake_peer.incoming().flatten() {
            let mut request_head = [0; 4096];
            let _ = socket.read(&mut request_head);
            let response = if request_head.starts_with(b"GET /raft/probing ") {
                "200 OK\r\n\r\n{\"OK\":true,\"Now\":\"2001-01-01T00:00:00Z\"}"
            } else {
                "503 Service Unavailable\r\n\r\n"
            };
            let _ = write!(socket, "HTTP/1.0 {response}");
        }
    });

    let directory = TestDir::new();
    let mut command = member_command(&directory);
    command.arg(format!("--initial-cluster=m1=http://localhost:2380,m2={url}"));
    let warning = Process::start(command).wait_for_log("prober found high clock drift");
    assert_eq!(warning["remote-clock"], "behind", "{warning}");
}
