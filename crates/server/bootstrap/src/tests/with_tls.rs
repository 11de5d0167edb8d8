//! Peers with TLS and certificates on both sides.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::PrivateKeyDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::bootstrap;
use crate::fakes::FakeResolver;

type Issuer = CertifiedIssuer<'static, KeyPair>;

/// Directory of certificates, removed at the end of the test.
struct Certificates {
    directory: PathBuf,
    issuer: Issuer,
}

impl Certificates {
    fn new(name: &str) -> Certificates {
        let directory = mainstay_testing::temp_path(name);
        std::fs::create_dir_all(&directory).expect("a directory");
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let issuer = CertifiedIssuer::self_signed(params, key).expect("signed");
        std::fs::write(directory.join("ca.pem"), issuer.pem()).expect("written");
        Certificates { directory, issuer }
    }

    /// Makes a certificate and key for 127.0.0.1, on disk and for a server.
    fn leaf(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("an address");
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("signed");
        std::fs::write(self.at(&format!("{name}.pem")), cert.pem()).expect("written");
        std::fs::write(self.at(&format!("{name}-key.pem")), key.serialize_pem()).expect("written");
        (cert, key)
    }

    fn at(&self, file: &str) -> PathBuf {
        self.directory.join(file)
    }
}

impl Drop for Certificates {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Starts a member that lists itself and ours to clients with a certificate.
fn member(certificates: &Certificates) -> SocketAddr {
    let (cert, key) = certificates.leaf("server");
    let mut roots = RootCertStore::empty();
    roots.add(certificates.issuer.der().clone()).expect("an authority");
    let asked = WebPkiClientVerifier::builder(Arc::new(roots)).build().expect("roots");
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
    let config = ServerConfig::builder().with_client_cert_verifier(asked);
    let config = config.with_single_cert(vec![cert.der().clone()], key).expect("they fit");
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    listener.set_nonblocking(true).expect("set");
    let members = format!(
        "[{{\"id\":1,\"peerURLs\":[\"https://{address}\"],\"name\":\"m1\"}},\
         {{\"id\":2,\"peerURLs\":[\"https://localhost:2380\"]}}]"
    );
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
            while let Ok((socket, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(socket).await else { continue };
                let mut asked = [0; 1024];
                let len = stream.read(&mut asked).await.unwrap_or(0);
                let body = match &asked[..len] {
                    ask if ask.starts_with(b"GET /members ") => members.as_str(),
                    ask if ask.starts_with(b"GET /version ") => "{\"etcdcluster\":\"3.5.0\"}",
                    _ => "false",
                };
                let head = format!(
                    "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 9\r\nContent-Length: {}\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(format!("{head}{body}").as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
    });
    address
}

fn shown(flag: &str, path: &Path) -> String {
    format!("--{flag}={}", path.display())
}

#[test]
fn members_know_each_other_by_their_certificates() {
    let certificates = Certificates::new("mutual");
    let address = member(&certificates);
    certificates.leaf("own");
    certificates.leaf("calling");
    let base = [
        "--name=me".to_owned(),
        "--initial-cluster-state=existing".to_owned(),
        "--initial-advertise-peer-urls=https://localhost:2380".to_owned(),
        format!("--initial-cluster=m1=https://{address},me=https://localhost:2380"),
    ];
    let ask = |more: &[String]| {
        let flags: Vec<&str> = base.iter().chain(more).map(String::as_str).collect();
        bootstrap(&flags, FakeResolver::default())
    };
    let ca = shown("peer-trusted-ca-file", &certificates.at("ca.pem"));
    let own = [
        shown("peer-cert-file", &certificates.at("own.pem")),
        shown("peer-key-file", &certificates.at("own-key.pem")),
    ];
    let calling = [
        shown("peer-client-cert-file", &certificates.at("calling.pem")),
        shown("peer-client-key-file", &certificates.at("calling-key.pem")),
    ];
    assert!(ask(&[std::slice::from_ref(&ca), &own[..]].concat()).is_ok(), "its own certificate");
    assert!(ask(&[std::slice::from_ref(&ca), &calling[..]].concat()).is_ok(), "one for calls");
    let other_name = "--peer-cert-allowed-cn=other".to_owned();
    assert!(ask(&[&[ca.clone(), other_name], &own[..]].concat()).is_err(), "name is not allowed");
    // The test fails without a client certificate, and with a CA that the client does not
    // trust.
    assert!(ask(&[ca]).is_err());
    assert!(ask(&own).is_err());
    let stranger = Certificates::new("stranger");
    let other = shown("peer-trusted-ca-file", &stranger.at("ca.pem"));
    assert!(ask(&[&[other], &own[..]].concat()).is_err());
}

#[test]
fn a_certificate_file_that_is_none_is_named() {
    let config = crate::fakes::config(&["--peer-trusted-ca-file=/nowhere/ca.pem"]);
    let founder = crate::bootstrapper::Bootstrapper::new(
        &config,
        FakeResolver::default(),
        crate::fakes::short_timeouts(),
    );
    let error = founder.map(|_| ()).expect_err("no file").to_string();
    assert!(error.starts_with("/nowhere/ca.pem: "), "{error}");
}

/// Joins a cluster found in DNS, and returns the server name of the first TLS handshake.
fn server_name_of_discovered_peer(extra_flags: &[&str]) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let peer = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().expect("a connection");
        let mut acceptor = rustls::server::Acceptor::default();
        while acceptor.read_tls(&mut socket).expect("readable") > 0 {
            if let Ok(Some(accepted)) = acceptor.accept() {
                return accepted.client_hello().server_name().map(str::to_owned);
            }
        }
        None
    });

    let dns = FakeResolver::default()
        .host("localhost", "127.0.0.1")
        .service("etcd-server-ssl", &[("localhost.", port), ("localhost.", 1)]);
    let flags = [
        "--name=me",
        "--discovery-srv=example.com",
        "--initial-cluster-state=existing",
        "--initial-advertise-peer-urls=https://localhost:1",
        // Also the dial timeout.
        "--election-timeout=50000",
    ];
    bootstrap(&[&flags, extra_flags].concat(), dns).expect_err("the peer closes the connection");

    // Unblocks the thread if the bootstrap never connected.
    drop(std::net::TcpStream::connect(("127.0.0.1", port)));
    peer.join().expect("no panic").expect("a handshake with a server name")
}

#[test]
fn discovery_srv_requires_the_domain_unless_a_ca_is_configured() {
    assert_eq!(server_name_of_discovered_peer(&[]), "example.com");

    let certificates = Certificates::new("discovery");
    let ca = shown("peer-trusted-ca-file", &certificates.at("ca.pem"));
    assert_eq!(server_name_of_discovered_peer(&[&ca]), "localhost");
}
