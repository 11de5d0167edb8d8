//! Certificate verifiers for rustls.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::ca_pool::CaPool;
use crate::certificate::Certificate;
use crate::errors::NEW_KEY_ADVICE;
use crate::extensions::CertificatePurpose;
use crate::handshake_error::{reject_client, reject_server, reject_signature};
use crate::signature::{Curve, HashAlgorithm, PublicKey, SignatureAlgorithm};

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

/// Accepts any server certificate, but verifies that the server holds its private key. Used for
/// `--insecure-skip-tls-verify` and self-signed certificates of members.
#[derive(Debug)]
pub struct AcceptAnyServer;

impl ClientVerifier {
    /// Requires client certificates that lead to one of these CAs.
    pub fn new(authorities: CaPool) -> ClientVerifier {
        let subjects =
            authorities.certificates().iter().map(|certificate| certificate.subject.clone().into());
        ClientVerifier { subjects: subjects.collect(), authorities }
    }
}

impl ServerVerifier {
    /// Requires server certificates that lead to one of these CAs.
    pub fn new(authorities: CaPool) -> Arc<ServerVerifier> {
        Arc::new(ServerVerifier(authorities.into()))
    }

    /// Trusts the system's CAs. As in Go, they are loaded during the first handshake, which blocks
    /// its thread for that time.
    pub fn with_system_cas() -> Arc<ServerVerifier> {
        Arc::new(ServerVerifier(OnceLock::new()))
    }
}

fn build_chain<'a>(
    leaf: &CertificateDer<'a>,
    intermediates: &[CertificateDer<'a>],
) -> Vec<CertificateDer<'a>> {
    [leaf].into_iter().chain(intermediates).cloned().collect()
}

fn unix_seconds(now: UnixTime) -> i64 {
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

/// Verifies the handshake signature, which proves that the peer holds the certificate's key.
fn verify_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate =
        Certificate::from_der(certificate).map_err(|error| reject_signature(&error.to_string()))?;
    let key = &certificate.key;
    if let Some(bits) = key.weak_rsa_bits() {
        let reason = format!("the RSA key of {certificate} has {bits} bits, fewer than 2048");
        return Err(reject_signature(&format!("{reason}; {NEW_KEY_ADVICE}")));
    }

    let (scheme, curve) = match signature.scheme {
        SignatureScheme::RSA_PSS_SHA256 => {
            (SignatureAlgorithm::RsaPss(HashAlgorithm::Sha256), None)
        }
        SignatureScheme::RSA_PSS_SHA384 => {
            (SignatureAlgorithm::RsaPss(HashAlgorithm::Sha384), None)
        }
        SignatureScheme::RSA_PSS_SHA512 => {
            (SignatureAlgorithm::RsaPss(HashAlgorithm::Sha512), None)
        }
        SignatureScheme::RSA_PKCS1_SHA256 if !is_tls13 => {
            (SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha256), None)
        }
        SignatureScheme::RSA_PKCS1_SHA384 if !is_tls13 => {
            (SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha384), None)
        }
        SignatureScheme::RSA_PKCS1_SHA512 if !is_tls13 => {
            (SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha512), None)
        }
        SignatureScheme::ECDSA_NISTP256_SHA256 => {
            (SignatureAlgorithm::Ecdsa(HashAlgorithm::Sha256), Some(Curve::P256))
        }
        SignatureScheme::ECDSA_NISTP384_SHA384 => {
            (SignatureAlgorithm::Ecdsa(HashAlgorithm::Sha384), Some(Curve::P384))
        }
        SignatureScheme::ECDSA_NISTP521_SHA512 => {
            (SignatureAlgorithm::Ecdsa(HashAlgorithm::Sha512), Some(Curve::P521))
        }
        SignatureScheme::ED25519 => (SignatureAlgorithm::Ed25519, None),
        _ => return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into()),
    };
    // Before TLS 1.3, the name of a scheme does not determine the curve.
    let is_wrong_curve = match (key, curve) {
        (PublicKey::Ecdsa(key_curve, _), Some(scheme_curve)) => *key_curve != scheme_curve,
        _ => false,
    };
    if is_tls13 && is_wrong_curve {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    }

    key.verify(scheme, message, signature.signature())
        .map_err(|error| reject_signature(&error.to_string()))?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Methods that all verifiers have in common.
macro_rules! impl_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, certificate, signature, false)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_signature(message, certificate, signature, true)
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
        let chain = build_chain(end_entity, intermediates);
        self.authorities
            .verify(&chain, CertificatePurpose::Client, None, unix_seconds(now))
            .map_err(|error| reject_client(&error))?;
        Ok(ClientCertVerified::assertion())
    }

    impl_signature_methods!();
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
        let chain = build_chain(end_entity, intermediates);
        let host = server_name.to_str();
        let verify = |pool: &CaPool| {
            pool.verify(&chain, CertificatePurpose::Server, Some(&host), unix_seconds(now))
        };

        let result = match self.0.get() {
            Some(authorities) => verify(authorities),
            None => {
                let authorities = CaPool::from_system();
                let result = verify(&authorities);
                // An empty pool may mean that the process ran out of file descriptors, so it is
                // not cached and the next handshake tries again.
                if !authorities.certificates().is_empty() {
                    self.0.get_or_init(|| authorities);
                }
                result
            }
        };
        result.map_err(|error| reject_server(&error))?;
        Ok(ServerCertVerified::assertion())
    }

    impl_signature_methods!();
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

    impl_signature_methods!();
}
