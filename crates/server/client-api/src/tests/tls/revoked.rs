//! Tests for revoked certificates, on every listener and for every kind of connection.

use std::assert_matches;
use std::sync::Arc;

use mainstay_audit::{AuditLog, AuditLogSettings, AuditPolicy};
use mainstay_tls::{TlsExpiryTracker, TlsFileKind};
use mainstay_types::base64;
use rcgen::SerialNumber;
use rustls::HandshakeKind;

use super::*;
use crate::tests::client::wait_until;
use crate::tests::member::{Setup, TestMember, host_port};

fn encode_crls_as_pem(ders: &[Vec<u8>]) -> Vec<u8> {
    let encode_block = |der: &Vec<u8>| {
        let text = base64::encode(der);
        format!("-----BEGIN X509 CRL-----\n{text}\n-----END X509 CRL-----\n")
    };
    ders.iter().map(encode_block).collect::<String>().into_bytes()
}

/// Serial numbers with and without the highest bit. With the bit set, DER adds a leading zero.
const SERIALS: [&[u8]; 2] = [&[0x91, 2, 3, 4], &[0x11, 2, 3, 4]];

/// Server TLS files that include a CRL, and two client certificates that it can revoke.
struct CrlFixture {
    dir: PathBuf,
    authority: TestCa,
    clients: [LeafCert; 2],
    tls_settings: TlsSettings,
}

impl CrlFixture {
    fn new(name: &str) -> CrlFixture {
        let dir = create_temp_dir(name);
        let authority = TestCa::new();
        let clients = SERIALS.map(|serial| {
            authority.issue_cert_with(|params| {
                params.serial_number = Some(SerialNumber::from_slice(serial))
            })
        });

        let mut tls_settings = write_cert_files(&dir, &authority.issue_cert());
        tls_settings.trusted_ca_file = Some(replace_file(&dir, "ca.pem", authority.pem()));
        tls_settings.crl_file = Some(dir.join("revoked.crl"));

        let fixture = CrlFixture { dir, authority, clients, tls_settings };
        fixture.revoke(&[]);
        fixture
    }

    /// Atomically replaces the CRL file with `bytes`.
    fn write_crl(&self, bytes: &[u8]) {
        replace_file(&self.dir, "revoked.crl", bytes);
    }

    /// Writes a CRL that revokes exactly the clients with these indexes.
    fn revoke(&self, clients: &[usize]) {
        let serials: Vec<&[u8]> = clients.iter().map(|n| SERIALS[*n]).collect();
        self.write_crl(&self.authority.issue_crl(&serials));
    }

    fn config(&self, client: usize) -> ClientConfig {
        client_config(self.authority.roots(), Some(&self.clients[client]), &["http/1.1"])
    }

    /// Connects as each of the two clients, and returns whether it was rejected.
    async fn probe_rejections(&self, address: &str) -> [bool; 2] {
        [
            is_closed_after_handshake(address, self.config(0)).await,
            is_closed_after_handshake(address, self.config(1)).await,
        ]
    }
}

impl Drop for CrlFixture {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

#[test]
fn crl_rejects_revoked_certificates_and_is_reloaded() {
    let fixture = CrlFixture::new("revoked");
    fixture.revoke(&[0]);
    let server = start_tls_server(fixture.tls_settings.clone());
    let address = server.address();

    run(async {
        assert_eq!(fixture.probe_rejections(&address).await, [true, false]);
        fixture.revoke(&[1]);
        assert_eq!(fixture.probe_rejections(&address).await, [false, true]);
        fixture.revoke(&[]);
        assert_eq!(fixture.probe_rejections(&address).await, [false, false]);

        // One file may contain several lists.
        let crls = SERIALS.map(|serial| fixture.authority.issue_crl(&[serial]));
        fixture.write_crl(&encode_crls_as_pem(&crls));
        assert_eq!(fixture.probe_rejections(&address).await, [true, true]);
        fixture.write_crl(&encode_crls_as_pem(&crls[..1]));
        assert_eq!(fixture.probe_rejections(&address).await, [true, false]);
    });
}

#[test]
fn invalid_crl_keeps_last_valid_crl_in_effect() {
    let fixture = CrlFixture::new("crl-broken");
    fixture.revoke(&[0]);
    let server = start_tls_server(fixture.tls_settings.clone());
    let address = server.address();
    let reload_failures = || fixture.tls_settings.expiry.reload_failures();

    run(async {
        assert_eq!(fixture.probe_rejections(&address).await, [true, false]);

        let valid_crl = fixture.authority.issue_crl(&SERIALS);
        let invalid_crls: [&[u8]; 5] = [
            b"",
            b"-----BEGIN X509 CRL-----",
            b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            &valid_crl[..valid_crl.len() / 2],
            &[&valid_crl[..], b"more"].concat(),
        ];
        for (earlier_failures, bytes) in invalid_crls.into_iter().enumerate() {
            fixture.write_crl(bytes);
            assert_eq!(fixture.probe_rejections(&address).await, [true, false]);
            assert_eq!(
                reload_failures(),
                [("client", 1 + earlier_failures as u64)],
                "counted once each"
            );
        }

        std::fs::remove_file(fixture.dir.join("revoked.crl")).expect("removed");
        assert_eq!(fixture.probe_rejections(&address).await, [true, false]);

        fixture.revoke(&[1]);
        assert_eq!(fixture.probe_rejections(&address).await, [false, true]);
    });

    // At startup there is no earlier list to keep, so an invalid file is an error.
    fixture.write_crl(b"");
    let error = super::expect_bind_error(fixture.tls_settings.clone());
    assert!(error.to_string().contains("--client-crl-file "), "{error}");
}

#[test]
fn crl_applies_to_every_listener() {
    let fixture = CrlFixture::new("crl-everywhere");
    fixture.revoke(&[0]);
    let client_urls = || vec!["https://127.0.0.1:0".to_owned()];
    let unix_url = format!("unixs://{}", fixture.dir.join("socket").display());

    for has_http_listener in [false, true] {
        let server = TestMember::start_with(ServerConfig {
            client_urls: client_urls(),
            client_http_urls: if has_http_listener { client_urls() } else { Vec::new() },
            metrics_urls: vec!["https://127.0.0.1:0".into(), unix_url.clone()],
            peer_urls: client_urls(),
            client_tls: Some(fixture.tls_settings.clone()),
            peer_tls: Some(TlsSettings { flag_prefix: "peer-", ..fixture.tls_settings.clone() }),
            shards: 2,
            ..ServerConfig::default()
        });
        run(async {
            let mut listeners =
                vec![&server.client_urls[0], &server.metrics_urls[0], &server.peer_urls[0]];
            listeners.extend(server.http_urls.first());
            assert_eq!(listeners.len(), if has_http_listener { 4 } else { 3 });
            for listener in listeners {
                let address = host_port(listener);
                let revoked_stream =
                    connect_tls(&address, fixture.config(0)).await.expect("a handshake");
                assert!(gets_no_response(revoked_stream).await, "{listener}");
                let valid_stream =
                    connect_tls(&address, fixture.config(1)).await.expect("a handshake");
                assert!(!gets_no_response(valid_stream).await, "{listener}");
            }
            // gRPC must also work when HTTP has its own listeners.
            let grpc_config =
                client_config(fixture.authority.roots(), Some(&fixture.clients[1]), &["h2"]);
            let stream = connect_tls(&server.address(), grpc_config).await.expect("a handshake");
            let client = GrpcClient::handshake(stream, "https").await;
            let _: pb::StatusResponse = client.call(STATUS, &pb::StatusRequest {}).await.ok();

            let socket = tokio::net::UnixStream::connect(fixture.dir.join("socket")).await;
            let name = ServerName::try_from("localhost").expect("a name");
            let connector = tokio_rustls::TlsConnector::from(Arc::new(fixture.config(0)));
            let revoked_stream = connector.connect(name, socket.expect("the server listens")).await;
            assert!(gets_no_response(revoked_stream.expect("a handshake")).await);
        });
    }
}

/// Returns whether a request gets no response.
async fn gets_no_response<IO>(mut stream: IO) -> bool
where
    IO: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    use tokio::io::AsyncWriteExt as _;
    let _ = stream.write_all(GET_HEALTH.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    response.is_empty()
}

#[test]
fn certificate_revocation_closes_existing_connections() {
    let fixture = CrlFixture::new("crl-open");
    let server = start_tls_server(fixture.tls_settings.clone());
    let address = server.address();

    run(async {
        let connect_grpc = async |n: usize| {
            let client_cert = Some(&fixture.clients[n]);
            let config = client_config(fixture.authority.roots(), client_cert, &["h2"]);
            let stream = connect_tls(&address, config).await.expect("a handshake");
            GrpcClient::handshake(stream, "https").await
        };
        let revoked_client = connect_grpc(0).await;
        let valid_client = connect_grpc(1).await;

        // Open a pending call and an idle HTTP/1 connection.
        let (revoked_response, _body) = revoked_client.open(revoked_client.request(WATCH)).await;
        let mut idle_stream = connect_tls(&address, fixture.config(0)).await.expect("a handshake");
        let (valid_response, _valid_body) = valid_client.open(valid_client.request(WATCH)).await;
        let _: pb::StatusResponse = valid_client.call(STATUS, &pb::StatusRequest {}).await.ok();

        fixture.revoke(&[0]);

        // Both connections are closed, without a new handshake to trigger the reload.
        if let Ok(response) = revoked_response.await {
            let mut body = response.into_body();
            while let Some(Ok(_)) = body.data().await {}
        }
        assert_matches!(idle_stream.read(&mut [0; 8]).await, Ok(0) | Err(_));

        // The other client's connection and stream continue.
        let _: pb::StatusResponse = valid_client.call(STATUS, &pb::StatusRequest {}).await.ok();
        drop(valid_response);
    });
}

const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[test]
fn tls_sessions_are_never_resumed() {
    let fixture = CrlFixture::new("resumed");
    let server = start_tls_server(fixture.tls_settings.clone());
    let address = server.address();

    run(async {
        for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
            let provider = Arc::new(aws_lc_rs::default_provider());
            let leaf = &fixture.clients[0];
            let config = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(&[version])
                .expect("a version")
                .with_root_certificates(fixture.authority.roots())
                .with_client_auth_cert(leaf.chain_der(), leaf.key_der())
                .expect("a matching key");

            // The client would resume a session if the server offered one.
            for _ in 0..3 {
                let stream = connect_tls(&address, config.clone()).await.expect("a handshake");
                let kind = stream.get_ref().1.handshake_kind();
                assert_eq!(kind, Some(HandshakeKind::Full));
                assert!(!gets_no_response(stream).await);
            }

            fixture.revoke(&[0]);
            assert!(is_closed_after_handshake(&address, config).await);
            fixture.revoke(&[]);
        }
    });
}

#[test]
fn revoked_intermediate_ca_invalidates_its_leaf_certificates() {
    let fixture = CrlFixture::new("crl-intermediate");
    let root_ca = TestCa::new();
    let intermediate_cas = SERIALS.map(|serial| {
        root_ca.issue_intermediate(|params| {
            params.serial_number = Some(SerialNumber::from_slice(serial));
        })
    });
    let clients = [0, 1].map(|n: usize| {
        let leaf = intermediate_cas[n].issue_cert();
        LeafCert { cert: format!("{}{}", leaf.cert, intermediate_cas[n].pem()), ..leaf }
    });

    let mut tls_settings = fixture.tls_settings.clone();
    tls_settings.trusted_ca_file = Some(replace_file(&fixture.dir, "root.pem", root_ca.pem()));
    let server = start_tls_server(tls_settings);
    let make_client_config =
        |n: usize| client_config(fixture.authority.roots(), Some(&clients[n]), &["http/1.1"]);

    run(async {
        for revoked_index in [0, 1] {
            fixture.write_crl(&root_ca.issue_crl(&[SERIALS[revoked_index]]));
            for n in [0, 1] {
                let is_rejected =
                    is_closed_after_handshake(&server.address(), make_client_config(n)).await;
                assert_eq!(is_rejected, n == revoked_index, "client {n}, {revoked_index} revoked");
            }
        }
    });
}

/// A CRL stays in effect after its next update is due, as in etcd. Metrics report that date.
#[test]
fn overdue_crl_stays_in_effect() {
    let fixture = CrlFixture::new("crl-overdue");
    fixture.write_crl(&fixture.authority.issue_crl_until(&SERIALS[..1], 2021));
    let expiry_tracker = Arc::<TlsExpiryTracker>::default();
    let tls_settings =
        TlsSettings { expiry: Arc::clone(&expiry_tracker), ..fixture.tls_settings.clone() };
    let server = start_tls_server(tls_settings);

    run(async {
        assert_eq!(fixture.probe_rejections(&server.address()).await, [true, false]);
    });

    let entries = expiry_tracker.entries();
    let crl_entry = entries
        .iter()
        .find(|entry| entry.kind == TlsFileKind::Revocations)
        .expect("the CRL's expiry is tracked");
    assert_eq!(crl_entry.expires_at, 1_609_459_200, "2021-01-01");
    assert_eq!(crl_entry.side, "client");

    let material_kinds: Vec<TlsFileKind> = entries.iter().map(|entry| entry.kind).collect();
    assert_eq!(
        material_kinds,
        [TlsFileKind::Certificate, TlsFileKind::Authority, TlsFileKind::Revocations]
    );
}

/// The audit record itself names the client, its address and the reason, because readers of the
/// audit log may not have access to the member's own log.
#[test]
fn audit_log_records_rejected_tls_handshakes() {
    let fixture = CrlFixture::new("tls-audited");
    fixture.revoke(&[0]);
    let path = fixture.dir.join("audit.log");
    let policy = AuditPolicy::default();
    let audit_log =
        AuditLog::start(AuditLogSettings { path: path.clone(), rotation: None, policy })
            .expect("started");

    let urls = || vec!["https://127.0.0.1:0".to_owned()];
    let config = ServerConfig {
        client_urls: urls(),
        peer_urls: urls(),
        client_tls: Some(fixture.tls_settings.clone()),
        peer_tls: Some(TlsSettings { flag_prefix: "peer-", ..fixture.tls_settings.clone() }),
        shards: 1,
        ..ServerConfig::default()
    };
    let audit = Some(audit_log.clone());
    let server = Setup::with_config(config).start_customized(|server| server.with_audit(audit));
    let untrusted_cert = TestCa::new().issue_cert();
    let make_client_config =
        |client_cert| client_config(fixture.authority.roots(), client_cert, &["http/1.1"]);

    run(async {
        for address in [server.address(), host_port(&server.peer_urls[0])] {
            assert_eq!(fixture.probe_rejections(&address).await, [true, false]);
            assert!(is_closed_after_handshake(&address, make_client_config(None)).await);
            assert!(
                is_closed_after_handshake(&address, make_client_config(Some(&untrusted_cert)))
                    .await
            );

            // A connection without a handshake is a port probe, and is not recorded.
            drop(TcpStream::connect(&address).await.expect("the server listens"));
        }
        wait_until(|| audit_log.counts().written == 6).await;
    });

    let text = std::fs::read_to_string(&path).expect("the file");
    let records: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    for (listener_records, call) in records.chunks(3).zip(mainstay_audit::HANDSHAKE_CALL_NAMES) {
        let reasons = ["revoked", "didn't provide", "unknown authority"];
        for (record, reason) in listener_records.iter().zip(reasons) {
            assert_eq!(
                (&record["call"], &record["api"]),
                (&call.into(), &"tls".into()),
                "{record}"
            );
            assert_eq!(record["code"], "Unauthenticated", "{record}");
            assert!(
                record["message"].as_str().is_some_and(|text| text.contains(reason)),
                "{record}"
            );
            let remote = record["remote"].as_str();
            assert!(remote.is_some_and(|text| text.starts_with("127.0.0.1:")), "{record}");
        }
    }
}
