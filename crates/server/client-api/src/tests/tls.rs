//! Tests for TLS listeners, and the helpers for connecting to them.

mod refused;
mod revoked;

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt as _;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::ca::{LeafCert, TestCa, replace_file};
use mainstay_tls::{CertificateAllowList, ServerTls, TlsError, TlsSettings, TlsVersion};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::client::{GrpcClient, http_get, run, send_http1};
use super::listeners::create_temp_dir;
use super::member::{TestMember, host_port};
use crate::serve::{BindError, BoundListeners, ServerConfig};

/// Writes the certificate and its key to `dir`, and returns settings that use them.
pub(super) fn write_cert_files(dir: &Path, leaf: &LeafCert) -> TlsSettings {
    TlsSettings::new(
        replace_file(dir, "cert.pem", &leaf.cert),
        replace_file(dir, "key.pem", &leaf.key),
    )
}

fn start_tls_server(tls_settings: TlsSettings) -> TestMember {
    TestMember::start_with(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        client_tls: Some(tls_settings),
        shards: 1,
        ..ServerConfig::default()
    })
}

pub(super) fn client_config(
    roots: RootCertStore,
    client_cert: Option<&LeafCert>,
    alpn: &[&str],
) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let mut config = match client_cert {
        None => builder.with_no_client_auth(),
        Some(leaf) => {
            builder.with_client_auth_cert(leaf.chain_der(), leaf.key_der()).expect("a matching key")
        }
    };

    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    config
}

pub(super) async fn connect_tls(
    address: &str,
    config: ClientConfig,
) -> std::io::Result<TlsStream<TcpStream>> {
    let socket = TcpStream::connect(address).await?;
    let name = ServerName::try_from("localhost").expect("a name");
    tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, socket).await
}

/// Returns whether the server closes the connection without a response, after a successful
/// handshake.
async fn is_closed_after_handshake(address: &str, config: ClientConfig) -> bool {
    let mut stream = connect_tls(address, config).await.expect("a handshake");

    // The server may close the connection before the request is sent.
    let _ = stream.write_all(GET_HEALTH.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    response.is_empty()
}

/// Returns whether the handshake fails. In TLS 1.3, the client sees a refused certificate only when
/// it reads.
async fn is_refused(address: &str, config: ClientConfig) -> bool {
    match connect_tls(address, config).await {
        Err(_) => true,
        Ok(mut stream) => stream.read(&mut [0; 64]).await.is_err(),
    }
}

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const GET_HEALTH: &str = "GET /health HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n";

#[test]
fn single_tls_port_serves_grpc_and_http() {
    let dir = create_temp_dir("tls");
    let authority = TestCa::new();
    let server = start_tls_server(write_cert_files(&dir, &authority.issue_cert()));
    assert!(server.client_urls[0].starts_with("https://127.0.0.1:"));

    run(async {
        let address = server.address();
        let config = client_config(authority.roots(), None, &["h2"]);
        let stream = connect_tls(&address, config).await.expect("a handshake");
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let client = GrpcClient::handshake(stream, "https").await;
        let _: pb::StatusResponse = client.call(STATUS, &pb::StatusRequest {}).await.ok();

        // Over TLS, HTTP/2 requests other than gRPC reach the HTTP endpoints.
        let mut request = client.request("/health");
        *request.method_mut() = http::Method::GET;
        request.headers_mut().remove("content-type");
        let (response, mut stream) = client.open(request).await;
        stream.send_data(bytes::Bytes::new(), true).expect("sent");
        assert_eq!(response.await.expect("a response").status(), 200);

        let config = client_config(authority.roots(), None, &["http/1.1"]);
        let stream = connect_tls(&address, config).await.expect("a handshake");
        assert_eq!(send_http1(stream, GET_HEALTH).await.status, 200);
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn tls_port_closes_plaintext_connection() {
    let dir = create_temp_dir("plain-on-tls");
    let authority = TestCa::new();
    let server = start_tls_server(write_cert_files(&dir, &authority.issue_cert()));

    run(async {
        let mut socket = TcpStream::connect(server.address()).await.expect("the server listens");
        socket.write_all(GET_HEALTH.as_bytes()).await.expect("sent");
        let mut response = Vec::new();

        // The connection is closed, or reset if the request was not read completely.
        let _ = socket.read_to_end(&mut response).await;
        assert_eq!(response, b"");
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn single_port_serves_plaintext_and_tls() {
    let dir = create_temp_dir("both");
    let authority = TestCa::new();
    let port = mainstay_testing::free_ports().client;
    let server = TestMember::start_with(ServerConfig {
        client_urls: vec![format!("http://127.0.0.1:{port}"), format!("https://127.0.0.1:{port}")],
        client_tls: Some(write_cert_files(&dir, &authority.issue_cert())),
        shards: 1,
        ..ServerConfig::default()
    });
    assert_eq!(server.client_urls.len(), 2);

    run(async {
        assert_eq!(http_get(&host_port(&server.client_urls[0]), "/health").await.status, 200);
        let config = client_config(authority.roots(), None, &["http/1.1"]);
        let stream =
            connect_tls(&host_port(&server.client_urls[1]), config).await.expect("a handshake");
        assert_eq!(send_http1(stream, GET_HEALTH).await.status, 200);
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn trusted_ca_file_implies_client_cert_auth() {
    let dir = create_temp_dir("mutual");
    let authority = TestCa::new();
    let untrusted_ca = TestCa::new();
    let mut tls_settings = write_cert_files(&dir, &authority.issue_cert());
    tls_settings.trusted_ca_file = Some(replace_file(&dir, "ca.pem", authority.pem()));
    let server = start_tls_server(tls_settings);
    let address = server.address();

    run(async {
        let roots = || authority.roots();
        assert!(is_refused(&address, client_config(roots(), None, &["http/1.1"])).await);
        let untrusted_cert = untrusted_ca.issue_cert();
        assert!(
            is_refused(&address, client_config(roots(), Some(&untrusted_cert), &["http/1.1"]))
                .await
        );

        let trusted_cert = authority.issue_cert();
        let stream =
            connect_tls(&address, client_config(roots(), Some(&trusted_cert), &["http/1.1"])).await;
        assert_eq!(send_http1(stream.expect("a handshake"), GET_HEALTH).await.status, 200);

        // A client that trusts a different CA aborts the handshake itself.
        let wrong_roots_config =
            client_config(untrusted_ca.roots(), Some(&trusted_cert), &["http/1.1"]);
        assert!(connect_tls(&address, wrong_roots_config).await.is_err());
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn server_certificate_is_reloaded_on_change() {
    let dir = create_temp_dir("reload");
    let authority = TestCa::new();
    let old_cert = authority.issue_cert();
    let server = start_tls_server(write_cert_files(&dir, &old_cert));
    let fetch_server_cert = async || {
        let config = client_config(authority.roots(), None, &["h2"]);
        let stream = connect_tls(&server.address(), config).await.expect("a handshake");
        let certs = stream.get_ref().1.peer_certificates().expect("a certificate");
        certs[0].clone()
    };

    run(async {
        assert_eq!(fetch_server_cert().await, old_cert.chain_der()[0]);
        let config = client_config(authority.roots(), None, &["h2"]);
        let stream = connect_tls(&server.address(), config).await.expect("a handshake");
        let existing_client = GrpcClient::handshake(stream, "https").await;

        // If the new file is invalid, the old certificate stays in use.
        replace_file(&dir, "cert.pem", "not a certificate");
        assert_eq!(fetch_server_cert().await, old_cert.chain_der()[0]);

        let new_cert = authority.issue_cert();
        write_cert_files(&dir, &new_cert);
        assert_eq!(fetch_server_cert().await, new_cert.chain_der()[0]);

        // The reload does not affect existing connections.
        let _: pb::StatusResponse = existing_client.call(STATUS, &pb::StatusRequest {}).await.ok();
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn blocked_certificate_reload_does_not_block_handshakes() {
    let dir = create_temp_dir("reload-hangs");
    let authority = TestCa::new();
    let server = start_tls_server(write_cert_files(&dir, &authority.issue_cert()));

    let fifo_path = dir.join("pipe");
    let cert = dir.join("cert.pem");
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&fifo_path)
            .status()
            .expect("mkfifo runs")
            .success()
    );
    std::fs::rename(&fifo_path, &cert).expect("renamed");

    // Opening the FIFO blocks until a reload opens it too. The reload then hangs in its read.
    let writer = std::fs::File::create(&cert).expect("opened");

    run(async {
        let config = client_config(authority.roots(), None, &["h2"]);
        connect_tls(&server.address(), config).await.expect("a handshake");
    });

    std::fs::remove_dir_all(&dir).expect("removed");
    drop(writer);
}

#[test]
fn handshakes_stop_waiting_for_blocked_reload_until_it_finishes() {
    let dir = create_temp_dir("reload-overdue");
    let authority = TestCa::new();
    let settings = write_cert_files(&dir, &authority.issue_cert());
    let tls = Arc::new(ServerTls::load(settings).expect("loaded"));

    let cert = dir.join("cert.pem");
    std::fs::remove_file(&cert).expect("removed");
    let mkfifo = std::process::Command::new("mkfifo").arg(&cert).status();
    assert!(mkfifo.expect("mkfifo runs").success());

    run(async {
        let open_pipe = tokio::task::spawn_blocking(move || std::fs::File::create(cert));
        let old_config = tls.reload_config().await;
        let writer = open_pipe.await.expect("no panic").expect("opened");
        let config = tls.reload_config().now_or_never().expect("the second call does not wait");
        assert!(Arc::ptr_eq(&config, &old_config));

        write_cert_files(&dir, &authority.issue_cert());
        drop(writer);
        while Arc::ptr_eq(&tls.reload_config().await, &old_config) {
            tokio::task::yield_now().await;
        }
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn tls_min_and_max_versions_are_enforced() {
    let dir = create_temp_dir("versions");
    let authority = TestCa::new();
    let mut tls_settings = write_cert_files(&dir, &authority.issue_cert());
    tls_settings.max_version = Some(TlsVersion::Tls12);
    let server = start_tls_server(tls_settings.clone());

    run(async {
        let config = client_config(authority.roots(), None, &["h2"]);
        let stream = connect_tls(&server.address(), config).await.expect("a handshake");
        let version = stream.get_ref().1.protocol_version();
        assert_eq!(version, Some(rustls::ProtocolVersion::TLSv1_2));
    });

    tls_settings.min_version = TlsVersion::Tls13;
    let error = expect_bind_error(tls_settings);
    assert_matches!(error, BindError::Tls(TlsError::EmptyVersionRange));

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn tls_config_errors_name_flag_and_file() {
    let dir = create_temp_dir("errors");
    let authority = TestCa::new();
    let valid_settings = write_cert_files(&dir, &authority.issue_cert());

    let missing_cert_settings =
        TlsSettings { cert_file: dir.join("nope.pem"), ..valid_settings.clone() };
    let message = expect_bind_error(missing_cert_settings).to_string();
    assert!(message.starts_with("--cert-file ") && message.contains("nope.pem"), "{message}");

    let empty_file = replace_file(&dir, "empty.pem", "");
    let message =
        expect_bind_error(TlsSettings { key_file: empty_file.clone(), ..valid_settings.clone() })
            .to_string();
    assert!(message.starts_with("--key-file ") && message.contains("empty.pem"), "{message}");

    let mismatched_key = replace_file(&dir, "other.pem", &authority.issue_cert().key);
    let message =
        expect_bind_error(TlsSettings { key_file: mismatched_key, ..valid_settings.clone() })
            .to_string();
    assert!(message.contains("--cert-file ") && message.contains("--key-file "), "{message}");

    let peer_settings = TlsSettings {
        flag_prefix: "peer-",
        trusted_ca_file: Some(empty_file),
        ..valid_settings.clone()
    };
    let message = expect_bind_error(peer_settings).to_string();
    assert!(message.starts_with("--peer-trusted-ca-file "), "{message}");

    let message =
        expect_bind_error(TlsSettings { client_cert_auth: true, ..valid_settings }).to_string();
    assert!(message.starts_with("--client-cert-auth needs --trusted-ca-file; "), "{message}");

    std::fs::remove_dir_all(&dir).expect("removed");
}

fn expect_bind_error(tls_settings: TlsSettings) -> BindError {
    let config = ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        client_tls: Some(tls_settings),
        ..ServerConfig::default()
    };
    BoundListeners::bind(config).map(|_| ()).expect_err("refused")
}

#[test]
fn abandoned_tls_handshake_frees_connection_slot() {
    let dir = create_temp_dir("half");
    let authority = TestCa::new();
    let server = TestMember::start_with(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        client_tls: Some(write_cert_files(&dir, &authority.issue_cert())),
        max_connections: Some(1),
        stall_timeout: mainstay_testing::TIMEOUT,
        shards: 1,
        ..ServerConfig::default()
    });

    run(async {
        let mut socket = TcpStream::connect(server.address()).await.expect("the server listens");
        socket.write_all(b"\x16\x03\x01").await.expect("sent");
        drop(socket);

        // The only connection slot must be available again.
        let config = client_config(authority.roots(), None, &["http/1.1"]);
        let stream = connect_tls(&server.address(), config).await.expect("a handshake");
        assert_eq!(send_http1(stream, GET_HEALTH).await.status, 200);
    });

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn tls_allowlist_admits_only_listed_names_and_hosts() {
    let dir = create_temp_dir("tls-allowed");
    let authority = TestCa::new();
    let ca_file = replace_file(&dir, "ca.pem", authority.pem());
    let allowlists = [
        CertificateAllowList { common_names: vec!["member".to_owned()], hosts: Vec::new() },
        CertificateAllowList { common_names: Vec::new(), hosts: vec!["m1.example".to_owned()] },
    ];

    for allowlist in allowlists {
        let tls_settings = write_cert_files(&dir, &authority.issue_cert());
        let server = start_tls_server(TlsSettings {
            trusted_ca_file: Some(ca_file.clone()),
            allowlist,
            ..tls_settings
        });
        run(async {
            let address = server.address();
            let make_client_config =
                |leaf: &LeafCert| client_config(authority.roots(), Some(leaf), &["http/1.1"]);
            let listed_cert = authority.issue_named_cert("member", "m1.example");
            let stream =
                connect_tls(&address, make_client_config(&listed_cert)).await.expect("a handshake");
            assert_eq!(send_http1(stream, GET_HEALTH).await.status, 200);

            let unlisted_cert = authority.issue_named_cert("members", "m2.example");
            assert!(is_refused(&address, make_client_config(&unlisted_cert)).await);

            // The TLS alert is the same as upstream's.
            let mut stream = match connect_tls(&address, make_client_config(&unlisted_cert)).await {
                Err(error) => panic!("a TLS 1.3 client sees the alert only on read: {error}"),
                Ok(stream) => stream,
            };
            let error = stream.read(&mut [0; 1]).await.expect_err("refused");
            assert!(error.to_string().contains("BadCertificate"), "{error}");
        });
    }

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn peer_certificate_san_must_match_remote_address() {
    let dir = create_temp_dir("tls-place");
    let authority = TestCa::new();
    let ca_file = replace_file(&dir, "ca.pem", authority.pem());
    let tls_settings = TlsSettings {
        trusted_ca_file: Some(ca_file),
        check_client_san: true,
        ..write_cert_files(&dir, &authority.issue_cert())
    };
    let server = TestMember::start_with(ServerConfig {
        peer_urls: vec!["https://127.0.0.1:0".into()],
        peer_tls: Some(tls_settings),
        shards: 1,
        ..ServerConfig::default()
    });

    run(async {
        let address = host_port(&server.peer_urls[0]);
        let make_client_config =
            |leaf: &LeafCert| client_config(authority.roots(), Some(leaf), &["http/1.1"]);
        let matching_cert = authority.issue_named_cert("member", "127.0.0.1");
        let stream =
            connect_tls(&address, make_client_config(&matching_cert)).await.expect("a handshake");
        let probe = GET_HEALTH.replace("/health", "/raft/probing");
        assert_eq!(send_http1(stream, &probe).await.status, 200);

        assert!(
            is_refused(
                &address,
                make_client_config(&authority.issue_named_cert("member", "10.9.8.7"))
            )
            .await
        );
    });
    drop(server);

    std::fs::remove_dir_all(&dir).expect("removed");
}
