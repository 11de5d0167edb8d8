//! Tests for refused certificates, each with one fault, and for cipher suites.

use std::time::Duration;

use mainstay_tls::TlsMaterial;
use rcgen::{DistinguishedName, ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::{CipherSuite, ProtocolVersion};

use super::*;

/// Sets the parameters of a client certificate.
type Change = fn(&mut CertificateParams);

/// Each case has one fault or none.
#[test]
fn a_client_is_let_in_by_a_certificate_without_fault() {
    let dir = scratch("tls-faults");
    let authority = Authority::new();
    let mut files = files(&dir, &authority.leaf());
    files.trusted_ca_file = Some(write(&dir, "ca.pem", &authority.pem));
    let server = serve(files);
    let address = server.address();
    let cases: [(&str, bool, Change); 9] = [
        ("plain", true, |_| {}),
        ("without a common name", true, |params| {
            params.distinguished_name = DistinguishedName::new();
        }),
        ("without names of hosts", true, |params| params.subject_alt_names.clear()),
        ("for clients", true, |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        }),
        ("for both", true, |params| {
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        }),
        ("for servers alone", false, |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        }),
        ("for signing code", false, |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
        }),
        ("ended", false, |params| {
            params.not_before = date_time_ymd(2020, 1, 1);
            params.not_after = date_time_ymd(2021, 1, 1);
        }),
        ("not begun", false, |params| params.not_before = date_time_ymd(2090, 1, 1)),
    ];
    run(async {
        for (name, good, change) in cases {
            let leaf = authority.made(change);
            let config = client_config(authority.roots(), Some(&leaf), &["http/1.1"]);
            assert_eq!(is_refused_now(&address, config).await, !good, "{name}");
        }
        // Certificates of another CA with the same name, and a self-signed one.
        let stranger = Authority::new().leaf();
        let config = client_config(authority.roots(), Some(&stranger), &["http/1.1"]);
        assert!(is_refused_now(&address, config).await);
        let key = KeyPair::generate().expect("a key");
        let own = CertificateParams::new(Vec::new()).expect("parameters").self_signed(&key);
        let own = Leaf { cert: own.expect("a certificate").pem(), key: key.serialize_pem() };
        let config = client_config(authority.roots(), Some(&own), &["http/1.1"]);
        assert!(is_refused_now(&address, config).await);
        let nobody = client_config(authority.roots(), None, &["http/1.1"]);
        assert!(is_refused_now(&address, nobody).await);
    });
    std::fs::remove_dir_all(&dir).expect("removed");
}

/// Returns whether the server sends no response, because it ended the connection during or after
/// the handshake.
async fn is_refused_now(address: &str, config: ClientConfig) -> bool {
    use tokio::io::AsyncWriteExt as _;
    let Ok(mut stream) = connect(address, config).await else { return true };
    let _ = stream.write_all(GET_HEALTH.as_bytes()).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    answer.is_empty()
}

/// After a CA was removed, its certificates are refused for new connections. Open
/// connections stay.
#[test]
fn cas_are_read_again_when_they_change() {
    let dir = scratch("tls-new-ca");
    let before = Authority::new();
    let after = Authority::new();
    let mut files = files(&dir, &before.leaf());
    files.trusted_ca_file = Some(write(&dir, "ca.pem", &before.pem));
    let server = serve(files);
    let address = server.address();
    let old = before.leaf();
    let new = after.leaf();
    let config = |leaf: &Leaf| client_config(before.roots(), Some(leaf), &["h2"]);
    run(async {
        let stream = connect(&address, config(&old)).await.expect("a handshake");
        let open = Client::over(stream, "https").await;
        let _: pb::StatusResponse = open.call(STATUS, &pb::StatusRequest {}).await.ok();
        assert!(is_refused(&address, config(&new)).await);
        write(&dir, "ca.pem", &format!("{}{}", before.pem, after.pem));
        for leaf in [&old, &new] {
            let config = client_config(before.roots(), Some(leaf), &["http/1.1"]);
            assert!(!is_refused_now(&address, config).await);
        }
        // The file is first invalid, and then no longer contains the first CA.
        write(&dir, "ca.pem", "-----BEGIN CERTIFICATE-----\n");
        let both = client_config(before.roots(), Some(&new), &["http/1.1"]);
        assert!(!is_refused_now(&address, both).await);
        write(&dir, "ca.pem", &after.pem);
        assert!(is_refused(&address, config(&old)).await);
        let _: pb::StatusResponse = open.call(STATUS, &pb::StatusRequest {}).await.ok();
    });
    std::fs::remove_dir_all(&dir).expect("removed");
}

/// With kubeadm, one CA signs the certificates of members and of clients. So a certificate
/// that is valid for clients only counts as a member's only if it contains the client's address.
/// Members with `--peer-client-cert-file` have such certificates.
#[test]
fn a_certificate_for_clients_alone_is_a_members_where_it_names_its_place() {
    let dir = scratch("tls-members");
    let authority = Authority::new();
    let ca = write(&dir, "ca.pem", &authority.pem);
    let start = |servers_only: bool, check_client_place: bool| {
        let files = files(&dir, &authority.leaf());
        Running::start(ServerConfig {
            peer_urls: vec!["https://127.0.0.1:0".into()],
            peer_tls: Some(TlsSettings {
                flag_prefix: "peer-",
                trusted_ca_file: Some(ca.clone()),
                check_client_san: check_client_place,
                servers_only,
                ..files
            }),
            shards: 1,
            ..ServerConfig::default()
        })
    };
    let usage = |all: &[ExtendedKeyUsagePurpose], names: &[&str]| {
        authority.made(|params| {
            params.extended_key_usages = all.to_vec();
            let names = names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
            params.subject_alt_names =
                CertificateParams::new(names).expect("parameters").subject_alt_names;
        })
    };
    use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    let members = [
        usage(&[ClientAuth, ServerAuth], &[]),
        usage(&[], &[]),
        usage(&[ClientAuth, Any], &[]),
        usage(&[ClientAuth], &["127.0.0.1"]),
        usage(&[ClientAuth], &["m1.invalid", "localhost"]),
    ];
    let client = usage(&[ClientAuth], &[]);
    let elsewhere = usage(&[ClientAuth], &["*.example"]);
    for (servers_only, check_place) in [(true, true), (true, false), (false, true)] {
        let server = start(servers_only, check_place);
        let address = host(&server.peer[0]);
        run(async {
            let config = |leaf: &Leaf| client_config(authority.roots(), Some(leaf), &["http/1.1"]);
            for member in &members {
                assert!(!is_refused_now(&address, config(member)).await);
            }
            assert_eq!(is_refused_now(&address, config(&client)).await, servers_only);
            assert!(is_refused_now(&address, config(&elsewhere)).await);
        });
    }
    std::fs::remove_dir_all(&dir).expect("removed");
}

/// An expired CA makes all its certificates invalid, even those that have not expired.
#[test]
fn an_expired_ca_lets_nobody_in() {
    let dir = scratch("tls-expired-ca");
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let mut pems = Vec::new();
    for until in [2021, 2096] {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        pems.push(params.self_signed(&key).expect("a certificate").pem());
    }
    let pem = pems.swap_remove(1);
    let authority = Authority { issuer: rcgen::Issuer::new(params, key), pem };
    let leaf = authority.leaf();
    for (trusted, is_refused) in [(&pems[0], true), (&authority.pem, false)] {
        let mut files = files(&dir, &leaf);
        files.trusted_ca_file = Some(write(&dir, "ca.pem", trusted));
        let server = serve(files);
        run(async {
            let config = client_config(authority.roots(), Some(&leaf), &["http/1.1"]);
            assert_eq!(is_refused_now(&server.address(), config).await, is_refused);
        });
    }
    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn cipher_suites_are_those_that_were_named() {
    let dir = scratch("tls-ciphers");
    let authority = Authority::new();
    let named = |names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        TlsSettings { cipher_suites: Some(names), ..files(&dir, &authority.leaf()) }
    };
    let client = |version, suites: &[CipherSuite]| {
        let mut provider = aws_lc_rs::default_provider();
        provider.cipher_suites.retain(|suite| suites.contains(&suite.suite()));
        ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[version])
            .expect("a version")
            .with_root_certificates(authority.roots())
            .with_no_client_auth()
    };
    use rustls::version::{TLS12, TLS13};
    const AES: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
    const CHACHA: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256;
    const NEW: CipherSuite = CipherSuite::TLS13_AES_128_GCM_SHA256;
    let server = serve(named(&["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]));
    let none = serve(named(&[]));
    run(async {
        let address = server.address();
        let stream = connect(&address, client(&TLS12, &[CHACHA, AES])).await.expect("one fits");
        let spoken = stream.get_ref().1.negotiated_cipher_suite().map(|suite| suite.suite());
        assert_eq!(spoken, Some(AES));
        assert!(connect(&address, client(&TLS12, &[CHACHA])).await.is_err());
        // Cipher suites of TLS 1.3 cannot be chosen.
        for address in [address, none.address()] {
            let stream = connect(&address, client(&TLS13, &[NEW])).await.expect("it is spoken");
            let version = stream.get_ref().1.protocol_version();
            assert_eq!(version, Some(ProtocolVersion::TLSv1_3));
        }
        assert!(connect(&none.address(), client(&TLS12, &[AES])).await.is_err());
    });
    let error = refused(named(&["TLS_RSA_WITH_AES_128_CBC_SHA"]));
    assert!(error.to_string().contains("--cipher-suites: TLS_RSA_WITH_AES_128_CBC_SHA"), "{error}");
    std::fs::remove_dir_all(&dir).expect("removed");
}

/// etcd has no such metric.
#[test]
fn metrics_say_when_certificates_end() {
    let dir = scratch("tls-ends");
    let authority = Authority::new();
    let until = |year: i32| authority.made(|params| params.not_after = date_time_ymd(year, 1, 1));
    let mut files = files(&dir, &until(2031));
    files.trusted_ca_file = Some(write(&dir, "ca.pem", &authority.pem));
    let expiry = Arc::clone(&files.expiry);
    let server = Running::start(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        metrics_urls: vec!["http://127.0.0.1:0".into()],
        client_tls: Some(files.clone()),
        expiry: Arc::clone(&expiry),
        shards: 1,
        ..ServerConfig::default()
    });
    let line = |path: &Path, what: &str, at: &str| {
        let file = path.display();
        format!(
            "mainstay_tls_not_after_timestamp_seconds{{side=\"client\",what=\"{what}\",file=\"{file}\"}} {at}\n"
        )
    };
    run(async {
        let shown = async || get(&host(&server.metrics[0]), "/metrics").await.2;
        let text = shown().await;
        let first = line(&files.cert_file, "certificate", "1924992000");
        assert!(text.contains(&first), "no {first} in {text}");
        assert!(text.contains("what=\"authority\""), "{text}");
        assert!(text.contains("mainstay_tls_reload_failures_total{side=\"client\"} 0\n"), "{text}");
        let second = until(2032);
        super::files(&dir, &second);
        // The file is reloaded even though no client connects.
        let renewed = 1_956_528_000;
        let certificate =
            |ends: &mainstay_tls::ExpiryEntry| ends.material == TlsMaterial::Certificate;
        eventually(|| {
            expiry.all().iter().any(|ends| certificate(ends) && ends.expires_at == renewed)
        })
        .await;
        // The server may have seen the new certificate before its key, which counts as a failure.
        let before = expiry.failures()[0].1;
        write(&dir, "key.pem", "no key");
        eventually(|| expiry.failures() == [("client", before + 1)]).await;
        let line =
            format!("mainstay_tls_reload_failures_total{{side=\"client\"}} {}\n", before + 1);
        let text = shown().await;
        assert!(text.contains(&line), "{text}");
    });
    std::fs::remove_dir_all(&dir).expect("removed");
}

/// An incomplete handshake and an incomplete request head are ended by their time limits.
#[test]
fn half_a_handshake_and_half_a_header_have_a_deadline() {
    let dir = scratch("tls-slow");
    let authority = Authority::new();
    let start = |handshake: u64, header: u64| {
        Running::start(ServerConfig {
            client_urls: vec!["https://127.0.0.1:0".into()],
            client_tls: Some(files(&dir, &authority.leaf())),
            handshake_timeout: Duration::from_millis(handshake),
            header_timeout: Duration::from_millis(header),
            shards: 1,
            ..ServerConfig::default()
        })
    };
    const LONG: u64 = 1_000_000;
    let hasty = start(100, LONG);
    let idle = start(LONG, 100);
    run(async {
        use tokio::io::AsyncWriteExt as _;
        // One client sends nothing, and one sends an incomplete handshake record.
        for begun in [&b""[..], &[22, 3, 1, 2, 0, 1, 0]] {
            let mut socket = TcpStream::connect(hasty.address()).await.expect("it listens");
            socket.write_all(begun).await.expect("sent");
            assert_eq!(socket.read(&mut [0; 64]).await.unwrap_or(0), 0, "it is closed");
        }
        for begun in ["", "GET /health HTTP/1.1\r\nx: "] {
            let config = client_config(authority.roots(), None, &["http/1.1"]);
            let mut stream = connect(&idle.address(), config).await.expect("a handshake");
            stream.write_all(begun.as_bytes()).await.expect("sent");
            assert_eq!(stream.read(&mut [0; 64]).await.unwrap_or(0), 0, "it is closed");
        }
    });
    std::fs::remove_dir_all(&dir).expect("removed");
}

/// If client certificates are not required, a completed handshake does not make the connection
/// trusted.
#[test]
fn connections_after_a_mere_handshake_are_closed_for_others() {
    let dir = scratch("tls-crowd");
    let authority = Authority::new();
    let server = Running::start(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        client_tls: Some(files(&dir, &authority.leaf())),
        max_connections: Some(4),
        shards: 1,
        ..ServerConfig::default()
    });
    run(async {
        use tokio::io::AsyncWriteExt as _;
        let mut crowd = Vec::new();
        for _ in 0..5 {
            let config = client_config(authority.roots(), None, &["http/1.1"]);
            let mut stream = connect(&server.address(), config).await.expect("a handshake");
            stream.write_all(b"GET /").await.expect("sent");
            crowd.push(stream);
        }
    });
    std::fs::remove_dir_all(&dir).expect("removed");
}
