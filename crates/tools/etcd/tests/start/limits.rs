//! `--limits` of a member and of the proxy, and the traces of a refusal.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::http::{get, request};
use super::program::{Directory, Program, member_flags, ours, outcome};

#[test]
fn a_refusal_follows_the_flag_and_shows_in_log_and_metrics() {
    let directory = Directory::new();
    let with = |limits: &str| {
        let mut command = ours();
        command.args(member_flags(&directory)).arg(format!("--limits={limits}"));
        command
    };
    let (code, _, stderr) = outcome(with("headers=1"));
    assert!(code != 0 && stderr.contains("--limits: unknown limit"), "{stderr}");

    let member = Program::start(with("header-bytes=8KiB"));
    let url = member.client_url();
    // The connection may be reset before the response is read.
    let refused = request(&url, "GET", &format!("/version?{}", "a".repeat(30_000)), None);
    assert!(refused.is_err() || refused.is_ok_and(|(status, _)| status == 431));
    let line = member.wait_line("a client was rejected by a limit");
    assert_eq!(line["flag"], "--limits=header-bytes=8192");
    let (_, metrics) = get(&url, "/metrics");
    assert!(metrics.contains("mainstay_refusals_total{reason=\"header-bytes\"} 1\n"), "{metrics}");
    member.stop();
}

#[test]
fn the_proxy_keeps_a_connection_without_a_call() {
    let address = format!("127.0.0.1:{}", mainstay_testing::free_ports().0);
    let mut command = ours();
    command.args(["grpc-proxy", "start", "--endpoints=127.0.0.1:1", "--limits=header-seconds=1"]);
    command.arg(format!("--listen-addr={address}"));
    let proxy = Program::start(command);
    proxy.wait_line("started gRPC proxy");
    let connect = || TcpStream::connect(&address).expect("it listens");
    // On a busy machine the greeting can come too late.
    let greet = || {
        let mut socket = connect();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").ok()?;
        socket.read_exact(&mut [0]).ok().map(|()| socket)
    };
    let mut idle = std::iter::repeat_with(greet).flatten().next().expect("the attempts never end");
    assert_eq!(connect().read(&mut [0]).unwrap_or(0), 0, "a silent connection is closed");
    assert_eq!(proxy.wait_line("a client was rejected by a limit")["reason"], "header-seconds");
    idle.write_all(b"\0\0\x08\x06\0\0\0\0\0is there").expect("it is open");
    let mut heard = Vec::new();
    while !heard.ends_with(b"is there") {
        let mut byte = [0];
        idle.read_exact(&mut byte).expect("it is open");
        heard.extend(byte);
    }
}
