//! Tests of mutual TLS, in which each member presents its certificate and verifies its peer's.

use std::path::Path;
use std::sync::Arc;

use mainstay_member_runtime::Transport as _;
use mainstay_raft::MessageKind;
use mainstay_testing::TestDirectory;
use mainstay_testing::ca::{TestCa, replace_file};
use mainstay_tls::{CertificateAllowList, ClientTls, TlsSettings};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::{CLUSTER, FakeMember, TestListener, TestNode, numbered_message, wait_until};

/// A test CA with a temporary directory for the certificates that it signs.
pub(crate) struct PeerPki {
    ca: TestCa,
    directory: TestDirectory,
}

impl PeerPki {
    pub(crate) fn new(name: &str) -> PeerPki {
        let ca = TestCa::new();
        let directory = TestDirectory::new(name);
        replace_file(directory.path(), "ca.crt", ca.pem());
        PeerPki { ca, directory }
    }

    /// Signs a certificate for `host`, and writes it and its key to files named after `file_stem`.
    pub(crate) fn sign(&self, file_stem: &str, common_name: &str, host: &str) -> TlsSettings {
        let leaf = self.ca.issue_named_cert(common_name, host);
        let (cert_file, key_file) = leaf.write_files(self.directory.path(), file_stem);
        TlsSettings {
            flag_prefix: "peer-",
            trusted_ca_file: Some(self.directory.path().join("ca.crt")),
            ..TlsSettings::new(cert_file, key_file)
        }
    }

    /// Returns a server configuration that requires client certificates signed by this CA.
    pub(crate) fn server_config(&self, tls_settings: &TlsSettings) -> Arc<ServerConfig> {
        let read_pem = |path: &Path| std::fs::read(path).expect("read the PEM file");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(
            self.ca.roots().into(),
            Arc::clone(&provider),
        )
        .build()
        .expect("build the verifier");

        let cert =
            CertificateDer::from_pem_slice(&read_pem(&tls_settings.cert_file)).expect("valid PEM");
        let key =
            PrivateKeyDer::from_pem_slice(&read_pem(&tls_settings.key_file)).expect("valid PEM");
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default TLS versions are supported")
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![cert], key)
            .expect("the key matches the certificate");
        Arc::new(config)
    }

    fn start_node(&self, id: u64, tls_settings: &TlsSettings) -> TestNode {
        let client_tls = ClientTls::load(tls_settings.clone()).expect("load the certificates");
        TestNode::start_with_listener(
            TestListener::bind(),
            FakeMember::new(id, CLUSTER),
            Some(client_tls),
            Some(self.server_config(tls_settings)),
        )
    }
}

fn connect_nodes(client: &TestNode, server: &TestNode) {
    let members = [client.as_member(), server.as_member()];
    client.update_members(&members);
    server.update_members(&members);
}

#[test]
fn members_exchange_messages_over_mutual_tls() {
    let authority = PeerPki::new("mutual");
    let client = authority.start_node(1, &authority.sign("a", "m1", "127.0.0.1"));
    let server = authority.start_node(2, &authority.sign("b", "m2", "127.0.0.1"));
    assert!(client.url.starts_with("https://"));

    connect_nodes(&client, &server);
    client.wait_for_connection(server.id());
    let message = numbered_message(MessageKind::Vote, &client, &server, 3);
    client.transport.send(vec![message.clone()]);
    assert_eq!(server.fake.take_messages(1), [message]);
}

/// Asserts that `client` cannot connect to `server`, so that no message is delivered.
fn assert_handshake_fails(client: &TestNode, server: &TestNode) {
    let members = [client.as_member(), server.as_member()];
    client.update_members(&members);
    client.transport.send(vec![numbered_message(MessageKind::Vote, client, server, 3)]);
    client.fake.wait_until(|calls| calls.unreachable_peers.contains(&server.id()).then_some(()));
    assert_eq!(client.transport.connected_for(server.id()), None);
    assert!(server.fake.with_calls(|calls| calls.messages.is_empty()));

    // Let the server dial the client only now. An earlier stream would have carried the message.
    server.update_members(&members);
}

#[test]
fn peer_certificate_for_wrong_host_is_rejected() {
    let authority = PeerPki::new("host");
    let client = authority.start_node(1, &authority.sign("a", "m1", "127.0.0.1"));
    let server = authority.start_node(2, &authority.sign("b", "m2", "10.9.8.7"));
    assert_handshake_fails(&client, &server);
}

#[test]
fn peer_certificate_from_untrusted_ca_is_rejected() {
    let client_ca = PeerPki::new("ours");
    let server_ca = PeerPki::new("theirs");
    let client = client_ca.start_node(1, &client_ca.sign("a", "m1", "127.0.0.1"));
    let server = server_ca.start_node(2, &server_ca.sign("b", "m2", "127.0.0.1"));
    assert_handshake_fails(&client, &server);
}

#[test]
fn dialer_accepts_only_allowlisted_peer_certificates() {
    let authority = PeerPki::new("names");
    let mut tls_settings = authority.sign("a", "m1", "127.0.0.1");
    let server = authority.start_node(2, &authority.sign("b", "m2", "127.0.0.1"));
    let make_allowlist = |names: &[&str], hosts: &[&str]| CertificateAllowList {
        common_names: names.iter().map(|name| (*name).to_owned()).collect(),
        hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
    };

    for mismatching_allowlist in
        [make_allowlist(&["m3", "m"], &[]), make_allowlist(&[], &["10.9.8.7", "m2"])]
    {
        tls_settings.allowlist = mismatching_allowlist;
        assert_handshake_fails(&authority.start_node(1, &tls_settings), &server);
    }

    for matching_allowlist in
        [make_allowlist(&["m3", "m2"], &[]), make_allowlist(&[], &["10.9.8.7", "127.0.0.1"])]
    {
        tls_settings.allowlist = matching_allowlist;
        let client = authority.start_node(1, &tls_settings);
        connect_nodes(&client, &server);
        client.wait_for_connection(server.id());
        client.update_members(&[client.as_member()]);
    }
}

#[test]
fn replaced_client_certificate_is_used_for_new_connections() {
    let old_ca = PeerPki::new("before");
    let new_ca = PeerPki::new("after");

    // The server trusts only the new CA, so it rejects the client's original certificate.
    let mut tls_settings = old_ca.sign("a", "m1", "127.0.0.1");
    tls_settings.trusted_ca_file = Some(new_ca.directory.path().join("ca.crt"));

    let client_tls = ClientTls::load(tls_settings.clone()).expect("load the certificates");
    let server_tls = new_ca.server_config(&new_ca.sign("a", "m1", "127.0.0.1"));
    let client = TestNode::start_with_listener(
        TestListener::bind(),
        FakeMember::new(1, CLUSTER),
        Some(client_tls),
        Some(server_tls),
    );
    let server = new_ca.start_node(2, &new_ca.sign("b", "m2", "127.0.0.1"));
    assert_handshake_fails(&client, &server);

    let new_settings = new_ca.sign("a", "m1", "127.0.0.1");
    std::fs::copy(&new_settings.cert_file, &tls_settings.cert_file).expect("replace the file");
    std::fs::copy(&new_settings.key_file, &tls_settings.key_file).expect("replace the file");
    wait_until(|| client.transport.connected_for(server.id()).is_some());
}
