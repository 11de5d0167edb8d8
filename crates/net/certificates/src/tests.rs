//! Tests for handshakes with certificates that occur in practice.

use std::io;
use std::path::Path;
use std::slice;
use std::sync::Arc;

use anyhow::anyhow;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::*;

/// A certificate and its key.
struct Leaf {
    chain: Vec<CertificateDer<'static>>,
    key: KeyPair,
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn self_signed(change: impl FnOnce(&mut CertificateParams)) -> Leaf {
    let key = KeyPair::generate().unwrap();
    let mut params = params("own");
    change(&mut params);
    Leaf { chain: vec![params.self_signed(&key).unwrap().der().clone()], key }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn try_certified_key(leaf: &Leaf) -> anyhow::Result<Arc<rustls::sign::SingleCertAndKey>> {
    let key = PrivateKeyDer::from_pem_slice(leaf.key.serialize_pem().as_bytes()).unwrap();
    Ok(certified_key(&provider(), Path::new("own.crt"), leaf.chain.clone(), key)?)
}

fn trusting(certificates: &[CertificateDer<'_>]) -> CaPool {
    CaPool::new(Path::new("ca.crt"), certificates).unwrap()
}

/// Does a handshake. The error says which side refused the other, and why.
fn shake(
    (server, trusted_clients): (&Leaf, CaPool),
    (client, trusted_servers): (&Leaf, CaPool),
) -> anyhow::Result<()> {
    let own = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(Arc::new(ClientVerifier::new(trusted_clients)))
        .with_cert_resolver(try_certified_key(server)?);
    let other = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(ServerVerifier::new(trusted_servers))
        .with_client_cert_resolver(try_certified_key(client)?);
    let mut server = ServerConnection::new(Arc::new(own)).unwrap();
    let mut client =
        ClientConnection::new(Arc::new(other), "localhost".try_into().unwrap()).unwrap();
    let told = |side: &str, error: rustls::Error| {
        let error = io::Error::new(io::ErrorKind::InvalidData, error);
        anyhow!("{side}: {}", reason(&error))
    };
    while client.wants_write() || server.wants_write() {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        server.read_tls(&mut &bytes[..]).unwrap();
        server.process_new_packets().map_err(|error| told("server", error))?;
        bytes.clear();
        server.write_tls(&mut bytes).unwrap();
        client.read_tls(&mut &bytes[..]).unwrap();
        client.process_new_packets().map_err(|error| told("client", error))?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok(())
}

/// Self-signed certificates of `openssl req -x509` declare that they are CAs. With other
/// tools, they do not.
#[test]
fn a_certificate_that_is_trusted_itself_is_accepted() {
    for is_ca in [IsCa::Ca(BasicConstraints::Unconstrained), IsCa::NoCa] {
        let own = self_signed(|params| params.is_ca = is_ca);
        let trusted = || trusting(&own.chain);
        shake((&own, trusted()), (&own, trusted())).unwrap();
        let other = self_signed(|_| {});
        let refused = shake((&own, trusted()), (&other, trusted())).unwrap_err().to_string();
        assert!(refused.starts_with("server: "), "{refused}");
        assert!(refused.contains("signed by unknown authority"), "{refused}");
        // The trusted certificate has the issuer's name.
        assert!(refused.contains("possibly because of \""), "{refused}");
    }
}

#[test]
fn an_expired_ca_vouches_for_nobody() {
    let key = KeyPair::generate().unwrap();
    let mut authority = params("ca");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let good = authority.self_signed(&key).unwrap().der().clone();
    authority.not_before = date_time_ymd(2020, 1, 1);
    authority.not_after = date_time_ymd(2021, 1, 1);
    let expired = authority.self_signed(&key).unwrap().der().clone();
    let issuer = Issuer::new(authority, key);
    let own = KeyPair::generate().unwrap();
    let leaf = params("leaf").signed_by(&own, &issuer).unwrap().der().clone();
    let leaf = Leaf { chain: vec![leaf], key: own };
    let good = || trusting(slice::from_ref(&good));
    let expired = || trusting(slice::from_ref(&expired));
    shake((&leaf, good()), (&leaf, good())).unwrap();
    let why = "x509: certificate has expired or is not yet valid: current time";
    for (trusted, side) in [((expired(), good()), "server"), ((good(), expired()), "client")] {
        let refused = shake((&leaf, trusted.0), (&leaf, trusted.1)).unwrap_err().to_string();
        assert!(refused.starts_with(side) && refused.contains(why), "{refused}");
        assert!(refused.contains("\"CN=ca\" in ca.crt"), "{refused}");
    }
}

#[test]
fn unknown_critical_extensions_are_refused() {
    let own = self_signed(|params| {
        let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        extension.set_criticality(true);
        params.custom_extensions.push(extension);
    });
    let refused =
        shake((&own, trusting(&own.chain)), (&own, trusting(&own.chain))).unwrap_err().to_string();
    assert!(refused.contains("unhandled critical extension 1.2.3.4"), "{refused}");
}

#[test]
fn a_key_of_another_certificate_is_refused() {
    let one = self_signed(|_| {});
    let other = self_signed(|_| {});
    let refused =
        try_certified_key(&Leaf { chain: one.chain, key: other.key }).unwrap_err().to_string();
    assert!(refused.contains("does not belong"), "{refused}");
}

/// Converts a certificate to version 1, which has no extensions. `openssl x509 -req` before 3.2
/// makes such certificates. `signer` signs the result.
fn of_version_1(certificate: &CertificateDer<'_>, signer: &KeyPair) -> CertificateDer<'static> {
    use der::asn1::{AnyRef, BitStringRef};
    use der::{Decode as _, Encode as _};
    let outer = asn1::Signed::from_der(certificate).unwrap();
    let fields: Vec<AnyRef<'_>> = outer.content.decode_as().unwrap();
    let signed = fields[1..7].to_vec().to_der().unwrap();
    let signature = rcgen::SigningKey::sign(signer, &signed).unwrap();
    let signature = BitStringRef::from_bytes(&signature).unwrap().to_der().unwrap();
    let [signed, signature] = [&signed, &signature].map(|der| AnyRef::from_der(der).unwrap());
    [signed, outer.algorithm, signature].to_der().unwrap().into()
}

#[test]
fn a_client_may_have_a_certificate_of_version_1() {
    let key = KeyPair::generate().unwrap();
    let mut authority = params("ca");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let trusted = authority.self_signed(&key).unwrap().der().clone();
    let server = self_signed(|_| {});
    let own = KeyPair::generate().unwrap();
    let leaf = params("root").signed_by(&own, &Issuer::from_params(&authority, &key)).unwrap();
    let old = Leaf { chain: vec![of_version_1(leaf.der(), &key)], key: own };
    let verified = Certificate::read(&old.chain[0]).unwrap();
    assert_eq!((verified.version, verified.common_name().as_deref()), (1, Some("root")));
    let servers = || trusting(&server.chain);
    let clients = || trusting(slice::from_ref(&trusted));
    shake((&server, clients()), (&old, servers())).unwrap();
    // Without extensions, the certificate has no names, which a server's certificate needs.
    let refused = shake((&old, servers()), (&server, clients())).unwrap_err().to_string();
    assert!(refused.contains("not valid for any names"), "{refused}");
}
