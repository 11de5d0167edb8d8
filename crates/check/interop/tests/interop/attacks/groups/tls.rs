//! Attacks on TLS: certificates, protocol versions, and the ports that accept them.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_interop::{Directory, Kind, Member, Start, free_ports};
use mainstay_testing::TIMEOUT;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};

use super::record_hole;
use crate::attacks::Holes;
use crate::attacks::raw;

const USES: [ExtendedKeyUsagePurpose; 2] =
    [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
/// Serial number of the revoked certificate.
const REVOKED: u64 = 4711;

/// A CA.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// Content of a certificate.
struct CertificateSpec<'a> {
    name: &'a str,
    uses: &'a [ExtendedKeyUsagePurpose],
    years: (i32, i32),
    serial: u64,
}

const fn certificate_spec(name: &str) -> CertificateSpec<'_> {
    CertificateSpec { name, uses: &USES, years: (2020, 2096), serial: 1 }
}

impl Authority {
    fn new(name: &str) -> Authority {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let pem = params.self_signed(&key).expect("a certificate").pem();
        Authority { issuer: Issuer::new(params, key), pem }
    }

    /// Writes `NAME.crt` and `NAME.key`.
    fn issue(&self, directory: &Path, wish: &CertificateSpec<'_>) {
        let key = KeyPair::generate().expect("a key");
        let names = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
        let mut params = CertificateParams::new(names).expect("names");
        params.not_before = date_time_ymd(wish.years.0, 1, 1);
        params.not_after = date_time_ymd(wish.years.1, 1, 1);
        params.serial_number = Some(SerialNumber::from(wish.serial));
        params.distinguished_name.push(DnType::CommonName, wish.name);
        params.extended_key_usages = wish.uses.to_vec();
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        let write = |end: &str, text: String| {
            let part = directory.join(format!("{}.part", wish.name));
            fs::write(&part, text).expect("a file");
            fs::rename(part, directory.join(format!("{}.{end}", wish.name))).expect("a file");
        };
        write("key", key.serialize_pem());
        write("crt", certificate.pem());
    }

    /// Writes the revocation list, which contains [`REVOKED`].
    fn revoke(&self, path: &Path) {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(REVOKED),
            revocation_time: date_time_ymd(2021, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2021, 1, 1),
            next_update: date_time_ymd(2096, 1, 1),
            crl_number: SerialNumber::from(1_u64),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).expect("a list");
        fs::write(path, list.der()).expect("a file");
    }
}

/// Member with TLS on its client port.
struct Secured {
    member: Member,
    directory: Directory,
    ca: Authority,
    port: u16,
    http_port: u16,
}

/// Returns additional flags, given the directory and a free port.
type More = fn(&Path, u16) -> Vec<String>;

fn nothing_more(_directory: &Path, _port: u16) -> Vec<String> {
    Vec::new()
}

impl Secured {
    fn start(kind: Kind, name: &str, more: More) -> Secured {
        let directory = Directory::new(&format!("holes-{name}"));
        let ca = Authority::new("ca");
        fs::write(directory.path().join("ca.crt"), &ca.pem).expect("a file");
        ca.issue(directory.path(), &certificate_spec("server"));
        ca.issue(directory.path(), &certificate_spec("client"));
        ca.issue(
            directory.path(),
            &CertificateSpec { serial: REVOKED, ..certificate_spec("revoked") },
        );
        ca.revoke(&directory.path().join("crl"));
        let (port, http_port) = free_ports();
        let start = Start::new(kind, &directory.path().join("m.etcd"));
        let plain = start.ports.0;
        let path = |name: &str| directory.path().join(name).display().to_string();
        let mut flags = vec![
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            format!("--listen-metrics-urls=http://127.0.0.1:{plain}"),
            format!("--cert-file={}", path("server.crt")),
            format!("--key-file={}", path("server.key")),
            format!("--trusted-ca-file={}", path("ca.crt")),
            "--client-cert-auth=true".to_owned(),
        ];
        flags.extend(more(directory.path(), http_port));
        let start = flags.iter().fold(start, |start, flag| start.flag(flag));
        let member = start.run().expect("the binary is there");
        Secured { member, directory, ca, port, http_port }
    }

    fn tls_client(&self, name: Option<&str>) -> TlsClient {
        TlsClient::new(self.directory.path(), name, &[&TLS12, &TLS13])
    }
}

/// TLS client with an optional certificate.
struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    fn new(
        directory: &Path,
        name: Option<&str>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> TlsClient {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(directory.join("ca.crt")).expect("a certificate");
        roots.add(ca).expect("an authority");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_protocol_versions(versions).expect("versions");
        let builder = builder.with_root_certificates(roots);
        let mut config = match name {
            None => builder.with_no_client_auth(),
            Some(name) => {
                let cert = directory.join(format!("{name}.crt"));
                let cert = CertificateDer::from_pem_file(cert).expect("a certificate");
                let key = directory.join(format!("{name}.key"));
                let key = PrivateKeyDer::from_pem_file(key).expect("a key");
                builder.with_client_auth_cert(vec![cert], key).expect("they fit")
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        TlsClient(Arc::new(config))
    }

    fn open(&self, port: u16) -> StreamOwned<ClientConnection, TcpStream> {
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let session = ClientConnection::new(Arc::clone(&self.0), name).expect("a session");
        StreamOwned::new(session, raw::open(&format!("127.0.0.1:{port}")))
    }

    /// Returns whether the member accepts the client: it sends HTTP/2 frames, or replies to a
    /// request.
    fn is_accepted(&self, port: u16) -> bool {
        let mut stream = self.open(port);
        // The member may refuse the client before the preface is sent.
        let _ = stream.write_all(&raw::preface());
        let mut said = [0; 9];
        if stream.read_exact(&mut said).is_ok() {
            return true;
        }
        let mut stream = self.open(port);
        let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
        stream.read_exact(&mut said).is_ok()
    }

    /// Returns the certificate of the server.
    fn server_certificate(&self, port: u16) -> Option<CertificateDer<'static>> {
        let mut stream = self.open(port);
        let _ = stream.write_all(&raw::preface());
        let _ = stream.read(&mut [0; 9]);
        Some(stream.conn.peer_certificates()?.first()?.clone().into_owned())
    }
}

fn crl(directory: &Path, _port: u16) -> Vec<String> {
    vec![format!("--client-crl-file={}", directory.join("crl").display())]
}

fn split_with_crl(directory: &Path, port: u16) -> Vec<String> {
    let mut flags = crl(directory, port);
    flags.push(format!("--listen-client-http-urls=https://127.0.0.1:{port}"));
    flags
}

pub(crate) fn revoked(kind: Kind) -> Holes {
    let mut holes = Vec::new();
    for (what, more) in [("one listener", crl as More), ("listeners apart", split_with_crl)] {
        let world = Secured::start(kind, "revoked-cert", more);
        let ports = match what {
            "one listener" => vec![("client", world.port)],
            _ => vec![("gRPC", world.port), ("HTTP", world.http_port)],
        };
        let good = world.tls_client(Some("client"));
        let bad = world.tls_client(Some("revoked"));
        for (name, port) in ports {
            assert!(good.is_accepted(port), "{what}: {name}: a sound certificate is let in");
            record_hole(&mut holes, bad.is_accepted(port), || {
                format!("{what}: a revoked certificate on the {name} listener")
            });
            // Connect again, because a resumed TLS session must not bypass the check.
            record_hole(&mut holes, bad.is_accepted(port), || {
                format!("{what}: a revoked certificate again on the {name} listener")
            });
        }
    }
    holes
}

pub(crate) fn wrong(kind: Kind) -> Holes {
    let world = Secured::start(kind, "wrong-cert", nothing_more);
    let directory = world.directory.path();
    let server_only = [ExtendedKeyUsagePurpose::ServerAuth];
    world.ca.issue(
        directory,
        &CertificateSpec { uses: &server_only, ..certificate_spec("for-servers") },
    );
    world
        .ca
        .issue(directory, &CertificateSpec { years: (2020, 2021), ..certificate_spec("expired") });
    world
        .ca
        .issue(directory, &CertificateSpec { years: (2095, 2096), ..certificate_spec("not-yet") });
    Authority::new("ca").issue(directory, &certificate_spec("stranger"));
    let mut holes = Vec::new();
    assert!(world.tls_client(Some("client")).is_accepted(world.port));
    for name in [None, Some("for-servers"), Some("expired"), Some("not-yet"), Some("stranger")] {
        let is_let_in = world.tls_client(name).is_accepted(world.port);
        record_hole(&mut holes, is_let_in, || format!("let in with {name:?}"));
    }
    holes
}

fn only_tls13(_directory: &Path, _port: u16) -> Vec<String> {
    vec!["--tls-min-version=TLS1.3".to_owned()]
}

fn only_tls12(_directory: &Path, _port: u16) -> Vec<String> {
    vec!["--tls-min-version=TLS1.2".to_owned(), "--tls-max-version=TLS1.2".to_owned()]
}

pub(crate) fn versions(kind: Kind) -> Holes {
    let mut holes = Vec::new();
    for (more, good, bad) in [(only_tls13 as More, &TLS13, &TLS12), (only_tls12, &TLS12, &TLS13)] {
        let world = Secured::start(kind, "tls-versions", more);
        let visitor = |version| TlsClient::new(world.directory.path(), Some("client"), &[version]);
        assert!(visitor(good).is_accepted(world.port), "{good:?}");
        record_hole(&mut holes, visitor(bad).is_accepted(world.port), || {
            format!("{bad:?} is spoken")
        });
    }
    holes
}

pub(crate) fn replaced(kind: Kind) -> Holes {
    let world = Secured::start(kind, "replaced-cert", nothing_more);
    // Use a new client each time, because a resumed session may not include the certificate.
    let shown = || world.tls_client(Some("client")).server_certificate(world.port);
    let before = shown().expect("a certificate");
    world.ca.issue(world.directory.path(), &certificate_spec("server"));
    let patience = Instant::now() + TIMEOUT;
    while Instant::now() < patience {
        if shown().is_some_and(|shown| shown != before) {
            return Vec::new();
        }
    }
    vec![format!("{TIMEOUT:?} after it was replaced the old certificate is shown")]
}

fn secured_peers(directory: &Path, port: u16) -> Vec<String> {
    let ca = Authority::new("peers");
    fs::write(directory.join("peers.crt"), &ca.pem).expect("a file");
    ca.issue(directory, &certificate_spec("peer"));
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
pub(crate) fn peers(kind: Kind) -> Holes {
    let world = Secured::start(kind, "peer-port", secured_peers);
    let directory = world.directory.path();
    // The client must trust the certificate of the peer port.
    fs::copy(directory.join("peers.crt"), directory.join("ca.crt")).expect("a file");
    let mut holes = Vec::new();
    assert!(world.tls_client(Some("peer")).is_accepted(world.http_port), "a peer is let in");
    for name in [None, Some("client")] {
        let is_let_in = world.tls_client(name).is_accepted(world.http_port);
        record_hole(&mut holes, is_let_in, || format!("on the peer port with {name:?}"));
    }
    holes
}

pub(crate) fn plain(kind: Kind) -> Holes {
    let world = Secured::start(kind, "plain", nothing_more);
    let mut holes = Vec::new();
    let endpoint = format!("127.0.0.1:{}", world.port);
    for path in ["/version", "/health", "/metrics", "/v3/kv/range"] {
        let head = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1");
        let answer = raw::http(&endpoint, &head, "");
        record_hole(&mut holes, answer.contains(" 200 "), || format!("{path} in plain text"));
    }
    let mut socket = raw::open(&endpoint);
    // The member may refuse the client before the preface is sent.
    let _ = socket.write_all(&raw::preface());
    let said = raw::drain(&mut socket, Duration::from_millis(500));
    // An HTTP/2 server starts with a SETTINGS frame.
    record_hole(&mut holes, said.get(3) == Some(&4), || "HTTP/2 in plain text".to_owned());
    let plain_port = world.member.start().ports.0;
    let encrypted = world.tls_client(Some("client")).is_accepted(plain_port);
    record_hole(&mut holes, encrypted, || "TLS on a plain port".to_owned());
    assert!(world.tls_client(Some("client")).is_accepted(world.port), "it still serves");
    holes
}

/// Member with TLS on its client port, and this port, for [`super::exhaustion`].
pub(crate) struct Guarded {
    /// Keeps the member running.
    _world: Secured,
    pub(crate) endpoint: String,
}

/// Starts a member with TLS on its client port.
pub(crate) fn guarded(kind: Kind, name: &str) -> Guarded {
    let world = Secured::start(kind, name, nothing_more);
    let endpoint = format!("127.0.0.1:{}", world.port);
    Guarded { _world: world, endpoint }
}
