//! Tests for rejected client certificates, cipher suites, expiry metrics and TLS timeouts.

use std::time::Duration;

use mainstay_tls::TlsFileKind;
use rcgen::{
    CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd,
};
use rustls::{CipherSuite, ProtocolVersion};
use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::tests::client::wait_until;
use crate::tests::hostile::{assert_evicted, config_with_max_connections};
use crate::tests::member::{TestMember, host_port};

/// Sets the parameters of a client certificate.
type CustomizeCert = fn(&mut CertificateParams);

/// Each certificate has at most one defect, so that the cause of a rejection is unambiguous.
#[test]
fn client_certificate_requires_valid_usage_dates_and_issuer() {
    let dir = create_temp_dir("tls-faults");
    let authority = TestCa::new();
    let mut tls_settings = write_cert_files(&dir, &authority.issue_cert());
    tls_settings.trusted_ca_file = Some(replace_file(&dir, "ca.pem", authority.pem()));
    let server = start_tls_server(tls_settings);
    let address = server.address();

    let cases: [(&str, bool, CustomizeCert); 9] = [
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
        for (name, is_valid, customize) in cases {
            let leaf = authority.issue_cert_with(customize);
            let config = client_config(authority.roots(), Some(&leaf), &["http/1.1"]);
            assert_eq!(is_request_refused(&address, config).await, !is_valid, "{name}");
        }
        // A certificate from a different CA with the same name is rejected.
        let untrusted_cert = TestCa::new().issue_cert();
        let config = client_config(authority.roots(), Some(&untrusted_cert), &["http/1.1"]);
        assert!(is_request_refused(&address, config).await);

        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(Vec::new()).expect("parameters");
        let cert = params.self_signed(&key).expect("a certificate").pem();
        let self_signed_cert = LeafCert { cert, key: key.serialize_pem() };
        let config = client_config(authority.roots(), Some(&self_signed_cert), &["http/1.1"]);
        assert!(is_request_refused(&address, config).await);

        let anonymous_config = client_config(authority.roots(), None, &["http/1.1"]);
        assert!(is_request_refused(&address, anonymous_config).await);
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

/// Returns whether the server closes the connection without a response, either during or
/// after the handshake.
async fn is_request_refused(address: &str, config: ClientConfig) -> bool {
    let Ok(mut stream) = connect_tls(address, config).await else { return true };
    let _ = stream.write_all(GET_HEALTH.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    response.is_empty()
}

/// Once a CA is removed, new connections with its certificates are rejected, but existing
/// connections stay open.
#[test]
fn trusted_ca_file_is_reloaded_on_change() {
    let dir = create_temp_dir("tls-new-ca");
    let old_ca = TestCa::new();
    let new_ca = TestCa::new();
    let mut tls_settings = write_cert_files(&dir, &old_ca.issue_cert());
    tls_settings.trusted_ca_file = Some(replace_file(&dir, "ca.pem", old_ca.pem()));
    let server = start_tls_server(tls_settings);
    let address = server.address();

    let old_cert = old_ca.issue_cert();
    let new_cert = new_ca.issue_cert();
    let make_client_config = |leaf: &LeafCert| client_config(old_ca.roots(), Some(leaf), &["h2"]);

    run(async {
        let stream =
            connect_tls(&address, make_client_config(&old_cert)).await.expect("a handshake");
        let existing_client = GrpcClient::handshake(stream, "https").await;
        let _: pb::StatusResponse = existing_client.call(STATUS, &pb::StatusRequest {}).await.ok();
        assert!(is_refused(&address, make_client_config(&new_cert)).await);

        replace_file(&dir, "ca.pem", format!("{}{}", old_ca.pem(), new_ca.pem()));
        for leaf in [&old_cert, &new_cert] {
            let config = client_config(old_ca.roots(), Some(leaf), &["http/1.1"]);
            assert!(!is_request_refused(&address, config).await);
        }
        // If the new file is invalid, the previous CAs stay trusted.
        replace_file(&dir, "ca.pem", "-----BEGIN CERTIFICATE-----\n");
        let new_cert_config = client_config(old_ca.roots(), Some(&new_cert), &["http/1.1"]);
        assert!(!is_request_refused(&address, new_cert_config).await);

        replace_file(&dir, "ca.pem", new_ca.pem());
        assert!(is_refused(&address, make_client_config(&old_cert)).await);
        let _: pb::StatusResponse = existing_client.call(STATUS, &pb::StatusRequest {}).await.ok();
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

/// With kubeadm, one CA signs the certificates of both members and clients. A client-only
/// certificate is therefore accepted from a peer only if it names the peer's address.
/// Members with `--peer-client-cert-file` have such certificates.
#[test]
fn peer_listener_accepts_client_only_certificate_with_matching_san() {
    let dir = create_temp_dir("tls-members");
    let authority = TestCa::new();
    let ca_file = replace_file(&dir, "ca.pem", authority.pem());
    let start_server = |servers_only: bool, check_client_san: bool| {
        let tls_settings = write_cert_files(&dir, &authority.issue_cert());
        TestMember::start_with(ServerConfig {
            peer_urls: vec!["https://127.0.0.1:0".into()],
            peer_tls: Some(TlsSettings {
                flag_prefix: "peer-",
                trusted_ca_file: Some(ca_file.clone()),
                check_client_san,
                restrict_client_only_certs: servers_only,
                ..tls_settings
            }),
            shards: 1,
            ..ServerConfig::default()
        })
    };

    let issue_cert = |usages: &[ExtendedKeyUsagePurpose], names: &[&str]| {
        authority.issue_cert_with(|params| {
            params.extended_key_usages = usages.to_vec();
            let names = names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
            params.subject_alt_names =
                CertificateParams::new(names).expect("parameters").subject_alt_names;
        })
    };

    use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    let peer_certs = [
        issue_cert(&[ClientAuth, ServerAuth], &[]),
        issue_cert(&[], &[]),
        issue_cert(&[ClientAuth, Any], &[]),
        issue_cert(&[ClientAuth], &["127.0.0.1"]),
        issue_cert(&[ClientAuth], &["m1.invalid", "localhost"]),
    ];
    let client_only_cert = issue_cert(&[ClientAuth], &[]);
    let wrong_san_cert = issue_cert(&[ClientAuth], &["*.example"]);

    for (servers_only, check_client_san) in [(true, true), (true, false), (false, true)] {
        let server = start_server(servers_only, check_client_san);
        let address = host_port(&server.peer_urls[0]);
        run(async {
            let make_client_config =
                |leaf: &LeafCert| client_config(authority.roots(), Some(leaf), &["http/1.1"]);
            for peer_cert in &peer_certs {
                assert!(!is_request_refused(&address, make_client_config(peer_cert)).await);
            }
            assert_eq!(
                is_request_refused(&address, make_client_config(&client_only_cert)).await,
                servers_only
            );
            assert!(is_request_refused(&address, make_client_config(&wrong_san_cert)).await);
        });
    }

    std::fs::remove_dir_all(&dir).expect("removed");
}

/// An expired CA makes all its certificates invalid, even those that have not expired.
#[test]
fn expired_ca_rejects_all_client_certificates() {
    let dir = create_temp_dir("tls-expired-ca");
    let authority = TestCa::new();
    let leaf = authority.issue_cert();

    for (ca_pem, is_refused) in
        [(authority.expired_certificate().pem(), true), (authority.pem(), false)]
    {
        let mut tls_settings = write_cert_files(&dir, &leaf);
        tls_settings.trusted_ca_file = Some(replace_file(&dir, "ca.pem", ca_pem));
        let server = start_tls_server(tls_settings);
        run(async {
            let config = client_config(authority.roots(), Some(&leaf), &["http/1.1"]);
            assert_eq!(is_request_refused(&server.address(), config).await, is_refused);
        });
    }

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn cipher_suites_flag_restricts_only_tls12() {
    let dir = create_temp_dir("tls-ciphers");
    let authority = TestCa::new();
    let settings_with_suites = |names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        TlsSettings {
            cipher_suites: Some(names),
            ..write_cert_files(&dir, &authority.issue_cert())
        }
    };
    let make_client_config = |version, suites: &[CipherSuite]| {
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
    const TLS13_AES: CipherSuite = CipherSuite::TLS13_AES_128_GCM_SHA256;

    let server =
        start_tls_server(settings_with_suites(&["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]));
    let no_suites_server = start_tls_server(settings_with_suites(&[]));

    run(async {
        let address = server.address();
        let stream = connect_tls(&address, make_client_config(&TLS12, &[CHACHA, AES]))
            .await
            .expect("a common cipher suite");
        let negotiated_suite =
            stream.get_ref().1.negotiated_cipher_suite().map(|suite| suite.suite());
        assert_eq!(negotiated_suite, Some(AES));
        assert!(connect_tls(&address, make_client_config(&TLS12, &[CHACHA])).await.is_err());

        // The TLS 1.3 cipher suites are not configurable.
        for address in [address, no_suites_server.address()] {
            let stream = connect_tls(&address, make_client_config(&TLS13, &[TLS13_AES]))
                .await
                .expect("a TLS 1.3 handshake");
            let version = stream.get_ref().1.protocol_version();
            assert_eq!(version, Some(ProtocolVersion::TLSv1_3));
        }
        assert!(
            connect_tls(&no_suites_server.address(), make_client_config(&TLS12, &[AES]))
                .await
                .is_err()
        );
    });

    let error = expect_bind_error(settings_with_suites(&["TLS_RSA_WITH_AES_128_CBC_SHA"]));
    assert!(error.to_string().contains("--cipher-suites: TLS_RSA_WITH_AES_128_CBC_SHA"), "{error}");

    std::fs::remove_dir_all(&dir).expect("removed");
}

/// These metrics are specific to Mainstay.
#[test]
fn metrics_report_certificate_expiry_and_reload_failures() {
    let dir = create_temp_dir("tls-ends");
    let authority = TestCa::new();
    let issue_cert_until = |year: i32| {
        authority.issue_cert_with(|params| params.not_after = date_time_ymd(year, 1, 1))
    };
    let mut tls_settings = write_cert_files(&dir, &issue_cert_until(2031));
    tls_settings.trusted_ca_file = Some(replace_file(&dir, "ca.pem", authority.pem()));
    let expiry_tracker = Arc::clone(&tls_settings.expiry);
    let server = TestMember::start_with(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        metrics_urls: vec!["http://127.0.0.1:0".into()],
        client_tls: Some(tls_settings.clone()),
        expiry: Arc::clone(&expiry_tracker),
        shards: 1,
        ..ServerConfig::default()
    });

    let format_expiry_line = |path: &Path, material: &str, timestamp: &str| {
        let file = path.display();
        format!(
            "mainstay_tls_not_after_timestamp_seconds\
             {{side=\"client\",what=\"{material}\",file=\"{file}\"}} {timestamp}\n"
        )
    };

    run(async {
        let fetch_metrics =
            async || http_get(&host_port(&server.metrics_urls[0]), "/metrics").await.body;
        let metrics_text = fetch_metrics().await;
        let expiry_line = format_expiry_line(&tls_settings.cert_file, "certificate", "1924992000");
        assert!(metrics_text.contains(&expiry_line), "no {expiry_line} in {metrics_text}");
        assert!(metrics_text.contains("what=\"authority\""), "{metrics_text}");
        assert!(
            metrics_text.contains("mainstay_tls_reload_failures_total{side=\"client\"} 0\n"),
            "{metrics_text}"
        );

        let renewed_cert = issue_cert_until(2032);
        super::write_cert_files(&dir, &renewed_cert);

        // The file is reloaded even though no client connects.
        let renewed_expiry = 1_956_528_000;
        let is_certificate =
            |entry: &mainstay_tls::TlsFileExpiry| entry.kind == TlsFileKind::Certificate;
        wait_until(|| {
            expiry_tracker
                .entries()
                .iter()
                .any(|entry| is_certificate(entry) && entry.expires_at == renewed_expiry)
        })
        .await;

        // The server may have seen the new certificate before its key, which counts as a failure.
        let failures_before = expiry_tracker.reload_failures()[0].1;
        replace_file(&dir, "key.pem", "no key");
        wait_until(|| expiry_tracker.reload_failures() == [("client", failures_before + 1)]).await;
        let line = format!(
            "mainstay_tls_reload_failures_total{{side=\"client\"}} {}\n",
            failures_before + 1
        );
        let metrics_text = fetch_metrics().await;
        assert!(metrics_text.contains(&line), "{metrics_text}");
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn incomplete_tls_handshake_and_request_head_time_out() {
    let dir = create_temp_dir("tls-slow");
    let authority = TestCa::new();
    let start_server = |handshake_ms: u64, header_ms: u64| {
        TestMember::start_with(ServerConfig {
            client_urls: vec!["https://127.0.0.1:0".into()],
            client_tls: Some(write_cert_files(&dir, &authority.issue_cert())),
            handshake_timeout: Duration::from_millis(handshake_ms),
            header_timeout: Duration::from_millis(header_ms),
            shards: 1,
            ..ServerConfig::default()
        })
    };

    const LONG_TIMEOUT_MS: u64 = 1_000_000;
    let handshake_timeout_server = start_server(100, LONG_TIMEOUT_MS);
    let header_timeout_server = start_server(LONG_TIMEOUT_MS, 100);

    run(async {
        // One client sends nothing, and one sends an incomplete handshake record.
        for partial_input in [&b""[..], &[22, 3, 1, 2, 0, 1, 0]] {
            let mut socket = TcpStream::connect(handshake_timeout_server.address())
                .await
                .expect("the server listens");
            socket.write_all(partial_input).await.expect("sent");
            assert_eq!(socket.read(&mut [0; 64]).await.unwrap_or(0), 0, "the connection is closed");
        }

        for partial_input in ["", "GET /health HTTP/1.1\r\nx: "] {
            let config = client_config(authority.roots(), None, &["http/1.1"]);
            let mut stream =
                connect_tls(&header_timeout_server.address(), config).await.expect("a handshake");
            stream.write_all(partial_input.as_bytes()).await.expect("sent");
            assert_eq!(stream.read(&mut [0; 64]).await.unwrap_or(0), 0, "the connection is closed");
        }
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

/// If client certificates are not required, a completed handshake does not make the connection
/// trusted.
#[test]
fn anonymous_tls_connections_are_evicted_at_connection_limit() {
    let dir = create_temp_dir("tls-crowd");
    let authority = TestCa::new();
    let server = TestMember::start_with(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        client_tls: Some(write_cert_files(&dir, &authority.issue_cert())),
        ..config_with_max_connections(4)
    });

    run(async {
        let mut connections = Vec::new();
        for _ in 0..5 {
            let config = client_config(authority.roots(), None, &["http/1.1"]);
            let mut stream = connect_tls(&server.address(), config).await.expect("a handshake");
            stream.write_all(b"GET /").await.expect("sent");
            connections.push(stream);
        }
        assert_evicted(&mut connections[0]).await;
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}
