//! Certificate verifiers for rustls.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::ca_pool::CaPool;
use crate::certificate::Certificate;
use crate::errors::NEW_KEY;
use crate::extensions::Purpose;
use crate::handshake_error::{refuse_client, refuse_server, refuse_signature};
use crate::signature::{Curve, Hash, PublicKey, Scheme};

/// Signature schemes for handshakes, in Go's order of preference.
const SCHEMES: [SignatureScheme; 10] = [
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PKCS1_SHA256,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP521_SHA512,
];

/// Verifies the certificates of clients.
#[derive(Debug)]
pub struct ClientVerifier {
    authorities: CaPool,
    subjects: Vec<DistinguishedName>,
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub struct ServerVerifier(OnceLock<CaPool>);

/// Accepts any certificate of a server, but verifies that the server has its key. Used for
/// `--insecure-skip-tls-verify` and self-signed certificates of members.
#[derive(Debug)]
pub struct AcceptAnyServer;

impl ClientVerifier {
    /// Requires client certificates that lead to one of these CAs.
    pub fn new(authorities: CaPool) -> ClientVerifier {
        let subjects = authorities.certificates().iter().map(|one| one.subject.clone().into());
        ClientVerifier { subjects: subjects.collect(), authorities }
    }
}

impl ServerVerifier {
    /// Requires server certificates that lead to one of these CAs.
    pub fn new(authorities: CaPool) -> Arc<ServerVerifier> {
        Arc::new(ServerVerifier(authorities.into()))
    }

    /// Trusts the CAs of this machine. As in Go, the first handshake reads them: most
    /// members never need them.
    pub fn of_system() -> Arc<ServerVerifier> {
        Arc::new(ServerVerifier(OnceLock::new()))
    }
}

fn chain<'a>(leaf: &CertificateDer<'a>, others: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    [leaf].into_iter().chain(others).cloned().collect()
}

fn seconds(now: UnixTime) -> i64 {
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

/// Verifies that the other side has the key of its certificate.
fn verify_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate =
        Certificate::read(certificate).map_err(|why| refuse_signature(&why.to_string()))?;
    let key = &certificate.key;
    if let Some(bits) = key.short_bits() {
        let why = format!("the RSA key of {certificate} has {bits} bits, fewer than 2048");
        return Err(refuse_signature(&format!("{why}; {NEW_KEY}")));
    }
    let (scheme, curve) = match signed.scheme {
        SignatureScheme::RSA_PSS_SHA256 => (Scheme::RsaPss(Hash::Sha256), None),
        SignatureScheme::RSA_PSS_SHA384 => (Scheme::RsaPss(Hash::Sha384), None),
        SignatureScheme::RSA_PSS_SHA512 => (Scheme::RsaPss(Hash::Sha512), None),
        SignatureScheme::RSA_PKCS1_SHA256 if !is_tls13 => (Scheme::RsaPkcs1(Hash::Sha256), None),
        SignatureScheme::RSA_PKCS1_SHA384 if !is_tls13 => (Scheme::RsaPkcs1(Hash::Sha384), None),
        SignatureScheme::RSA_PKCS1_SHA512 if !is_tls13 => (Scheme::RsaPkcs1(Hash::Sha512), None),
        SignatureScheme::ECDSA_NISTP256_SHA256 => (Scheme::Ecdsa(Hash::Sha256), Some(Curve::P256)),
        SignatureScheme::ECDSA_NISTP384_SHA384 => (Scheme::Ecdsa(Hash::Sha384), Some(Curve::P384)),
        SignatureScheme::ECDSA_NISTP521_SHA512 => (Scheme::Ecdsa(Hash::Sha512), Some(Curve::P521)),
        SignatureScheme::ED25519 => (Scheme::Ed25519, None),
        _ => return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into()),
    };
    // Before TLS 1.3, the name of a scheme does not determine the curve.
    let wrong_curve = matches!(key, PublicKey::Ecdsa(own, _) if curve.is_some_and(|c| *own != c));
    if is_tls13 && wrong_curve {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    }
    let verified = key.verify(scheme, message, signed.signature());
    verified.map_err(|why| refuse_signature(&why.to_string()))?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Methods that all verifiers have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, certificate, signed, false)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, certificate, signed, true)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            SCHEMES.to_vec()
        }
    };
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = chain(end_entity, intermediates);
        let verified = self.authorities.verify(&chain, Purpose::Client, None, seconds(now));
        verified.map_err(|refusal| refuse_client(&refusal))?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = chain(end_entity, intermediates);
        let host = server_name.to_str();
        let verify = |all: &CaPool| all.verify(&chain, Purpose::Server, Some(&host), seconds(now));
        let verified = match self.0.get() {
            Some(authorities) => verify(authorities),
            None => {
                let authorities = CaPool::of_system();
                let verified = verify(&authorities);
                // A process without free descriptors reads no file. The next handshake tries again.
                if !authorities.certificates().is_empty() {
                    self.0.get_or_init(|| authorities);
                }
                verified
            }
        };
        verified.map_err(|refusal| refuse_server(&refusal))?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
