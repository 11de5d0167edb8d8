//! Tests of TLS listeners: which certificates they accept, how they log rejections, and how they
//! reload changed files.

use rcgen::{DnType, ExtendedKeyUsagePurpose, SerialNumber, date_time_ymd};
use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat, open};

use super::http::{TestPki, TlsClient, get, get_status, request};
use super::process::{Process, TestDir, etcd_command};

/// Returns the flags for a single member that requires mutual TLS from clients and peers, and
/// serves metrics in plaintext.
pub(crate) fn mutual_tls_flags(directory: &TestDir, pki: &TestPki) -> Vec<String> {
    vec![
        "--name=m1".to_owned(),
        format!("--data-dir={}", directory.file_path("data")),
        "--listen-client-urls=https://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=https://127.0.0.1:0".to_owned(),
        "--listen-peer-urls=https://127.0.0.1:0".to_owned(),
        "--initial-advertise-peer-urls=https://127.0.0.1:2380".to_owned(),
        "--initial-cluster=m1=https://127.0.0.1:2380".to_owned(),
        "--listen-metrics-urls=http://127.0.0.1:0".to_owned(),
        format!("--cert-file={}", pki.file_path("server.crt")),
        format!("--key-file={}", pki.file_path("server.key")),
        format!("--trusted-ca-file={}", pki.file_path("ca.crt")),
        "--client-cert-auth".to_owned(),
        format!("--peer-cert-file={}", pki.file_path("peer.crt")),
        format!("--peer-key-file={}", pki.file_path("peer.key")),
        format!("--peer-trusted-ca-file={}", pki.file_path("ca.crt")),
        "--peer-client-cert-auth".to_owned(),
    ]
}

fn start_member(directory: &TestDir, pki: &TestPki, extra_flags: &[String]) -> Process {
    let mut command = etcd_command();
    command.args(mutual_tls_flags(directory, pki)).args(extra_flags);
    let member = Process::start(command);
    member.wait_for_log("ready to serve client requests");
    member
}

/// Returns the `error` field of every log line with the given message.
fn logged_errors(lines: &[String], message: &str) -> Vec<String> {
    lines
        .iter()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|line| line["msg"] == message)
        .map(|line| line["error"].as_str().unwrap_or_default().to_owned())
        .collect()
}

const PEER_REJECTION_MESSAGE: &str = "rejected connection on peer endpoint";
const CLIENT_REJECTION_MESSAGE: &str = "rejected connection on client endpoint";

/// The method and path of every route on a peer listener.
const PEER_ROUTES: [(&str, &str); 11] = [
    ("POST", "/raft"),
    ("POST", "/raft/snapshot"),
    ("GET", "/raft/stream/message/1"),
    ("GET", "/raft/mainstay"),
    ("GET", "/raft/mainstay/db"),
    ("GET", "/raft/mainstay/term"),
    ("GET", "/members"),
    ("POST", "/members/promote/1"),
    ("POST", "/leases"),
    ("GET", "/version"),
    ("GET", "/downgrade/enabled"),
];

/// A peer's certificate must be signed by the cluster's CA, and must not be a client-only one.
#[test]
fn peer_listener_rejects_missing_untrusted_and_client_only_certificates() {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let directory = TestDir::new();
    let other_ca_directory = TestDir::new();
    let pki = TestPki::new(&directory);
    let other_ca_pki = TestPki::new(&other_ca_directory);
    pki.issue("peer", |params| params.extended_key_usages = vec![ServerAuth, ClientAuth]);
    // kubeadm issues this certificate for client authentication only, without a host name.
    pki.issue("apiserver-etcd-client", |params| {
        params.extended_key_usages = vec![ClientAuth];
        params.subject_alt_names.clear();
    });
    let member = start_member(&directory, &pki, &[]);
    let peer_url = member.wait_for_urls("listen-peer-urls").remove(0);

    let untrusted_client = TlsClient::new(
        pki.file_path("ca.crt"),
        other_ca_pki.file_path("peer.crt"),
        other_ca_pki.file_path("peer.key"),
    );
    for (method, path) in PEER_ROUTES {
        for tls_client in [
            &pki.tls_client(None),
            &untrusted_client,
            &pki.tls_client(Some("apiserver-etcd-client")),
        ] {
            let response = request(&peer_url, method, path, Some(tls_client));
            assert!(response.is_err(), "{method} {path}: {response:?}");
        }
        // An unencrypted request gets no response.
        let plaintext_response =
            request(&peer_url.replace("https://", "http://"), method, path, None);
        assert!(plaintext_response.is_err(), "{method} {path}: {plaintext_response:?}");
    }

    let peer_client = pki.tls_client(Some("peer"));
    let (status, body) =
        request(&peer_url, "GET", "/version", Some(&peer_client)).expect("a peer is accepted");
    assert!(status == 200 && body.contains("etcdserver"), "{status} {body}");
    // Even with a valid certificate, a Raft message needs the right cluster ID.
    let (status, _) =
        request(&peer_url, "POST", "/raft", Some(&peer_client)).expect("the request succeeds");
    assert_eq!(status, 412);

    let lines = member.stop();
    let errors = logged_errors(&lines, PEER_REJECTION_MESSAGE);
    assert_eq!(errors.len(), 4 * PEER_ROUTES.len(), "expected one line per rejection: {errors:#?}");
    for (error_prefix, count_per_route) in [
        ("tls: client didn't provide a certificate", 1),
        ("tls: failed to verify certificate: x509: certificate signed by unknown authority", 1),
        ("client certificate authentication failed", 1),
        ("tls: first record does not look like a TLS handshake", 1),
    ] {
        let actual_count = errors.iter().filter(|error| error.starts_with(error_prefix)).count();
        assert_eq!(
            actual_count,
            count_per_route * PEER_ROUTES.len(),
            "{error_prefix}: {errors:#?}"
        );
    }
}

/// Covers protocol mismatches in both directions, invalid certificates and an untrusted CA.
#[test]
fn each_failed_client_handshake_logs_one_error() {
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    let extra_flags = ["--client-cert-allowed-hostname=api.example,localhost".to_owned()];
    pki.issue("other", |params| {
        params.subject_alt_names.clear();
        params.distinguished_name.push(DnType::CommonName, "localhost");
    });
    pki.issue("expired", |params| {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
    });
    let member = start_member(&directory, &pki, &extra_flags);
    let client_url = member.wait_for_client_url();
    let metrics_url = member.wait_for_urls("listen-metrics-urls").remove(0);

    let client_http_url = client_url.replace("https://", "http://");
    assert!(request(&client_http_url, "GET", "/health", None).is_err());
    let metrics_https_url = metrics_url.replace("http://", "https://");
    assert!(request(&metrics_https_url, "GET", "/health", Some(&pki.tls_client(None))).is_err());

    // As in Go 1.15 and later, the common name does not count as a host name.
    for name in ["other", "expired"] {
        assert!(
            request(&client_url, "GET", "/health", Some(&pki.tls_client(Some(name)))).is_err(),
            "{name}"
        );
    }
    let response = request(&client_url, "GET", "/health", Some(&pki.tls_client(Some("client"))));
    let (status, _) = response.expect("the request succeeds");
    assert_eq!(status, 200);

    let other_ca_directory = TestDir::new();
    let other_ca_pki = TestPki::new(&other_ca_directory);
    assert!(request(&client_url, "GET", "/health", Some(&other_ca_pki.tls_client(None))).is_err());
    // The last error is logged when the client's alert arrives.
    member.wait_for("TLS alert", |lines| {
        lines.iter().any(|line| line.contains("remote error")).then_some(())
    });

    let mut errors = logged_errors(&member.stop(), CLIENT_REJECTION_MESSAGE);
    // Several threads complete handshakes, so the order of the lines varies.
    errors.sort();
    // Each error starts with Go's message, which may be followed by the certificate's names.
    let expected_prefixes = [
        "a TLS handshake on a plain listener",
        "client certificate authentication failed",
        "remote error: tls: unknown certificate authority",
        "tls: failed to verify certificate: x509: certificate has expired or is not yet valid",
        "tls: first record does not look like a TLS handshake",
    ];
    assert_eq!(errors.len(), expected_prefixes.len(), "{errors:#?}");
    for (error, prefix) in errors.iter().zip(expected_prefixes) {
        assert!(error.starts_with(prefix), "{errors:#?}");
    }
}

#[test]
fn tls_reload_logs_invalid_file_once_and_keeps_old_certificates() {
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    pki.write_crl("list.crl", &[]);
    let extra_flags = [format!("--client-crl-file={}", pki.file_path("list.crl"))];
    let member = start_member(&directory, &pki, &extra_flags);
    let client_url = member.wait_for_client_url();
    let metrics_url = member.wait_for_urls("listen-metrics-urls").remove(0);

    // The test also corrupts the CA file, so the client uses a copy.
    let ca_cert = std::fs::read(pki.file_path("ca.crt")).expect("the file exists");
    pki.write("known.crt", &ca_cert);
    let tls_client = TlsClient::new(
        pki.file_path("known.crt"),
        pki.file_path("client.crt"),
        pki.file_path("client.key"),
    );
    let get_health = || request(&client_url, "GET", "/health", Some(&tls_client));
    let count_reload_failures = || {
        let (_, metrics) = get(&metrics_url, "/metrics");
        let metric_prefix = "mainstay_tls_reload_failures_total{side=\"client\"} ";
        let count =
            metrics.lines().find_map(|line| line.strip_prefix(metric_prefix)?.parse::<u64>().ok());
        count.unwrap_or_else(|| panic!("no {metric_prefix} in {metrics}"))
    };

    let invalid_files = [
        ("server.crt", &b"nothing"[..]),
        ("list.crl", b"nothing"),
        ("ca.crt", b"-----BEGIN CERTIFICATE-----\n"),
        ("server.key", b""),
    ];
    for (previous_failures, (name, invalid_contents)) in (0_u64..).zip(invalid_files) {
        let original_contents = std::fs::read(pki.file_path(name)).expect("the file exists");
        pki.write(name, invalid_contents);
        // Requests succeed before and after the failed reload, and cause no further log lines.
        while count_reload_failures() == previous_failures {
            let (status, _) = get_health().expect("the request succeeds");
            assert_eq!(status, 200, "{name}");
        }
        for _ in 0..3 {
            let (status, _) = get_health().expect("the request succeeds");
            assert_eq!(status, 200, "{name}");
        }
        pki.write(name, &original_contents);
    }

    let lines = member.stop();
    // Ignore the peer listener. It shares the CA file, but notices the corruption only if its
    // periodic check happens to run at that moment.
    let client_lines = || lines.iter().filter(|line| !line.contains("--peer-"));
    let count_client_lines =
        |message: &str| client_lines().filter(|line| line.contains(message)).count();
    assert_eq!(count_client_lines("kept the old certificates"), 3, "{lines:#?}");
    assert_eq!(
        count_client_lines("kept the previous certificate revocation list"),
        1,
        "{lines:#?}"
    );
    for name in ["--cert-file ", "--trusted-ca-file ", "--key-file ", "list.crl"] {
        let mentions_file = |line: &&String| line.contains("kept the ") && line.contains(name);
        assert_eq!(lines.iter().filter(mentions_file).count(), 1, "{name}: {lines:#?}");
    }
}

/// Revocation also affects established connections, which are closed within seconds.
#[test]
fn revoked_peer_is_disconnected_until_revocation_is_withdrawn() {
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    pki.issue("peer2", |params| {
        params.serial_number = Some(SerialNumber::from_slice(&[0x99, 7, 7]));
    });
    pki.write_crl("list.crl", &[]);

    let mainstay_testing::MemberPorts { client: first_port, peer: second_port } =
        mainstay_testing::free_ports();
    let peers = [first_port, second_port].map(|port| format!("127.0.0.1:{port}"));
    let start_peer = |index: usize| {
        let cert_name = ["peer", "peer2"][index];
        let mut command = etcd_command();
        command
            .arg(format!("--name=m{index}"))
            .arg(format!("--data-dir={}", directory.file_path(cert_name)))
            .args([
                "--listen-client-urls=http://127.0.0.1:0".to_owned(),
                "--advertise-client-urls=http://127.0.0.1:0".to_owned(),
                format!("--listen-peer-urls=https://{}", peers[index]),
                format!("--initial-advertise-peer-urls=https://{}", peers[index]),
                format!("--initial-cluster=m0=https://{},m1=https://{}", peers[0], peers[1]),
                format!("--peer-cert-file={}", pki.file_path(&format!("{cert_name}.crt"))),
                format!("--peer-key-file={}", pki.file_path(&format!("{cert_name}.key"))),
                format!("--peer-trusted-ca-file={}", pki.file_path("ca.crt")),
                "--peer-client-cert-auth".to_owned(),
            ]);
        if index == 0 {
            command.arg(format!("--peer-crl-file={}", pki.file_path("list.crl")));
        }
        Process::start(command)
    };

    let members = [start_peer(0), start_peer(1)];
    for member in &members {
        member.wait_until_ready();
    }

    pki.write_crl("list.crl", &[&[0x99, 7, 7]]);
    let closed_line = members[0].wait_for_log("closed connections whose certificates were revoked");
    assert!(closed_line["connections"].as_u64().is_some_and(|count| count >= 1), "{closed_line}");

    // The other member neither dials the revoked one nor accepts its connections.
    let inactive_line = members[0].wait_for_log("peer became inactive");
    let expected_error = "transport: certificate serial 990707 revoked";
    members[0].wait_for("rejection of the revoked peer", |lines| {
        logged_errors(lines, PEER_REJECTION_MESSAGE)
            .iter()
            .any(|error| error == expected_error)
            .then_some(())
    });
    assert_eq!(inactive_line["level"], "warn");

    // After the revocation is withdrawn, the members connect again.
    pki.write_crl("list.crl", &[]);
    for member in &members {
        let client_url = member.wait_for_client_url();
        mainstay_testing::until("the member is healthy", || {
            get_status(&client_url, "/health") == 200
        });
    }
}

/// Reading them during a handshake would make the thread for all peers wait for the disk.
#[test]
fn system_cas_for_peers_are_read_at_startup() {
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    let bundle = directory.file_path("bundle");
    mknodat(CWD, &bundle, FileType::Fifo, Mode::RWXU, 0).expect("the pipe is created");

    let mut flags = mutual_tls_flags(&directory, &pki);
    flags
        .retain(|flag| !flag.starts_with("--peer-trusted-ca") && flag != "--peer-client-cert-auth");
    let mut command = etcd_command();
    command.args(flags).env("SSL_CERT_FILE", &bundle);
    let member = Process::start(command);

    // Opening a pipe for writing without blocking succeeds only while it has a reader.
    let open_bundle = || open(&bundle, OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty()).ok();
    drop(member.wait_for("the member opens the CA bundle", |_| open_bundle()));
    member.wait_until_ready();
}
