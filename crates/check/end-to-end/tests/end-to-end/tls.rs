//! Tests TLS and mutual TLS with external clients: Debian's etcdctl, Mainstay's etcdctl and the Go
//! client. A rejected client gets an error, and the member logs the reason.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamBinary, free_ports,
    mainstay_binary, require_tool, require_upstream_binary,
};
use mainstay_testing::TIMEOUT;
use mainstay_testing::ca::{TestCa, replace_file};
use rcgen::{DnType, ExtendedKeyUsagePurpose, date_time_ymd};

use crate::long_timeouts;

/// Writes `NAME.crt` and `NAME.key` for localhost, valid until January 1 of `expiry_year`.
fn write_certificate(ca: &TestCa, directory: &Path, name: &str, expiry_year: i32) {
    let leaf = ca.issue_cert_with(|params| {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(expiry_year, 1, 1);
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    });
    leaf.write_files(directory, name);
}

/// A member with TLS on its client port and a plaintext metrics port, as kubeadm configures it.
struct TlsMember {
    member: StandaloneMember,
    directory: TestDirectory,
    port: u16,
}

impl TlsMember {
    fn start(is_mutual: bool) -> TlsMember {
        let directory = TestDirectory::new("tls");
        let ca = TestCa::named("ca");
        replace_file(directory.path(), "ca.crt", ca.pem());
        write_certificate(&ca, directory.path(), "server", 2096);
        write_certificate(&ca, directory.path(), "client", 2096);
        write_certificate(&ca, directory.path(), "expired", 2021);
        let other_ca = TestCa::named("other");
        replace_file(directory.path(), "other-ca.crt", other_ca.pem());
        write_certificate(&other_ca, directory.path(), "stranger", 2096);

        let path_of = |name: &str| directory.path().join(name).display().to_string();
        let port = free_ports().client;
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
        let metrics_port = spec.ports.client;
        let mut spec = spec
            .flag(&format!("--listen-client-urls=https://127.0.0.1:{port}"))
            .flag(&format!("--advertise-client-urls=https://127.0.0.1:{port}"))
            .flag(&format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"))
            .flag(&format!("--cert-file={}", path_of("server.crt")))
            .flag(&format!("--key-file={}", path_of("server.key")));
        if is_mutual {
            spec = spec
                .flag("--client-cert-auth=true")
                .flag(&format!("--trusted-ca-file={}", path_of("ca.crt")));
        }

        let member = spec.run();
        TlsMember { member, directory, port }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Builds an `etcdctl put a 1` command that uses the given CA and client certificate.
    fn put_command(&self, etcdctl: &Path, ca: &str, client_cert: Option<&str>) -> Command {
        let mut command = long_timeouts::etcdctl(etcdctl);
        command
            .args(["put", "a", "1"])
            .arg(format!("--endpoints=https://127.0.0.1:{}", self.port))
            .arg(format!("--cacert={}", self.path(ca).display()));
        if let Some(name) = client_cert {
            command
                .arg(format!("--cert={}", self.path(&format!("{name}.crt")).display()))
                .arg(format!("--key={}", self.path(&format!("{name}.key")).display()));
        }
        command
    }

    fn assert_client_accepted(&self, etcdctl: &Path, ca: &str, client_cert: Option<&str>) {
        let output = self.put_command(etcdctl, ca, client_cert).output().expect("etcdctl starts");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            "OK\n",
            "{output:?}\n{}",
            self.member.log()
        );
        assert!(output.status.success());
    }

    fn assert_client_rejected(&self, etcdctl: &Path, ca: &str, client_cert: Option<&str>) {
        // A rejected client retries until it times out.
        let output = self
            .put_command(etcdctl, ca, client_cert)
            .arg("--command-timeout=1s")
            .output()
            .expect("etcdctl starts");
        assert!(output.stdout.is_empty() && !output.status.success(), "{output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.lines().any(|line| line.starts_with("Error: ")), "{stderr}");
    }

    /// Waits for a log line that contains all `substrings`. Earlier clients may have timed out
    /// before their handshake, so this keeps connecting with `ca` and no client certificate.
    fn wait_for_log(&self, ca: &str, substrings: &[&str]) {
        let deadline = Instant::now() + TIMEOUT;
        let is_match = |line: &str| substrings.iter().all(|substring| line.contains(substring));
        while !self.member.log().lines().any(is_match) {
            assert!(
                Instant::now() < deadline,
                "no line with {substrings:?}:\n{}",
                self.member.log()
            );
            self.assert_client_rejected(&mainstay_binary("etcdctl"), ca, None);
        }
    }
}

#[test]
fn etcdctl_without_cacert_uses_system_trust_store() {
    let server = TlsMember::start(false);
    let run_get = |ca_file: &str, flags: &[&str]| {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.env("SSL_CERT_FILE", server.directory.path().join(ca_file));
        command.env("SSL_CERT_DIR", server.directory.path().join("none"));
        command.arg(format!("--endpoints=https://127.0.0.1:{}", server.port));
        command.args(["get", "a"]).args(flags).output().expect("etcdctl starts")
    };

    let output = run_get("ca.crt", &[]);
    assert!(output.status.success(), "{output:?}");

    mainstay_testing::until("etcdctl refuses the member", || {
        let output = run_get("other-ca.crt", &["--dial-timeout=1s", "--command-timeout=1s"]);
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("unknown authority")
    });
    server.member.stop();
}

fn check_wrong_ca_and_plaintext(etcdctl: &Path) {
    let server = TlsMember::start(false);
    server.assert_client_accepted(etcdctl, "ca.crt", None);
    server.assert_client_rejected(etcdctl, "other-ca.crt", None);
    let plaintext_output = Command::new(etcdctl)
        .args(["get", "a", "--command-timeout=1s"])
        .arg(format!("--endpoints=http://127.0.0.1:{}", server.port))
        .output()
        .expect("etcdctl starts");
    assert!(!plaintext_output.status.success(), "{plaintext_output:?}");

    server.wait_for_log("other-ca.crt", &["rejected connection on client endpoint"]);
    let metrics = server.member.http_get("/metrics").expect("the plaintext port responds");
    assert!(metrics.contains("etcd_server_has_leader 1"), "{metrics}");
    server.member.stop();
}

#[test]
fn tls_connection_fails_with_wrong_ca_or_plaintext() {
    check_wrong_ca_and_plaintext(&mainstay_binary("etcdctl"));
}

#[test]
#[ignore = "needs upstream etcd"]
fn tls_connection_of_upstream_etcdctl_fails_with_wrong_ca_or_plaintext() {
    check_wrong_ca_and_plaintext(&require_upstream_binary(UpstreamBinary::Etcdctl));
}

fn check_invalid_client_certificates(etcdctl: &Path) {
    let server = TlsMember::start(true);
    server.assert_client_accepted(etcdctl, "ca.crt", Some("client"));
    for invalid_cert in [None, Some("stranger"), Some("expired")] {
        server.assert_client_rejected(etcdctl, "ca.crt", invalid_cert);
    }
    server.assert_client_accepted(etcdctl, "ca.crt", Some("client"));

    server.wait_for_log("ca.crt", &["rejected connection on client endpoint", "remote-addr"]);
    let health = server.member.http_get("/health").expect("the plaintext port responds");
    assert!(health.contains("\"true\""), "{health}");
    server.member.stop();
}

#[test]
fn mutual_tls_rejects_missing_untrusted_and_expired_certificates() {
    check_invalid_client_certificates(&mainstay_binary("etcdctl"));
}

#[test]
#[ignore = "needs upstream etcd"]
fn mutual_tls_rejects_invalid_certificates_of_upstream_etcdctl() {
    check_invalid_client_certificates(&require_upstream_binary(UpstreamBinary::Etcdctl));
}

#[test]
fn server_certificate_is_reloaded_without_restart() {
    let server = TlsMember::start(false);
    let etcdctl = mainstay_binary("etcdctl");
    server.assert_client_accepted(&etcdctl, "ca.crt", None);

    let new_ca = TestCa::named("next");
    replace_file(server.directory.path(), "next-ca.crt", new_ca.pem());
    write_certificate(&new_ca, server.directory.path(), "server", 2096);

    server.assert_client_accepted(&etcdctl, "next-ca.crt", None);
    server.assert_client_rejected(&etcdctl, "ca.crt", None);
    server.member.stop();
}

#[test]
#[ignore = "needs Go"]
fn go_client_tests_pass_over_mutual_tls() {
    let go = require_tool("go");
    let server = TlsMember::start(true);

    let output = Command::new(go)
        .args(["test", "-count=1", "-run", "^Test(PutGetDelete|RangeOptions|Txn|Watch.*|Lease.*)$"])
        .args(["-v", "./..."])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/go"))
        .env("TEST_ENDPOINT", format!("https://127.0.0.1:{}", server.port))
        .env("TEST_CA", server.path("ca.crt"))
        .env("TEST_CERT", server.path("client.crt"))
        .env("TEST_KEY", server.path("client.key"))
        .output()
        .expect("go starts");

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(stdout.contains("--- PASS: TestPutGetDelete"), "tests must have run: {stdout}");
    server.member.stop();
}
