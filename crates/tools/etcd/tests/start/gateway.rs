//! `etcd gateway`: connections reach the members that are up.

use std::net::TcpListener;

use super::http::get;
use super::program::{Directory, Program, member_flags, ours, outcome};

fn gateway(flags: &[&str]) -> Program {
    let mut command = ours();
    command.args(["gateway", "start", "--listen-addr=127.0.0.1:0"]).args(flags);
    Program::start(command)
}

/// Waits for the gateway's address.
fn url(gateway: &Program) -> String {
    let line = gateway.wait_line("ready to proxy client requests");
    format!("http://{}", line["listen-addr"].as_str().expect("an address"))
}

#[test]
fn connections_reach_the_members_that_are_up() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start(command);
    let there = member.client_url();
    // An address that no other test uses, so that its port stays closed.
    let gone = TcpListener::bind("127.7.7.7:0").expect("a port");
    let gone_at = gone.local_addr().expect("bound").to_string();
    drop(gone);

    let endpoints = format!("--endpoints=http://{gone_at},{there}");
    let gateway = gateway(&[&endpoints, "--retry-delay=100ms"]);
    let url = url(&gateway);
    for _ in 0..3 {
        let (status, body) = get(&url, "/version");
        assert!(status == 200 && body.contains("etcdserver"), "{status} {body}");
    }
    assert_eq!(gateway.wait_line("deactivated endpoint")["address"], gone_at.as_str());
    gateway.wait_line("failed to activate endpoint (stay inactive for another interval)");
    let back = TcpListener::bind(&gone_at).expect("nobody has it");
    gateway.wait_line("activated");
    drop(back);
    member.stop();
    // Without a reachable member the gateway closes new connections.
    let mut socket =
        std::net::TcpStream::connect(url.trim_start_matches("http://")).expect("it listens");
    let read = std::io::Read::read(&mut socket, &mut [0]);
    assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
    gateway.stop();
}

#[test]
fn unusable_flags_are_refused_and_help_names_every_flag() {
    let refused = |args: &[&str], part: &str| {
        let mut command = ours();
        command.args(["gateway", "start"]).args(args);
        let (code, stdout, stderr) = outcome(command);
        assert!(code == 1 && stdout.is_empty() && stderr.contains(part), "{code} {stderr}");
    };
    let itself = ["--listen-addr=127.0.0.1:23791", "--endpoints=http://localhost:23791"];
    refused(&itself, "should not resolve to the gateway listen addr (127.0.0.1:23791)");
    let everywhere = ["--listen-addr=0.0.0.0:23791", "--endpoints=127.0.0.1:23791"];
    refused(&everywhere, "should not resolve to the gateway listen addr (0.0.0.0:23791)");
    refused(&["--listen-addr=nowhere"], "failed to validate listen address: nowhere");
    refused(&["--retry-delay=soon"], "invalid argument \"soon\" for \"--retry-delay\" flag");
    refused(&["--endpoint=a:1"], "unknown flag: --endpoint");
    for args in [&["gateway", "start", "--help"][..], &["gateway"]] {
        let mut command = ours();
        command.args(args);
        let (code, stdout, stderr) = outcome(command);
        assert_eq!((code, stderr.as_str()), (0, ""));
        assert!(stdout.contains("etcd gateway") && stdout.contains("start"), "{stdout}");
        assert_eq!(stdout.contains("--retry-delay"), args.len() == 3, "{stdout}");
    }
}
