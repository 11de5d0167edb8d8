//! Attacks on TLS: certificates, protocol versions, and the ports that accept them.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamVersion, free_ports,
};
use mainstay_testing::ca::{TestCa, replace_file};
use mainstay_testing::http2::encode_preface;
use mainstay_testing::{MemberPorts, TIMEOUT};
use rcgen::{DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose, SerialNumber, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};

use super::report_if;
use crate::attacks::Vulnerabilities;
use crate::attacks::sockets;

const SERVER_AND_CLIENT_AUTH: [ExtendedKeyUsagePurpose; 2] =
    [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
/// Serial number of the revoked certificate.
const REVOKED_SERIAL: u64 = 4711;

/// The attributes of a certificate to issue.
struct CertificateSpec<'a> {
    name: &'a str,
    key_usages: &'a [ExtendedKeyUsagePurpose],
    /// The certificate becomes valid on January 1 of this year.
    start_year: i32,
    /// The certificate expires on January 1 of this year.
    expiry_year: i32,
    serial: u64,
}

const fn certificate_spec(name: &str) -> CertificateSpec<'_> {
    CertificateSpec {
        name,
        key_usages: &SERVER_AND_CLIENT_AUTH,
        start_year: 2020,
        expiry_year: 2096,
        serial: 1,
    }
}

fn create_ca(name: &str) -> TestCa {
    TestCa::with_params(|params| {
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
    })
}

/// Writes `NAME.crt` and `NAME.key`.
fn write_certificate(ca: &TestCa, directory: &Path, spec: &CertificateSpec<'_>) {
    let leaf = ca.issue_cert_with(|params| {
        params.not_before = date_time_ymd(spec.start_year, 1, 1);
        params.not_after = date_time_ymd(spec.expiry_year, 1, 1);
        params.serial_number = Some(SerialNumber::from(spec.serial));
        params.distinguished_name.push(DnType::CommonName, spec.name);
        params.extended_key_usages = spec.key_usages.to_vec();
    });
    leaf.write_files(directory, spec.name);
}

/// A member that requires TLS and a client certificate on its client port.
struct TlsTarget {
    member: StandaloneMember,
    directory: TestDirectory,
    ca: TestCa,
    port: u16,
    /// The port offered to the [`ExtraFlagsFn`], for an HTTP or peer listener.
    extra_port: u16,
}

/// Returns additional flags, given the directory and a free port.
type ExtraFlagsFn = fn(&Path, u16) -> Vec<String>;

fn no_extra_flags(_directory: &Path, _port: u16) -> Vec<String> {
    Vec::new()
}

impl TlsTarget {
    fn start(kind: EtcdKind, name: &str, extra_flags: ExtraFlagsFn) -> TlsTarget {
        let directory = TestDirectory::new(&format!("holes-{name}"));
        let ca = create_ca("ca");
        replace_file(directory.path(), "ca.crt", ca.pem());
        write_certificate(&ca, directory.path(), &certificate_spec("server"));
        write_certificate(&ca, directory.path(), &certificate_spec("client"));
        write_certificate(
            &ca,
            directory.path(),
            &CertificateSpec { serial: REVOKED_SERIAL, ..certificate_spec("revoked") },
        );
        replace_file(directory.path(), "crl", ca.issue_crl(&[&REVOKED_SERIAL.to_be_bytes()]));

        let MemberPorts { client: port, peer: extra_port } = free_ports();
        let spec = LaunchSpec::new(kind, &directory.path().join("m.etcd"))
            .with_upstream(UpstreamVersion::V3516);
        let metrics_port = spec.ports.client;
        let path = |name: &str| directory.path().join(name).display().to_string();
        let mut flags = vec![
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"),
            format!("--cert-file={}", path("server.crt")),
            format!("--key-file={}", path("server.key")),
            format!("--trusted-ca-file={}", path("ca.crt")),
            "--client-cert-auth=true".to_owned(),
        ];
        flags.extend(extra_flags(directory.path(), extra_port));

        let spec = flags.iter().fold(spec, |spec, flag| spec.flag(flag));
        let member = spec.run();
        TlsTarget { member, directory, ca, port, extra_port }
    }

    fn tls_client(&self, cert_name: Option<&str>) -> TlsClient {
        TlsClient::new(self.directory.path(), cert_name, &[&TLS12, &TLS13])
    }
}

/// TLS client with an optional certificate.
struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    fn new(
        directory: &Path,
        cert_name: Option<&str>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> TlsClient {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(directory.join("ca.crt")).expect("a certificate");
        roots.add(ca).expect("the CA certificate is valid");

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect("the TLS versions are supported")
            .with_root_certificates(roots);
        let mut config = match cert_name {
            None => builder.with_no_client_auth(),
            Some(name) => {
                let cert_path = directory.join(format!("{name}.crt"));
                let cert = CertificateDer::from_pem_file(cert_path).expect("a certificate");
                let key_path = directory.join(format!("{name}.key"));
                let key = PrivateKeyDer::from_pem_file(key_path).expect("a key");
                builder
                    .with_client_auth_cert(vec![cert], key)
                    .expect("the key matches the certificate")
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        TlsClient(Arc::new(config))
    }

    fn open(&self, port: u16) -> StreamOwned<ClientConnection, TcpStream> {
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let session = ClientConnection::new(Arc::clone(&self.0), name).expect("a session");
        StreamOwned::new(session, sockets::open(&format!("127.0.0.1:{port}")))
    }

    /// Returns whether the member responds to this client over HTTP/2 or HTTP/1.1.
    fn is_accepted(&self, port: u16) -> bool {
        let mut stream = self.open(port);
        // The member may refuse the client before the preface is sent.
        let _ = stream.write_all(&encode_preface());
        let mut response = [0; 9];
        if stream.read_exact(&mut response).is_ok() {
            return true;
        }

        let mut stream = self.open(port);
        let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
        stream.read_exact(&mut response).is_ok()
    }

    /// Connects, and returns the certificate that the server presents.
    fn fetch_server_certificate(&self, port: u16) -> Option<CertificateDer<'static>> {
        let mut stream = self.open(port);
        let _ = stream.write_all(&encode_preface());
        let _ = stream.read(&mut [0; 9]);
        Some(stream.conn.peer_certificates()?.first()?.clone().into_owned())
    }
}

fn crl_flags(directory: &Path, _port: u16) -> Vec<String> {
    vec![format!("--client-crl-file={}", directory.join("crl").display())]
}

fn split_listener_crl_flags(directory: &Path, port: u16) -> Vec<String> {
    let mut flags = crl_flags(directory, port);
    flags.push(format!("--listen-client-http-urls=https://127.0.0.1:{port}"));
    flags
}

pub(crate) fn use_revoked_certificate(kind: EtcdKind) -> Vulnerabilities {
    let mut findings = Vec::new();
    for (description, extra_flags) in [
        ("one listener", crl_flags as ExtraFlagsFn),
        ("separate listeners", split_listener_crl_flags),
    ] {
        let target = TlsTarget::start(kind, "revoked-cert", extra_flags);
        let ports = match description {
            "one listener" => vec![("client", target.port)],
            _ => vec![("gRPC", target.port), ("HTTP", target.extra_port)],
        };

        let valid_client = target.tls_client(Some("client"));
        let revoked_client = target.tls_client(Some("revoked"));
        for (name, port) in ports {
            assert!(
                valid_client.is_accepted(port),
                "{description}: {name}: a valid certificate was rejected"
            );
            report_if(&mut findings, revoked_client.is_accepted(port), || {
                format!("{description}: a revoked certificate on the {name} listener")
            });
            // Connect again, because a resumed TLS session must not bypass the check.
            report_if(&mut findings, revoked_client.is_accepted(port), || {
                format!("{description}: a revoked certificate again on the {name} listener")
            });
        }
    }
    findings
}

pub(crate) fn use_invalid_certificates(kind: EtcdKind) -> Vulnerabilities {
    let target = TlsTarget::start(kind, "wrong-cert", no_extra_flags);
    let directory = target.directory.path();
    let server_usage = [ExtendedKeyUsagePurpose::ServerAuth];
    write_certificate(
        &target.ca,
        directory,
        &CertificateSpec { key_usages: &server_usage, ..certificate_spec("for-servers") },
    );
    write_certificate(
        &target.ca,
        directory,
        &CertificateSpec { expiry_year: 2021, ..certificate_spec("expired") },
    );
    write_certificate(
        &target.ca,
        directory,
        &CertificateSpec { start_year: 2095, ..certificate_spec("not-yet") },
    );
    // This CA has the same name as the trusted one, but a different key.
    write_certificate(&create_ca("ca"), directory, &certificate_spec("stranger"));

    let mut findings = Vec::new();
    assert!(target.tls_client(Some("client")).is_accepted(target.port));
    for name in [None, Some("for-servers"), Some("expired"), Some("not-yet"), Some("stranger")] {
        let is_accepted = target.tls_client(name).is_accepted(target.port);
        report_if(&mut findings, is_accepted, || format!("accepted with certificate {name:?}"));
    }
    findings
}

fn tls13_only_flags(_directory: &Path, _port: u16) -> Vec<String> {
    vec!["--tls-min-version=TLS1.3".to_owned()]
}

fn tls12_only_flags(_directory: &Path, _port: u16) -> Vec<String> {
    vec!["--tls-min-version=TLS1.2".to_owned(), "--tls-max-version=TLS1.2".to_owned()]
}

pub(crate) fn use_disallowed_tls_versions(kind: EtcdKind) -> Vulnerabilities {
    let mut findings = Vec::new();
    for (extra_flags, allowed_version, disallowed_version) in
        [(tls13_only_flags as ExtraFlagsFn, &TLS13, &TLS12), (tls12_only_flags, &TLS12, &TLS13)]
    {
        let target = TlsTarget::start(kind, "tls-versions", extra_flags);
        let client_with_version =
            |version| TlsClient::new(target.directory.path(), Some("client"), &[version]);
        assert!(
            client_with_version(allowed_version).is_accepted(target.port),
            "{allowed_version:?}"
        );
        report_if(
            &mut findings,
            client_with_version(disallowed_version).is_accepted(target.port),
            || format!("{disallowed_version:?} is accepted"),
        );
    }
    findings
}

pub(crate) fn replace_server_certificate(kind: EtcdKind) -> Vulnerabilities {
    let target = TlsTarget::start(kind, "replaced-cert", no_extra_flags);
    // Use a new client each time, because a resumed session may not include the certificate.
    let fetch_certificate =
        || target.tls_client(Some("client")).fetch_server_certificate(target.port);
    let old_certificate = fetch_certificate().expect("a certificate");

    write_certificate(&target.ca, target.directory.path(), &certificate_spec("server"));
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if fetch_certificate().is_some_and(|certificate| certificate != old_certificate) {
            return Vec::new();
        }
    }
    vec![format!("the old certificate is still served {TIMEOUT:?} after its replacement")]
}

fn peer_tls_flags(directory: &Path, port: u16) -> Vec<String> {
    let ca = create_ca("peers");
    replace_file(directory, "peers.crt", ca.pem());
    write_certificate(&ca, directory, &certificate_spec("peer"));

    let path = |name: &str| directory.join(name).display().to_string();
    let url = format!("https://127.0.0.1:{port}");
    vec![
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=m1={url}"),
        format!("--peer-cert-file={}", path("peer.crt")),
        format!("--peer-key-file={}", path("peer.key")),
        format!("--peer-trusted-ca-file={}", path("peers.crt")),
        "--peer-client-cert-auth=true".to_owned(),
    ]
}

/// A client's certificate must not be accepted on the peer port.
pub(crate) fn connect_to_peer_port_as_client(kind: EtcdKind) -> Vulnerabilities {
    let target = TlsTarget::start(kind, "peer-port", peer_tls_flags);
    let directory = target.directory.path();
    // The client must trust the certificate of the peer port.
    fs::copy(directory.join("peers.crt"), directory.join("ca.crt"))
        .expect("the file is accessible");

    let mut findings = Vec::new();
    assert!(
        target.tls_client(Some("peer")).is_accepted(target.extra_port),
        "a peer must be accepted"
    );
    for name in [None, Some("client")] {
        let is_accepted = target.tls_client(name).is_accepted(target.extra_port);
        report_if(&mut findings, is_accepted, || format!("on the peer port with {name:?}"));
    }
    findings
}

/// Sends plaintext to the TLS port, and TLS to the plaintext metrics port.
pub(crate) fn mix_plaintext_and_tls(kind: EtcdKind) -> Vulnerabilities {
    let target = TlsTarget::start(kind, "plain", no_extra_flags);
    let mut findings = Vec::new();
    let endpoint = format!("127.0.0.1:{}", target.port);

    for path in ["/version", "/health", "/metrics", "/v3/kv/range"] {
        let head = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1");
        let response = sockets::send_http_request(&endpoint, &head, "");
        report_if(&mut findings, response.contains(" 200 "), || format!("{path} in plain text"));
    }

    let mut socket = sockets::open(&endpoint);
    // The member may refuse the client before the preface is sent.
    let _ = socket.write_all(&encode_preface());
    let response = sockets::drain(&mut socket, Duration::from_millis(500));
    // An HTTP/2 server starts with a SETTINGS frame.
    report_if(&mut findings, response.get(3) == Some(&4), || "HTTP/2 in plain text".to_owned());

    let plain_port = target.member.spec().ports.client;
    let accepts_tls = target.tls_client(Some("client")).is_accepted(plain_port);
    report_if(&mut findings, accepts_tls, || "TLS on a plain port".to_owned());

    assert!(
        target.tls_client(Some("client")).is_accepted(target.port),
        "the member must still serve TLS clients"
    );
    findings
}

/// The TLS client endpoint of a running member, for [`super::exhaustion`].
pub(crate) struct TlsEndpoint {
    /// Keeps the member running.
    _target: TlsTarget,
    pub(crate) endpoint: String,
}

/// Starts a member with TLS on its client port.
pub(crate) fn start_tls_target(kind: EtcdKind, name: &str) -> TlsEndpoint {
    let target = TlsTarget::start(kind, name, no_extra_flags);
    let endpoint = format!("127.0.0.1:{}", target.port);
    TlsEndpoint { _target: target, endpoint }
}
