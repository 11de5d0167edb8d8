//! Self-signed certificates (`--auto-tls`, `--peer-auto-tls`), including in a cluster with an
//! upstream member.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::process::{
    Process, ProcessOutput, TestDir, etcd_command, member_command, member_flags, run_to_exit,
};
use mainstay_testing::{UpstreamBinary, require_upstream_binary};

/// Returns addresses whose ports were free a moment ago.
fn free_addresses(count: usize) -> Vec<String> {
    (0..count).map(|_| format!("127.0.0.1:{}", mainstay_testing::free_ports().client)).collect()
}

fn cluster_flags(directory: &TestDir, index: usize, peers: &[String]) -> Vec<String> {
    let member_name = |index: usize| format!("m{index}");
    let initial_cluster: Vec<String> = peers
        .iter()
        .enumerate()
        .map(|(index, peer)| format!("{}=https://{peer}", member_name(index)))
        .collect();
    vec![
        format!("--name={}", member_name(index)),
        format!("--data-dir={}", directory.file_path(&member_name(index))),
        "--listen-client-urls=http://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=http://127.0.0.1:0".to_owned(),
        format!("--listen-peer-urls=https://{}", peers[index]),
        format!("--initial-advertise-peer-urls=https://{}", peers[index]),
        format!("--initial-cluster={}", initial_cluster.join(",")),
        "--peer-auto-tls".to_owned(),
    ]
}

/// Starts two Mainstay members, and a third member from `upstream_binary` if it is given.
fn check_peer_auto_tls(upstream_binary: Option<&Path>) {
    let directory = TestDir::new();
    let peers = free_addresses(if upstream_binary.is_some() { 3 } else { 2 });
    let start_member = |index: usize| {
        let mut command = etcd_command();
        command.args(cluster_flags(&directory, index, &peers));
        Process::start(command)
    };

    let mut members = vec![start_member(0), start_member(1)];
    if let Some(path) = upstream_binary {
        let mut command = Command::new(path);
        command.env_clear().stdin(Stdio::null()).args(cluster_flags(&directory, 2, &peers));
        members.push(Process::start(command));
    }
    for member in &members {
        member.wait_for_log("ready to serve client requests");
    }

    members[0].wait_for_log("automatically generate certificates");
    let fixtures_dir = directory.path().join("m0/fixtures/peer");
    let key_metadata = std::fs::metadata(fixtures_dir.join("key.pem")).expect("the key exists");
    assert_eq!(key_metadata.permissions().mode() & 0o777, 0o600);
    let cert = std::fs::read(fixtures_dir.join("cert.pem")).expect("the certificate is generated");

    // A restart reuses the existing files.
    members.remove(0).stop();
    let restarted_member = start_member(0);
    restarted_member.wait_for_log("ready to serve client requests");
    assert_eq!(std::fs::read(fixtures_dir.join("cert.pem")).expect("the file exists"), cert);
    let lines = restarted_member.stop();
    assert!(!lines.iter().any(|line| line.contains("automatically generate")), "{lines:#?}");
}

#[test]
fn peer_auto_tls_forms_cluster_and_reuses_certificate_after_restart() {
    check_peer_auto_tls(None);
}

#[test]
#[ignore = "needs upstream etcd"]
fn peer_auto_tls_forms_cluster_with_upstream_member() {
    check_peer_auto_tls(Some(&require_upstream_binary(UpstreamBinary::Etcd)));
}

#[test]
fn auto_tls_generates_certificate_for_client_listener() {
    let directory = TestDir::new();
    let mut command = etcd_command();
    let flags =
        member_flags(&directory).into_iter().map(|flag| match flag.split_once("=http://") {
            Some((name, address)) if name.contains("client") => format!("{name}=https://{address}"),
            _ => flag,
        });
    command.args(flags).args(["--auto-tls", "--self-signed-cert-validity=2"]);

    let member = Process::start(command);
    assert!(member.wait_for_client_url().starts_with("https://"));
    assert!(directory.path().join("data/fixtures/client/cert.pem").is_file());
    member.stop();
}

#[test]
fn peer_auto_tls_rejects_client_cert_checks_and_zero_validity() {
    let directory = TestDir::new();
    let ca = directory.write("ca.pem", "");
    for (flag, expected_error) in [
        (format!("--peer-trusted-ca-file={ca}"), "--peer-auto-tls"),
        ("--peer-client-cert-auth".to_owned(), "--peer-auto-tls"),
        ("--peer-cert-allowed-cn=me".to_owned(), "--peer-auto-tls"),
        ("--self-signed-cert-validity=0".to_owned(), "selfSignedCertValidity is invalid"),
    ] {
        let mut command = member_command(&directory);
        command.args(["--peer-auto-tls", &flag]);
        let ProcessOutput { code, stderr, .. } = run_to_exit(command);
        assert!(code == 1 && stderr.contains(expected_error), "{flag}: {code} {stderr}");
    }
}
