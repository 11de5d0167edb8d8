//! Member with TLS and mutual TLS, and external clients: Debian's etcdctl, ours, and the Go client.
//! A refused client gets an error, and the member logs the reason.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use mainstay_interop::{
    Directory, Kind, Member, RealProgram, Start, free_ports, our_program, real_program, tool,
};
use mainstay_testing::TIMEOUT;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};

use crate::patient;

/// A CA.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new(name: &str) -> Authority {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let pem = params.self_signed(&key).expect("a certificate").pem();
        Authority { issuer: Issuer::new(params, key), pem }
    }

    /// Writes `NAME.crt` and `NAME.key` for this machine, valid until the start of the year
    /// `until`.
    fn issue(&self, directory: &Path, name: &str, until: i32) {
        let key = KeyPair::generate().expect("a key");
        let names = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
        let mut params = CertificateParams::new(names).expect("names");
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        write(directory, &format!("{name}.crt"), &certificate.pem());
        write(directory, &format!("{name}.key"), &key.serialize_pem());
    }
}

/// Replaces a file in one step, as tools do that renew certificates.
fn write(directory: &Path, name: &str, text: &str) {
    let part = directory.join(format!("{name}.part"));
    fs::write(&part, text).expect("a file");
    fs::rename(part, directory.join(name)).expect("a file");
}

/// Member with TLS on its client port and a plain port for metrics, as in kubeadm.
struct Secured {
    member: Member,
    directory: Directory,
    port: u16,
}

impl Secured {
    fn start(mutual: bool) -> Secured {
        let directory = Directory::new("tls");
        let ca = Authority::new("ca");
        write(directory.path(), "ca.crt", &ca.pem);
        ca.issue(directory.path(), "server", 2096);
        ca.issue(directory.path(), "client", 2096);
        ca.issue(directory.path(), "expired", 2021);
        let other = Authority::new("other");
        write(directory.path(), "other-ca.crt", &other.pem);
        other.issue(directory.path(), "stranger", 2096);
        let path = |name: &str| directory.path().join(name).display().to_string();
        let (port, _) = free_ports();
        let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
        let plain = start.ports.0;
        let mut start = start
            .flag(&format!("--listen-client-urls=https://127.0.0.1:{port}"))
            .flag(&format!("--advertise-client-urls=https://127.0.0.1:{port}"))
            .flag(&format!("--listen-metrics-urls=http://127.0.0.1:{plain}"))
            .flag(&format!("--cert-file={}", path("server.crt")))
            .flag(&format!("--key-file={}", path("server.key")));
        if mutual {
            start = start
                .flag("--client-cert-auth=true")
                .flag(&format!("--trusted-ca-file={}", path("ca.crt")));
        }
        let member = start.run().expect("ours is never missing");
        Secured { member, directory, port }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns `put a 1` with this CA and this client certificate.
    fn put(&self, ctl: &Path, ca: &str, client: Option<&str>) -> Command {
        let mut command = patient::etcdctl(ctl);
        command
            .args(["put", "a", "1"])
            .arg(format!("--endpoints=https://127.0.0.1:{}", self.port))
            .arg(format!("--cacert={}", self.path(ca).display()));
        if let Some(name) = client {
            command
                .arg(format!("--cert={}", self.path(&format!("{name}.crt")).display()))
                .arg(format!("--key={}", self.path(&format!("{name}.key")).display()));
        }
        command
    }

    fn check_accepted(&self, ctl: &Path, ca: &str, client: Option<&str>) {
        let told = self.put(ctl, ca, client).output().expect("etcdctl starts");
        assert_eq!(
            String::from_utf8_lossy(&told.stdout),
            "OK\n",
            "{told:?}\n{}",
            self.member.log()
        );
        assert!(told.status.success());
    }

    fn check_refused(&self, ctl: &Path, ca: &str, client: Option<&str>) {
        // A refused client tries again until its timeout.
        let told = self.put(ctl, ca, client).arg("--command-timeout=1s").output();
        let told = told.expect("etcdctl starts");
        assert!(told.stdout.is_empty() && !told.status.success(), "{told:?}");
        let err = String::from_utf8_lossy(&told.stderr);
        assert!(err.lines().any(|line| line.starts_with("Error: ")), "{err}");
    }

    /// Waits for a log line with these parts. A client with this CA and without a certificate is
    /// refused meanwhile, because earlier clients may have timed out before their handshake.
    fn wait_for_log(&self, ca: &str, parts: &[&str]) {
        let patience = Instant::now() + TIMEOUT;
        let has = |line: &str| parts.iter().all(|part| line.contains(part));
        while !self.member.log().lines().any(has) {
            assert!(Instant::now() < patience, "no line with {parts:?}:\n{}", self.member.log());
            self.check_refused(&our_program("etcdctl"), ca, None);
        }
    }
}

fn clients() -> Vec<PathBuf> {
    let mut clients = vec![our_program("etcdctl")];
    clients.extend(real_program(RealProgram::Etcdctl));
    clients
}

#[test]
fn a_client_without_cacert_trusts_the_cas_of_its_machine() {
    let secured = Secured::start(false);
    let get = |authorities: &str, flags: &[&str]| {
        let mut command = patient::etcdctl(our_program("etcdctl"));
        command.env("SSL_CERT_FILE", secured.directory.path().join(authorities));
        command.env("SSL_CERT_DIR", secured.directory.path().join("none"));
        command.arg(format!("--endpoints=https://127.0.0.1:{}", secured.port));
        command.args(["get", "a"]).args(flags).output().expect("etcdctl starts")
    };
    let trusting = get("ca.crt", &[]);
    assert!(trusting.status.success(), "{trusting:?}");
    mainstay_testing::until("etcdctl refuses the member", || {
        let refusing = get("other-ca.crt", &["--dial-timeout=1s", "--command-timeout=1s"]);
        assert!(!refusing.status.success(), "{refusing:?}");
        String::from_utf8_lossy(&refusing.stderr).contains("unknown authority")
    });
    secured.member.stop();
}

#[test]
fn tls_serves_who_trusts_it_and_no_plain_client() {
    let secured = Secured::start(false);
    for ctl in clients() {
        secured.check_accepted(&ctl, "ca.crt", None);
        secured.check_refused(&ctl, "other-ca.crt", None);
        let plain = Command::new(&ctl)
            .args(["get", "a", "--command-timeout=1s"])
            .arg(format!("--endpoints=http://127.0.0.1:{}", secured.port))
            .output()
            .expect("etcdctl starts");
        assert!(!plain.status.success(), "{plain:?}");
    }
    secured.wait_for_log("other-ca.crt", &["rejected connection on client endpoint"]);
    let metrics = secured.member.http_get("/metrics").expect("the plain port answers");
    assert!(metrics.contains("etcd_server_has_leader 1"), "{metrics}");
    secured.member.stop();
}

#[test]
fn mutual_tls_serves_only_known_certificates() {
    let secured = Secured::start(true);
    for ctl in clients() {
        secured.check_accepted(&ctl, "ca.crt", Some("client"));
        for unknown in [None, Some("stranger"), Some("expired")] {
            secured.check_refused(&ctl, "ca.crt", unknown);
        }
        secured.check_accepted(&ctl, "ca.crt", Some("client"));
    }
    secured.wait_for_log("ca.crt", &["rejected connection on client endpoint", "remote-addr"]);
    let health = secured.member.http_get("/health").expect("the plain port answers");
    assert!(health.contains("\"true\""), "{health}");
    secured.member.stop();
}

#[test]
fn certificates_are_read_again_while_it_runs() {
    let secured = Secured::start(false);
    let ctl = our_program("etcdctl");
    secured.check_accepted(&ctl, "ca.crt", None);
    let next = Authority::new("next");
    write(secured.directory.path(), "next-ca.crt", &next.pem);
    next.issue(secured.directory.path(), "server", 2096);
    secured.check_accepted(&ctl, "next-ca.crt", None);
    secured.check_refused(&ctl, "ca.crt", None);
    secured.member.stop();
}

#[test]
fn the_go_client_works_over_mutual_tls() {
    let Some(go) = tool("go") else { return };
    let secured = Secured::start(true);
    let told = Command::new(go)
        .args(["test", "-count=1", "-run", "^Test(PutGetDelete|RangeOptions|Txn|Watch.*|Lease.*)$"])
        .args(["-v", "./..."])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/go"))
        .env("INTEROP_ENDPOINT", format!("https://127.0.0.1:{}", secured.port))
        .env("INTEROP_CA", secured.path("ca.crt"))
        .env("INTEROP_CERT", secured.path("client.crt"))
        .env("INTEROP_KEY", secured.path("client.key"))
        .output()
        .expect("go starts");
    let text = String::from_utf8_lossy(&told.stdout);
    assert!(told.status.success(), "{text}\n{}", String::from_utf8_lossy(&told.stderr));
    assert!(text.contains("--- PASS: TestPutGetDelete"), "tests must have run: {text}");
    secured.member.stop();
}
