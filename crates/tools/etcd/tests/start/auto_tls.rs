//! `--peer-auto-tls` and `--auto-tls`: certificates that a member makes for itself, beside
//! the real etcd's.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use super::program::{Directory, Program, member_flags, ours, outcome};
use mainstay_testing::{RealProgram, real_program};

/// Returns addresses whose ports were free a moment ago.
fn free_addresses(count: usize) -> Vec<String> {
    (0..count).map(|_| format!("127.0.0.1:{}", mainstay_testing::free_ports().0)).collect()
}

fn flags(directory: &Directory, n: usize, peers: &[String]) -> Vec<String> {
    let name = |n: usize| format!("m{n}");
    let all: Vec<String> =
        peers.iter().enumerate().map(|(n, peer)| format!("{}=https://{peer}", name(n))).collect();
    vec![
        format!("--name={}", name(n)),
        format!("--data-dir={}", directory.at(&name(n))),
        "--listen-client-urls=http://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=http://127.0.0.1:0".to_owned(),
        format!("--listen-peer-urls=https://{}", peers[n]),
        format!("--initial-advertise-peer-urls=https://{}", peers[n]),
        format!("--initial-cluster={}", all.join(",")),
        "--peer-auto-tls".to_owned(),
    ]
}

#[test]
fn members_with_certificates_of_their_own_make_a_cluster() {
    let directory = Directory::new();
    let real = real_program(RealProgram::Etcd);
    let peers = free_addresses(if real.is_some() { 3 } else { 2 });
    let start = |n: usize| {
        let mut command = ours();
        command.args(flags(&directory, n, &peers)).arg("--initial-cluster-version=3.5");
        Program::start(command)
    };
    let mut members = vec![start(0), start(1)];
    members.extend(real.map(|path| {
        let mut command = Command::new(path);
        command.env_clear().stdin(Stdio::null()).args(flags(&directory, 2, &peers));
        Program::start(command)
    }));
    for member in &members {
        member.wait_line("ready to serve client requests");
    }
    members[0].wait_line("automatically generate certificates");
    let fixtures = directory.path().join("m0/fixtures/peer");
    let key = std::fs::metadata(fixtures.join("key.pem")).expect("a key");
    assert_eq!(key.permissions().mode() & 0o777, 0o600);
    let cert = std::fs::read(fixtures.join("cert.pem")).expect("a certificate");
    // The next start keeps the existing files.
    members.remove(0).stop();
    let again = start(0);
    again.wait_line("ready to serve client requests");
    assert_eq!(std::fs::read(fixtures.join("cert.pem")).expect("it is there"), cert);
    let lines = again.stop();
    assert!(!lines.iter().any(|line| line.contains("automatically generate")), "{lines:#?}");
}

#[test]
fn clients_are_served_with_a_certificate_that_was_made() {
    let directory = Directory::new();
    let mut command = ours();
    let flags =
        member_flags(&directory).into_iter().map(|flag| match flag.split_once("=http://") {
            Some((name, rest)) if name.contains("client") => format!("{name}=https://{rest}"),
            _ => flag,
        });
    command.args(flags).args(["--auto-tls", "--self-signed-cert-validity=2"]);
    let member = Program::start(command);
    assert!(member.client_url().starts_with("https://"));
    assert!(directory.path().join("data/fixtures/client/cert.pem").is_file());
    member.stop();
}

#[test]
fn peer_auto_tls_excludes_checks_of_client_certificates() {
    let directory = Directory::new();
    let ca = directory.write("ca.pem", "");
    for (flag, named) in [
        (format!("--peer-trusted-ca-file={ca}"), "--peer-auto-tls"),
        ("--peer-client-cert-auth".to_owned(), "--peer-auto-tls"),
        ("--peer-cert-allowed-cn=me".to_owned(), "--peer-auto-tls"),
        ("--self-signed-cert-validity=0".to_owned(), "selfSignedCertValidity is invalid"),
    ] {
        let mut command = ours();
        command.args(member_flags(&directory)).args(["--peer-auto-tls", &flag]);
        let (code, _, told) = outcome(command);
        assert!(code == 1 && told.contains(named), "{flag}: {code} {told}");
    }
}
